"""Gets what a backup needs from whichever nodes have it: secrets, the objects of points, and the points of older nodes.

A node that has one of an account's targets may request these on `/formation/backup-source/1`. It gets only what is encrypted
for the owner. Any member may request a project's files, because their owner reads them through any node.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from typing import Literal

import msgspec
import trio

from formation.backup.objects import object_id
from formation.backup.parallel import map_in_threads
from formation.backup.store import ObjectStore
from formation.core.app import ServiceRelease
from formation.core.codec import decode, encode
from formation.core.crypto.sealed_box import seal_deterministically
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES
from formation.node.features.backups.access import has_target
from formation.node.features.backups.peer_jobs import request_job, serve_jobs
from formation.node.queries.local import LocalNode
from formation.vmm.copies.service import Copies

PROTOCOL = "/formation/backup-source/1"
# A box for each of the owner's two keys.
RESPONSE_SIZE_MAX_BYTES = 2 * SECRETS_SIZE_MAX_BYTES + 4096
# The first or second node normally has the secrets.
QUERIED_COUNT_MAX = 32
# Enough for the first copy of a large volume. After that, the account's other apps get their turn.
POINT_TIMEOUT_S = 6 * 3600.0
SECRETS_TIMEOUT_S = 60.0


class SourceRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Asks for a point of the VM with this id, or for the secrets with this digest."""

    kind: Literal["point", "secrets"]
    owner: str
    subject: str


class Sources:
    """Both sides of the protocol."""

    def __init__(self, local: LocalNode, copies: Copies) -> None:
        self._local = local
        self._copies = copies
        serve_jobs(local, PROTOCOL, self._serve)
        copies.transfer.allow_readers(self._may_read)

    async def point(self, node_id: str, owner: str, vm_id: str) -> int:
        """Have a node that takes no tasks record a point of a VM, and return the point's number."""
        response = await self._request(node_id, SourceRequest("point", owner, vm_id), POINT_TIMEOUT_S)
        await self._local.state.catch_up()
        return decode(response, PointRef).number

    async def secrets(self, owner: str, service: ServiceRelease) -> tuple[bytes, ...]:
        """Return a service's secrets, sealed to each of the owner's keys."""
        view, spec = self._local.state.view, service.spec
        own = (vm.placement.node_id for vm in view.vms() if vm.placement and (vm.owner, vm.spec.app) == (owner, spec.app))
        nodes = (self._local.node_id, *own, *(spec.only_on or (node.node_id for node in view.nodes())))
        return await self._first_secrets(nodes, owner, spec.secrets, what=f"the secrets of service {service.name}")

    async def project(self, owner: str, digest: str) -> tuple[bytes, ...]:
        """Return a release's project files in the same form."""
        nodes = (self._local.node_id, *(node.node_id for node in self._local.state.view.nodes()))
        return await self._first_secrets(nodes, owner, digest, what="its project files")

    async def _first_secrets(self, nodes: Sequence[str], owner: str, digest: str, *, what: str) -> tuple[bytes, ...]:
        for node_id in list(dict.fromkeys(nodes))[:QUERIED_COUNT_MAX]:
            with suppress(FormationError):
                response = await self._request(node_id, SourceRequest("secrets", owner, digest), SECRETS_TIMEOUT_S)
                return decode(response, tuple[bytes, ...])
        raise UnavailableError(f"no reachable node has {what}", hint="formation node list")

    async def objects(self, set_id: str, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return verified objects of a set, or raise `NotFoundError`. The caller has pinned their tree."""
        copies, backups, cause = self._copies, self._local.state.view.backup_set(set_id), "it is damaged or pruned"
        found = {} if backups is None else await trio.to_thread.run_sync(_read, copies.stores.open(set_id), ids)

        async def receive(wanted: bytes, data: bytes) -> None:
            if object_id(data) == wanted:
                found[wanted] = data

        newest_first = reversed(backups.points if backups else ())
        holders = dict.fromkeys(chain.from_iterable(point.holders for point in newest_first))
        for node_id in copies.transfer.live_first([each for each in holders if each != self._local.node_id]):
            if rest := [key for key in ids if key not in found]:
                try:
                    await copies.transfer.read(node_id, set_id, rest, receive)
                except FormationError as exc:
                    cause = f"{self._local.node_name(node_id)}: {exc.message}"
        if len(found) < len(ids):
            raise NotFoundError(f"cannot read a point from its copy holders: {cause}", hint=f"formation backup list {set_id}")
        return {key: found[key] for key in ids}

    async def _request(self, node_id: str, request: SourceRequest, timeout_s: float) -> bytes:
        local, name = self._local, self._local.node_name(node_id)
        error = UnavailableError(f"node {name} is unreachable or runs an older version", hint="formation node list")
        with trio.move_on_after(timeout_s):
            if node_id == local.node_id:
                return await self._respond(request)
            if not local.is_live_member(NodeId(node_id)):
                raise error
            return await request_job(
                local, NodeId(node_id), PROTOCOL, encode(request), size_max_bytes=RESPONSE_SIZE_MAX_BYTES, unreachable=error
            )
        raise UnavailableError(f"node {name} did not provide its data in time", hint="formation ps")

    async def _serve(self, caller: NodeId, raw: bytes) -> bytes:
        request = decode(raw, SourceRequest)

        def authorize() -> None:
            if not (has_target(self._local, caller, request.owner) or self._may_read_project(caller, request)):
                raise DeniedError("the cluster does not know this target", hint="run formation backup target add again")

        await self._local.state.checked(authorize)
        return await self._respond(request)

    def _may_read_project(self, caller: NodeId, request: SourceRequest) -> bool:
        view = self._local.state.view
        projects = (release.project for app in view.apps() if app.owner == request.owner for release in app.releases)
        return request.kind == "secrets" and view.may_write(caller) and request.subject in projects

    async def _respond(self, request: SourceRequest) -> bytes:
        view, copies = self._local.state.view, self._copies
        if request.kind == "secrets":
            data = await copies.context.secrets.of_account(request.owner, request.subject)
            return encode([seal_deterministically(data, key) for key in view.account_keys(request.owner)])
        if view.owner(request.subject) != request.owner:
            raise DeniedError("the VM belongs to another account", hint="formation vm list")
        return encode(await copies.copier.copy_now(request.subject))

    def _may_read(self, node_id: NodeId, set_id: str, _proof: bytes) -> bool:
        backups = self._local.state.view.backup_set(set_id)
        return backups is not None and has_target(self._local, node_id, backups.owner)


def _read(store: ObjectStore, ids: Sequence[bytes]) -> dict[bytes, bytes]:
    def read(key: bytes) -> bytes | None:
        try:
            # A runner keeps only the index of a point that others hold, which is no damage.
            return store.get(key) if store.has(key) else None
        except NotFoundError:
            return None

    with map_in_threads(read, ids) as results:
        return {key: data for key, data in zip(ids, results, strict=True) if data is not None}
