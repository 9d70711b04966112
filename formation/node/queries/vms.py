"""Describes VMs from the replicated state and this node's own observations.

A VM's reported `phase` can differ from its record. It is `unknown` while the lease holder is unreachable, `pending` or
`standby` with the allocator's reason while the VM is unplaced, and `placing` after the holder has lost its lease. A container
is never shown as running while its app VM is not.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import msgspec

from formation.api.node import UNKNOWN_AFTER_S
from formation.api.vms import Service, ShownVm
from formation.client.vms.containers import with_inherited
from formation.core.event.pins import Pin
from formation.core.ids import NodeId
from formation.core.linux.architecture import AMD64
from formation.core.model.copies import CopySummary
from formation.core.model.workload.reasons import Reason, parse_reason, reports_arrival
from formation.core.model.workload.runs import upcoming_tick
from formation.core.model.workload.sleep import is_sleeping
from formation.core.spec import ROOT_DISK, Desired, VmPhase, VmRecord
from formation.core.spec.architectures import images_of, running_architecture
from formation.core.spec.containers import enclosing_vm_id, mounted_volumes
from formation.core.spec.mirrors import mirror_of, written_host_paths
from formation.core.units import format_duration
from formation.net.config.ipam import vm_address_text
from formation.net.dns.index import Names
from formation.node.owner.problem import Problem
from formation.node.queries.containers import describe_app_vm, inherited_phase
from formation.node.queries.copies import summarise_copies
from formation.node.queries.full_disks import full_disks
from formation.node.queries.local import LocalNode
from formation.node.queries.standby import missing_standby, sole_image
from formation.state.service import Level
from formation.vmm.allocator.reservations import parked_at
from formation.vmm.service.conditions import Conditions
from formation.vmm.service.explanations import Explanations
from formation.vmm.service.guest_access import GuestAccess
from formation.vmm.service.reports import exchanges_reports
from formation.vmm.service.use import Uses

_ENDED = (VmPhase.STOPPED, VmPhase.GONE, VmPhase.FAILED)


@dataclass(frozen=True, slots=True, kw_only=True)
class VmViews:
    """Answers questions about any VM of the cluster, and changes nothing."""

    local: LocalNode
    why: Explanations
    conditions: Conditions
    guests: GuestAccess
    uses: Uses
    names: Names

    def phase(self, record: VmRecord, level: Level = Level.CERTIFIED) -> tuple[VmPhase, str]:
        """Return a VM's reported phase, and the reason for it. `level` is that of the record."""
        return self.inherited_phase(record, level) or self._own_phase(record)

    def inherited_phase(self, record: VmRecord, level: Level = Level.CERTIFIED) -> tuple[VmPhase, str] | None:
        """Return the phase of a container that its app VM keeps from running, and the reason; otherwise None."""
        app_vm = self.local.enclosing_vm(record, level)
        return None if app_vm is record else inherited_phase(record, app_vm, *self._own_phase(app_vm))

    def _own_phase(self, record: VmRecord) -> tuple[VmPhase, str]:
        phase, reason = record.status.phase, record.status.reason
        if record.placement is None:
            reason = self.why.pending_reason(record.vm_id) or reason
            phase = VmPhase.STANDBY if parse_reason(reason) is Reason.SPARE else VmPhase.PENDING
        elif waiting := self.why.dependency_wait(record.vm_id):
            # Without a quorum, the status still shows the time before a power cut.
            phase, reason = VmPhase.BOOTING, waiting
        elif stall := self.why.stall_reason(record.vm_id):
            # The full disk that has paused the guest may also keep this node from storing that status.
            reason = stall
        elif phase not in _ENDED or record.status.generation < record.spec.generation:
            # The VM is active, or has a pending intent that is newer than its last status.
            holder = NodeId(record.placement.node_id)
            silent_s = self.local.liveness.silent_s(holder)
            if silent_s > UNKNOWN_AFTER_S and not self.local.liveness.is_live(holder):
                phase = VmPhase.UNKNOWN
                reason = f"its node {self.local.node_name(holder)} has been unreachable for {format_duration(silent_s)}"
                if standby := self.missing_standby(record):
                    reason = f"{reason}; {standby.text}"
                if next_ := self.why.failover_reason(record.vm_id):
                    reason = f"{reason}; {next_}"
            elif holder != self.local.node_id and self.conditions.is_blocked(holder):
                phase, reason = (
                    VmPhase.UNKNOWN,
                    f"its node {self.local.node_name(holder)} cannot report, because its disk is full",
                )
            elif expiry := self._expiry_reason(record):
                phase, reason = VmPhase.PLACING, expiry
        return phase, reason

    def is_asleep(self, record: VmRecord, phase: VmPhase) -> bool:
        """Whether a VM in this reported phase sleeps. Its node's uncertified report counts, as sleep needs no quorum."""
        if phase is not VmPhase.RUNNING or record.placement is None:
            return False
        if record.placement.node_id == self.local.node_id:
            return self.guests.is_asleep(enclosing_vm_id(record))
        return is_sleeping(self.local.state.view.vm(record.vm_id, Level.OBSERVED) or record)

    def show(self, record: VmRecord) -> ShownVm:
        """Return a VM's API representation: its record plus the derived `phase`, `reason` and node name."""
        shown: ShownVm = msgspec.to_builtins(record)
        phase, reason = self.phase(record)
        enclosing = self.local.enclosing_vm(record)
        shown["stays"] = self.why.stay_reason(enclosing.vm_id)
        shown["phase"] = phase.value
        shown["status"]["is_asleep"] = self.is_asleep(record, phase)
        shown["mesh_address"], shown["mesh_ipv4"] = self.mesh_address(record), self.mesh_ipv4(record)
        machine = self.names.machine(record.vm_id)
        shown["serving"] = phase is VmPhase.RUNNING and machine is not None and self.names.is_live(machine)
        # For a running VM, the reason that it cannot leave a draining node takes precedence.
        if phase is VmPhase.RUNNING:
            reason = shown["stays"] or self.why.wait_reason(enclosing) or reason
        shown["reason"] = reason
        shown["node"] = self.local.node_name(record.placement.node_id) if record.placement else ""
        shown["disks_on"] = record.placement.node_id if record.placement else parked_at(self.local.state.view, record)
        shown["owner_handle"] = self.local.handle_of(record.owner)
        if self.local.state.view.pin(enclosing.vm_id) is not Pin.NONE:
            shown["is_pinned"] = True
        if (architecture := running_architecture(record.spec)) != AMD64.name or self.local.has_other_architectures():
            shown["architecture"] = architecture
        if standby := self.missing_standby(record) or self.sole_image(record):
            shown["no_standby"] = {"text": standby.text, "hint": standby.hint}
        if not any(
            self.local.liveness.is_live(NodeId(node_id)) for node_id in self._providers(*images_of(record.spec).values())
        ):
            shown["is_image_missing"] = True
        shown["only_on_names"] = [self.local.node_name(node_id) for node_id in record.spec.only_on]
        if record.spec.active_job is not None and record.spec.desired is Desired.RUNNING:
            shown["next_tick_ms"] = upcoming_tick(record.spec.active_job, record.status.job, now_ms=self.local.now_ms()) or 0
        shown["service"] = self._service(record)
        has_data = mounted_volumes(record.spec) or (mirror_of(enclosing.spec) and written_host_paths([record.spec]))
        shown["copies"] = msgspec.to_builtins(self.copies(enclosing if has_data else record))
        shown["use"] = msgspec.to_builtins(self.uses.with_volumes(record))
        shown["kernel"], shown["next_kernel"] = msgspec.to_builtins(self.uses.kernels_of(enclosing))
        shown["warnings"] = [{"text": one.text, "hint": one.hint} for one in self.full_disks(record)]
        if enclosing is not record:
            shown["app_vm"] = describe_app_vm(record, enclosing, self.local.state.view.own_copy_policy(record))
            # The restart of a container brings no other kernel.
            shown["next_kernel"] = None
        # These quote the reports of the VM's node. `status` stays as that node has written it.
        shown["reason"] = self.local.text_about(record, shown["reason"])
        shown["stays"] = self.local.text_about(record, shown["stays"])
        return shown

    def show_as_vm(self, record: VmRecord) -> ShownVm:
        """Like `show`, but a container also has the settings, warnings and last move of its app VM."""
        shown, enclosing = with_inherited(self.show(record)), self.local.enclosing_vm(record)
        outcome = enclosing.status.reason
        if enclosing is not record:
            subjects = {f"{enclosing.vm_id}/{name}" for name in (ROOT_DISK, *mounted_volumes(record.spec))}
            problems = (each for each in self.full_disks(enclosing) if each.subject in subjects)
            shown["warnings"] = [{"text": each.text, "hint": each.hint} for each in problems]
        has_no_problem = shown["phase"] == VmPhase.STOPPED or (shown.get("serving") and not shown["reason"])
        if record.spec.runs_in and has_no_problem and reports_arrival(outcome) and not reports_arrival(shown["reason"]):
            shown["reason"] = "; ".join(filter(None, (shown["reason"], self.local.text_about(enclosing, outcome))))
        return shown

    def missing_standby(self, record: VmRecord) -> Problem | None:
        """Return a problem if only its architecture keeps the other nodes from taking a VM over."""
        if record.spec.runs_in:
            return None
        view = self.local.state.view
        members = (
            [node for node in view.nodes() if view.may_write(node.node_id)] if self.local.has_other_architectures() else []
        )
        return missing_standby(record, members, now_ms=self.local.now_ms())

    def sole_image(self, record: VmRecord) -> Problem | None:
        """Return a problem if the loss of a VM's node would take its image along, or that of one of its containers."""
        if record.spec.runs_in:
            return None
        view = self.local.state.view
        for user in filter(None, map(view.vm, sorted(view.with_containers([record.vm_id])))):
            members = (node for node in view.nodes() if view.may_write(node.node_id))
            if problem := sole_image(record, self._providers(*images_of(user.spec).values()), members, user=user.spec):
                return problem
        return None

    def _providers(self, *digests: str) -> set[str]:
        """Return the members that store any of these images."""
        view = self.local.state.view
        return {node for image in map(view.image, digests) if image for node in image.holders if view.may_write(node)}

    def full_disks(self, record: VmRecord) -> list[Problem]:
        """Return the problems of a VM's disks that are nearly full."""
        node_name = self.local.node_name(record.placement.node_id) if record.placement else ""
        name_of = partial(self.local.own_volume, owner=record.owner)
        return full_disks(
            record, self.uses.of(record), node_name=node_name, name_of=name_of, others=self.local.state.view.vms()
        )

    def copies(self, record: VmRecord) -> CopySummary:
        """Return the state of a VM's copies."""
        view, has_quorum = self.local.state.view, record.spec.copies is None or self.local.state.status().has_quorum
        runner = view.node(record.placement.node_id) if record.placement else None
        # This node's own record keeps its old version if there has been no quorum since its upgrade.
        if runner is None or not (runner.node_id == self.local.node_id or exchanges_reports(view, runner)):
            # The disks of an unplaced VM do not change. An older runner only reports falling behind, which needs a quorum.
            is_confirmed = has_quorum
        else:
            is_confirmed = record.vm_id in self.conditions.of(runner.node_id).copied
        summary = summarise_copies(
            record,
            view.backup_set(record.vm_id),
            runner=record.placement.node_id if record.placement else parked_at(view, record),
            has_other_node=self._has_other_member(),
            is_live=self.local.is_reachable_member,
            providers_of=self._providers,
            is_confirmed=is_confirmed,
            has_quorum=has_quorum,
            name_of=self.local.node_name,
            now_ms=self.local.now_ms(),
        )
        return msgspec.structs.replace(summary, cause=self.local.text_about(record, summary.cause))

    def _has_other_member(self) -> bool:
        state = self.local.state.replica.state
        voters = state.committee.committee.voters
        return len(voters) > 1 or any(key not in voters for key in state.admitted)

    def mesh_address(self, record: VmRecord) -> str:
        """Return the VM's mesh address, or "" if it is unplaced or its node is not on the mesh."""
        holder = self.local.state.view.node(NodeId(record.placement.node_id)) if record.placement else None
        return vm_address_text(self.local.manifest.mesh_id, record.vm_id) if holder is not None and holder.has_vm_mesh else ""

    def mesh_ipv4(self, record: VmRecord) -> str:
        """Return the VM's IPv4 mesh address, or "" if it is not on the mesh or cannot use IPv4 there."""
        address = self.local.state.view.guest_ipv4_address(record.vm_id)
        return str(address) if address is not None and self.mesh_address(record) else ""

    def _service(self, record: VmRecord) -> Service | None:
        """Return the scaling status of a replica's service, or None if the VM is not a replica."""
        count = self.why.scaling(record.vm_id)
        if count is None or record.spec.scaling is None:
            return None
        return {
            "name": record.spec.scaling.service,
            "held_count": count.held_count,
            "needed_count": len(count.needed),
            "cpu_percent": count.cpu_percent,
            "why": count.why,
            "wait_s": round(count.wait_s, 1),
        }

    def _expiry_reason(self, record: VmRecord) -> str:
        """Return why the holder stopped a VM whose lease expired. Reads uncertified status too, as there may be no quorum."""
        heard = self.local.state.view.vm(record.vm_id, Level.OBSERVED)
        if heard is not None and parse_reason(heard.status.reason) is Reason.LAPSED:
            return heard.status.reason
        return self.why.expiry_reason(record.vm_id)
