"""`formation net …`: this node's place in the network."""

from __future__ import annotations

from typing import Any

import typer

from formation.cli.command import command, root_group
from formation.cli.context import Cli
from formation.cli.output import Column, Row
from formation.core.units import format_duration, format_size

group = root_group("net")

# docs/exit-codes.md.
EXIT_NOT_REACHED = 9
JUST_NOW_S = 2.0

FIELDS = (
    Column("Reached", lambda net: _reached(net), style=lambda net: "" if net["is_reached"] else "red"),
    Column("Listens on", lambda net: "\n".join(net["listen"]) or "nothing"),
    Column("Checked", lambda net: _checked(net)),
    Column("Dialled back", lambda net: "\n".join(_addresses(net)) or "nobody has tried"),
    Column("Seen as", lambda net: "\n".join(address for f in net["families"] for address in f["seen_as"]) or "-"),
    Column("NAT", lambda net: "\n".join(f"{f['family']}: {_nat(f)}" for f in net["families"]) or "unknown: nobody to ask"),
    Column("Relays", lambda net: "\n".join(_relays(net)) or "none"),
    Column("Through relays", lambda net: "\n".join(f"{p['name']}: {p['why']}" for p in net["relayed_peers"]) or "nobody"),
    Column("Is a relay", lambda net: "yes, for others" if net["serves_as_relay"] else "no"),
    Column("Kademlia", lambda net: "answers others (server)" if net["answers_in_kademlia"] else "only asks (client)"),
)

TUNNELS = (
    Column("NODE", lambda peer: peer["name"]),
    Column("ADDRESS", lambda peer: peer["address"]),
    Column("THROUGH", lambda peer: peer["endpoint"] or "-"),
    Column("WAY", lambda peer: peer["relay"] or peer["way"] or "-"),
    Column("HEARD", lambda peer: _heard(peer), style=lambda peer: "" if peer["is_up"] else "yellow"),
    Column("RECEIVED", lambda peer: format_size(peer["received_bytes"])),
    Column("SENT", lambda peer: format_size(peer["sent_bytes"])),
)


@command(group, "check", examples=("formation net check", "formation net check --last", "formation net check -o json"))
def check(cli: Cli, last: bool = typer.Option(False, "--last", help="What was found last, without asking the peers.")) -> None:
    """Have other nodes try to reach this one, and say what is reached, what is not and why. Ends with 9 if nothing is."""
    net = cli.client.get("/v1/net") if last else cli.client.post_json("/v1/net/check", {})
    cli.out.record(net, FIELDS, name="verdict")
    if cli.out.is_for_people and net["advice"]:
        cli.out.hint(net["advice"][0].upper() + net["advice"][1:] + ".")
    if not net["is_reached"]:
        raise typer.Exit(EXIT_NOT_REACHED)


@command(group, "mesh", examples=("formation net mesh", "formation net mesh -o json"), forwarded=True)
def mesh(cli: Cli) -> None:
    """Show this node's tunnels to the others, through which VMs of one owner reach one another."""
    found = cli.client.get("/v1/net/mesh")
    if cli.out.is_for_people:
        if found["is_joined"]:
            cli.out.hint(f"This node is {found['address']}, UDP port {found['port']}.")
        if found["lack"]:
            cli.out.hint(f"{'Not well' if found['is_joined'] else 'Not on the mesh'}: {found['lack']}. {found['hint']}")
    cli.out.rows(found["peers"], TUNNELS, name="name", empty="No other node is on the mesh.")


@command(group, "rotate-key", examples=("formation net rotate-key",))
def rotate_key(
    cli: Cli,
    force: bool = typer.Option(False, "--force", help="Although laptops and phones that joined here must be invited again."),
) -> None:
    """Give this node's tunnels a new key. Connections between VMs go on."""
    found = cli.client.post_json("/v1/net/mesh/key", {"force": force})
    cli.out.record(found, (Column("New public key", lambda row: row["key"]),), name="key")


@command(group, "clean", examples=("formation net clean", "formation net clean --all"), common=False, output=False)
def clean(
    cli: Cli,
    all_: bool = typer.Option(
        False, "--all", help="Also where VMs of a stopped node run: they are off the mesh until started anew."
    ),
) -> None:
    """Remove what nodes that were killed left of the mesh on this machine. Nodes that run keep theirs."""
    from formation.cli.offline import clean_mesh

    removed_count, kept = clean_mesh(with_vms=all_)
    cli.out.line(f"removed {removed_count}")
    for reason in kept:
        cli.out.remark(reason)


def _reached(net: Row) -> str:
    if net["verdict"] == "public":
        return "yes, directly"
    if net["relays"]:
        return "yes, through " + ("a relay" if len(net["relays"]) == 1 else f"{len(net['relays'])} relays") + ", not directly"
    return "NO, nobody can connect to this node" if net["verdict"] == "private" else "UNKNOWN, nobody to ask"


def _addresses(net: Row) -> list[str]:
    tried = [f"{each['address']}: {_tried(each)}" for family in net["families"] for each in family["addresses"]]
    return [*tried, *(f"not by {peer['name']}: {peer['why']}" for peer in net["silent_peers"])]


def _tried(each: dict[str, Any]) -> str:
    count = each["ok_count"] + each["failed_count"]
    peers = f"{each['ok_count']} of {count} peer{'' if count == 1 else 's'}"
    return f"reached by {peers}" + (f" ({each['why']})" if each["why"] else "")


def _nat(family: dict[str, Any]) -> str:
    match family["nat"]:
        case "none":
            return "none"
        case "endpoint-independent":
            return "the same port for all peers (endpoint-independent): hole punching is likely to work"
        case "address-dependent":
            return "another port for each peer (address-dependent): no hole punching"
        case _:
            return "unknown: two peers of different networks are needed to tell"


def _heard(peer: Row) -> str:
    return "never" if peer["heard_ago_s"] is None else f"{format_duration(peer['heard_ago_s'])} ago"


def _checked(net: Row) -> str:
    ago_s = net["checked_ago_s"]
    return "not yet" if ago_s is None else "just now" if ago_s < JUST_NOW_S else f"{format_duration(ago_s)} ago"


def _relays(net: Row) -> list[str]:
    refused = [f"not {peer['name']}: {peer['why']}" for peer in net["relay_refusals"]]
    return [*map(_relay, net["relays"]), *refused]


def _relay(relay: dict[str, Any]) -> str:
    return f"{relay['name']}, its place lasts {format_duration(float(relay['expires_in_s']))} more\n{relay['node_id']}"
