"""`GET /v1/doctor`: checks of the running node, followed by checks of its host."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

import trio

from formation import __version__
from formation.api.host import RUN_DOCTOR, ShownFinding
from formation.core.clock import NS_PER_S
from formation.core.event.pins import Pin
from formation.core.failover import EMPTY_DISKS, reports_empty_disks
from formation.core.model.copies import CopyState, CopySummary, is_automatic
from formation.core.model.workload.reasons import reports_unusable_disk
from formation.core.spec import VmRecord
from formation.core.spec.kept_data import is_disposable
from formation.core.units import format_duration, format_endpoint, format_names, format_size
from formation.net.host.resolver import HostFiles
from formation.node.api.mesh import NAT_TEXTS, PORT_FIX
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.observability.doctor import Finding, Mark, examine_host, finding_json, ok
from formation.node.observability.kernel_check import kernel_findings
from formation.node.observability.network.checks import network_checks
from formation.node.observability.network.risks import address_change_finding, recovery_finding, visitors_finding
from formation.node.owner.problem import Problem
from formation.node.queries.ipv4 import ipv4_problems
from formation.node.queries.node import Handlers, NodeQueries
from formation.node.queries.storage import blocking_disk
from formation.p2p.wire.multiaddrs import is_direct
from formation.vmm.disks.sets import DiskSets

# VMs listed by name in one finding.
_NAMED_COUNT_MAX = 20
# The states of copies that need attention, most urgent first. Those that an operator may have accepted only warn.
_COPY_FINDINGS = (
    (CopyState.MISSING, Mark.FAIL, "no copy"),
    (CopyState.LATE, Mark.FAIL, "no current copy"),
    (CopyState.UNSET, Mark.WARN, "no copy"),
    (CopyState.ALONE, Mark.WARN, "no copy"),
    (CopyState.STARTING, Mark.WARN, "no copy yet"),
    (CopyState.DEGRADED, Mark.WARN, "less protection than requested"),
)
# Different causes listed in one finding.
_CAUSE_COUNT_MAX = 5


class DoctorApi(Handlers):
    """Handler for the doctor route."""

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(RUN_DOCTOR, self.get_doctor),)

    async def get_doctor(self, _: RouteRequest) -> list[ShownFinding]:
        """Run the node and host checks."""
        reads, host = self._reads, list[ShownFinding]()

        async def check_host() -> None:
            host.extend(await examine_host(reads.settings, reads.vmm.capabilities))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(check_host)
            nursery.start_soon(reads.state.clocks.compare)
            nursery.start_soon(partial(reads.survey.refresh, is_forced=True))
            tested = await network_checks(reads)
        checks = (
            node_checks(reads) | tested | {"retained disks": await _retained(reads.vmm.disks)} | await kernel_findings(reads)
        )
        return [finding_json(name, finding) for name, finding in checks.items()] + host


def node_checks(reads: NodeQueries) -> dict[str, Finding]:
    """Run the checks that need a running node, and return the findings by display name."""
    up = format_duration((reads.clock.now_ns() - reads.started_ns) / NS_PER_S)
    return {
        "node": ok(f"{reads.settings.name} is running (version {__version__}, up {up})"),
        "quorum": _quorum(reads),
        "tolerance": _tolerance(reads),
        "bootstrap": _bootstrap(reads),
        "mesh IPv4": _ipv4(reads),
        "udp": _udp(reads),
        "peers' clocks": _clocks(reads),
        "names": _names(reads),
        "names here": _names_here(reads),
        "VM data": _empty_starts(reads.state.view.vms()),
        "failover": _failover(reads.state.view.vms()),
        "copies": copies_finding([(vm.spec.name, reads.copies(vm)) for vm in reads.state.view.vms()]),
    } | (_detached_volumes(reads) | _full_disks(reads) | _risks(reads))


def _risks(reads: NodeQueries) -> dict[str, Finding]:
    view, topology = reads.state.view, reads.survey.topology()
    lonely = {vm.vm_id: problem for vm in view.vms() if (problem := reads.missing_standby(vm))}
    found = {
        "address change": address_change_finding(topology, name_of=reads.node_name),
        "visitors": visitors_finding(
            topology,
            has_ports=any(vm.spec.publish for vm in view.vms()),
            has_hostnames=bool(reads.dns.zone.names.published),
            name_of=reads.node_name,
        ),
        "standby": _grouped(list(lonely.values()), more="formation app show") if lonely else None,
        "recovery": recovery_finding(
            [(vm, reads.copies(vm).state) for vm in view.vms() if vm.spec.app is not None],
            without_standby=lonely.keys(),
            host_count=sum(bool(node.hypervisor) and view.may_write(node.node_id) for node in view.nodes()),
            pinned={vm.vm_id for vm in view.vms() if view.pin(vm.vm_id) is not Pin.NONE},
        ),
    }
    return {name: finding for name, finding in found.items() if finding is not None}


def _grouped(problems: Sequence[Problem], *, more: str) -> Finding:
    shown = problems[:_CAUSE_COUNT_MAX]
    text = "; ".join(one.text for one in shown) + (f"; {more} shows more" if len(problems) > len(shown) else "")
    return Finding(Mark.WARN, text, fix="; ".join(dict.fromkeys(one.hint for one in shown)))


def _full_disks(reads: NodeQueries) -> dict[str, Finding]:
    """Assess the space on VMs' disks. There is no finding until one has been measured."""
    vms = reads.state.view.vms()
    if problems := [problem for vm in vms for problem in reads.full_disks(vm)]:
        return {"VM disks": _grouped(problems, more="formation ps")}
    count = sum(len(use.disks) for use in map(reads.vmm.uses.of, vms) if use is not None)
    return {"VM disks": ok(f"{count} measured, and all have space")} if count else {}


