"""API routes for cells: lookup by name, verified reads of another cluster's state, the root cell, and account import.

Data from another cluster comes with a proof that this node verifies. Responses include the proof's height, age and signers,
because the data may be out of date. An account registers a cell with an ordinary intent; the voters choose the root cell.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from typing import Any

from formation.api.cells import (
    FETCH_CELL_LINKS,
    GET_CELL,
    GET_ROOT,
    IMPORT_ACCOUNT,
    LIST_CELLS,
    READ_CELL,
    SET_ROOT,
    CellItem,
    CellLinks,
    CellProof,
    ImportedAccount,
    RootCell,
    ShownCell,
)
from formation.core.codec import decode
from formation.core.errors import DecodeError, DeniedError, NotFoundError, UsageError
from formation.core.event import RootNamed
from formation.core.event.state import Seat
from formation.core.ids import check_label, node_id_of, public_key_of_account
from formation.core.manifest import Hints, Manifest, parse_manifest
from formation.node.http.route import API_HINT, ApiRoute, RouteRequest, check_admin, json_object, json_route
from formation.node.http.sse import json_fields
from formation.node.queries.local import LocalNode
from formation.node.queries.state import parse_seat, seat_text, text_of
from formation.node.submit import IntentSubmitter
from formation.state.cell_proof import ID_LENGTH_MAX, SECTION_LENGTH_MAX
from formation.state.cell_reader import (
    AGE_MS_MAX,
    LINKS_PER_OP_MAX,
    CellReader,
    FoundCell,
    RemoteCluster,
    RemoteItem,
    target_of_cell,
    target_of_manifest,
)
from formation.state.log.op import OBJECT_PREFIX
from formation.state.machine.cells.directory import RecordedCell
from formation.state.machine.cells.root_link import OBJECT_ID as ROOT_ID
from formation.state.machine.cells.root_link import account_item
from formation.state.machine.objects import ObjectState

ROOT = "@root"
"""Refers to the root cell where a cell name is expected. No valid name starts with @."""
# Space left in one operation beside a manifest and its servers.
LINKS_SIZE_MAX_BYTES = 24 * 1024
# A full response is a few MiB of JSON.
LISTED_COUNT_MAX = 4_096
_SECTION_OF = {
    "value": "cell.value",
    "vm": "cell.vm",
    "node": "cell.node",
    "image": "cell.image",
    "claim": "claim",
    "account": "account",
    "cell": "cells",
}
"""Record kind → state section. Any other kind is used as a section name."""
_CLAIM_FIELDS = ("owner", "height", "index", "granted_ms", "expires_ms", "ttl_ms", "note")


class CellApi:
    """Handlers for the cell routes."""

    def __init__(self, local: LocalNode, cells: CellReader, submitter: IntentSubmitter) -> None:
        self._local = local
        self._cells = cells
        self._submitter = submitter

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_CELLS, self.get_cells, listed_by="name"),
            json_route(READ_CELL, self.post_read, body=dict[str, Any]),
            json_route(FETCH_CELL_LINKS, self.post_links, body=dict[str, Any]),
            json_route(GET_CELL, self.get_cell, query=("max_age_ms",)),
            json_route(GET_ROOT, self.get_root),
            json_route(SET_ROOT, self.post_root, body=dict[str, Any]),
            json_route(IMPORT_ACCOUNT, self.post_import),
        )

    async def get_cells(self, _: RouteRequest) -> list[ShownCell]:
        """List the cells registered in this cluster."""
        names = sorted(self._cells.cells.ids())
        if len(names) > LISTED_COUNT_MAX:
            raise UsageError(
                f"cannot list {len(names)} cells: the limit is {LISTED_COUNT_MAX} per response", hint="formation cell show NAME"
            )
        found = []
        for name in names:
            record = self._cells.cells.get(name)
            assert record is not None
            found.append(self._shown(FoundCell(RecordedCell(name, record), None)))
        return found

    async def get_cell(self, request: RouteRequest) -> ShownCell:
        """Get a cell's record, from this cluster's final state or with a proof from the root cell.

        Raises:
          NotFoundError: the cell does not exist, or no root cell is set.
          UnavailableError: the root cell returned no valid proof.
        """
        return self._shown(
            await self._cells.find(_name(request.path["name"]), age_ms_max=_age(request.query.get("max_age_ms")))
        )

    def _shown(self, found: FoundCell) -> ShownCell:
        cell = found.cell
        record, manifest = cell.record, cell.manifest
        owner = ""
        if found.proven is None:
            owner = self._local.state.replica.state.accounts.owner_of(OBJECT_PREFIX + cell.name)
        return {
            "name": cell.name,
            "network_id": record.network_id.hex(),
            "network": manifest.name,
            "owner": owner,
            "fence": list(record.fence),
            "epoch": record.committee.epoch,
            "voters": [node_id_of(key) for key in record.committee.voters],
            "quorum_size": record.committee.quorum_size,
            "servers": [seat_text(seat) for seat in cell.servers],
            "manifest_base64": base64.b64encode(record.manifest_raw).decode(),
            "proof": None if found.proven is None else self._proof(found.proven),
        }

    async def post_read(self, request: RouteRequest) -> CellItem:
        """Read an item of another cluster's state and verify its proof.

        Body: `{"cell": NAME, "kind": KIND or section, "id": ID}`. The name `@root` means the root cell. Optional fields are
        `max_age_ms` (0 accepts any age) and `root_base64` (the root cell's CBOR manifest, if this cluster has no root cell),
        with `root_servers` (its founders as `NAME=NODE_ID@MULTIADDR`, if the manifest has no signed addresses).

        Raises:
          UsageError: the body is invalid.
          NotFoundError: the cell does not exist, or no root cell is set.
          UnavailableError: no server returned a valid proof.
        """
        body = json_object(request.body)
        kind, object_id = _text(body, "kind"), _text(body, "id")
        section = _SECTION_OF.get(kind, kind)
        if not 0 < len(section) <= SECTION_LENGTH_MAX or len(object_id) > ID_LENGTH_MAX - len("account/"):
            raise UsageError("kind is empty, or kind or id is too long", hint="formation cell read CELL value ACCOUNT/KEY")
        age_ms_max = _age(body.get("max_age_ms"))
        target, record = await self._target(body, age_ms_max)
        wanted = account_item(object_id) if kind == "account" else object_id
        found = await self._cells.read(target, section, wanted, age_ms_max=age_ms_max)
        raw = found.item.value
        return {
            "cell": target.name,
            "network_id": target.network_id.hex(),
            "kind": kind,
            "section": section,
            "id": object_id,
            "is_there": raw is not None,
            "value": None if raw is None else _plain(kind, section, raw),
            "value_base64": None if raw is None else base64.b64encode(raw).decode(),
            "proof": self._proof(found),
            "record_proof": None if record is None or record.proven is None else self._proof(record.proven),
        }

    async def _target(self, body: Mapping[str, Any], age_ms_max: int | None) -> tuple[RemoteCluster, FoundCell | None]:
        root = _manifest(body, "root_base64") if body.get("root_base64") else None
        if root is not None:
            addresses = {seat.public_key: seat.addresses for seat in _servers(body, "root_servers")}
            root = Manifest(root.genesis, root.signatures, hints=Hints(addresses))
        name = _text(body, "cell")
        if name == ROOT:
            return self._cells.root_target(root), None
        found = await self._cells.find(_name(name), root=root, age_ms_max=age_ms_max)
        return target_of_cell(found.cell), found

    def _proof(self, found: RemoteItem) -> CellProof:
        item = found.item
        return {
            "height": item.height,
            "root": item.root.hex(),
            "time_ms": item.time_ms,
            "age_ms": max(0, self._cells.now_ms() - item.time_ms),
            "epoch": item.committee.epoch,
            "signers": [node_id_of(item.committee.voters[voter]) for voter in item.signers],
            "quorum_size": item.committee.quorum_size,
            "link_count": len(found.links),
            "server": found.server.name,
            "server_node_id": node_id_of(found.server.public_key),
        }

    async def post_links(self, request: RouteRequest) -> CellLinks:
        """Fetch the proofs of a cluster's committee changes, grouped so that each group fits in one operation.

        The chain runs from the recorded committee, or else the founders, to the newest one. Body: `{"manifest_base64": …,
        "servers": ["NAME=NODE_ID@MULTIADDR"…], "name": cell name or @root}`.

        Raises:
          UsageError: the body is invalid.
          UnavailableError: no server returned a valid chain.
        """
        body = json_object(request.body)
        manifest = _manifest(body, "manifest_base64")
        servers, name = _servers(body), _text(body, "name")
        target = target_of_manifest(manifest)
        state = self._local.state.replica.state
        known = state.root_link.root if name == ROOT else state.network_cells.get(name)
        trusted = known.committee if known is not None and known.network_id == manifest.network_id else target.trusted
        found = await self._cells.newest_links(
            RemoteCluster(
                name=manifest.name,
                network_id=manifest.network_id,
                trusted=trusted,
                servers=servers or target.servers,
            )
        )
        return {
            "epoch": found.item.committee.epoch,
            "groups": [_as_base64(group) for group in _groups(found.links)],
            "proof": self._proof(found),
        }

    async def get_root(self, _: RouteRequest) -> RootCell:
        """Get this cluster's root cell.

        Raises:
          NotFoundError: no root cell is set or proposed.
        """
        return self._root()

    def _root(self) -> RootCell:
        state = self._local.state.replica.state
        link, committee = state.root_link, state.committee
        names = {seat.public_key: seat.name for seat in committee.seats}
        supporters = [names[key] for key in link.pending_voters() if key in names]
        root = link.root
        if root is None and not supporters:
            raise NotFoundError(
                "this cluster has no root cell", hint="run formation cell root MANIFEST on each voter's machine"
            )
        return {
            "network_id": "" if root is None else root.network_id.hex(),
            "network": "" if root is None else root.manifest.name,
            "epoch": None if root is None else root.committee.epoch,
            "voters": [] if root is None else [node_id_of(key) for key in root.committee.voters],
            "servers": [] if root is None else [seat_text(seat) for seat in root.addresses()],
            "agreed": supporters,
            "agreed_count": len(supporters),
            "needed_count": committee.committee.quorum_size,
        }

    async def post_root(self, request: RouteRequest) -> RootCell:
        """Vote for a root cell as this voter, and wait until the vote is final.

        Body: `{"manifest_base64": …, "servers": […], "links_base64": […]}`.

        Raises:
          DeniedError: the caller is not an admin, or this node is not a voter.
          UsageError: the body is invalid.
          ConflictError: the vote is void.
          QuorumError: the vote was stored but did not become final in time.
        """
        check_admin(request, "set the root cell")
        if not self._local.state.status().is_voter:
            raise DeniedError("this node is not a voter", hint="formation voter list")
        body = json_object(request.body)
        manifest = _manifest(body, "manifest_base64")
        links = body.get("links_base64", [])
        if not isinstance(links, list) or len(links) > LINKS_PER_OP_MAX:
            raise UsageError(f"links_base64 must be a list of at most {LINKS_PER_OP_MAX} items", hint=API_HINT)
        event = RootNamed(
            manifest=manifest.to_cbor(), servers=_servers(body), links=tuple(_base64("links_base64", link) for link in links)
        )
        await self._submitter.write_event(event, ROOT_ID)
        return self._root()

    async def post_import(self, request: RouteRequest) -> ImportedAccount:
        """Import an account's keys from the root cell, and wait until the import is final.

        Raises:
          NotFoundError: no root cell is set.
          UnavailableError: the root cell returned no valid proof, or this node is not ready.
          ConflictError: the import is void.
        """
        account_id = request.path["id"]
        public_key_of_account(account_id)
        event = await self._cells.prove_account(account_id)
        await self._submitter.write_event(event, account_id)
        state = self._local.state.replica.state
        return {
            "account_id": account_id,
            "key": state.accounts.key_in_force(account_id).hex(),
            "recovery_key": state.accounts.recovery_key(account_id).hex(),
            "root_height": state.root_link.imported_height(account_id),
        }


def _groups(links: tuple[bytes, ...]) -> list[list[bytes]]:
    """Split links into consecutive groups that each fit in one operation."""
    groups: list[list[bytes]] = []
    size_bytes = 0
    for link in links:
        size_bytes += len(link)
        if not groups or size_bytes > LINKS_SIZE_MAX_BYTES or len(groups[-1]) == LINKS_PER_OP_MAX:
            groups.append([])
            size_bytes = len(link)
        groups[-1].append(link)
    return groups


def _plain(kind: str, section: str, raw: bytes) -> Any:
    """Convert an item to JSON. Known kinds get named fields; others keep their structure, with bytes in hex."""
    value: Any = decode(raw, Any, what="item")
    try:
        if section.startswith("cell."):
            return _cell(kind, ObjectState.load(value))
        if section == "claim":
            return dict(zip(_CLAIM_FIELDS, value, strict=True))
        if kind == "account":
            return {"key": value[0].hex(), "recovery_key": value[1].hex()}
    except (TypeError, ValueError, IndexError, AttributeError) as exc:
        raise DecodeError(f"this version cannot decode the {kind} record") from exc
    return json_fields(value)


def _cell(kind: str, cell: ObjectState) -> dict[str, Any]:
    shown: dict[str, Any] = {"owner": cell.owner, "is_deleted": cell.is_deleted}
    if kind == "value":
        data = None if cell.value is None else cell.value.read()
        encoded = None if data is None else base64.b64encode(data).decode()
        return {"value_base64": encoded, "text": text_of(data), "count": 0 if cell.count is None else cell.count.read()}
    fields = cell.fields.get("")
    shown["fields"] = json_fields({} if fields is None else fields.read())
    shown["holders"] = [] if cell.holders is None else list(cell.holders.read())
    shown["placed"] = None if cell.placed is None else cell.placed[0]
    return shown


def _name(text: str) -> str:
    return check_label(text, what="cell name")


def _text(body: Mapping[str, Any], key: str) -> str:
    value = body.get(key, "")
    if not isinstance(value, str):
        raise UsageError(f"{key} must be a string", hint=API_HINT)
    return value


def _age(value: Any) -> int | None:
    """Parse `max_age_ms`. None means any age."""
    if value is None:
        return AGE_MS_MAX
    text = str(value)
    if isinstance(value, bool) or not (text.isascii() and text.isdigit()) or len(text) > 15:
        raise UsageError("max_age_ms must be a non-negative integer", hint="use 0 to accept a checkpoint of any age")
    return int(text) or None


def _base64(key: str, text: Any) -> bytes:
    try:
        return base64.b64decode(text if isinstance(text, str) else "?", validate=True)
    except ValueError as exc:
        raise UsageError(f"{key} is not valid base64", hint=API_HINT) from exc


def _manifest(body: Mapping[str, Any], key: str) -> Manifest:
    try:
        return parse_manifest(_base64(key, body.get(key)))
    except DecodeError as exc:
        raise UsageError(f"{key}: {exc.message}", hint="inspect the manifest with formation cluster show FILE") from exc


def _servers(body: Mapping[str, Any], key: str = "servers") -> tuple[Seat, ...]:
    value = body.get(key, [])
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise UsageError(f"{key} must be a list of strings", hint=API_HINT)
    return tuple(map(parse_seat, value))


def _as_base64(links: Iterable[bytes]) -> list[str]:
    return [base64.b64encode(link).decode() for link in links]
