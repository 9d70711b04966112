"""Claims and renews placement leases, and tracks how long this node may run each VM.

A lease expires by consensus time (docs/internals/protocol.md). The holder can rely only on its own clock, counted from
when it *sent* the claim or renewal that became final; `State.lease_deadline_s` converts that to a deadline on trio's clock. An
operation that is not final yet extends nothing.

Rules:
1. One operation renews all of the node's leases, at a fifth of the shortest time to live, so four renewals may be lost. A VM's
time to live follows from its failover delay. Nodes renew when the wall clock is at a multiple of that interval, so that their
renewals share heights and disk writes. A wrong clock never makes the interval longer.
2. A lease that this process did not see granted (before a restart, or after a timeout) counts from the earliest claim that may
have granted it, or else from when it is first seen, and is renewed at once.
3. Callers check `may_run` before running a VM. A reconciliation is scheduled when a lease expires or is regained.
4. Each deadline is written for the VM's guard, which enforces it if this process stops or the host suspends.
5. A lease transferred by a migration counts from just before this node's acknowledgement (`expect`).
6. A VM whose policy is to keep running when partitioned has no deadline, and its expired lease is reclaimed here, outside its
worker. The same applies to a pinned VM (`vmm.service.pins`), and to all VMs of a node that every quorum needs.
7. Any other VM starts shutting down before its deadline, and is killed at the deadline.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import structlog
import trio

from formation.core import failover
from formation.core.clock import NS_PER_MS, STEP_MS_MIN, Clock
from formation.core.errors import ConflictError, FormationError, QuorumError
from formation.core.event import ClaimReleased, ClaimRenewed, ClaimTransferred, Event, VmClaimed, VmFailoverConfirmed
from formation.core.event.pins import Pin
from formation.core.ids import NodeId
from formation.core.model.process import stop_timeout_s
from formation.core.spec import PLACEMENT_TTL_MS, Placement, VmRecord, VmSpec, WhenCutOff
from formation.core.spec.containers import without_containers
from formation.state.change_feed import Level
from formation.state.machine.claims import SPINE_BEHIND_MS_MAX, STOP_MARGIN_MS
from formation.supervision import supervise
from formation.vmm.dependencies import State

log = structlog.get_logger(__name__)

SPACE = "placement"
# Four renewals may fail before the fifth would come too late.
RENEWAL_COUNT = 5
RENEW_INTERVAL_S = PLACEMENT_TTL_MS / 1000 / RENEWAL_COUNT
# Finality takes a few round trips. After this long there is no quorum, and a retry may find one.
RENEW_DEADLINE_S = 30.0
CLAIM_DEADLINE_S = 30.0
RENEW_PAUSE_S_MIN = 1.0
RENEW_PAUSE_S_MAX = 15.0
# After the service has ended, the guest syncs and unmounts its disks.
SHUTDOWN_MARGIN_S = 10.0
# An app VM stops its containers one level of dependencies at a time.
APP_VM_STOP_S = 60.0
# The rest of a lease is left for renewals.
SHUTDOWN_LEASE_SHARE_MAX = 0.25
# After a start, a node tries for this long to reach a quorum before it boots VMs from what may be an outdated state.
VERIFY_S_MAX = 10.0


@dataclass(frozen=True, slots=True)
class _Sent:
    """The time just before an operation was sent."""

    at_ms: int
    """This node's wall clock."""
    at_s: float
    """trio's clock."""


def lease_ttl_ms(spec: VmSpec) -> int:
    """Return how long a VM's placement lasts without a renewal."""
    return failover.lease_ttl_ms(spec.failover_s)


def shutdown_grace_s(spec: VmSpec) -> float:
    """How long before its deadline a VM is asked to shut down."""
    next_s = 0 if spec.next_failover is None else spec.next_failover.failover_s
    shortest_s = min(filter(None, (spec.failover_s, next_s)), default=0)
    stop_s = APP_VM_STOP_S if spec.is_app_vm else stop_timeout_s(spec.process)
    return min(stop_s + SHUTDOWN_MARGIN_S, shortest_s * SHUTDOWN_LEASE_SHARE_MAX)


