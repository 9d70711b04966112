"""Builds API responses from the replicated state and this node's local observations.

A VM's reported `phase` can differ from its record. It is `unknown` while the lease holder is unreachable, `pending` or
`standby` with the allocator's reason while the VM is unplaced, and `placing` after the holder has lost its lease.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

import msgspec
import trio

from formation import __version__
from formation.api.node import Host, ShownNode, Sight, SoleBackup, Status, Tolerance, Trouble
from formation.api.vms import Service, ShownVm
from formation.core.clock import NS_PER_MS, NS_PER_S, Clock
from formation.core.errors import NotFoundError, UsageError
from formation.core.event.base import release_of
from formation.core.event.pins import Pin
from formation.core.ids import AccountId, NodeId, node_id_of, pick_by_name_or_prefix, public_key_of_account, public_key_of_node
from formation.core.linux.architecture import AMD64
from formation.core.manifest import Manifest
from formation.core.model.copies import CopySummary
from formation.core.model.recovered import state_folder
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.model.workload.runs import upcoming_tick
from formation.core.model.workload.sleep import is_sleeping
from formation.core.quorum import byzantine_count_max, offline_count_max
from formation.core.spec import Desired, NodeRecord, VmPhase, VmRecord
from formation.core.spec.architectures import ARCHITECTURES_SINCE, images_of, offered_architecture, running_architecture
from formation.core.units import format_duration
from formation.net.config.external_peers import Devices
from formation.net.dns.server import DnsService
from formation.net.host.resolved import HostDns
from formation.net.ingress.service import IngressService
from formation.net.mesh import MeshService
from formation.net.routed.service import RoutedPorts
from formation.net.service import NetService
from formation.node.liveness import Liveness
from formation.node.owner.notifier import Notifier
from formation.node.owner.problem import Problem, Problems
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.copies import summarise_copies
from formation.node.queries.full_disks import full_disks
from formation.node.queries.ipv4 import hidden_networks
from formation.node.queries.lineage import lineage_warnings
from formation.node.queries.probes.dial_back import DialBacks
from formation.node.queries.probes.survey import Survey
from formation.node.queries.sole_backups import sole_backups, unknown_sets_warning
from formation.node.queries.standby import missing_standby, sole_image
from formation.node.queries.stranded import find_stranded, stranded_warnings
from formation.node.queries.tolerance import tolerance_of, with_cuts
from formation.node.settings import NodeSettings
from formation.p2p.service import P2pService, Reach
from formation.pack.kernel.store import KernelStore
from formation.state.machine.members.features import describe_names
from formation.state.service import Level, StateService
from formation.state.store.replacement import damaged_stores
from formation.vmm.allocator.reservations import parked_at
from formation.vmm.allocator.scoring import NOTHING
from formation.vmm.hypervisor.process.jail import sandbox_warning
from formation.vmm.service import VmmService
from formation.vmm.service.conditions import CONDITIONS_SINCE

if TYPE_CHECKING:
    from formation.net.routed.local_names import LocalNames

# A holder that is unreachable for less than this may just be restarting, while its VMs keep running.
UNKNOWN_AFTER_S = 4.0
NO_MESH_TEXT = "this node's VMs reach VMs on other nodes only through published ports"
_ENDED = (VmPhase.STOPPED, VmPhase.GONE, VmPhase.FAILED)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeQueries:
    """The services that API handlers read from, and the queries that they share."""

    node_id: NodeId
    settings: NodeSettings
    manifest: Manifest
    state: StateService
    p2p: P2pService
    vmm: VmmService
    kernels: KernelStore
    dns: DnsService
    host_dns: HostDns
    ingress: IngressService
    net: NetService
    mesh: MeshService
    routed: RoutedPorts
    local_names: LocalNames | None
    devices: Devices
    liveness: Liveness
    owners: OwnerSettings
    problems: Problems
    notifier: Notifier
    survey: Survey
    dial_backs: DialBacks
    clock: Clock
    started_ns: int

    def now_ms(self) -> int:
        """Return this node's Unix time in milliseconds."""
        return self.clock.now_ns() // NS_PER_MS

    def status(self) -> Status:
        """Return a summary of the node, cluster, state, host and VMs, with warnings."""
        state = self.state.status()
        phases = [(vm, self.phase(vm)[0]) for vm in self.state.view.vms()]
        problems = self.problems.shown() + self.notifier.reported_elsewhere()
        return {
            "node": {
                "id": self.node_id,
                "name": self.settings.name,
                "version": __version__,
                "uptime_s": round((self.clock.now_ns() - self.started_ns) / NS_PER_S, 1),
                "data_dir": str(self.settings.data_dir),
                "task_count": trio.lowlevel.current_statistics().tasks_living,
            },
            "network": {
                "id": self.manifest.network_id.hex(),
                "name": self.manifest.name,
                "voters": len(state.voters),
                "quorum_size": state.quorum_size,
                "fault_count_max": byzantine_count_max(len(state.voters)),
                "offline_count_max": offline_count_max(len(state.voters)),
                "tolerance": self.tolerance(),
                "sight": self.sight(),
            },
            "state": {
                "has_quorum": state.has_quorum,
                "observed_count": state.observed_count,
                "certified_count": state.certified_count,
                "uncertified_count": state.uncertified_count,
                "lanes": state.lane_count,
                "evidence_count": state.evidence_count,
                "is_level": state.is_level,
                "final_count": state.final_count,
                "epoch": state.epoch,
                "height": state.height,
                "checkpoint_height": state.checkpoint_height,
                "clock_ahead_ms": state.clock_ahead_ms,
                "voters": [
                    {"name": v.name, "node_id": v.node_id, "online": v.is_online, "last_ack_age_s": v.last_ack_age_s}
                    for v in state.voters
                ],
            },
            "peers": [
                {
                    "node_id": peer.node_id,
                    "name": self.node_name(peer.node_id),
                    "connected": peer.connected,
                    "linked": peer.linked,
                }
                for peer in self.p2p.peers()
                if peer.connected or not self.has_departed(peer.node_id)
            ],
            "host": cast("Host", self.vmm.host_report()),
            "vms": dict(Counter(phase.value for _, phase in phases)),
            "sleeping_count": sum(self.is_asleep(vm, phase) for vm, phase in phases),
            "stranded_vms": self._stranded(),
            "sole_backups": self.sole_backups(),
            "warnings": [
                *(Trouble(kind=one.kind, text=one.text, hint=one.hint) for one in problems),
                *(advice for advice in self.warnings() if "kind" not in advice),
            ],
        }

    def _stranded(self) -> dict[str, str]:
        return find_stranded(self.state.view, is_reachable=self._is_reachable_member, name_of=self.node_name)

    def local_vms(self) -> list[VmRecord]:
        """Return the VMs that are placed on this node."""
        return [vm for vm in self.state.view.vms() if vm.placement is not None and vm.placement.node_id == self.node_id]

    def sole_backups(self) -> list[SoleBackup]:
        """Describe the backup sets with points that only this node holds."""
        return sole_backups(self.state.view, self.node_id, is_live=self.liveness.is_live)

    def warnings(self) -> list[Trouble]:
        """Return what is wrong with this node. A warning with a `kind` is a problem, and the others are advice."""
        state = self.state.status()
        warnings = lineage_warnings(
            self.manifest, self.state.lineage.foreign, has_quorum=state.has_quorum, name_of=self.node_name
        )
        silent = [voter.name for voter in state.voters if not voter.is_online]
        if not state.has_quorum and not self.blocking_node():
            warnings.append(
                {
                    "kind": "quorum",
                    "text": (
                        f"no quorum: {len(state.voters) - len(silent)} of {len(state.voters)} voters are online, "
                        f"{state.quorum_size} are needed; writes are blocked"
                    ),
                    "hint": f"restart these voters: {', '.join(silent)}; if they are lost for good: formation cluster recover",
                }
            )
        warnings += stranded_warnings(self._stranded(), has_quorum=state.has_quorum)
        level = self.state.view.proven_level()
        if older := self.state.replica.state.features.older_than(level):
            warnings.append(
                {
                    "text": f"members below the cluster's feature level {level}: {describe_names(older.values())}",
                    "hint": "they cannot follow the cluster; upgrade them, or remove them with formation voter",
                }
            )
        if (partitioned_s := (sight := self.sight())["partitioned_s"]) is not None:
            lasts = format_duration(partitioned_s)
            warnings.append(
                {
                    "text": (
                        f"partitioned: this node has reached only {sight['seen_count']} of {sight['voter_count']} voters "
                        f"for {lasts}"
                    ),
                    "hint": "check this host's network; formation peer list shows the connected peers",
                }
            )
        if unknown := self.vmm.copies.stores.unknown():
            warnings.append(unknown_sets_warning(unknown, self.vmm.copies.context.folder))
        if kept := damaged_stores(state_folder(self.settings.data_dir, self.manifest)):
            hint = f"check its disk with dmesg and smartctl; then remove {kept[-1]}, which holds only the damaged files"
            warnings.append({"kind": "store-repaired", "text": "this node's state store had to be repaired", "hint": hint})
        reached = self.p2p.reachability()
        if reached.verdict is Reach.PRIVATE and not reached.relays:
            warnings.append({"text": "peers cannot connect to this node, and it found no relay", "hint": "formation net check"})
        if problem := self.state.clocks.problem():
            warnings.append({"kind": "clock", "text": problem.text, "hint": problem.hint})
        if (lack := self.mesh.lack) is not None:
            warnings.append({"text": f"{NO_MESH_TEXT}: {lack.message}", "hint": lack.hint})
        if hidden := hidden_networks(self.state.view, self.settings):
            warnings.append({"text": hidden.text, "hint": hidden.hint})
        host = self.vmm.host_report()
        if host["hypervisor"] and not self.advertised_hypervisor:
            names = describe_names(self.state.replica.state.features.older_than(ARCHITECTURES_SINCE).values())
            text = f"this {self.settings.architecture} node takes no new VMs while other members are older: {names}"
            warnings.append({"text": text, "hint": f"upgrade them to version {ARCHITECTURES_SINCE}"})
        if not host["hypervisor"] and self.settings.hypervisor != "none":
            warnings.append({"text": f"this node cannot run VMs: {host['why']}", "hint": host["hint"]})
        elif host["hypervisor"] and (warning := sandbox_warning()):
            warnings.append({"text": warning["text"], "hint": warning["hint"]})
        return warnings

    @property
    def advertised_hypervisor(self) -> str:
        """The hypervisor to publish. Version 0.2.0 would send amd64 VMs to any node that has one."""
        features = self.state.replica.state.features
        is_understood = self.settings.architecture is AMD64 or features.has(ARCHITECTURES_SINCE)
        return self.vmm.hypervisor_name if is_understood or not features.older_than(ARCHITECTURES_SINCE) else ""

    def blocking_node(self) -> str:
        """Return a node whose full disk is all that keeps this node from a quorum; empty if there is none."""
        state = self.state.status()
        online = [voter.node_id for voter in state.voters if voter.is_online]
        if state.has_quorum or len(online) < state.quorum_size:
            return ""
        return self.node_id if state.is_disk_full else next(filter(self.vmm.conditions.is_blocked, online), "")

    def has_departed(self, node_id: str) -> bool:
        """Whether a node was a member, and has left or was dismissed."""
        state = self.state.replica.state
        return self.state.view.node(node_id) is not None and not state.is_member(public_key_of_node(node_id))

    def tolerance(self) -> Tolerance:
        """Return how many faults the committee tolerates, now and in general."""
        voters, view = self.state.status().voters, self.state.view
        banned = [voter.name for voter in voters if not view.may_write(voter.node_id)]
        offline = [voter.name for voter in voters if not voter.is_online and voter.name not in banned]
        names = Counter(node.name for node in view.nodes())
        candidates = (
            f"formation voter add {node.name if names[node.name] == 1 else node.node_id}"
            for node in view.nodes()
            if node.node_id not in view.voter_ids() and self.liveness.is_live(NodeId(node.node_id))
            if view.may_write(node.node_id)
        )
        counted = tolerance_of(len(voters), offline=offline, banned=banned, candidate_command=next(candidates, ""))
        return with_cuts(counted, self.survey.topology().cuts(view.voter_ids()), name_of=self.node_name)

    def sight(self) -> Sight:
        """Return how many voters this node reaches, including itself, and for how long that has been too few."""
        sight = self.p2p.sight()
        own_count = 1 if self.state.status().is_voter else 0
        partitioned_s = sight.partitioned_s
        return {
            "seen_count": sight.seen_count + own_count,
            "voter_count": sight.voter_count + own_count,
            "partitioned_s": None if partitioned_s is None else round(partitioned_s, 1),
        }

    def node_name(self, node_id: str) -> str:
        """Return a node's advertised name, else its name in the manifest or invitation, else a prefix of its id."""
        record = self.state.view.node(NodeId(node_id))
        if record is not None:
            return record.name
        for voter in self.manifest.voters:
            if voter.node_id == node_id:
                return voter.name
        joined = self.state.view.invitation_of(node_id)
        return node_id[:12] if joined is None else joined.name

    def handle_of(self, account_id: str) -> str:
        """Return an account's handle; empty if it has none."""
        state = self.state.replica.state
        held = state.claims.of_owner("handle", account_id, state.time_ms)
        return held[0][0] if held else ""

    def node(self, record: NodeRecord) -> ShownNode:
        """Return a node's API representation."""
        shown: ShownNode = msgspec.to_builtins(record)
        shown["live"] = self.liveness.is_live(NodeId(record.node_id))
        shown["silent_s"] = round(self.liveness.silent_s(NodeId(record.node_id)), 1)
        placed = [vm for vm in self.state.view.vms() if vm.placement is not None and vm.placement.node_id == record.node_id]
        shown["vms"] = len(placed)
        if record.hypervisor and self._is_mixed():
            shown["architecture"] = offered_architecture(record.labels)
        shown["feature_level"] = self.state.view.proven_level()
        shown["promised"] = msgspec.to_builtins(self.vmm.reservations.promises().get(record.node_id, NOTHING))
        return shown

    def phase(self, record: VmRecord) -> tuple[VmPhase, str]:
        """Return a VM's reported phase, and the reason for it."""
        phase, reason = record.status.phase, record.status.reason
        if record.placement is None:
            reason = self.vmm.why.pending_reason(record.vm_id) or reason
            phase = VmPhase.STANDBY if parse_reason(reason) is Reason.SPARE else VmPhase.PENDING
        elif waiting := self.vmm.why.dependency_wait(record.vm_id):
            # Without a quorum, the status still shows the time before a power cut.
            phase, reason = VmPhase.BOOTING, waiting
        elif stall := self.vmm.why.stall_reason(record.vm_id):
            # The full disk that has paused the guest may also keep this node from storing that status.
            reason = stall
        elif phase not in _ENDED or record.status.generation < record.spec.generation:
            # The VM is active, or has a pending intent that is newer than its last status.
            holder = NodeId(record.placement.node_id)
            silent_s = self.liveness.silent_s(holder)
            if silent_s > UNKNOWN_AFTER_S and not self.liveness.is_live(holder):
                phase = VmPhase.UNKNOWN
                reason = f"its node {self.node_name(holder)} has been unreachable for {format_duration(silent_s)}"
                if standby := self.missing_standby(record):
                    reason = f"{reason}; {standby.text}"
                if next_ := self.vmm.why.failover_reason(record.vm_id):
                    reason = f"{reason}; {next_}"
            elif holder != self.node_id and self.vmm.conditions.is_blocked(holder):
                phase, reason = VmPhase.UNKNOWN, f"its node {self.node_name(holder)} cannot report, because its disk is full"
            elif expiry := self._expiry_reason(record):
                phase, reason = VmPhase.PLACING, expiry
        return phase, reason

    def is_asleep(self, record: VmRecord, phase: VmPhase) -> bool:
        """Whether a VM in this reported phase sleeps. Its node's uncertified report counts, as sleep needs no quorum."""
        if phase is not VmPhase.RUNNING or record.placement is None:
            return False
        if record.placement.node_id == self.node_id:
            return self.vmm.guests.is_asleep(record.vm_id)
        return is_sleeping(self.state.view.vm(record.vm_id, Level.OBSERVED) or record)

    def vm(self, record: VmRecord) -> ShownVm:
        """Return a VM's API representation: its record plus the derived `phase`, `reason` and node name."""
        shown: ShownVm = msgspec.to_builtins(record)
        phase, reason = self.phase(record)
        shown["stays"] = self.vmm.why.stay_reason(record.vm_id)
        shown["phase"] = phase.value
        shown["status"]["is_asleep"] = self.is_asleep(record, phase)
        shown["mesh_address"], shown["mesh_ipv4"] = self.mesh_address(record), self.mesh_ipv4(record)
        machine = self.dns.zone.names.machine(record.vm_id)
        shown["serving"] = phase is VmPhase.RUNNING and machine is not None and self.dns.zone.names.is_live(machine)
        # For a running VM, the reason that it cannot leave a draining node takes precedence.
        shown["reason"] = shown["stays"] if shown["stays"] and phase is VmPhase.RUNNING else reason
        shown["node"] = self.node_name(record.placement.node_id) if record.placement else ""
        shown["disks_on"] = record.placement.node_id if record.placement else parked_at(self.state.view, record)
        shown["owner_handle"] = self.handle_of(record.owner)
        if self.state.view.pin(record.vm_id) is not Pin.NONE:
            shown["is_pinned"] = True
        if (architecture := running_architecture(record.spec)) != AMD64.name or self._is_mixed():
            shown["architecture"] = architecture
        if standby := self.missing_standby(record) or self.sole_image(record):
            shown["no_standby"] = {"text": standby.text, "hint": standby.hint}
        if not any(self.liveness.is_live(NodeId(node_id)) for node_id in self._providers(*images_of(record.spec).values())):
            shown["is_image_missing"] = True
        shown["only_on_names"] = [self.node_name(node_id) for node_id in record.spec.only_on]
        if record.spec.active_job is not None and record.spec.desired is Desired.RUNNING:
            shown["next_tick_ms"] = upcoming_tick(record.spec.active_job, record.status.job, now_ms=self.now_ms()) or 0
        shown["service"] = self._service(record)
        shown["copies"] = msgspec.to_builtins(self.copies(record))
        shown["use"] = msgspec.to_builtins(self.vmm.uses.of(record))
        shown["kernel"], shown["next_kernel"] = msgspec.to_builtins(self.vmm.uses.kernels_of(record))
        shown["warnings"] = [{"text": one.text, "hint": one.hint} for one in self.full_disks(record)]
        return shown

    def _is_mixed(self) -> bool:
        """Whether some node does not offer amd64."""
        return any(offered_architecture(node.labels) != AMD64.name for node in self.state.view.nodes())

    def missing_standby(self, record: VmRecord) -> Problem | None:
        """Return a problem if only its architecture keeps the other nodes from taking a VM over."""
        view = self.state.view
        members = [node for node in view.nodes() if view.may_write(node.node_id)] if self._is_mixed() else []
        return missing_standby(record, members, now_ms=self.now_ms())

    def sole_image(self, record: VmRecord) -> Problem | None:
        """Return a problem if the loss of a VM's node would take its image along."""
        view = self.state.view
        members = (node for node in view.nodes() if view.may_write(node.node_id))
        return sole_image(record, self._providers(*images_of(record.spec).values()), members)

    def _providers(self, *digests: str) -> set[str]:
        """Return the members that store any of these images."""
        view = self.state.view
        return {node for image in map(view.image, digests) if image for node in image.holders if view.may_write(node)}

    def full_disks(self, record: VmRecord) -> list[Problem]:
        """Return the problems of a VM's disks that are nearly full."""
        node_name = self.node_name(record.placement.node_id) if record.placement else ""
        return full_disks(record, self.vmm.uses.of(record), node_name=node_name)

    def copies(self, record: VmRecord) -> CopySummary:
        """Return the state of a VM's copies."""
        view, has_quorum = self.state.view, record.spec.copies is None or self.state.status().has_quorum
        runner = view.node(record.placement.node_id) if record.placement else None
        if runner is None or release_of(runner.version) < release_of(CONDITIONS_SINCE):
            # The disks of an unplaced VM do not change. An older runner only reports falling behind, which needs a quorum.
            is_confirmed = has_quorum
        else:
            is_confirmed = record.vm_id in self.vmm.conditions.of(runner.node_id).copied
        return summarise_copies(
            record,
            view.backup_set(record.vm_id),
            runner=record.placement.node_id if record.placement else parked_at(view, record),
            has_other_node=self._has_other_member(),
            is_live=self._is_reachable_member,
            providers_of=self._providers,
            is_confirmed=is_confirmed,
            has_quorum=has_quorum,
            name_of=self.node_name,
            now_ms=self.now_ms(),
        )

    def _has_other_member(self) -> bool:
        state = self.state.replica.state
        voters = state.committee.committee.voters
        return len(voters) > 1 or any(key not in voters for key in state.admitted)

    def _is_reachable_member(self, node_id: str) -> bool:
        is_reachable = self.liveness.is_live(NodeId(node_id)) or self.liveness.silent_s(NodeId(node_id)) <= UNKNOWN_AFTER_S
        return is_reachable and self.state.view.may_write(node_id)

    def mesh_address(self, record: VmRecord) -> str:
        """Return the VM's mesh address, or "" if it is unplaced or its node is not on the mesh."""
        holder = self.state.view.node(NodeId(record.placement.node_id)) if record.placement else None
        return self.mesh.vm_address(record.vm_id) if holder is not None and holder.has_vm_mesh else ""

    def mesh_ipv4(self, record: VmRecord) -> str:
        """Return the VM's IPv4 mesh address, or "" if it is not on the mesh or cannot use IPv4 there."""
        address = self.state.view.guest_ipv4_address(record.vm_id)
        return str(address) if address is not None and self.mesh_address(record) else ""

    def _service(self, record: VmRecord) -> Service | None:
        """Return the scaling status of a replica's service, or None if the VM is not a replica."""
        count = self.vmm.why.scaling(record.vm_id)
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
        heard = self.state.view.vm(record.vm_id, Level.OBSERVED)
        if heard is not None and parse_reason(heard.status.reason) is Reason.LAPSED:
            return heard.status.reason
        return self.vmm.why.expiry_reason(record.vm_id)

    def find_vm(self, wanted: str) -> VmRecord:
        """Resolve a VM's id, name or unique prefix.

        Raises:
          NotFoundError, ConflictError: no VM matches, or several do.
        """
        vms = {vm.vm_id: vm for vm in self.state.view.vms()}
        try:
            return vms[pick_by_name_or_prefix(wanted, candidates=((vm.vm_id, vm.spec.name) for vm in vms.values()), what="vm")]
        except NotFoundError:
            replicas = [vm for vm in vms.values() if vm.spec.scaling is not None and vm.spec.scaling.service == wanted]
            if not replicas:
                raise
            first = min(replicas, key=lambda vm: vm.spec.replica)
            raise NotFoundError(
                f"{wanted!r} is not a VM but a service (replicas: {len(replicas)})",
                hint=f"specify a replica, such as {first.spec.name}",
            ) from None

    def find_node(self, wanted: str) -> NodeId:
        """Resolve the id, name or unique prefix of a voter or advertised node. A full id is accepted even if it is unknown.

        Raises:
          NotFoundError, ConflictError: no node matches, or several do.
        """
        try:
            public_key_of_node(wanted)
        except UsageError:
            known = {record.node_id: record.name for record in self.state.view.nodes()}
            for node_id, joined in self.state.replica.state.invitations.members.items():
                known.setdefault(NodeId(node_id), joined.name)
            for seat in self.state.replica.state.committee.seats:
                known.setdefault(node_id_of(seat.public_key), seat.name)
            hint = "choose a node from formation status, or pass a full node id"
            return NodeId(pick_by_name_or_prefix(wanted, candidates=known.items(), what="node", hint=hint))
        return NodeId(wanted)

    def find_account(self, wanted: str) -> AccountId:
        """Resolve a registered account's id, label or unique prefix. A full id is accepted even if it is not registered.

        Raises:
          NotFoundError, ConflictError: no account matches, or several do.
        """
        try:
            public_key_of_account(wanted)
        except UsageError:
            known = ((account.account_id, account.label) for account in self.state.view.accounts())
            hint = "choose an account from formation key list, or pass a full account id"
            return AccountId(pick_by_name_or_prefix(wanted, candidates=known, what="account", hint=hint))
        return AccountId(wanted)


class Handlers:
    """Base class of the request handlers that keep no state of their own."""

    def __init__(self, reads: NodeQueries) -> None:
        self._reads = reads