def _detached_volumes(reads: NodeQueries) -> dict[str, Finding]:
    """Assess the copies of detached volumes. A cluster that has none gets no finding."""
    view = reads.state.view
    volumes = [one for one in view.volumes() if one.disk_id and not (one.taken_ms or one.is_removed)]
    points = ((one, view.volume_point(one)) for one in volumes)
    names = [
        one.name
        for one, point in points
        if point is None or point.taken_ms < one.written_ms or (one.written_ms and not set(point.holders) - {one.node_id})
    ]
    if not names:
        return {"volumes": ok("every detached volume has a current copy")} if volumes else {}
    text = f"these detached volumes have no current copy on another node: {_some(names)}"
    return {"volumes": Finding(Mark.WARN, text, fix="attach each to a VM that has copies; see formation volume show")}


def copies_finding(vms: Sequence[tuple[str, CopySummary]]) -> Finding:
    """Assess the copies of all VMs, given by name. VMs with the same cause are listed together."""
    problems: list[Finding] = []
    for state, mark, text in _COPY_FINDINGS:
        by_cause: dict[str, list[tuple[str, CopySummary]]] = {}
        for name, summary in vms:
            if summary.state is state:
                by_cause.setdefault(summary.cause, []).append((name, summary))
        for cause, group in by_cause.items():
            names, (first, summary) = _some(name for name, _ in group), group[0]
            fix = summary.fix or f"formation vm show {first} shows the progress"
            problems.append(Finding(mark, f"{names}: {text} ({cause})", fix=fix))
    if not problems:
        count = sum(summary.state is CopyState.CURRENT for _, summary in vms)
        return ok(f"{count} VM{' has' if count == 1 else 's have'} a current copy" if count else "no VM needs a copy")
    shown = problems[:_CAUSE_COUNT_MAX]
    text = "; ".join(one.text for one in shown) + ("; formation ps shows more" if len(problems) > len(shown) else "")
    return Finding(shown[0].mark, text, fix="; ".join(dict.fromkeys(one.fix for one in shown)))


def _empty_starts(vms: Sequence[VmRecord]) -> Finding:
    if names := [vm.spec.name for vm in vms if any(map(reports_unusable_disk, (vm.status.reason, vm.status.copy.problem)))]:
        fix = f"formation vm show {names[0]} names the disk; formation vm recover {names[0]} restores the newest backup"
        return Finding(Mark.WARN, f"a disk is missing or damaged: {_some(names)}", fix=fix)
    # Each update gives an app's service a new root disk, so only its volumes and snapshots are data.
    stateful = (vm for vm in vms if vm.spec.app is None or vm.spec.volumes or vm.spec.snapshots)
    names = [vm.spec.name for vm in stateful if reports_empty_disks(vm.status.reason) and not is_disposable(vm.spec)]
    if not names:
        return ok("no VM has lost its disks")
    fix = f"formation disk list, then formation vm recover {names[0]} --disk ID; to accept it: formation vm restart {names[0]}"
    return Finding(Mark.WARN, f"{EMPTY_DISKS}: {_some(names)}", fix=fix)


