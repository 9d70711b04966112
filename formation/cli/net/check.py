"""`formation net check|mesh|rotate-key|clean`: this node's reachability and mesh tunnels."""

from __future__ import annotations

import typer

from formation.api.mesh import (
    CHECK_REACHABILITY,
    GET_MESH,
    GET_REACHABILITY,
    ROTATE_MESH_KEY,
    DialledAddress,
    MeshTunnel,
    NodeReachability,
    RelayReservation,
)
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.units import format_duration, format_size

group = root_group("net")

# See docs/reference/exit-codes.md.
EXIT_NOT_REACHED = 9
JUST_NOW_S = 2.0
_NATS = {
    "none": "none",
    "endpoint-independent": "the same port for all peers (endpoint-independent): hole punching is likely to work",
    "address-dependent": "a different port for each peer (address-dependent): no hole punching",
}

FIELDS: tuple[Column[NodeReachability], ...] = (
    Column("Reached", lambda net: _reached(net), style=lambda net: "" if net["is_reached"] else "red"),
    Column("Listens on", lambda net: "\n".join(net["listen"]) or "nothing"),
    Column("Checked", lambda net: _checked(net)),
    Column("Dial-back", lambda net: "\n".join(_addresses(net)) or "no peer has tried", released="Dialled back"),
    Column("Seen as", lambda net: "\n".join(address for f in net["families"] for address in f["seen_as"]) or "-"),
    Column("NAT", lambda net: "\n".join(_nats(net)) or "unknown: no peers"),
    Column("Relays", lambda net: "\n".join(_relays(net)) or "none"),
    Column(
        "Relayed peers",
        lambda net: "\n".join(f"{p['name']}: {p['why']}" for p in net["relayed_peers"]) or "none",
        released="Through relays",
    ),
    Column("Acts as relay", lambda net: "yes" if net["serves_as_relay"] else "no", released="Is a relay"),
    Column("Kademlia", lambda net: "server" if net["answers_in_kademlia"] else "client"),
    Column("Port mapping", lambda net: _mapping(net)),
)

TUNNELS: tuple[Column[MeshTunnel], ...] = (
    Column("NODE", lambda peer: peer["name"]),
    Column("ADDRESS", lambda peer: peer["address"]),
    Column("ENDPOINT", lambda peer: peer["endpoint"] or "-", released="THROUGH"),
    Column("PATH", lambda peer: peer["relay"] or peer["way"] or "-", released="WAY"),
    Column("HANDSHAKE", lambda peer: _heard(peer), style=lambda peer: "" if peer["is_up"] else "yellow", released="HEARD"),
    Column("RECEIVED", lambda peer: format_size(peer["received_bytes"])),
    Column("SENT", lambda peer: format_size(peer["sent_bytes"])),
)


@command(group, "check", examples=("formation net check", "formation net check --last", "formation net check -o json"))
def check(cli: Cli, last: bool = typer.Option(False, "--last", help="Show the last result without checking again.")) -> None:
    """Check this node's reachability.

    Peers dial the node back, and the command shows which addresses work and why others fail. Exits with status 9 if the node is
    unreachable.
    """
    net = cli.client.fetch(GET_REACHABILITY) if last else cli.client.post(CHECK_REACHABILITY, body={})
    cli.out.record(net, FIELDS, name="verdict")
    if cli.out.is_for_people and net["advice"]:
        cli.out.hint(net["advice"][0].upper() + net["advice"][1:] + ".")
    if not net["is_reached"]:
        raise typer.Exit(EXIT_NOT_REACHED)


@command(group, "mesh", examples=("formation net mesh", "formation net mesh -o json"), forwarded=True)
def mesh(cli: Cli) -> None:
    """List this node's mesh tunnels.

    VMs on different nodes reach each other through these tunnels.
    """
    found = cli.client.fetch(GET_MESH)
    if found["is_joined"]:
        cli.out.hint(f"This node is {found['address']}, UDP port {found['port']}.")
    if found["lack"]:
        cli.out.hint(f"{'Unhealthy' if found['is_joined'] else 'Not on the mesh'}: {found['lack']}. {found['hint']}")
    cli.out.rows(found["peers"], TUNNELS, name="name", empty="No other node is on the mesh.")


@command(group, "rotate-key", examples=("formation net rotate-key",))
def rotate_key(
    cli: Cli,
    force: bool = typer.Option(False, "--force", help="Rotate even though devices that joined here must be invited again."),
) -> None:
    """Rotate this node's tunnel key.

    Connections between VMs are not interrupted.
    """
    found = cli.client.post(ROTATE_MESH_KEY, body={"force": force})
    cli.out.record(found, (Column("New public key", lambda row: row["key"]),), name="key")


@command(group, "clean", examples=("formation net clean", "formation net clean --all"), common=False, output=False)
def clean(
    cli: Cli,
    all_: bool = typer.Option(
        False, "--all", help="Also remove interfaces that a stopped node's VMs use; they lose the mesh until restarted."
    ),
) -> None:
    """Remove orphaned mesh interfaces.

    Nodes that are killed leave these behind. Running nodes keep theirs.
    """
    from formation.cli.offline import clean_mesh

    removed_count, kept = clean_mesh(with_vms=all_)
    cli.out.line(f"removed {removed_count}")
    for reason in kept:
        cli.out.remark(reason)


def _mapping(net: NodeReachability) -> str:
    mapping = net.get("port_mapping")
    return "\n".join(filter(None, (mapping["text"], mapping["hint"]))) if mapping else ""


def _reached(net: NodeReachability) -> str:
    if net["verdict"] == "public":
        return "yes, directly"
    if net["relays"]:
        return "yes, through " + ("a relay" if len(net["relays"]) == 1 else f"{len(net['relays'])} relays") + ", not directly"
    return "NO, no peer can connect to this node" if net["verdict"] == "private" else "UNKNOWN, no peers to check with"


def _addresses(net: NodeReachability) -> list[str]:
    tried = [f"{each['address']}: {_tried(each)}" for family in net["families"] for each in family["addresses"]]
    return [*tried, *(f"not tried by {peer['name']}: {peer['why']}" for peer in net["silent_peers"])]


def _tried(each: DialledAddress) -> str:
    count = each["ok_count"] + each["failed_count"]
    peers = f"{each['ok_count']} of {count} peer{'' if count == 1 else 's'}"
    return f"reached by {peers}" + (f" ({each['why']})" if each["why"] else "")


def _nats(net: NodeReachability) -> list[str]:
    unknown = "unknown: needs two peers in different IP networks"
    return [f"{family['family']}: {_NATS.get(family['nat'], unknown)}" for family in net["families"]]


def _heard(peer: MeshTunnel) -> str:
    return "never" if peer["heard_ago_s"] is None else f"{format_duration(peer['heard_ago_s'])} ago"


def _checked(net: NodeReachability) -> str:
    ago_s = net["checked_ago_s"]
    return "not yet" if ago_s is None else "just now" if ago_s < JUST_NOW_S else f"{format_duration(ago_s)} ago"


def _relays(net: NodeReachability) -> list[str]:
    refused = [f"rejected by {peer['name']}: {peer['why']}" for peer in net["relay_refusals"]]
    return [*map(_relay, net["relays"]), *refused]


def _relay(relay: RelayReservation) -> str:
    return f"{relay['name']}, reservation expires in {format_duration(relay['expires_in_s'])}\n{relay['node_id']}"
