"""Applies the allocator to this node's view of the cluster.

Every node computes the same result from the same state. This node adds what only it knows (its cordon, its sharing policy, and
its `Reservations` in progress), so that concurrent requests do not reserve the same capacity twice.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple, Protocol

import msgspec
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, FormationError
from formation.core.event.pins import Pin
from formation.core.failover import UNKNOWN_PLACEMENT, could_host, failover_source, failover_why
from formation.core.ids import NodeId
from formation.core.model.copies import is_automatic
from formation.core.model.restore_choice import is_lost_with
from formation.core.model.restriction import permits
from formation.core.own_names import own_name
from formation.core.spec import Cordon, Desired, NodeRecord, PortMap, Resources, VmRecord, VmSpec
from formation.core.spec.architectures import architectures_of, running_architecture, why_cannot_run
from formation.core.spec.containers import without_containers
from formation.core.spec.kept_data import is_disposable, keeps_data
from formation.core.spec.mirrors import recover_command
from formation.core.units import MIB
from formation.net.config.ports import routed_conflict
from formation.vmm.allocator.absence import Absence
from formation.vmm.allocator.apps import access_rejections, app_key, app_ranks, planned_ports, spread_group
from formation.vmm.allocator.cordon import LocalCordon
from formation.vmm.allocator.data import awaits_first_copy, copy_ranks, data_blocker, start_points_of
from formation.vmm.allocator.limits import NO_USAGE, usage_of
from formation.vmm.allocator.reservations import Reservations, migrating_size, parked_at
from formation.vmm.allocator.restriction import NamedNode, restricted_to
from formation.vmm.allocator.scoring import (
    Constraints,
    Decision,
    Verdict,
    place,
    shared_port,
    verdicts,
)
from formation.vmm.allocator.volumes import volume_blocker, volume_rejections, without_stored
from formation.vmm.dependencies import State, node_name
from formation.vmm.devices.ceiling import ceiling_of
from formation.vmm.disks.growth import grown_size
from formation.vmm.eviction import is_idle, may_begin_elsewhere, outlives_holder, shall_run, stopped_move_hint
from formation.vmm.hypervisor.hardware import Size
from formation.vmm.hypervisor.interface import HOST_DRIVER, Hypervisor
from formation.vmm.machine.states import Asleep, Booting, Running
from formation.vmm.migration.moves import Moves
from formation.vmm.runtime_state import RuntimeState

# Margin past a lease's end, because the local clock may be ahead of consensus time by the voters' clock skew.
LAPSE_MARGIN_MS = 1_000
# Interval between reachability samples of lease holders. The one that ends a failover delay comes sooner.
ABSENCE_SAMPLE_S = 1.0
ABSENCE_SAMPLE_S_MIN = 0.02
# A full disk is intact, so a VM rather waits for space than starts from a copy that is late by more than this.
STRANDED_LAG_S_MAX = 120
# A node that restarts is connected to the others again within this time.
RECONNECT_S = 10.0
_RECONNECT_POLL_S = 0.1
OTHER_HYPERVISOR_LABEL = "other-hypervisor"
"""The node label that advertises `Capabilities.other`."""


class _Totals(NamedTuple):
    vms: tuple[VmRecord, ...]
    """The records from which the other fields are derived."""
    placed: tuple[VmRecord, ...]
    """These are without containers."""
    containers: Mapping[str, list[VmRecord]]
    """The key is the id of their app VM."""
    holders: frozenset[str]
    """Nodes that hold a VM, or the disks of a standby replica."""


class NodeConditions(Protocol):
    """What nodes report about themselves outside the replicated state."""

    def is_full(self, node_id: str) -> bool:
        """Whether a node's disk is full."""

    def why_closed(self, node_id: str) -> str:
        """Return why a node takes no new VM now; empty if it does."""

    def routed_ports(self, node_id: str) -> Mapping[str, str]:
        """Return the ports that a node forwards to apps, with their owners. No other account's VM gets them."""

    def borrowed_mib(self, node_id: str) -> int:
        """Return the memory that a node's VMs use beyond their reservations."""