@dataclass(eq=False, repr=False, kw_only=True)
class Leases:
    """The deadlines of this node's placement leases."""

    node_id: NodeId
    state: State
    clock: Clock
    schedule: Callable[[str], None]
    """Requests a reconciliation of a VM whose lease expired or was regained."""
    extend: Callable[[str, float], object]
    """Receives each VM's new deadline, on trio's clock."""

    def __post_init__(self) -> None:
        self.is_indispensable = False
        """No quorum can exist without this node, so no other node can be granted its VMs while it is away."""
        self._verified_by_s = math.inf
        """From this time on, VMs may boot by this node's state."""
        self._has_heard_quorum = False
        self._confirming: dict[str, float] = {}
        """VM id -> its deadline under the requested policy, from when the confirmation may have taken effect."""
        self._deadlines: dict[str, tuple[tuple[int, int], float]] = {}
        """VM id -> (fence, deadline on trio's clock). Only a final operation moves a deadline, even an expired one."""
        self._lapsed: set[str] = set()
        """The VMs whose expiry has been reported."""
        self._pending: dict[str, _Sent] = {}
        """For each VM, the earliest claim whose outcome is unknown."""
        self._expected: dict[str, _Sent] = {}
        """For each incoming VM, the time just before this node acknowledged the migration."""
        self._renew_wanted = trio.Event()
        self._deadlines_changed = trio.Event()

    async def run(self, is_released: Callable[[str], bool]) -> None:
        """Renew the leases and watch their deadlines until cancelled.

        Args:
          is_released: tells whether this node gave up a VM's lease on purpose.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervise, "lease renewal", self._renew_loop, is_released)
            nursery.start_soon(supervise, "lease expiry", self._watch_loop)

    def refresh(self) -> None:
        """Update from the committee. Call it before the first use, when a change of it is decided, and regularly."""
        self.is_indispensable = self.state.status().is_indispensable
        self._verified_by_s = min(self._verified_by_s, trio.current_time() + VERIFY_S_MAX)
        self._deadlines_changed.set()

    @property
    def is_verified(self) -> bool:
        """Whether a quorum has responded to this process, or has had enough time to."""
        return self._has_heard_quorum or self.is_indispensable or trio.current_time() >= self._verified_by_s

    def may_run(self, vm_id: str, placement: Placement) -> bool:
        """Whether a VM that is placed on this node may run here now."""
        self.holds(vm_id, placement)
        return trio.current_time() < self._shutdown_at_s(vm_id)

    def holds(self, vm_id: str, placement: Placement) -> bool:
        """Whether this node's lease on a VM is live."""
        known = self._deadlines.get(vm_id)
        if known is None or known[0] != placement.fence:
            # If the VM was both claimed and migrated here, the earlier time is safe in either case.
            moments = [sent for sent in (self._pending.get(vm_id), self._expected.get(vm_id)) if sent is not None]
            sent = min(moments, key=lambda moment: moment.at_s, default=None)
            if not self._count(vm_id, sent or self._now()):
                return False
            known = self._deadlines[vm_id]
            if sent is None or vm_id in self._expected or known[1] < trio.current_time() + RENEW_INTERVAL_S:
                # The lease predates a restart, or its claim was slow: renew it soon.
                self._renew_wanted.set()
        return trio.current_time() < known[1]

    def runs_until_s(self, vm_id: str) -> float:
        """Return when a VM's process must be gone, on trio's clock. It may be infinite; without a known lease it has passed."""
        record = self.state.view.vm(vm_id)
        if record is None or record.placement is None or record.placement.node_id != self.node_id:
            return -math.inf
        if self._cannot_be_replaced(vm_id):
            return math.inf
        limit_s = self._confirming.get(vm_id, math.inf) if record.spec.next_failover is not None else math.inf
        if self._keeps_running(record):
            return limit_s
        known = self._deadlines.get(vm_id)
        return -math.inf if known is None else min(known[1], limit_s)

    def guard_deadline_s(self, vm_id: str) -> float | None:
        """Return the deadline for a VM's guard; None if the guard must keep its current one."""
        record, until_s = self.state.view.vm(vm_id), self.runs_until_s(vm_id)
        # An earlier process of this node may have confirmed the requested policy, and set the guard for it.
        is_uncertain = record is not None and record.spec.next_failover is not None and not self._has_heard_quorum
        return None if is_uncertain or until_s == -math.inf else until_s

    def _cannot_be_replaced(self, vm_id: str) -> bool:
        return self.is_indispensable or self.state.view.pin(vm_id) is Pin.PINNED

    def _keeps_running(self, record: VmRecord) -> bool:
        return self._cannot_be_replaced(record.vm_id) or failover.policy_of(record.spec).when_cut_off is WhenCutOff.RUN

    def _shutdown_at_s(self, vm_id: str) -> float:
        record = self.state.view.vm(vm_id)
        return self.runs_until_s(vm_id) - (0.0 if record is None else shutdown_grace_s(record.spec))

    async def confirm_policy(self, record: VmRecord) -> bool:
        """Start obeying the requested failover policy, and confirm it to the cluster. Raises as `claim`.

        Returns:
          False if this node no longer holds the VM, or the owner has requested another policy.
        """
        vm_id, policy = record.vm_id, record.spec.next_failover
        assert policy is not None
        assert record.placement is not None
        # This settles earlier confirmations, and shows that there is a quorum before the VM gets a deadline.
        if not await self.claim(vm_id, why=record.placement.why):
            return False
        self._confirming.pop(vm_id, None)
        if policy.when_cut_off is WhenCutOff.STOP:
            left_ms = failover.lease_ttl_ms(policy.failover_s) - STOP_MARGIN_MS - SPINE_BEHIND_MS_MAX
            self._confirming[vm_id] = trio.current_time() + left_ms / 1000
        self._publish_deadline(vm_id)
        is_confirmed = await self._request_lease(VmFailoverConfirmed(policy=policy), vm_id)
        self._confirming.pop(vm_id, None)
        self._publish_deadline(vm_id)
        self._renew_wanted.set()
        return is_confirmed

    async def claim(self, vm_id: str, *, why: str) -> bool:
        """Claim a VM's placement, or renew it if this node holds it.

        Returns:
          False if another node claimed it first, or the VM is deleted.

        Raises:
          QuorumError: the claim is not final yet, but may still become final.
          FormationError: the state rejected the claim.
        """
        return await self._request_lease(VmClaimed(why=why, ttl_ms=self._ttl_ms(vm_id)), vm_id)

    async def _request_lease(self, event: Event, vm_id: str) -> bool:
        sent, was_pending = self._now(), vm_id in self._pending
        self._pending.setdefault(vm_id, sent)
        try:
            with trio.fail_after(CLAIM_DEADLINE_S):
                await self.state.append_event(event, vm_id, level=Level.FINAL)
        except ConflictError as exc:
            # Earlier claims are decided too, because a lane becomes final in order.
            self._pending.pop(vm_id, None)
            log.info("vm.claim_lost", vm_id=vm_id, reason=exc.message)
            return False
        except trio.TooSlowError as exc:
            raise _not_final("placement claim") from exc
        except FormationError:
            if not was_pending:
                self._pending.pop(vm_id, None)
            raise
        self._pending.pop(vm_id, None)
        self._note_quorum()
        if self._ttl_ms(vm_id) < PLACEMENT_TTL_MS:
            # The next renewal may be scheduled for longer leases, which is too late for this one.
            self._renew_wanted.set()
        return self._count_granted(vm_id, sent)

    def expect(self, vm_id: str) -> None:
        """Count a lease that may be transferred here from now. Call it before acknowledging the migration."""
        # Keep the earliest time, because an earlier acknowledgement may still take effect.
        self._expected.setdefault(vm_id, self._now())

    def expect_no_more(self, vm_id: str) -> None:
        """Forget `expect`, once no earlier acknowledgement can lead to a transfer."""
        self._expected.pop(vm_id, None)

    async def confirm(self, vm_id: str) -> bool:
        """Renew one lease, to learn whether this node holds it after all of its earlier operations. Raises as `claim`."""
        sent = self._now()
        try:
            with trio.fail_after(CLAIM_DEADLINE_S):
                await self.state.append_event(ClaimRenewed(), f"{SPACE}/{vm_id}", level=Level.FINAL)
        except ConflictError:
            return False
        except trio.TooSlowError as exc:
            raise _not_final("lease renewal") from exc
        return self._count_granted(vm_id, sent)

    async def hand_over(self, vm_id: str, to: NodeId) -> None:
        """Transfer a lease to a migration target. The guest must be paused here, and the target must have acknowledged.

        Waits without a timeout, because no node may run the VM until the transfer is final.

        Raises:
          ConflictError: the transfer is void.
          FormationError: the state rejected it, or its outcome is unknown.
        """
        await self.state.append_event(ClaimTransferred(to=to), f"{SPACE}/{vm_id}", level=Level.FINAL)
        self._deadlines.pop(vm_id, None)

    async def release(self, vm_id: str) -> None:
        """Release a VM's lease, if this node holds it. The VM must not be running here. Raises as `claim`."""
        try:
            with trio.fail_after(CLAIM_DEADLINE_S):
                await self.state.append_event(ClaimReleased(), f"{SPACE}/{vm_id}", level=Level.FINAL)
        except ConflictError as exc:
            log.info("vm.not_released", vm_id=vm_id, reason=exc.message)
        except trio.TooSlowError as exc:
            raise _not_final("lease release") from exc
        self._deadlines.pop(vm_id, None)

    def is_claim_pending(self, vm_id: str) -> bool:
        """Whether this node sent a claim whose outcome it does not know."""
        return vm_id in self._pending

    def _ttl_ms(self, vm_id: str) -> int:
        record = self.state.view.vm(vm_id)
        return PLACEMENT_TTL_MS if record is None else lease_ttl_ms(record.spec)

    def _now(self) -> _Sent:
        return _Sent(self.clock.now_ns() // NS_PER_MS, trio.current_time())

    def _ours(self) -> list[tuple[VmRecord, Placement]]:
        vms = without_containers(self.state.view.vms())
        return [(vm, vm.placement) for vm in vms if vm.placement is not None and vm.placement.node_id == self.node_id]

    def _count_granted(self, vm_id: str, sent: _Sent) -> bool:
        """As `_count`, for an operation that has just become final. A wall clock that dates it after its height is ignored."""
        final_ms = self.state.status().spine_time_ms
        return self._count(vm_id, _Sent(final_ms, sent.at_s) if 0 < final_ms < sent.at_ms - STEP_MS_MIN else sent)

    def _count(self, vm_id: str, sent: _Sent) -> bool:
        """Recompute a deadline from the send time of the granting operation. Returns whether this node holds the lease."""
        record = self.state.view.vm(vm_id)
        at_s = self.state.lease_deadline_s(SPACE, vm_id, sent_ms=sent.at_ms, sent_s=sent.at_s)
        if record is None or record.placement is None or at_s is None:
            return False
        self._deadlines[vm_id] = (record.placement.fence, at_s)
        self._publish_deadline(vm_id)
        if self._shutdown_at_s(vm_id) > trio.current_time() and vm_id in self._lapsed:
            self._lapsed.discard(vm_id)
            log.info("vm.lease_is_back", vm_id=vm_id, fence=record.placement.fence)
            self.schedule(vm_id)
        return True

    def _publish_deadline(self, vm_id: str) -> None:
        if (until_s := self.guard_deadline_s(vm_id)) is not None:
            self.extend(vm_id, until_s)
        self._deadlines_changed.set()

    def _note_quorum(self) -> None:
        if not self._has_heard_quorum:
            self._has_heard_quorum = True
            for vm, _ in self._ours():
                self.schedule(vm.vm_id)

    async def _renew_loop(self, is_released: Callable[[str], bool]) -> None:
        failed_count = 0
        while True:
            self._renew_wanted = trio.Event()
            self._tidy()
            ttls_ms = [lease_ttl_ms(vm.spec) for vm, placement in self._ours() if placement.expires_ms]
            interval_s = min(ttls_ms, default=PLACEMENT_TTL_MS) / 1000 / RENEWAL_COUNT
            is_renewed = not ttls_ms or await self._renew(interval_s)
            failed_count = 0 if await self._claim_expired(is_released) and is_renewed else failed_count + 1
            if failed_count:
                pause_s = RENEW_PAUSE_S_MIN * 2 ** min(failed_count - 1, 8)
                await trio.sleep(min(pause_s, RENEW_PAUSE_S_MAX, interval_s))
                continue
            interval_ms = round(interval_s * 1000)
            with trio.move_on_after((interval_ms - self._now().at_ms % interval_ms) / 1000):
                await self._renew_wanted.wait()

    async def _renew(self, interval_s: float) -> bool:
        sent, deadline_s = self._now(), min(RENEW_DEADLINE_S, interval_s)
        try:
            with trio.fail_after(deadline_s):
                await self.state.append_event(ClaimRenewed(), f"{SPACE}/", level=Level.FINAL)
        except (FormationError, trio.TooSlowError) as exc:
            log.warning("vm.leases_not_renewed", reason=str(exc) or f"not final within {deadline_s:.0f} s")
            return False
        self._note_quorum()
        for vm, _ in self._ours():
            self._count_granted(vm.vm_id, sent)
        return True

    async def _claim_expired(self, is_released: Callable[[str], bool]) -> bool:
        """Reclaim the expired leases of VMs that keep running. Returns False if that must be retried."""
        for vm_id in [vm.vm_id for vm, placement in self._ours() if not placement.expires_ms]:
            vm = self.state.view.vm(vm_id)
            if vm is None or vm.placement is None or vm.placement.node_id != self.node_id:
                continue
            if self._keeps_running(vm) and not is_released(vm_id):
                try:
                    await self.claim(vm_id, why=vm.placement.why)
                except FormationError as exc:
                    log.warning("vm.lease_not_claimed", vm_id=vm_id, reason=exc.message)
                    return False
        return True

    async def _watch_loop(self) -> None:
        while True:
            self._deadlines_changed = trio.Event()
            now_s, next_s = trio.current_time(), float("inf")
            for vm_id, (fence, _) in list(self._deadlines.items()):
                if (at_s := self._shutdown_at_s(vm_id)) > now_s:
                    next_s = min(next_s, at_s)
                elif vm_id not in self._lapsed:
                    self._lapsed.add(vm_id)
                    if self.state.view.vm(vm_id) is not None:
                        log.warning("vm.lease_lapsed", vm_id=vm_id, fence=fence)
                    self.schedule(vm_id)
            with trio.move_on_at(next_s):
                await self._deadlines_changed.wait()

    def _tidy(self) -> None:
        """Forget the VMs that this node neither holds nor may get."""
        ours = {vm.vm_id for vm, _ in self._ours()}
        open_ = {vm.vm_id for vm in self.state.view.vms() if vm.placement is None}
        self._deadlines = {vm_id: known for vm_id, known in self._deadlines.items() if vm_id in ours}
        self._pending = {vm_id: sent for vm_id, sent in self._pending.items() if vm_id in ours or vm_id in open_}
        self._confirming = {vm_id: until_s for vm_id, until_s in self._confirming.items() if vm_id in ours}
        self._lapsed &= ours


def _not_final(what: str) -> QuorumError:
    return QuorumError(
        f"the {what} did not become final within {CLAIM_DEADLINE_S:.0f} s", hint="check for a quorum with: formation status"
    )
