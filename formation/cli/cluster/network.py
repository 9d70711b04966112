"""`formation cluster …`: create, sign and show a cluster's manifest. Each founder signs on its own machine."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from formation.api.cluster import GET_VOTERS
from formation.api.node import GET_STATUS
from formation.cli.actions.setup import NODE_KEY_NAME
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.core.errors import ConflictError, FormationError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.ids import public_key_of_node
from formation.core.quorum import byzantine_count_max, offline_count_max

if TYPE_CHECKING:
    from formation.core.manifest import Founding, Voter

group = root_group("cluster")

_MODE = 0o644

DataDir = Annotated[
    Path | None, typer.Option("--data-dir", metavar="DIR", help="The node's data directory, which contains its key.")
]

NETWORK_FIELDS: tuple[Column[Row], ...] = (
    Column("Cluster", lambda network: f"{network['name']}\n{network['network_id']}", released="Network"),
    Column("Voters", lambda network: _voters(network)),
    Column("Signed", lambda network: _signed(network)),
    Column("Now", lambda network: _now(network)),
)
_REMOTE_FIELDS = (NETWORK_FIELDS[0], NETWORK_FIELDS[-1])


@command(
    group, "node-id", examples=("formation cluster node-id", "formation cluster node-id --data-dir /srv/node"), common=False
)
def show_node_id(cli: Cli, data_dir: DataDir = None) -> None:
    """Print this machine's node id.

    The author of the cluster manifest needs this id. Creates the node key if it does not exist.
    """
    from formation.core.crypto.keys import KeyPair, read_key_file, write_key_file

    path = _key_path(cli, data_dir)
    if not path.exists():
        write_key_file(path, KeyPair.generate())
        cli.out.remark(f"created {path}")
    shown = {"node_id": str(read_key_file(path).node_id), "path": str(path)}
    cli.out.result(shown["node_id"], shown, name="node_id")


@command(
    group,
    "create",
    examples=(
        "formation cluster create home --voter a=12D3KooW…@/ip4/192.0.2.1/tcp/4700 --voter b=… --voter c=… --voter d=… \\",
        "    --out cluster.toml                            then each founder: formation cluster sign cluster.toml",
    ),
    common=False,
)
def create_network(
    cli: Cli,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The cluster's name.")],
    voter: Annotated[
        list[str],
        typer.Option("--voter", metavar="NAME=NODE_ID@MULTIADDR", help="A founding voter. Repeat for each voter."),
    ],
    out: Annotated[Path, typer.Option("--out", metavar="FILE", help="Output file; must not exist yet.")],
) -> None:
    """Create a cluster manifest.

    Every founder must then sign it with `formation cluster sign`. The addresses are optional hints, which are not signed.
    """
    from formation.core.manifest import FORMAT, Founding, Genesis, move_addresses_to_hints

    voters, hints = move_addresses_to_hints(tuple(map(_voter, voter)))
    founding = Founding(Genesis(FORMAT, name, int(time.time() * 1000), voters), hints=hints)
    if out.exists():
        raise ConflictError(f"{out} already exists", hint="a manifest is never overwritten: choose another file name")
    _write(out, founding.to_toml())
    cli.out.record(_record(founding, out), NETWORK_FIELDS, name="network_id")
    cli.out.hint(f"\nNext, each founder runs on its own machine: formation cluster sign {out}")


@command(group, "sign", examples=("formation cluster sign cluster.toml",), common=False)
def sign_network(
    cli: Cli, file: Annotated[Path, typer.Argument(metavar="FILE", help="The manifest.")], data_dir: DataDir = None
) -> None:
    """Sign a cluster manifest.

    Signs with this machine's node key. Read the file first, because your signature approves all of it.
    """
    from formation.core.crypto.keys import read_key_file
    from formation.core.manifest import read_founding

    founding = read_founding(file).sign(read_key_file(_key_path(cli, data_dir)))
    _write(file, founding.to_toml())
    cli.out.record(_record(founding, file), NETWORK_FIELDS, name="network_id")
    if founding.is_complete:
        cli.out.hint(
            f"\nAll founders have signed. Next, on each machine: formation init --manifest {file} && formation node install"
        )
    else:
        missing = ", ".join((*founding.missing, *founding.invalid))
        cli.out.hint(f"\nFounders that still have to sign, each on its own machine: {missing}")


@command(group, "show", examples=("formation cluster show", "formation cluster show cluster.toml -o json"))
def show_network(
    cli: Cli,
    file: Annotated[Path | None, typer.Argument(metavar="[FILE]", help="A manifest. Default: this machine's cluster.")] = None,
) -> None:
    """Show a cluster's manifest.

    Prints the cluster id, the founders and any missing signatures. If a node is reachable, also prints the current voters.
    """
    from formation.core.manifest import read_founding
    from formation.core.model.recovered import manifest_in_force

    path = file or manifest_in_force(cli.path("node.manifest"), cli.path("node.data_dir"))
    if file is None and (cli.is_remote or not os.access(path, os.R_OK)):
        cli.out.record(_fetch_cluster(cli), _REMOTE_FIELDS, name="network_id")
        return
    founding = read_founding(path)
    cli.out.record(_record(founding, path) | {"now": _current_voters(cli, founding)}, NETWORK_FIELDS, name="network_id")


def _fetch_cluster(cli: Cli) -> dict[str, Any]:
    """Fetch the cluster's name, id and current voters from the node."""
    network, voters = cli.client.fetch(GET_STATUS)["network"], cli.client.fetch(GET_VOTERS)
    now = {"epoch": voters["epoch"], "voters": [seat["name"] for seat in voters["seats"]]}
    return {"name": network["name"], "network_id": network["id"], "now": now}