@dataclass(eq=False, repr=False, kw_only=True)
class Placer:
    """Makes placement and failover decisions on this node."""

    node_id: NodeId
    state: State
    hypervisor: Hypervisor
    runtimes: Mapping[str, RuntimeState]
    """The in-memory state by VM id."""
    reservations: Reservations
    moves: Moves
    local_cordon: LocalCordon
    conditions: NodeConditions
    obstacles_of: Callable[[str, VmSpec], Mapping[str, str]]
    """Returns why an account's VM would not work on a node, by node id."""
    is_live: Callable[[NodeId], bool]
    """Whether another node is reachable from this one."""
    silent_s: Callable[[NodeId], float]
    """The time since another node was last connected."""
    clock: Clock

    def __post_init__(self) -> None:
        self._cached: _Totals | None = None
        self._absence = Absence()
        self._stalls = Absence()
        """Tracks how long the full disk has kept each local VM down, by VM id."""

    @property
    def cordon(self) -> Cordon:
        """Whether this node accepts new VMs."""
        return self.local_cordon.current()

    def choose(self, record: VmRecord) -> str | None:
        """Return why this node should claim the VM; None if it should not."""
        if not self.hypervisor.capabilities.name:
            return None
        decision = self.decide(record)
        if decision.node_id != self.node_id:
            return None
        previous = record.placement or self.state.view.claim(record.vm_id)
        if previous is None or previous.node_id == self.node_id:
            return decision.why
        if record.placement is None:
            had_disks = not is_disposable(record.spec)
        else:
            had_disks = record.status.has is not None or bool(failover_source(previous))
        if not had_disks:
            return decision.why
        # The new placement starts without a status, so this is how the VM's owner learns that it had other disks.
        holder = self.state.view.node(previous.node_id)
        return failover_why(source=(holder and holder.name) or previous.node_id, why=decision.why)

    async def watch_holders(self, on_lost: Callable[[str], None]) -> None:
        """Measure how long lease holders are unreachable or full, and local VMs are stalled, until cancelled.

        Args:
          on_lost: gets the id of each VM whose failover has just become due.
        """
        lost: set[str] = set()
        while True:
            unreachable = {one: self.silent_s(NodeId(one)) for one in self._totals().holders if not self._can_host(one)}
            has_quorum = bool(unreachable) and self.state.status().has_quorum
            self._absence.sample(unreachable, has_quorum=has_quorum, now_s=trio.current_time(), step_s_max=2 * ABSENCE_SAMPLE_S)
            placed = self._totals().placed if unreachable else ()
            affected = [vm for vm in placed if vm.placement is not None and vm.placement.node_id in unreachable]
            stalled = {vm.vm_id: 0.0 for vm in affected if self._is_stalled(vm)}
            self._stalls.sample(stalled, has_quorum=has_quorum, now_s=trio.current_time(), step_s_max=2 * ABSENCE_SAMPLE_S)
            waits_s = [left_s for vm in affected if has_quorum and (left_s := self.failover_in_s(vm)) > 0]
            before, lost = lost, {vm.vm_id for vm in placed if self.is_lost(vm)}
            for vm_id in sorted(lost - before):
                on_lost(vm_id)
            await trio.sleep(max(ABSENCE_SAMPLE_S_MIN, min([ABSENCE_SAMPLE_S, *waits_s])))

    def _is_stalled(self, record: VmRecord) -> bool:
        """Whether a local VM is paused for lack of space, cannot be copied, or does not get a process."""
        runtime = self.runtimes.get(record.vm_id)
        if runtime is None or record.placement is None or record.placement.node_id != self.node_id or runtime.must_adopt:
            return False
        if isinstance(guest := runtime.guest, Asleep):
            return guest.must_wake
        if isinstance(guest, Booting | Running):
            # No point can be taken here, so waiting for the guest to pause would only let its copy grow old.
            return bool(guest.vm.stall_reason) or is_automatic(record.spec.copies)
        return record.spec.desired is Desired.RUNNING

    def is_stranded(self, record: VmRecord) -> bool:
        """Whether this node should release a VM that its full disk keeps down or uncopied, so that it fails over."""
        if not (self.may_fail_over(record) and self._stalls.absent_s(record.vm_id) >= record.spec.failover_s):
            return False
        stalled_ms = self.clock.now_ns() // NS_PER_MS - self._stalls.absent_s(record.vm_id) * 1000
        every_s = 0 if record.spec.copies is None else record.spec.copies.every_s
        if 0 < record.status.copy.behind_since_ms < stalled_ms - (2 * every_s + STRANDED_LAG_S_MAX) * 1000:
            return False
        return self.state.status().has_quorum and self.decide(record).node_id not in (None, self.node_id)

    def failover_in_s(self, record: VmRecord) -> float:
        """Return the seconds with a quorum until a placed VM may fail over, if its node stays unreachable."""
        assert record.placement is not None
        # Consensus time decides whether the claim succeeds, but advances only with writes; this estimates when to try.
        lease_left_ms = record.placement.expires_ms + LAPSE_MARGIN_MS - self.clock.now_ns() // NS_PER_MS
        return max(lease_left_ms / 1000, record.spec.failover_s - self._absence.absent_s(record.placement.node_id))

    def decide(self, record: VmRecord, *, as_published: bool = False) -> Decision:
        """Return where a VM would be placed now. With `as_published`, ignore what this node has not published of its policy."""
        if record.spec.runs_in:
            return Decision(node_id=None, why=f"it runs in {own_name(record.spec.runs_in)}")
        if why := self._data_blocker(record):
            return Decision(node_id=None, why=why)
        nodes, needs = self.live_nodes(), without_stored(self.state.view, record.owner, record.spec, grown_size(record))
        if why := volume_blocker(self.state.view, record.owner, record.spec, nodes):
            return Decision(node_id=None, why=why)
        wants = self._wants(record.vm_id, record.owner, record.spec, nodes=nodes, needs=needs, as_published=as_published)
        promises = self._promises(record.vm_id)
        return place(record.vm_id, record.spec.reserved(needs), nodes=nodes, promises=promises, wants=wants)

    def is_in_the_way(self, record: VmRecord) -> bool:
        """Whether the other nodes wait for this one to claim a VM that its unpublished policy rejects, and they could take."""
        is_expected = self.decide(record, as_published=True).node_id == self.node_id
        return is_expected and self.decide(record).node_id not in (None, self.node_id)

    def explain(self, vm_id: str, owner: str, spec: VmSpec) -> tuple[Decision, tuple[Verdict, ...]]:
        """Return where a VM would be placed now, and the verdict on each live node. The VM need not exist."""
        nodes, promises = self.live_nodes(), self._promises(vm_id)
        record = self.state.view.vm(vm_id)
        needs = without_stored(self.state.view, owner, spec, spec.resources if record is None else grown_size(record))
        wants = self._wants(vm_id, owner, spec, nodes=nodes, needs=needs)
        decision = place(vm_id, spec.reserved(needs), nodes=nodes, promises=promises, wants=wants)
        if why := volume_blocker(self.state.view, owner, spec, nodes):
            decision = Decision(node_id=None, why=why)
        if record is not None and (why := self._data_blocker(record)):
            decision = Decision(node_id=None, why=why)
        return decision, verdicts(spec.reserved(needs), nodes=nodes, promises=promises, wants=wants)

    async def await_targets(self, to: str) -> None:
        """Wait for the targets of a move that may be about to connect, after their restart or this node's. See `pick`."""

        def is_awaited(node: NodeRecord) -> bool:
            is_target = bool(node.hypervisor) and to in ("", node.node_id)
            return is_target and not self.is_up(node.node_id) and self.silent_s(NodeId(node.node_id)) < RECONNECT_S

        with trio.move_on_after(RECONNECT_S):
            while any(map(is_awaited, self.state.view.nodes())):  # noqa: ASYNC110 - a short, bounded wait
                await trio.sleep(_RECONNECT_POLL_S)

    def pick(self, record: VmRecord, to: str, *, without: Collection[str] = (), restarts: bool = False) -> NodeRecord:
        """Choose a migration target: node `to`, or the allocator's choice if `to` is empty. Raises `ConflictError`.

        Args:
          without: the ids of the nodes that cannot take the guest.
          restarts: the guest is shut down first, so only its disks have to suit the target.
        """
        name = record.spec.name
        others = {n.node_id: n for n in self.live_nodes() if n.node_id != self.node_id and n.node_id not in without}
        if to == self.node_id:
            raise ConflictError(f"{own_name(name)} is already on that node", hint="see where VMs run with: formation vm list")
        if to and not permits(record.spec.only_on, to):
            raise ConflictError(
                f"cannot migrate {own_name(name)} to that node: {restricted_to(self._named_nodes(record.spec).values())}",
                hint=f"its owner can name more nodes: formation vm update {name} --only-on NODE --only-on NODE",
            )
        if not to and (why := self.restriction_blocker(record)):
            raise ConflictError(f"cannot migrate {own_name(name)}: {why}", hint=f"formation vm why {name}")
        if to and to not in others:
            raise ConflictError(f"cannot migrate {own_name(name)}: the target node is unreachable", hint="formation node list")
        candidates = self._of_own_architecture(record, [node for node in others.values() if to in ("", node.node_id)])
        # A guest cannot migrate between different hypervisors or accelerators.
        runtime = self.runtimes.get(record.vm_id)
        used = (self.hypervisor if runtime is None or runtime.vm is None else runtime.vm).capabilities.name
        is_stopped = restarts or is_idle(record)
        if used == HOST_DRIVER and not is_stopped:
            message = f"cannot migrate {own_name(name)} while it runs: it is on the host, and has no kernel of its own"
            raise ConflictError(message, hint=stopped_move_hint(name, to=to and others[to].name))
        alike = [n for n in candidates if is_stopped or used in (n.hypervisor, n.labels.get(OTHER_HYPERVISOR_LABEL))]
        if not alike and not is_stopped:
            raise ConflictError(
                f"no {'such' if to else 'other live'} node uses the same hypervisor ({used})",
                hint=stopped_move_hint(name, to=to and others[to].name),
            )
        needs, promises = migrating_size(record), self._promises(record.vm_id)
        wants = self._wants(record.vm_id, record.owner, record.spec, nodes=alike, needs=needs)
        reserved = record.spec.reserved(needs)
        if runtime is not None and (vm := runtime.live_vm) is not None and record.spec.sizing and not restarts:
            # A running guest brings its ceiling, and the memory that it has borrowed.
            wants = replace(wants, rejections={**self._lower_ceilings(record, alike), **wants.rejections})
            with suppress(FormationError):
                used_mib = vm.footprint().memory_bytes // MIB if record.spec.may_borrow_memory else 0
                reserved = msgspec.structs.replace(reserved, memory_mib=max(reserved.memory_mib, used_mib))
        decision = place(record.vm_id, reserved, nodes=alike, promises=promises, wants=wants)
        if decision.node_id is None:
            raise ConflictError(f"cannot migrate {own_name(name)}: {decision.why}", hint=f"formation vm why {name}")
        return others[decision.node_id]

    def _of_own_architecture(self, record: VmRecord, nodes: list[NodeRecord]) -> list[NodeRecord]:
        """Return the nodes that can take a VM's memory and disks. Raises `ConflictError` if the architecture leaves none."""
        name, own = record.spec.name, running_architecture(record.spec)
        hosts = [node for node in nodes if node.hypervisor]
        if hosts and all(why_cannot_run((own,), node.labels) for node in hosts):
            node, why = hosts[0], why_cannot_run((own,), hosts[0].labels)
            hint = f"a VM moves only between nodes of one architecture; add or start another {own} node"
            if not why_cannot_run(architectures_of(record.spec), node.labels):
                hint = f"start it there with a new root disk: formation vm recover {name} --to {node.name} --empty"
            raise ConflictError(f"cannot migrate {own_name(name)}: {node.name} {why}", hint=hint)
        return [node for node in nodes if not why_cannot_run((own,), node.labels)]

    def _lower_ceilings(self, record: VmRecord, nodes: list[NodeRecord]) -> dict[str, str]:
        """Return why a VM's guest is too large for each of the nodes whose limits allow it less than this node does."""

        def ceiling(node_id: str, offer: Resources | None) -> Size:
            return ceiling_of(record.spec, record.owner, self.reservations.sharing(node_id).policy, offer=offer)

        own = self.state.view.node(self.node_id)
        has = ceiling(self.node_id, None if own is None else own.capacity)
        why = f"its guest has more than the account's limit allows; stop it first: formation vm stop {record.spec.name}"
        allowed = {node.node_id: ceiling(node.node_id, None) for node in nodes}
        return {key: why for key, size in allowed.items() if size.vcpus < has.vcpus or size.memory_mib < has.memory_mib}

    def restriction_blocker(self, record: VmRecord) -> str:
        """Return why a placed VM's restriction keeps it on its node; empty if another named node is up."""
        named, holder = self._named_nodes(record.spec), record.placement and record.placement.node_id
        if not named or any(node.is_member and key != holder and self.is_up(key) for key, node in named.items()):
            return ""
        return restricted_to(named.values()) + (", and none of the others is up" if len(named) > 1 else "")

    def architecture_blocker(self, record: VmRecord) -> str:
        """Return why a local VM cannot leave, if the other live nodes all have another architecture."""
        own = architectures_of(record.spec)
        others = [node for node in self.live_nodes() if node.hypervisor and node.node_id != self.node_id]
        if not others or not all(why_cannot_run(own, node.labels) for node in others):
            return ""
        fix = "" if keeps_data(record.spec) else ", or deploy an image for both architectures"
        return f"{others[0].name} {why_cannot_run(own, others[0].labels)}; start or add another {' or '.join(own)} node{fix}"

    def _data_blocker(self, record: VmRecord) -> str:
        """Return why no other node could restore a VM whose disks are out of reach; empty if one could, or none has to."""
        if (node := self._awaited_node(record)) is not None and not self.is_up(node.node_id):
            return f"it waits for {node.name}, which is unreachable; if that is lost: {recover_command(record.spec)}"
        if node is None and record.spec.recovery == UNKNOWN_PLACEMENT and self.state.view.claim(record.vm_id) is None:
            return (
                "it may have run before the cluster was recovered, and waits for the node with its disks; "
                f"to start it without them: formation vm recover {record.spec.name}"
            )
        holder = record.placement.node_id if record.placement is not None else self.parked_at(record)
        points = start_points_of(self.state.view, record.vm_id)
        if (holder and self._can_host(holder)) or (points is None and not awaits_first_copy(self.state.view, record)):
            return ""
        if holder and is_lost_with(self.state.view.backup_set(record.vm_id), holder):
            return ""
        # Without a placement, the owner has just chosen the point, and sends the keys.
        return data_blocker(points or (), record.spec, is_up=self.is_up, needs_standby=bool(holder))

    def _named_nodes(self, spec: VmSpec) -> dict[str, NamedNode]:
        view = self.state.view
        return {key: NamedNode(node_name(view, key), view.may_write(key)) for key in spec.only_on}

    def rejection_reason(self, record: VmRecord) -> str:
        """Return why this node cannot receive a VM now; empty if it can."""
        own = [node for node in self.live_nodes() if node.node_id == self.node_id]
        needs, promises = migrating_size(record), self._promises(record.vm_id)
        wants = self._wants(record.vm_id, record.owner, record.spec, nodes=own, needs=needs)
        wants = replace(wants, architectures=(running_architecture(record.spec),))
        for verdict in verdicts(record.spec.reserved(needs), nodes=own, promises=promises, wants=wants):
            return "" if verdict.fits else f"{own[0].name}: {verdict.why}"
        return "the target node has not published its capacity yet"

    def parked_at(self, record: VmRecord) -> str:
        """Return the node that keeps a standby replica's disks; empty if none does."""
        return parked_at(self.state.view, record)

    def is_leaving(self, record: VmRecord) -> bool:
        """Whether a VM should leave this node: the node is draining, and another one can take the VM."""
        # Snapshots exist only on this node, and a drain must not lose them.
        is_free = shall_run(record) and not record.spec.snapshots
        is_draining = self.cordon is Cordon.DRAINING and not self.is_pinned(record)
        return is_draining and is_free and self.decide(record).node_id is not None

    def is_pinned(self, record: VmRecord) -> bool:
        """Whether the voters would grant a VM to no other node, because none could take it when its holder last looked."""
        return self.state.view.pin(record.vm_id) is not Pin.NONE

    def has_other_host(self, record: VmRecord) -> bool:
        """Whether another member could host a VM, and its sharing policy accepts it."""
        view, needs = self.state.view, usage_of(record.spec.resources)
        return any(
            view.may_write(node.node_id)
            and not self.reservations.violation(node, record.vm_id, record.owner, had=NO_USAGE, needs=needs)
            for node in view.nodes()
            if node.node_id != self.node_id and could_host(node, record.spec, record.owner)
        )

    def may_fail_over(self, record: VmRecord) -> bool:
        """Whether a placed VM starts elsewhere if its node is lost."""
        assert record.placement is not None
        # Fast path: most VMs are running, so the holder's id need not be decoded.
        is_member = shall_run(record) or self.state.view.may_write(record.placement.node_id)
        return outlives_holder(record, is_member=is_member) and not self.is_pinned(record)

    def is_lost(self, record: VmRecord) -> bool:
        """Whether another node may start a VM now, because its failover delay has passed or a drain released it."""
        placement = record.placement
        if placement is None or not self.may_fail_over(record):
            return False
        holder = self.state.view.node(placement.node_id)
        if not placement.expires_ms and holder is not None and holder.cordon is Cordon.DRAINING and may_begin_elsewhere(record):
            # The holder is healthy, and released the lease.
            return True
        # A holder with a full disk keeps renewing the lease of a VM that still works.
        return not self._can_host(placement.node_id) and self.failover_in_s(record) <= 0

    def may_take_over(self, record: VmRecord) -> bool:
        """Whether a VM is placed on another node, and may start elsewhere now."""
        return record.placement is not None and record.placement.node_id != self.node_id and self.is_lost(record)

    def live_nodes(self) -> list[NodeRecord]:
        """Return the reachable nodes, with this node's current cordon state."""
        live = [node for node in self.state.view.nodes() if self.is_up(node.node_id)]
        return [msgspec.structs.replace(n, cordon=self.cordon) if n.node_id == self.node_id else n for n in live]

    def is_up(self, node_id: str) -> bool:
        """Whether a node is reachable."""
        return node_id == self.node_id or self.is_live(NodeId(node_id))

    def _can_host(self, node_id: str) -> bool:
        return self.is_up(node_id) and not self.conditions.is_full(node_id)

    def _promises(self, vm_id: str) -> dict[str, Resources]:
        """Return what the other VMs reserve on each node, plus the memory that they use beyond that."""
        promises = self.reservations.promises(but=vm_id)
        for node_id, promised in promises.items():
            if borrowed_mib := self.conditions.borrowed_mib(node_id):
                promises[node_id] = msgspec.structs.replace(promised, memory_mib=promised.memory_mib + borrowed_mib)
        return promises

    def _totals(self) -> _Totals:
        """Return totals over the placed VMs, cached per view because there may be thousands of pending VMs."""
        vms = self.state.view.vms()
        if self._cached is None or self._cached.vms is not vms:
            placed = tuple(vm for vm in without_containers(vms) if vm.placement is not None)
            containers: dict[str, list[VmRecord]] = {}
            for vm in vms:
                if vm.spec.runs_in_id:
                    containers.setdefault(vm.spec.runs_in_id, []).append(vm)
            holders = (vm.placement.node_id for vm in placed if vm.placement is not None)
            parked = filter(None, (self.parked_at(vm) for vm in vms if vm.placement is None))
            self._cached = _Totals(vms, placed, containers, frozenset((*holders, *parked)))
        return self._cached

    def _placed_or_pending(self) -> Iterator[VmRecord]:
        """Yield the VMs that are placed, or that this node is claiming or receiving."""
        yield from self._totals().placed
        for vm_id in {*self.runtimes, *(vm_id for vm_id, _ in self.moves.promised())}:
            record = self.state.view.vm(vm_id)
            if record is not None and record.placement is None:
                yield record

    def _wants(
        self, vm_id: str, owner: str, spec: VmSpec, *, nodes: list[NodeRecord], needs: Resources, as_published: bool = False
    ) -> Constraints:
        """Build a VM's placement constraints from the nodes' policies, the other placed VMs and our pending claims."""
        violation = partial(
            self.reservations.violation,
            vm_id=vm_id,
            owner=owner,
            had=NO_USAGE,
            needs=usage_of(needs),
            disk_id="" if spec.recovery is None else spec.recovery.disk_id,
            as_published=as_published,
        )
        apart: set[str] = set()
        spread: Counter[str] = Counter()
        group = spread_group(self.state.view, owner, spec)
        taken_ports: dict[str, str] = {}
        own_app, containers = app_key(owner, spec), self._totals().containers.get(vm_id, [])
        present = {port for each in (spec, *(vm.spec for vm in containers)) for port in each.host_ports if port.host_port}
        ports = present | {port for port in planned_ports(self.state.view, owner, spec, containers) if port.host_port}
        for vm in self._placed_or_pending() if spec.apart or group or ports else ():
            if vm.vm_id == vm_id:
                continue
            runtime = self.runtimes.get(vm.vm_id)
            is_claimed = (runtime is not None and runtime.claim_needs is not None) or self.moves.is_receiving(vm.vm_id)
            node_id = self.node_id if is_claimed else vm.placement.node_id if vm.placement is not None else None
            if node_id is None:
                continue
            # A release may pass a port on within its app, so there only existing services count.
            is_same_app = bool(own_app) and app_key(vm.owner, vm.spec) == own_app
            if port := self._taken_port(present if is_same_app else ports, vm, node_id, counts_planned=not is_same_app):
                taken_ports[node_id] = port
            if vm.owner != owner:
                continue
            if spec.apart and vm.spec.apart == spec.apart:
                apart.add(node_id)
            if group and vm.spec.spread == group:
                spread[node_id] += 1
        others = (vm for vm in self._totals().placed if vm.vm_id != vm_id)
        record = self.state.view.vm(vm_id)
        holder = record.placement.node_id if record and record.placement else ""
        obstacles = {node_id: why for node_id, why in self.obstacles_of(owner, spec).items() if node_id != holder}
        return Constraints(
            only_on=self._named_nodes(spec),
            architectures=architectures_of(spec),
            require=spec.require | self._where_source_is(vm_id, spec) | self._where_disks_are(vm_id),
            apart=spec.apart,
            apart_from=frozenset(apart),
            spread_counts=spread,
            taken_ports=taken_ports,
            shares=spec.shares,
            owner=owner,
            avoided=frozenset(obstacles),
            copy_ranks=copy_ranks(start_points_of(self.state.view, vm_id) or ()),
            app_key=own_app,
            app_ranks=app_ranks(self.state.view, owner, spec, others=others, nodes=nodes),
            rejections={node.node_id: why for node in nodes if (why := violation(node))}
            # A placed VM rather waits for its node, because nothing would move it back. Any other has nothing to lose.
            | (obstacles if holder else {})
            | access_rejections(self.state.view, owner, spec)
            | volume_rejections(self.state.view, owner, spec, nodes)
            | {
                node.node_id: why
                for node in nodes
                if (why := routed_conflict(self.conditions.routed_ports(node.node_id), owner, ports))
            }
            | {node.node_id: why for node in nodes if (why := self.conditions.why_closed(node.node_id))},
        )

    def _taken_port(self, ports: Collection[PortMap], other: VmRecord, node_id: str, *, counts_planned: bool) -> str:
        """Return one of these ports that another VM reserves on a node, for itself or for a container."""
        if not ports:
            return ""
        containers = self._totals().containers.get(other.vm_id, [])
        held = planned_ports(self.state.view, other.owner, other.spec, containers) if counts_planned else []
        for vm in (other, *containers):
            held += (*vm.spec.host_ports, *vm.status.ports, *vm.status.local_ports)
        if not shared_port(ports, held):
            return ""
        # A VM does not reserve a port that its node has refused it.
        routed = self.conditions.routed_ports(node_id)
        return shared_port([port for port in ports if not routed_conflict(routed, other.owner, (port,))], held)

    def _where_disks_are(self, vm_id: str) -> dict[str, str]:
        """Return the label that pins a VM to the node that it awaits. A lost one must not prevent another recovery."""
        record = self.state.view.vm(vm_id)
        node = None if record is None else self._awaited_node(record)
        return {"node": node.name} if node is not None and self.is_up(node.node_id) else {}

    def _awaited_node(self, record: VmRecord) -> NodeRecord | None:
        """Return the target of an unplaced VM's recovery, or the node with its standby disks."""
        spec = record.spec
        if node_id := self.parked_at(record):
            if spec.failover_s and self._absence.absent_s(node_id) >= spec.failover_s:
                return None
        elif spec.recovery is not None and self.state.view.claim(record.vm_id) is None:
            is_here = spec.recovery == UNKNOWN_PLACEMENT and record.vm_id in self.hypervisor.inventory()
            node_id = self.node_id if is_here else spec.recovery.node_id
        return self.state.view.node(node_id) if node_id else None

    def _where_source_is(self, vm_id: str, spec: VmSpec) -> dict[str, str]:
        """Return the label that pins a clone to the node with its source snapshot, until it has booted."""
        record, source = self.state.view.vm(vm_id), self.state.view.vm(spec.source.partition("/")[0])
        if not spec.source or (record is not None and record.status.has is not None):
            return {}
        holder = source and source.placement and self.state.view.node(source.placement.node_id)
        # Without a source, the clone is placed anywhere and reports the failure from there.
        return {"node": holder.name} if holder else {}
