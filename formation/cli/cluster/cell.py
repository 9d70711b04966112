"""`formation cell`: register federated clusters in a root cell, and read their state with proofs."""

from __future__ import annotations

import base64
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.cells import (
    FETCH_CELL_LINKS,
    GET_CELL,
    GET_ROOT,
    LIST_CELLS,
    READ_CELL,
    SET_ROOT,
    CellItem,
    CellProof,
    RootCell,
    ShownCell,
)
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, to_json_line
from formation.core.errors import EXIT_PENDING, NotFoundError, UnavailableError, UsageError
from formation.core.ids import check_label, public_key_of_node
from formation.core.units import format_duration, parse_duration_s

if TYPE_CHECKING:
    from formation.core.event.state import Seat
    from formation.core.manifest import Manifest

group = root_group("cell")

_ROOT = "@root"
# The default is the API's.
_AGE_HELP = "Maximum age of the cell's checkpoint; 0 for any age. Default: 1d."

Name = Annotated[str, typer.Argument(metavar="CELL", help="The cell's name in the root cell.")]
ServerOption = Annotated[
    list[str] | None,
    typer.Option("--server", metavar="NAME=NODE_ID@MULTIADDR", help="A node to query. Default: the founders."),
]
MaxAge = Annotated[str | None, typer.Option("--max-age", metavar="DURATION", help=_AGE_HELP)]
RootFile = Annotated[
    Path | None, typer.Option("--root", metavar="FILE", help="The root cell's manifest, if this cluster has no root set.")
]

CELL_COLUMNS: tuple[Column[ShownCell], ...] = (
    Column("CELL", lambda cell: cell["name"]),
    Column("NETWORK", lambda cell: cell["network"]),
    Column("ID", lambda cell: cell["network_id"][:16]),
    Column("EPOCH", lambda cell: str(cell["epoch"])),
    Column("VOTERS", lambda cell: str(len(cell["voters"]))),
    Column("OWNER", lambda cell: cell["owner"], wide=True, whole=True),
    Column("SERVERS", lambda cell: " ".join(cell["servers"]), wide=True, whole=True),
)
CELL_FIELDS: tuple[Column[ShownCell], ...] = (
    Column("Cell", lambda cell: cell["name"]),
    Column("Cluster", lambda cell: f"{cell['network']}\n{cell['network_id']}", released="Network"),
    Column("Owner", lambda cell: cell["owner"]),
    Column("Committee", lambda cell: f"epoch {cell['epoch']}: {len(cell['voters'])} voters, quorum {cell['quorum_size']}"),
    Column("Voters", lambda cell: "\n".join(cell["voters"])),
    Column("Servers", lambda cell: "\n".join(cell["servers"])),
    Column("Verified", lambda cell: _known(cell), released="Known"),
)
READ_FIELDS: tuple[Column[CellItem], ...] = (
    Column("Cell", lambda found: f"{found['cell']}, cluster {found['network_id'][:16]}…"),
    Column("Record", lambda found: f"{found['kind']} {found['id']}"),
    Column("Value", lambda found: _value(found)),
    Column("Proof", lambda found: _proof(found["proof"])),
)
ROOT_FIELDS: tuple[Column[RootCell], ...] = (
    Column("Root", lambda root: f"{root['network']}\n{root['network_id']}" if root["network_id"] else "not set"),
    Column("Committee", lambda root: f"epoch {root['epoch']}: {len(root['voters'])} voters" if root["network_id"] else ""),
    Column("Servers", lambda root: "\n".join(root["servers"])),
    Column("Approved by", lambda root: _agreed(root), released="Said so"),
)


@command(
    group,
    "add",
    examples=(
        "formation cell add berlin berlin.toml                            run on a node of the root cell",
        "formation cell add berlin berlin.toml --server b=12D3KooW…@/ip4/192.0.2.7/tcp/4700",
    ),
    aliases=("renew",),
)
def add_cell(
    cli: Cli,
    name: Name,
    manifest: Annotated[Path, typer.Argument(metavar="MANIFEST", help="The cell's manifest.")],
    server: ServerOption = None,
) -> None:
    """Register or renew a cell.

    Names the cell in this cluster, which becomes its root. The cell's owner can run this again to record its current addresses
    and voters.
    """
    from formation.core.event import CellRecorded
    from formation.core.manifest import read_manifest

    check_label(name, what="cell name")
    found = read_manifest(manifest)
    server = server or _hinted_servers(found)
    servers = tuple(map(_seat, server))
    for links in _links(cli, found, server, name):
        event = CellRecorded(manifest=found.to_cbor(), servers=servers, links=links)
        cli.account.submit(event, f"cell/{name}")
    show_cell(cli, name)
    cli.out.hint(f"\nRead from it: formation cell read {name} value ACCOUNT/KEY")