def _failover(vms: Sequence[VmRecord]) -> Finding:
    # Version 0.1.0 stored a failover time whether or not the owner chose one.
    uncopied = [vm for vm in vms if not is_automatic(vm.spec.copies)]
    names = [vm.spec.name for vm in uncopied if vm.spec.volumes and vm.spec.failover_s and vm.spec.when_cut_off is None]
    if not names:
        return ok("no VM with volumes fails over without them unless its owner has confirmed that")
    text = f"these VMs have volumes, and would start with empty ones if their node were lost: {_some(names)}"
    return Finding(Mark.WARN, text, fix=f"formation vm update {names[0]} --failover off or --copies 1, or confirm a duration")


async def _retained(disks: DiskSets) -> Finding:
    sets = [one for one in await disks.list() if not disks.volume_in(one.id)]
    if not sets:
        return ok("none on this node")
    size = format_size(sum(one.size_bytes for one in sets))
    text = f"this node keeps {size} that no VM uses, from: {_some(one.name or one.id for one in sets)}"
    return Finding(Mark.WARN, text, fix="formation disk list; then recover, export or remove them")


def _some(names: Iterable[str]) -> str:
    return format_names(names, count_max=_NAMED_COUNT_MAX)


def _quorum(reads: NodeQueries) -> Finding:
    state = reads.state.status()
    silent = [voter.name for voter in state.voters if not voter.is_online]
    text = f"{len(state.voters) - len(silent)} of {len(state.voters)} voters are online, {state.quorum_size} are needed"
    if disk := blocking_disk(reads):
        return Finding(Mark.FAIL, f"writes are blocked, because {disk.text}", fix=disk.hint)
    if not state.has_quorum:
        fix = f"restart these voters: {', '.join(silent)}{_if_running(reads)}"
        return Finding(Mark.FAIL, f"{text}: writes are blocked", fix=fix)
    if silent:
        return Finding(
            Mark.WARN,
            f"{text}; offline: {', '.join(silent)}",
            fix=f"on each offline voter, run `formation node`{_if_running(reads)}",
        )
    return ok(text)


def _if_running(reads: NodeQueries) -> str:
    """Name the other causes of a silent voter, which this node cannot tell from a stopped one."""
    silent = {voter.node_id for voter in reads.state.status().voters if not voter.is_online}
    peers = (peer for peer in reads.p2p.peers() if peer.node_id in silent and not peer.connected)
    for peer in peers:
        if hosts := [address.split("/")[2] for address in peer.addresses if is_direct(address)]:
            return (
                f"; if {reads.node_name(peer.node_id)} runs, it is no longer at {_some(hosts)} or a firewall blocks it: "
                "run formation doctor there; outside this LAN, put its new address in node.bootstrap"
            )
    return ""


def _tolerance(reads: NodeQueries) -> Finding:
    found, view, topology = reads.tolerance(), reads.state.view, reads.survey.topology()
    text, fix = f"the cluster tolerates {found['text']}", f"{found['advice']}: {found['command']}"
    voters = view.voter_ids()
    if found["failure_count_now"] < found["failure_count"] or topology.cuts(voters):
        return Finding(Mark.WARN, text, fix=fix)
    if len(voters) == 2:
        return Finding(Mark.WARN, f"{text}: writes need both voters, so the loss of either stops failover", fix=fix)
    if len(voters) == 1 and len(view.member_ids()) > 1:
        return Finding(Mark.NOTE, f"{text}: writes and failover need {_some(map(reads.node_name, voters))}", fix=fix)
    if len(unknown := topology.nodes.intersection(voters) - topology.reports.keys()) > 1:
        names = _some(map(reads.node_name, unknown))
        return Finding(Mark.SKIP, f"not tested: the paths between {names}, which sent no report; by count, {text}")
    return ok(f"{text}; {fix}" if found["advice"] else text)


