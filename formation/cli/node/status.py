"""`formation status`: a one-screen summary of this node and its cluster."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Annotated, Any

import typer

from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.key_warnings import print_key_warning
from formation.cli.framework.output import PHASE_STYLES, Column, Format, Row, printable
from formation.core.errors import QuorumError, UnavailableError
from formation.core.model.gpu import gpus_text
from formation.core.units import MIB, format_count, format_duration, format_size, parse_duration_s

EXAMPLES = (
    "formation status",
    "formation status --wait 1m     wait for a node that is starting",
    "formation status --on node2",
    "formation status -o json",
)
# A node takes a second or two to start, and a poll costs it a millisecond.
_POLL_S = 0.2


@command(root, "status", examples=EXAMPLES, forwarded=True)
def show_status(
    cli: Cli,
    wait: Annotated[
        str | None, typer.Option("--wait", metavar="DURATION", help="Wait until the node responds and has a quorum.")
    ] = None,
) -> None:
    """Show node and cluster status."""
    status = _when_ready(cli, parse_duration_s(wait, what="--wait")) if wait else cli.client.get("/v1/status")
    if cli.out.quiet or cli.out.format is Format.NAME:
        cli.out.line(printable(str(_part(status, "node").get("id", ""))))
        return
    cli.out.record(status, STATUS_FIELDS, name="node")
    if cli.out.format in (Format.TABLE, Format.WIDE):
        _print_warnings(cli, status)
        if not cli.on:
            print_key_warning(cli, asks_node=True)


def _when_ready(cli: Cli, timeout_s: float) -> Row:
    """Return the status once the node has a quorum. Raises UnavailableError or QuorumError on timeout."""
    deadline = time.monotonic() + timeout_s
    while True:
        is_over = time.monotonic() > deadline
        try:
            status: Row = cli.client.get("/v1/status")
        except UnavailableError:
            if is_over:
                raise
        else:
            if _part(status, "state").get("has_quorum"):
                return status
            if is_over:
                raise QuorumError(
                    f"no quorum after {format_duration(timeout_s)}: {quorum_text(status)}", hint="formation status"
                )
        time.sleep(_POLL_S)


def quorum_text(status: Row) -> str:
    """Describe the quorum in words, so that no colour is needed: `3 of 4 voters online, 3 needed: ok`."""
    voters = _part(status, "state").get("voters") or []
    online = sum(bool(voter.get("online")) for voter in voters)
    word = "ok" if _part(status, "state").get("has_quorum") else "NO QUORUM, writes are blocked"
    return f"{online} of {len(voters)} voters online, {_part(status, 'network').get('quorum_size', '?')} needed: {word}"


def capacity_text(resources: Mapping[str, Any]) -> str:
    """Format resources as `4 vCPU, 8GiB memory, 100GiB disk`."""
    memory_mib = resources.get("memory_mib")
    memory = format_size(memory_mib * MIB) if isinstance(memory_mib, int) else "?"
    gpus = gpus_text(resources.get("gpus") or {})
    vcpus = resources.get("cpu_millis", 0) / 1000 or resources.get("vcpus", "?")
    return f"{vcpus} vCPU, {memory} memory, {resources.get('disk_gib', '?')}GiB disk" + (f", {gpus}" if gpus else "")


def _part(status: Row, name: str) -> Mapping[str, Any]:
    part = status.get(name)
    return part if isinstance(part, Mapping) else {}


def _node(status: Row) -> str:
    node = _part(status, "node")
    up = node.get("uptime_s")
    uptime = f", up {format_duration(float(up))}" if isinstance(up, int | float) else ""
    name = f"{node.get('name', '?')} (version {node.get('version', '?')}{uptime})"
    return f"{name}\n{node.get('id', '')}\n{node.get('data_dir', '')}"


def _network(status: Row) -> str:
    network = _part(status, "network")
    # Version 0.1.0 reports only this number.
    faults = "" if "tolerance" in network else f", tolerates {network.get('fault_count_max', '?')} faulty"
    voters = format_count(network.get("voters", "?"), "voter")
    return f"{network.get('name', '?')}: {voters}{faults}\n{network.get('id', '')}"


def _tolerance(status: Row) -> str:
    tolerance = _part(_part(status, "network"), "tolerance")
    advice = f"\n{tolerance['advice']}: {tolerance.get('command', '')}" if tolerance.get("advice") else ""
    return f"{tolerance.get('text', '')}{advice}"


def _voters(status: Row) -> str:
    lines = []
    for voter in _part(status, "state").get("voters") or []:
        age_s = voter.get("last_ack_age_s")
        seen = f"last new ack {format_duration(float(age_s))} ago" if isinstance(age_s, int | float) else "no ack yet"
        lines.append(f"{voter.get('name', '?')}: {'online' if voter.get('online') else 'SILENT'}, {seen}")
    return "\n".join(lines)


def _state(status: Row) -> str:
    state = _part(status, "state")
    return (
        f"{state.get('certified_count', '?')} certified, {state.get('uncertified_count', '?')} waiting, "
        f"{format_count(state.get('lanes', '?'), 'lane')}"
    )


def _peers(status: Row) -> str:
    peers = status.get("peers") or []
    sight = _part(_part(status, "network"), "sight")
    if isinstance(cut_off_s := sight.get("partitioned_s"), int | float):
        seen = f"{sight.get('seen_count', '?')} of {sight.get('voter_count', '?')} voters"
        return f"CUT OFF: sees {seen} for {format_duration(float(cut_off_s))}"
    connected = [str(peer.get("name") or peer.get("node_id", "")) for peer in peers if peer.get("connected")]
    return f"{len(connected)} of {len(peers)} connected" + (f": {', '.join(connected)}" if connected else "")


def _host(status: Row) -> str:
    host = _part(status, "host")
    kind, accelerator = str(host.get("hypervisor") or "no hypervisor"), str(host.get("accelerator") or "")
    if accelerator and not kind.endswith(accelerator):
        kind += f"/{accelerator}"
    lines = [f"{kind}" + (f": {host['why']}" if host.get("why") else "")]
    if isinstance(host.get("capacity"), Mapping):
        lines.append(f"offers {capacity_text(host['capacity'])}")
    if isinstance(host.get("free"), Mapping):
        lines.append(f"free   {capacity_text(host['free'])}")
    for gpu in host.get("gpus") or ():
        what = f"not offered: {gpu['why_not']}" if gpu["why_not"] else f"used by {gpu['vm_id']}" if gpu["vm_id"] else "free"
        lines.append(f"GPU {gpu['address']} {gpu['model']}, {what}")
    return "\n".join(lines)


def _vms(status: Row) -> str:
    counts = dict(_part(status, "vms"))
    if sleeping_count := status.get("sleeping_count"):
        counts |= {"running": counts.get("running", 0) - sleeping_count, "sleeping": sleeping_count}
    order = list(PHASE_STYLES)
    phases = sorted(counts, key=lambda phase: order.index(phase) if phase in order else len(order))
    return ", ".join(f"{counts[phase]} {phase}" for phase in phases if counts[phase]) or "none"


STATUS_FIELDS = (
    Column("Node", _node),
    Column("Cluster", _network, released="Network"),
    Column("Quorum", quorum_text, style=lambda s: "green" if _part(s, "state").get("has_quorum") else "red"),
    Column("Tolerates", _tolerance),
    Column("Voters", _voters),
    Column("State", _state),
    Column("Peers", _peers, style=lambda s: "red" if _peers(s).startswith("CUT OFF") else ""),
    Column("Host", _host),
    Column("VMs", _vms),
)


def _print_warnings(cli: Cli, status: Row) -> None:
    for warning in status.get("warnings") or []:
        cli.out.warn(str(warning.get("text", "")))
        if warning.get("hint"):
            cli.out.remark(f"Hint: {printable(str(warning['hint']))}")