@command(group, "remove", examples=("formation cell remove berlin",), aliases=("rm", "delete"))
def remove_cell(cli: Cli, name: Name) -> None:
    """Unregister a cell.

    Releases the name. The cell itself is not affected.
    """
    from formation.core.event import CellRemoved

    check_label(name, what="cell name")
    cli.account.submit(CellRemoved(), f"cell/{name}")
    cli.out.result(f"Cell {name} is removed.", {"name": name, "removed": True}, name="name")


@command(group, "list", examples=("formation cell list", "formation cell list -o wide"), aliases=("ls",))
def list_cells(cli: Cli) -> None:
    """List this cluster's registered cells."""
    rows = cli.client.fetch(LIST_CELLS)
    cli.out.rows(rows, CELL_COLUMNS, name="name", empty="No cells are registered. Add one: formation cell add NAME MANIFEST")


@command(group, "show", examples=("formation cell show berlin", "formation cell show berlin -o json"))
def show_cell(cli: Cli, name: Name, max_age: MaxAge = None) -> None:
    """Show a cell's voters and servers.

    Outside the root cell, the record is verified with a proof from the root.
    """
    check_label(name, what="cell name")
    query = {} if max_age is None else {"max_age_ms": str(_age_ms(max_age))}
    cli.out.record(cli.client.fetch(GET_CELL, name, query=query), CELL_FIELDS, name="name")


@command(
    group,
    "read",
    examples=(
        "formation cell read berlin value did:key:z6Mk…/color",
        "formation cell read berlin claim name/shop.example --max-age 5m",
        "formation cell read @root account did:key:z6Mk… -o json          read from the root cell",
        "formation cell read berlin vm vm-0011aabb22ccdd33 --root root.toml",
    ),
    aliases=("get",),
)
def read_cell(
    cli: Cli,
    name: Annotated[str, typer.Argument(metavar="CELL", help="The cell's name, or @root for the root cell.")],
    kind: Annotated[
        str, typer.Argument(metavar="KIND", help="value, claim, account, vm, node, image, cell, or a state section.")
    ],
    id_: Annotated[str, typer.Argument(metavar="ID", help="Record id, such as ACCOUNT_ID/KEY or SPACE/KEY.")],
    max_age: MaxAge = None,
    root: RootFile = None,
) -> None:
    """Read a record from another cell.

    Reads from the cell's newest checkpoint, and verifies the committees, the certificate and the Merkle path. Exits with status
    5 if the record provably does not exist.
    """
    from formation.core.manifest import read_manifest

    if name != _ROOT:
        check_label(name, what="cell name")
    request: dict[str, object] = {"cell": name, "kind": kind, "id": id_}
    if max_age is not None:
        request["max_age_ms"] = _age_ms(max_age)
    if root is not None:
        root_manifest = read_manifest(root)
        request["root_base64"] = base64.b64encode(root_manifest.to_cbor()).decode()
        if servers := _hinted_servers(root_manifest):
            request["root_servers"] = servers
    found = cli.client.post(READ_CELL, body=request)
    if not found["is_there"] and cli.out.is_for_people:
        proof = found["proof"]
        raise NotFoundError(
            f"{found['cell']} has no {kind} {id_!r}: proven for height {proof['height']}, {_since(proof)} ago",
            hint="writes after the cell's newest checkpoint are not visible yet; try again in a minute",
        )
    cli.out.record(found, READ_FIELDS, name="id")
    if not found["is_there"]:
        raise typer.Exit(NotFoundError.exit_status)