def _current_voters(cli: Cli, founding: Founding) -> dict[str, Any] | None:
    """Fetch the current epoch and voters; None if the node is unreachable or belongs to another cluster."""
    try:
        fetched = _fetch_cluster(cli)
    except FormationError:
        return None
    return dict(fetched["now"]) if fetched["network_id"] == founding.network_id.hex() else None


def _record(founding: Founding, path: Path) -> dict[str, Any]:
    genesis = founding.genesis
    conditions = dict.fromkeys(founding.missing, "missing") | dict.fromkeys(founding.invalid, "invalid")
    return {
        "name": genesis.name,
        "network_id": founding.network_id.hex(),
        "founded_ms": genesis.founded_ms,
        "is_complete": founding.is_complete,
        "voters": [
            {
                "name": voter.name,
                "node_id": str(voter.node_id),
                "addresses": list(founding.hints.addresses_of(voter)),
                "signature": conditions.get(voter.name, "valid"),
            }
            for voter in genesis.voters
        ],
        "path": str(path),
        "now": None,
    }


def _voter(text: str) -> Voter:
    from formation.core.manifest import Voter

    name, _, rest = text.partition("=")
    node_id, _, addresses = rest.partition("@")
    if not name or not node_id or ("@" in rest and not addresses):
        raise UsageError(f"--voter: {text[:120]!r} is not a valid voter", hint="write NAME=NODE_ID@/ip4/192.0.2.1/tcp/4700")
    return Voter(name, public_key_of_node(node_id), tuple(addresses.split(",")) if addresses else ())


def _key_path(cli: Cli, data_dir: Path | None) -> Path:
    return (data_dir or cli.path("node.data_dir")).expanduser() / NODE_KEY_NAME


def _write(path: Path, text: str) -> None:

    os.umask(umask := os.umask(0o022))
    with host_errors(f"cannot write {path}", hint="check the directory's owner and mode"):
        replace_durably(path, text.encode(), mode=_MODE & ~umask)


def _voters(network: Row) -> str:
    count = len(network["voters"])
    seats = (f"{voter['name']}: {voter['node_id']} {', '.join(voter['addresses'])}" for voter in network["voters"])
    return "\n".join([f"{count}, tolerates {offline_count_max(count)} down, {byzantine_count_max(count)} malicious", *seats])


def _signed(network: Row) -> str:
    if network["is_complete"]:
        return "by all founders"
    return "\n".join(f"{voter['name']}: {_CONDITIONS[voter['signature']]}" for voter in network["voters"])


_CONDITIONS = {"valid": "valid", "missing": "MISSING", "invalid": "INVALID: the file was changed after this signature"}


def _now(network: Row) -> str:
    now = network["now"]
    return "" if now is None else f"epoch {now['epoch']}: {', '.join(now['voters'])}"