def _bootstrap(reads: NodeQueries) -> Finding:
    """Check the connections to the nodes that a node with an empty data directory would dial."""
    manifest, bootstrap = reads.manifest, reads.settings.bootstrap
    named = {voter.node_id: manifest.addresses_of(voter) for voter in manifest.voters} | dict(bootstrap)
    named = {peer: addresses for peer, addresses in named.items() if peer != reads.node_id and not reads.has_departed(peer)}
    where = "the manifest or node.bootstrap" if bootstrap else "the manifest"
    if not named:
        return ok(
            "the manifest lists no other node"
            if len(manifest.voters) == 1 and not bootstrap
            else f"the other nodes in {where} have left"
        )
    connected = {peer.node_id for peer in reads.p2p.peers() if peer.connected}
    if count := len(connected & named.keys()):
        return ok(f"connected to {count} of the {len(named)} other nodes in {where}")
    first = next(iter(bootstrap.keys() & named.keys() or named))
    name = next((voter.name for voter in manifest.voters if voter.node_id == first), reads.node_name(first))
    text = f"not connected to any node in {where}, such as {name} at {', '.join(named[first]) or 'no address'}"
    fix = f"formation peer ping {first} shows the cause; if those nodes are gone or have moved, set node.bootstrap"
    return Finding(Mark.WARN if connected else Mark.FAIL, text, fix=fix)


def _udp(reads: NodeQueries) -> Finding:
    paths, end = reads.mesh.paths, reads.mesh.end
    if paths is None or end is None:
        return ok("not needed without the mesh")
    if not any(
        node.mesh and node.node_id != reads.node_id
        for node in map(reads.state.view.node, reads.survey.topology().nodes)
        if node
    ):
        return Finding(Mark.SKIP, f"not tested: port {end.port} needs another node that is online and on the mesh")
    return udp_finding(paths.nat().value, port=end.port, name=reads.settings.name)


def udp_finding(nat: str, *, port: int, name: str) -> Finding:
    """Assess the WireGuard port from the result of NAT detection. `nat` is a key of `NAT_TEXTS`."""
    text = f"port {port}: {NAT_TEXTS[nat]}"
    if nat in ("no-answer", "address-dependent"):
        return Finding(Mark.WARN, text, fix=PORT_FIX.format(port=port, name=name))
    return ok(text)


def _names(reads: NodeQueries) -> Finding:
    dns = reads.dns
    if dns.places:
        return ok(f"serving DNS for {dns.zone.suffix} at {', '.join(format_endpoint(*place) for place in dns.places)}")
    return ok(f"the DNS server is off: {dns.why_off}")


def _names_here(reads: NodeQueries) -> Finding:
    if HostFiles().has_outdated_drop_in():
        text = "an earlier version made the node a global server of systemd-resolved, which can break other DNS lookups"
        return Finding(Mark.WARN, text, fix="sudo formation dns setup")
    host = reads.host_dns
    if host.lack is not None and (made := HostFiles().changed_files()):
        return ok(f"this host resolves cluster names through /{', /'.join(made)}")
    if host.lack is not None:
        return Finding(Mark.WARN, host.lack.message, fix=host.lack.hint)
    if not host.interface:
        return ok("this host's resolver is left unchanged")
    return ok(f"this host resolves cluster names through systemd-resolved, on interface {host.interface}")


def _ipv4(reads: NodeQueries) -> Finding:
    view = reads.state.view
    if problems := list(ipv4_problems(view, reads.settings, name_of=reads.node_name)):
        texts, hints = zip(*problems, strict=True)
        return Finding(Mark.WARN, "; ".join(texts), fix="; ".join(hints))
    network = view.ipv4_range()
    return ok(f"VMs get addresses from {network}" if network else "the voters have not voted for the range yet")


def _clocks(reads: NodeQueries) -> Finding:
    if problem := reads.state.clocks.problem():
        return Finding(Mark.FAIL, problem.text, fix=problem.hint)
    return ok("no reachable voter's clock differs from this host's")
