"""`formation peer`: list, inspect, ban and ping this node's peers."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.cluster import BAN_PEER, GET_PEER, LIST_PEERS, PING_PEER, UNBAN_PEER, ShownPeer
from formation.cli.actions.ping import Count, ping_repeatedly
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.units import format_count, format_duration

group = root_group("peer")

Peer = Annotated[str, typer.Argument(metavar="PEER", help="Peer name, id or id prefix, or the full id of any node.")]

LIST_COLUMNS: tuple[Column[ShownPeer], ...] = (
    Column("PEER", lambda peer: peer["name"]),
    Column("NODE", lambda peer: peer["node_id"], whole=True),
    Column("VOTES", lambda peer: "yes" if peer["is_voter"] else "no"),
    Column("STATE", lambda peer: _condition(peer), style=lambda peer: _style(peer), released="IS"),
    Column("SINCE", lambda peer: _duration(peer["since_s"])),
    Column("SCORE", lambda peer: f"{peer['score']:.0f}"),
    Column("LAST OFFENCE", lambda peer: peer["last_offence"] or "-"),
    Column("ADDRESSES", lambda peer: ", ".join(peer["addresses"]), wide=True, whole=True),
)
SHOW_FIELDS: tuple[Column[ShownPeer], ...] = (
    Column("Peer", lambda peer: f"{peer['name']}{', voter' if peer['is_voter'] else ''}\n{peer['node_id']}"),
    Column("State", lambda peer: _connection(peer), style=lambda peer: _style(peer), released="Is"),
    Column("Addresses", lambda peer: "\n".join(peer["addresses"]) or "none known"),
    Column("Score", lambda peer: _score(peer)),
    Column("Allowed", lambda peer: _allowed_text(peer), released="Let in"),
)


@command(
    group,
    "list",
    examples=(
        "formation peer list",
        "formation peer list --role gpu",
        "formation peer list -o wide",
        "formation peer list --on node2",
    ),
    aliases=("ls",),
    forwarded=True,
)
def list_peers(
    cli: Cli,
    role: Annotated[
        str, typer.Option("--role", metavar="ROLE", help="Only peers with this self-declared role: gpu, ingress, …")
    ] = "",
) -> None:
    """List known, connected and penalised peers."""
    peers = cli.client.fetch(LIST_PEERS, query={"role": role} if role else None)
    empty = f"No peer declares the role {role}." if role else "No peers."
    cli.out.rows(peers, LIST_COLUMNS, name="node_id", empty=empty)
    if cli.out.is_for_people and peers:
        connected_count = sum(peer["connected"] for peer in peers)
        cli.out.hint(f"{connected_count} of {len(peers)} connected.")


@command(group, "show", examples=("formation peer show node2", "formation peer show 12D3KooW… -o json"), forwarded=True)
def show_peer(cli: Cli, peer: Peer) -> None:
    """Show a peer's addresses and score."""
    cli.out.record(cli.client.fetch(GET_PEER, peer), SHOW_FIELDS, name="node_id")


@command(group, "ban", examples=("formation peer ban 12D3KooW…",))
def ban_peer(cli: Cli, peer: Peer) -> None:
    """Ban a peer.

    The ban applies only on this node, and lasts across restarts until you lift it.
    """
    banned = cli.client.post(BAN_PEER, peer, body={})
    cli.out.result(f"Banned {banned['name']} on this node.", banned, name="node_id")
    if banned["is_voter"]:
        cli.out.hint("It is a voter, so this node now depends on the others. To remove it everywhere: formation voter replace")
    cli.out.hint(f"To undo: formation peer unban {banned['node_id']}")


@command(group, "unban", examples=("formation peer unban 12D3KooW…",))
def unban_peer(cli: Cli, peer: Peer) -> None:
    """Unban a peer, resetting its score."""
    freed = cli.client.post(UNBAN_PEER, peer, body={})
    text = f"Unbanned {freed['name']}." if freed["was_banned"] else f"{freed['name']} was not banned."
    cli.out.result(text, freed, name="node_id")
    if freed["refused_by"]:
        cli.out.hint(f"It is still blocked by the setting node.{freed['refused_by']}.")


@command(group, "ping", examples=("formation peer ping node2", "formation peer ping node3 --on node2"), forwarded=True)
def ping_peer(cli: Cli, peer: Peer, count: Count = 3) -> None:
    """Ping a peer over libp2p."""
    response, latencies_ms = ping_repeatedly(cli, PING_PEER, peer, count, example="formation peer ping PEER --count 3")
    if not cli.out.is_for_people:
        shown = {"node_id": response["node_id"], "name": response["name"], "latencies_ms": latencies_ms}
        cli.out.record(shown, (), name="node_id")


def _condition(peer: ShownPeer) -> str:
    if peer["connected"]:
        return "linked" if peer["linked"] else "connected"
    return {"": "AWAY", "ban": "BANNED", "score": "BANNED"}.get(peer["refused_by"], "REFUSED")


def _style(peer: ShownPeer) -> str:
    return "" if peer["connected"] else "red"


def _connection(peer: ShownPeer) -> str:
    since = _duration(peer["since_s"])
    return _condition(peer) + (f" for {since}" if since != "-" else "")


def _score(peer: ShownPeer) -> str:
    count = peer["offence_count"]
    if not count:
        return "0, no offences"
    return f"{peer['score']:.1f}, {format_count(count, 'offence')}, the last: {peer['last_offence']}"


def _allowed_text(peer: ShownPeer) -> str:
    match peer["refused_by"]:
        case "":
            return "yes"
        case "ban":
            return f"no, banned manually; formation peer unban {peer['node_id']}"
        case "score":
            left = _duration(peer["banned_for_s"])
            return f"no, banned for another {left} because of its score; formation peer unban {peer['node_id']}"
        case setting:
            return f"no, blocked by the setting node.{setting}"


def _duration(seconds: float | None) -> str:
    return "-" if seconds is None else format_duration(seconds)
