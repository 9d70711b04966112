"""VMs: their placement, leases, life cycle and moves."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from formation.api.node import Trouble
from formation.core.event.pins import Pin
from formation.core.failover import EMPTY_DISKS, reports_empty_disks
from formation.core.model.copies import is_automatic
from formation.core.model.workload.reasons import reports_unusable_disk
from formation.core.own_names import own_name
from formation.core.spec import VmPhase, VmRecord
from formation.core.spec.containers import containers_of, without_containers
from formation.core.spec.kept_data import is_disposable
from formation.net.dns.zone import Zone
from formation.node.advertise import Advertiser
from formation.node.dispatch import Dispatch
from formation.node.feature import Feature, Findings
from formation.node.features.vms.migrate import MigrateApi
from formation.node.features.vms.placement import PlacementApi
from formation.node.features.vms.records import RecordsApi
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.observability.findings import grouped, some_names
from formation.node.observability.network.risks import recovery_finding
from formation.node.observability.prometheus import MetricSnapshot, counter, gauge
from formation.node.owner.problem import Problem
from formation.node.queries.absences import with_vm_cause
from formation.node.queries.local import LocalNode
from formation.node.queries.problems import vm_problems
from formation.node.queries.updates import COVERED_KINDS, is_being_updated
from formation.node.queries.vms import VmViews
from formation.node.submit import IntentSubmitter
from formation.releases import Capability
from formation.state.machine.cluster.features import describe_names
from formation.state.service import Level
from formation.supervision import Service, Task
from formation.vmm.hypervisor.process.jail import sandbox_warning
from formation.vmm.service import VmmService
from formation.vmm.service.use import Uses

# This many VMs of the node get series of their own. All VMs count in the totals.
MEASURED_VM_COUNT_MAX = 256

VMS = gauge("formation_vms", "VMs in the cluster, by phase.", "phase")
VMS_SLEEPING = gauge("formation_vms_sleeping", "Running VMs in the cluster that are asleep.")
VMS_HERE = gauge("formation_vms_here", "VMs on this node, by state.", "state")
VM_FAULTS = counter("formation_vm_faults_total", "Failed reconciliation steps of this node's VMs.")
VM_CPU = gauge("formation_vm_cpu_cores", "Host CPUs that a VM on this node used in the last 10 s.", "vm_id", "vm")
VM_MEMORY = gauge("formation_vm_memory_bytes", "Host memory of a VM on this node, as its proportional set size.", "vm_id", "vm")
DISK_USED = gauge("formation_vm_disk_used_bytes", "Data on a root disk or volume on this node.", "vm_id", "vm", "disk")
DISK_FREE = gauge(
    "formation_vm_disk_free_bytes", "Space left on that disk, including what it can grow by.", "vm_id", "vm", "disk"
)
DISK_STORED = gauge("formation_vm_disk_stored_bytes", "Space that the disk takes on this node.", "vm_id", "vm", "disk")
DISKS_FULL = gauge("formation_vm_disks_full", "Root disks and volumes in the cluster that are nearly full and cannot grow.")


def vms_feature(
    local: LocalNode,
    vmm: VmmService,
    dispatch: Dispatch,
    vm_views: VmViews,
    zone: Zone,
    submitter: IntentSubmitter,
    advertiser: Advertiser,
) -> Feature:
    """Declare the feature."""
    local.p2p.on_peer(dispatch.on_peer)
    migrations = MigrateApi(local, vmm)
    migrations.serve()
    return Feature(
        name="vms",
        tasks=[
            # If a driver loses track of a guest, only a new process can adopt it again. All other tasks are supervised.
            Service("hypervisor driver", vmm.run, is_vital=True),
            Task("change dispatch", dispatch.run),
        ],
        routes=[
            *RecordsApi(local, vm_views, vmm.reservations, vmm.secrets, zone, submitter).routes(),
            *PlacementApi(local, vm_views, vmm, vmm.why, advertiser).routes(),
            *migrations.routes(),
        ],
        problems=[partial(_vms, local, vm_views)],
        advice=[partial(_advice, local, vmm, advertiser)],
        checks=[partial(_checks, local, vm_views)],
        metrics=[partial(_put_vms, local, vm_views, vmm), partial(_put_use, local, vm_views, vmm.uses)],
    )


def _vms(local: LocalNode, vm_views: VmViews) -> Iterator[Problem]:
    now_ms = local.now_ms()
    # Without a quorum, a node's reports about its VMs stay uncertified.
    for vm in (each for each in local.state.view.vms(Level.OBSERVED) if not each.spec.clone_of):
        node_name = local.node_name(vm.placement.node_id) if vm.placement else ""
        phase, reason = vm_views.phase(vm, Level.OBSERVED)
        reason = local.text_about(vm, reason)
        copy_problem = local.text_about(vm, vm.status.copy.problem)
        problems = vm_problems(
            vm, phase, reason, vm_views.copies(vm), copy_problem=copy_problem, node_name=node_name, now_ms=now_ms
        )
        if is_being_updated(local, vm):
            problems = (replace(each, is_past=True) if each.kind in COVERED_KINDS else each for each in problems)
        # An app VM that is down is one problem, however many containers it has.
        is_covered = vm_views.inherited_phase(vm, Level.OBSERVED) is not None
        found = [problem for problem in problems if problem.kind == "job" or not is_covered]
        found += vm_views.full_disks(vm)
        found += filter(None, [vm_views.missing_standby(vm), vm_views.sole_image(vm)])
        yield from (with_vm_cause(local, problem, vm, phase, reason) for problem in found)


def _advice(local: LocalNode, vmm: VmmService, advertiser: Advertiser) -> Iterator[Trouble]:
    can = vmm.capabilities
    if can.name and not advertiser.hypervisor:
        names = describe_names(local.state.replica.state.features.older_than(Capability.ARCHITECTURES.since).values())
        text = f"this {local.settings.architecture} node takes no new VMs while other members are older: {names}"
        yield Trouble(text=text, hint=f"upgrade them to version {Capability.ARCHITECTURES.since}")
    if not can.name and local.settings.hypervisor != "none":
        yield Trouble(text=f"this node cannot run VMs: {can.why}", hint=can.hint)
    elif can.name and (warning := sandbox_warning()):
        yield Trouble(text=warning["text"], hint=warning["hint"])


def _checks(local: LocalNode, vm_views: VmViews) -> Findings:
    view, vms = local.state.view, without_containers(local.household_vms())
    findings = {"VM data": _empty_starts(vms), "failover": _failover(vms)}
    without_standby = {}
    for vm in vms:
        if problem := vm_views.missing_standby(vm):
            without_standby[vm.vm_id] = problem
    if without_standby:
        findings["standby"] = grouped(list(without_standby.values()), more="formation app show")
    copy_states = [(vm, vm_views.copies(vm).state) for vm in vms if vm.spec.app is not None]
    hosts = [node for node in view.nodes() if node.hypervisor and view.may_write(node.node_id)]
    pinned = {vm.vm_id for vm in vms if view.pin(vm.vm_id) is not Pin.NONE}
    recovery = recovery_finding(copy_states, without_standby=without_standby.keys(), host_count=len(hosts), pinned=pinned)
    if recovery is not None:
        findings["recovery"] = recovery
    return findings


def _empty_starts(vms: Sequence[VmRecord]) -> Finding:
    if names := [vm.spec.name for vm in vms if any(map(reports_unusable_disk, (vm.status.reason, vm.status.copy.problem)))]:
        fix = f"formation vm show {names[0]} names the disk; formation vm recover {names[0]} restores the newest backup"
        return Finding(Mark.WARN, f"a disk is missing or damaged: {some_names(map(own_name, names))}", fix=fix)
    # Each update gives an app's service a new root disk, so only its volumes and snapshots are data.
    stateful = (vm for vm in vms if vm.spec.app is None or vm.spec.volumes or vm.spec.snapshots)
    names = [vm.spec.name for vm in stateful if reports_empty_disks(vm.status.reason) and not is_disposable(vm.spec)]
    if not names:
        return ok("no VM has lost its disks")
    fix = f"formation disk list, then formation vm recover {names[0]} --disk ID; to accept it: formation vm restart {names[0]}"
    return Finding(Mark.WARN, f"{EMPTY_DISKS}: {some_names(map(own_name, names))}", fix=fix)


def _failover(vms: Sequence[VmRecord]) -> Finding:
    # Version 0.1.0 stored a failover time whether or not the owner chose one.
    uncopied = [vm for vm in vms if not is_automatic(vm.spec.copies)]
    names = [vm.spec.name for vm in uncopied if vm.spec.volumes and vm.spec.failover_s and vm.spec.when_cut_off is None]
    if not names:
        return ok("no VM with volumes fails over without them unless its owner has confirmed that")
    text = (
        f"these VMs have volumes, and would start with empty ones if their node were lost: {some_names(map(own_name, names))}"
    )
    return Finding(Mark.WARN, text, fix=f"formation vm update {names[0]} --failover off or --copies 1, or confirm a duration")


def _put_vms(local: LocalNode, vm_views: VmViews, vmm: VmmService, snapshot: MetricSnapshot) -> None:
    vms = [(vm, vm_views.phase(vm)[0]) for vm in local.state.view.vms()]
    phases = Counter(phase for _, phase in vms)
    snapshot.put_all(VMS, {phase.value: phases[phase] for phase in VmPhase})
    snapshot.put(VMS_SLEEPING, sum(vm_views.is_asleep(vm, phase) for vm, phase in vms))
    here = vmm.statistics()
    snapshot.put_all(VMS_HERE, {state: here[state] for state in ("held", "running", "working")})
    snapshot.put(VM_FAULTS, here["faults"])


def _put_use(local: LocalNode, vm_views: VmViews, uses: Uses, snapshot: MetricSnapshot) -> None:
    snapshot.put(DISKS_FULL, sum(len(vm_views.full_disks(vm)) for vm in local.state.view.vms()))
    here = local.placed_vms()[:MEASURED_VM_COUNT_MAX]
    for vm in here:
        if (use := uses.of(vm)) is None:
            continue
        inner = containers_of(vm.vm_id, here) if vm.spec.is_app_vm else []
        parts = list(filter(None, map(uses.of, inner)))
        # An app VM's series have only what its containers' lack, so that a sum counts nothing twice.
        cpu_percent = max(0, use.cpu_percent - sum(part.cpu_percent for part in parts))
        memory_bytes = max(0, use.memory_bytes - sum(part.memory_bytes for part in parts))
        snapshot.put(VM_CPU, cpu_percent / 100, vm.vm_id, vm.spec.name)
        snapshot.put(VM_MEMORY, memory_bytes, vm.vm_id, vm.spec.name)
        for disk in use.disks:
            snapshot.put(DISK_USED, disk.used_bytes, vm.vm_id, vm.spec.name, disk.name)
            snapshot.put(DISK_FREE, disk.free_bytes, vm.vm_id, vm.spec.name, disk.name)
            snapshot.put(DISK_STORED, disk.stored_bytes, vm.vm_id, vm.spec.name, disk.name)
