"""`formation status`: a one-screen summary of this node and its cluster."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from formation.api.node import GET_STATUS, Status, VoterSummary, for_people
from formation.api.records import ResourcesJson
from formation.cli.actions.home_address import home_address_text
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.key_warnings import print_key_warning
from formation.cli.framework.output import PHASE_STYLES, Column, Format, printable
from formation.core.errors import QuorumError, UnavailableError
from formation.core.model.gpu import gpus_text
from formation.core.model.trial_period import FINISH_COMMAND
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
    status = _when_ready(cli, parse_duration_s(wait, what="--wait")) if wait else cli.client.fetch(GET_STATUS)
    if cli.out.quiet or cli.out.format is Format.NAME:
        cli.out.line(printable(status["node"]["id"]))
        return
    cli.out.record(status, STATUS_FIELDS, name="node")
    if cli.out.format in (Format.TABLE, Format.WIDE):
        for warning in for_people(status["warnings"]):
            cli.out.warn(warning["text"])
            if warning["hint"]:
                cli.out.remark(f"Hint: {printable(warning['hint'])}")
        if not cli.on:
            print_key_warning(cli, asks_node=True)


def _when_ready(cli: Cli, timeout_s: float) -> Status:
    """Return the status once the node has a quorum. Raises UnavailableError or QuorumError on timeout."""
    deadline = time.monotonic() + timeout_s
    while True:
        is_over = time.monotonic() > deadline
        try:
            status = cli.client.fetch(GET_STATUS)
        except UnavailableError:
            if is_over:
                raise
        else:
            if status["state"]["has_quorum"]:
                return status
            if is_over:
                raise QuorumError(
                    f"no quorum after {format_duration(timeout_s)}: {quorum_text(status)}", hint="formation status"
                )
        time.sleep(_POLL_S)


def quorum_text(status: Status) -> str:
    """Describe the quorum in words, so that no colour is needed: `3 of 4 voters online, 3 needed: ok`."""
    voters = status["state"]["voters"]
    online = sum(voter["online"] for voter in voters)
    word = "ok" if status["state"]["has_quorum"] else "NO QUORUM, writes are blocked"
    return f"{online} of {len(voters)} voters online, {status['network']['quorum_size']} needed: {word}"


def capacity_text(resources: ResourcesJson, cpu_millis: int = 0) -> str:
    """Format resources as `4 vCPU, 8GiB memory, 100GiB disk`."""
    memory, gpus = format_size(resources["memory_mib"] * MIB), gpus_text(resources.get("gpus", {}))
    vcpus = cpu_millis / 1000 or resources["vcpus"]
    return f"{vcpus} vCPU, {memory} memory, {resources['disk_gib']}GiB disk" + (f", {gpus}" if gpus else "")


def _node(status: Status) -> str:
    node = status["node"]
    name = f"{node['name']} (version {node['version']}, up {format_duration(node['uptime_s'])})"
    return f"{name}\n{node['id']}\n{node['data_dir']}"


def _network(status: Status) -> str:
    network = status["network"]
    # Version 0.1.0 reports only this number.
    faults = "" if "tolerance" in network else f", tolerates {network['fault_count_max']} faulty"
    return f"{network['name']}: {format_count(network['voters'], 'voter')}{faults}\n{network['id']}"


def _tolerance(status: Status) -> str:
    if (tolerance := status["network"].get("tolerance")) is None:
        return ""
    return tolerance["text"] + (f"\n{tolerance['advice']}: {tolerance['command']}" if tolerance["advice"] else "")


def _voter(voter: VoterSummary) -> str:
    age_s = voter["last_ack_age_s"]
    seen = "no ack yet" if age_s is None else f"last new ack {format_duration(age_s)} ago"
    return f"{voter['name']}: {'online' if voter['online'] else 'SILENT'}, {seen}"


def _state(status: Status) -> str:
    state = status["state"]
    return f"{state['certified_count']} certified, {state['uncertified_count']} waiting, {format_count(state['lanes'], 'lane')}"


def _peers(status: Status) -> str:
    peers, sight = status["peers"], status["network"]["sight"]
    if (cut_off_s := sight["partitioned_s"]) is not None:
        return f"CUT OFF: sees {sight['seen_count']} of {sight['voter_count']} voters for {format_duration(cut_off_s)}"
    connected = [peer["name"] or peer["node_id"] for peer in peers if peer["connected"]]
    return f"{len(connected)} of {len(peers)} connected" + (f": {', '.join(connected)}" if connected else "")


def _host(status: Status) -> str:
    host = status["host"]
    kind = host["hypervisor"] or "no hypervisor"
    if not kind.endswith(host["accelerator"]):
        kind += f"/{host['accelerator']}"
    lines = [
        kind + (f": {host['why']}" if host["why"] else ""),
        f"offers {capacity_text(host['capacity'])}",
        f"free   {capacity_text(host['free'], host['free'].get('cpu_millis', 0))}",
    ]
    for gpu in host["gpus"]:
        what = f"not offered: {gpu['why_not']}" if gpu["why_not"] else f"used by {gpu['vm_id']}" if gpu["vm_id"] else "free"
        lines.append(f"GPU {gpu['address']} {gpu['model']}, {what}")
    return "\n".join(lines)


def _vms(status: Status) -> str:
    counts = dict(status["vms"])
    if sleeping_count := status.get("sleeping_count"):
        counts |= {"running": counts.get("running", 0) - sleeping_count, "sleeping": sleeping_count}
    order = list(PHASE_STYLES)
    phases = sorted(counts, key=lambda phase: order.index(phase) if phase in order else len(order))
    return ", ".join(f"{counts[phase]} {phase}" for phase in phases if counts[phase]) or "none"


def _restores(status: Status) -> str:
    return "\n".join(f"{row['app']} from {row['target']}: {row['text']}" for row in status.get("drills", ()))


def _trial_period(status: Status) -> str:
    if not (periods := status.get("trial_periods")):
        return ""
    last, names = max(periods, key=lambda period: period["ends_on"]), ", ".join(sorted(period["node"] for period in periods))
    return f"trial period of {last['version']} on {names} until {last['ends_on']}; to end it now: {FINISH_COMMAND}"


STATUS_FIELDS: tuple[Column[Status], ...] = (
    Column("Node", _node),
    Column("Cluster", _network, released="Network"),
    Column("Quorum", quorum_text, style=lambda s: "green" if s["state"]["has_quorum"] else "red"),
    Column("Tolerates", _tolerance),
    Column("Voters", lambda s: "\n".join(map(_voter, s["state"]["voters"]))),
    Column("State", _state),
    Column("Peers", _peers, style=lambda s: "red" if _peers(s).startswith("CUT OFF") else ""),
    Column("Host", _host),
    Column("VMs", _vms),
    Column("Restores", _restores),
    # Scripts read CSV by position, so newer fields come last.
    Column("Address", lambda s: "\n".join(map(home_address_text, s.get("home_addresses", ())))),
    Column("Upgrade", _trial_period),
)