@command(
    group,
    "root",
    examples=(
        "formation cell root                                     show this cluster's root cell",
        "formation cell root root.toml                           set it permanently; run on each voter",
    ),
)
def root_cell(
    cli: Cli,
    manifest: Annotated[Path | None, typer.Argument(metavar="[MANIFEST]", help="The root cell's manifest.")] = None,
    server: ServerOption = None,
) -> int:
    """Show or set the root cell.

    The root is set once a quorum of voters has run the same command. Account keys can then change only in the root cell.
    """
    from formation.core.manifest import read_manifest

    if manifest is None:
        cli.out.record(cli.client.fetch(GET_ROOT), ROOT_FIELDS, name="network_id")
        return 0
    found = read_manifest(manifest)
    server = server or _hinted_servers(found)
    body = {"manifest_base64": base64.b64encode(found.to_cbor()).decode(), "servers": server}
    for links in _links(cli, found, server, _ROOT):
        encoded = [base64.b64encode(link).decode() for link in links]
        shown = cli.client.post(SET_ROOT, body=body | {"links_base64": encoded})
        if shown["agreed_count"]:
            # The next group of links builds on this one, so it must wait until a quorum has approved.
            break
    cli.out.record(shown, ROOT_FIELDS, name="network_id")
    if shown["agreed_count"]:
        left = shown["needed_count"] - shown["agreed_count"]
        cli.out.hint(f"\nRun the same command on {left} more voters: formation cell root {manifest}")
        return EXIT_PENDING
    return 0


def _hinted_servers(manifest: Manifest) -> list[str]:
    """Return the founders at the addresses in the manifest's file, unless the signed part of the manifest has these.

    Raises:
      UsageError: the file has no address.
    """
    if all(manifest.addresses_of(voter) == voter.addresses for voter in manifest.voters):
        return []
    known = [(voter, addresses) for voter in manifest.voters if (addresses := manifest.addresses_of(voter))]
    if not known:
        raise UsageError(
            f"the manifest of {manifest.name!r} has no addresses",
            hint="add one to the file, or pass --server NAME=NODE_ID@MULTIADDR",
        )
    return [f"{voter.name}={voter.node_id}@{','.join(addresses)}" for voter, addresses in known]


def _links(cli: Cli, manifest: Manifest, servers: list[str], name: str) -> list[tuple[bytes, ...]]:
    """Fetch the proof chain to a cluster's newest committee, one group per operation; one empty group if it is unreachable."""
    request = {"manifest_base64": base64.b64encode(manifest.to_cbor()).decode(), "servers": servers, "name": name}
    try:
        groups = cli.client.post(FETCH_CELL_LINKS, body=request)["groups"]
    except UnavailableError as exc:
        cli.out.remark(
            f"Cannot fetch the cell's current committee, so the founding or last recorded one is used: {exc.message}"
        )
        return [()]
    return [tuple(base64.b64decode(link) for link in group) for group in groups] or [()]


def _seat(text: str) -> Seat:
    from formation.core.event.state import Seat

    name, _, rest = text.partition("=")
    node_id, _, addresses = rest.partition("@")
    if not name or not node_id or not addresses.startswith("/"):
        raise UsageError(f"--server: {text[:120]!r} is not a node address", hint="write NAME=NODE_ID@/ip4/192.0.2.1/tcp/4700")
    return Seat(name, public_key_of_node(node_id), tuple(addresses.split(",")))


def _age_ms(text: str) -> int:
    return 0 if text == "0" else int(parse_duration_s(text, what="--max-age") * 1000)


def _since(proof: CellProof) -> str:
    return format_duration(proof["age_ms"] / 1000)


def _proof(proof: CellProof) -> str:
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(proof["time_ms"] / 1000))
    return (
        f"height {proof['height']}, {at} ({_since(proof)} ago)\n"
        f"signed by {len(proof['signers'])} voters of epoch {proof['epoch']}, {proof['quorum_size']} needed\n"
        f"served by {proof['server']}"
    )


def _known(cell: ShownCell) -> str:
    return "final in this cluster" if cell["proof"] is None else f"by a proof from the root cell\n{_proof(cell['proof'])}"


def _value(found: CellItem) -> str:
    value = found["value"]
    if value is None:
        return "none (proven absent)"
    if isinstance(value, dict) and value.get("text") is not None:
        return str(value["text"])
    return to_json_line(value)


def _agreed(root: RootCell) -> str:
    return f"{', '.join(root['agreed'])}: {root['agreed_count']} of {root['needed_count']}" if root["agreed_count"] else ""
