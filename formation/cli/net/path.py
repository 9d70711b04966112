"""`formation net status|ping|path|why`: diagnose the mesh paths between nodes."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.host import ShownFinding
from formation.api.mesh import (
    EXPLAIN_CONNECTIVITY,
    GET_MESH,
    PING_TUNNEL,
    PROBE_TUNNEL,
    Connectivity,
    MeshPath,
    MeshStatus,
    MeshTunnel,
    TrafficEnd,
)
from formation.cli.actions.ping import Count, ping_repeatedly
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.net.check import group
from formation.cli.node.doctor import finding_lines
from formation.core.errors import FormationError, NotFoundError, UsageError

Node = Annotated[str, typer.Argument(metavar="NODE", help="Name, id, or unique id prefix.", show_default=False)]
End = Annotated[str, typer.Argument(metavar="VM|NODE", help="Name, id, or unique id prefix.", show_default=False)]

NATS = {
    "none": "none: peers can reach this port unless a firewall blocks it",
    "endpoint-independent": "the same port for all peers (endpoint-independent): most nodes are reached directly",
    "address-dependent": "a different port for each peer (address-dependent): most nodes behind NAT need a relay",
    "no-answer": "no UDP response: UDP is blocked, or no other node is reachable",
}

FIELDS: tuple[Column[MeshStatus], ...] = (
    Column("Mesh", lambda mesh: f"{mesh['address']}, UDP port {mesh['port']}" if mesh["is_joined"] else "not joined"),
    Column("Problem", lambda mesh: mesh["lack"], style=lambda mesh: "yellow", released="Lacks"),
    Column("NAT", lambda mesh: NATS.get(mesh["nat"], "unknown: needs two reachable nodes")),
    Column("Endpoints", lambda mesh: "\n".join(mesh["places"]), released="Reached at"),
    Column("Direct", lambda mesh: _names(mesh, "direct"), released="Directly"),
    Column("Relayed", lambda mesh: _names(mesh, "relayed", "streamed"), released="Through relays"),
    Column("Unreachable", lambda mesh: _names(mesh, ""), style=lambda mesh: "red", released="Not reached"),
    Column("Relays for", lambda mesh: _relays_for(mesh)),
)


@command(group, "status", examples=("formation net status", "formation net status --on node2"), forwarded=True)
def show_status(cli: Cli) -> None:
    """Show this node's mesh connectivity.

    Shows which nodes it reaches directly, through a relay, or not at all.
    """
    mesh = cli.client.fetch(GET_MESH)
    cli.out.record(mesh, FIELDS, name="address")
    if cli.out.is_for_people and mesh["hint"]:
        cli.out.hint(mesh["hint"])


@command(group, "ping", examples=("formation net ping node2", "formation net ping node3 --on node2"), forwarded=True)
def ping(cli: Cli, node: Node, count: Count = 3) -> None:
    """Ping a node through the mesh.

    The ping takes the same path as VM traffic, and the output names any relay.
    """
    response, latencies_ms = ping_repeatedly(
        cli, PING_TUNNEL, node, count, example="formation net ping NODE --count 3", describe_route=_route_text
    )
    if not cli.out.is_for_people:
        cli.out.record({**response, "latencies_ms": latencies_ms}, (), name="node_id")


@command(group, "path", examples=("formation net path node2", "formation net path node3 --on node2"), forwarded=True)
def show_path(cli: Cli, node: Node) -> None:
    """Diagnose the path to a node.

    Shows the mesh path in use, which paths failed, and how to fix them.
    """
    _show(cli, _path(cli, node))


@command(
    group,
    "why",
    examples=(
        "formation net why web db        two VMs",
        "formation net why web db 5432   and whether db listens on this port",
        "formation net why node1 node2   two nodes",
        "formation net why web db -o json",
    ),
)
def why(
    cli: Cli,
    one: End,
    other: End,
    port: Annotated[
        str | None, typer.Argument(metavar="[PORT]", help="Such as 5432 or 53/udp. Default: the exposed ports.")
    ] = None,
    port_option: Annotated[str | None, typer.Option("--port", metavar="PORT", help="The same as the PORT argument.")] = None,
) -> None:
    """Explain connectivity between VMs or nodes.

    Shows whether the first can reach the second, and suggests fixes. Exits with status 1 if something blocks the traffic.
    """
    from formation.cli.net.listeners import listener_findings

    if port is not None and port_option not in (None, port):
        raise UsageError("two ports are given", hint="give either the PORT argument or --port")
    port = port_option if port is None else port
    found = cli.client.fetch(EXPLAIN_CONNECTIVITY, query={"from": one, "to": other} | ({} if port is None else {"port": port}))
    findings = [*found["findings"], *listener_findings(cli, found, is_port_given=port is not None)]
    ends = found["from"], found["to"]
    if ends[0]["node_id"] == ends[1]["node_id"] != "":
        text = "both are on the same node, so packets stay local"
        findings.append({"name": "way", "mark": "ok", "text": text, "fix": ""})
    elif all(end["node_id"] for end in ends):
        findings += _tunnel_findings(cli, *ends, connected_id=found["asked_node_id"])
    _show(cli, found | {"findings": findings})


def _tunnel_findings(cli: Cli, one: TrafficEnd, other: TrafficEnd, *, connected_id: str) -> list[ShownFinding]:
    """Get the findings on the tunnel from one of its two nodes, because a node knows only its own tunnels."""
    here, there = (one, other) if connected_id != other["node_id"] else (other, one)
    try:
        return _path(cli if here["node_id"] == connected_id else cli.at(here["node_id"]), there["node_id"])["findings"]
    except FormationError as error:
        fix = f"on {here['node']}: formation net path {there['node']}"
        return [{"name": "tunnel", "mark": "warn", "text": f"cannot be checked from this node: {error.message}", "fix": fix}]


def _path(cli: Cli, node: str) -> MeshTunnel:
    mesh = cli.client.fetch(GET_MESH)
    if not mesh["is_joined"]:
        raise NotFoundError(f"{mesh['name']} is not on the mesh: {mesh['lack'] or 'node.mesh is off'}", hint=mesh["hint"])
    found = [peer for peer in mesh["peers"] if node in (peer["node_id"], peer["name"])]
    found = found or [peer for peer in mesh["peers"] if peer["node_id"].startswith(node)]
    if len(found) != 1:
        raise NotFoundError(f"no other node on the mesh matches {node!r}", hint="formation net mesh")
    peer = found[0]
    if not any(each["mark"] == "skip" for each in peer["findings"]):
        return peer
    try:
        tested = cli.client.post(PROBE_TUNNEL, peer["node_id"], body={})
    except FormationError:
        # The finding then still says that it was not tested.
        return peer
    return {**peer, "findings": [tested if each["name"] == tested["name"] else each for each in peer["findings"]]}


def _show(cli: Cli, found: MeshTunnel | Connectivity) -> None:
    marks = {finding["mark"] for finding in found["findings"]}
    mark = next((mark for mark in ("fail", "warn") if mark in marks), "ok")
    if cli.out.is_for_people:
        for line in finding_lines(found["findings"], color=cli.out.color_out):
            cli.out.styled_line(line)
    else:
        cli.out.record({"mark": mark, **found}, (), name="mark")
    if mark == "fail":
        raise typer.Exit(1)


def _names(mesh: MeshStatus, *ways: str) -> str:
    return "\n".join(sorted(f"{peer['name']}{_route_text(peer)}" for peer in mesh["peers"] if _kind(peer) in ways))


def _kind(peer: MeshTunnel) -> str:
    return peer["way"] or ("direct" if peer["is_up"] else "")


def _route_text(peer: MeshPath) -> str:
    if not peer["relay"]:
        return ""
    through = "" if peer["relay"] == peer["name"] else f", through {peer['relay']}"
    return f"{through}{' over TCP' if peer['way'] == 'streamed' else ''}"


def _relays_for(mesh: MeshStatus) -> str:
    pairs = "\n".join(" and ".join(pair) for pair in mesh["relayed_pairs"])
    return pairs or ("none at present" if mesh["is_relay"] else "none: see node.mesh_relay")
