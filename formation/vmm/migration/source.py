"""Source side of live migration. `MigrationTarget` is the other side.

Only the lease holder may run a VM. So memory and disks are copied while the guest runs, the guest is paused on both nodes, one
ordered operation transfers the lease, and only the final holder resumes it.

| source | target |
|---|---|
| offers the VM under its placement's fence | verifies the holder, reserves capacity, fetches the image |
| records that it may transfer the VM | has recorded the source |
| sends the VM's keys, and names a point that the target holds | restores it as the seed of the disks |
| sends the guest (`BootedVm.send`) until it is paused | receives |
| sends `TransferDone` | notes the time (`Leases.expect`) and acknowledges |
| transfers the lease, and waits until that is final | sees itself as the holder, and resumes the guest |
| kills its process, and retains the disks | reports the new location and the downtime |

Rules:
1. Until the acknowledgement, any failure or change of desired state aborts the attempt, and the guest continues here.
2. From when the transfer may have been sent until its outcome is known, the guest stays paused on both nodes. The source finds
out by a renewal, which is ordered after all of its earlier operations, including those from before a restart once
`State.is_settled`. The target queries the source and watches the final state.
3. The lease keeps running out. A transfer that is ordered after it has expired is void.
4. Crash recovery data is written early, never while the guest is paused: `LedgerEntry.goes_to` before the first byte is sent,
and `LedgerEntry.comes_from` before the target has any files. The target syncs its disks before it acknowledges, which adds to
the downtime.
5. A migration is requested by a permit, not by a spec field, because such a field would move the VM back after a failover. Only
the holder can start one, and other nodes forward the request to it.
6. A requested migration never restarts the guest. A drain does if no node can take the guest running (`send_with_restart`).

The cause of a failure goes to the requester and into the VM's status. A draining node retries a few times, and then keeps the
VM unless it is disposable. `MovedOriginals` deletes the original disks once the target has confirmed its copy.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import msgspec
import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import ConflictError, FormationError, HostError, QuorumError, UnavailableError
from formation.core.event import VmBooted, VmMoving
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.model.restriction import permits
from formation.core.model.workload.reasons import WITH_RESTART
from formation.core.spec import NodeRecord, VmPhase, VmRecord
from formation.core.spec.containers import containers_of
from formation.p2p.router.framing import request_on, send_frame
from formation.p2p.router.handlers import CallerGoneError, run_while
from formation.p2p.transport import ByteStream
from formation.state.change_feed import Level
from formation.vmm.copies.service import Copies
from formation.vmm.dependencies import State, Streams
from formation.vmm.disks.retention import Handover
from formation.vmm.eviction import may_restart_to_move, migration_blocker, stopped_move_hint
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.leases import Leases
from formation.vmm.ledger import Ledger, LedgerEntry
from formation.vmm.migration.attempts import Attempts
from formation.vmm.migration.choice import NoLiveTargetError, Pick, choose_live_target
from formation.vmm.migration.moves import Moves
from formation.vmm.migration.restart import send_with_restart
from formation.vmm.migration.seeding import give_keys, keep_giving_keys, request_seed
from formation.vmm.migration.stall_detector import STALL_S_MAX, MonitoredStream, StallDetector
from formation.vmm.migration.stopped import send_disks, stopped_move_blocker
from formation.vmm.migration.wire import (
    ASK_PROTOCOL,
    DATA_PROTOCOL,
    FRAME_SIZE_MAX_BYTES,
    MOVING_TO,
    PREPARE_TIMEOUT_S,
    PROTOCOL,
    Channel,
    Offer,
    PlacementRef,
    TransferDone,
)
from formation.vmm.secrets import SecretStore

log = structlog.get_logger(__name__)

# More concurrent migrations would only share the bandwidth and lengthen each downtime.
SEND_COUNT_MAX = 2
# The guest is paused meanwhile. A round trip takes at most a second, so after this the target is presumed lost.
ACK_TIMEOUT_S = 5.0
# 100 GiB at 250 Mbit/s. A VM that takes longer is better moved while stopped.
MOVE_S_MAX = 3600.0
# A broken connection resets all of its streams at once.
GONE_WAIT_S = 0.5
# Resuming after a failed attempt takes two hypervisor commands and one write.
GO_ON_S_MAX = 10.0
# How soon a transfer ends after the VM's owner has excluded its target.
RESTRICTION_POLL_S = 0.1

ShutDown = Callable[[str], Awaitable[None]]
"""Durably reports that the VM is stopping for the given reason, and shuts its guest down."""


class _TransferError(HostError):
    """A hypervisor has rejected or failed the transfer of a guest, although both nodes are up."""


class _TooLongError(ConflictError):
    """A guest changes its memory or its disks faster than they can be sent."""


_LIVE_ONLY_ERRORS = (_TransferError, _TooLongError)


@dataclass(slots=True)
class _Request:
    """A user's migration request and its outcome."""

    to: str
    """The target's NodeId; if empty, the allocator chooses."""
    done: trio.Event = field(default_factory=trio.Event)
    went_to: str = ""
    error: FormationError | None = None


@dataclass(eq=False, repr=False, kw_only=True)
class Migration:
    """Sends this node's running VMs to other nodes. The reconciler makes one call at a time per VM."""

    node_id: NodeId
    state: State
    streams: Streams
    hypervisor: Hypervisor
    ledger: Ledger
    moves: Moves
    leases: Leases
    copies: Copies
    secrets: SecretStore
    pick: Pick
    await_targets: Callable[[str], Awaitable[None]]
    """See `Placer.await_targets`."""

    def __post_init__(self) -> None:
        self._limiter = trio.CapacityLimiter(SEND_COUNT_MAX)
        self._requests: dict[str, _Request] = {}
        self._sending: set[str] = set()
        self._restarting: set[str] = set()
        """The VMs among `_sending` that move without their memory."""
        self._unseeded: set[str] = set()
        """The VMs whose next attempt sends the disks in full, because a hypervisor failed the last one, which had a seed."""
        self._promised: dict[str, Handover] = {}
        """VM id -> the target that acknowledged the complete transfer."""
        self._attempts: dict[str, Attempts] = {}
        self.streams.serve_requests(ASK_PROTOCOL, self._serve_outcome, request_size_max_bytes=FRAME_SIZE_MAX_BYTES)

    # --- requests ---

    async def request(self, vm_id: str, to: str, *, schedule: Callable[[str], None]) -> NodeId:
        """Request a migration, wait for it, and return the new holder. Cancelling the wait does not stop the migration.

        Args:
          to: the target's NodeId; if empty, the allocator chooses.
          schedule: requests a reconciliation of a VM.

        Raises:
          ConflictError: the VM is already migrating, or no node can take it.
          FormationError: the migration failed, and the VM keeps running here.
        """
        if vm_id in self._requests or vm_id in self._sending:
            raise ConflictError("the VM is already migrating", hint="see the target node with: formation vm list")
        request = self._requests[vm_id] = _Request(to)
        schedule(vm_id)
        await request.done.wait()
        if request.error is not None:
            raise request.error
        return NodeId(request.went_to)

    def is_requested(self, vm_id: str) -> bool:
        """Whether a migration of the VM is requested or in progress."""
        return vm_id in self._requests or vm_id in self._sending

    def is_restarting(self, vm_id: str) -> bool:
        """Whether the VM is being moved with a restart, so that its guest may be down."""
        return vm_id in self._restarting

    def is_able(self, record: VmRecord, vm: BootedVm) -> bool:
        """Whether the VM is in a state in which a move can be attempted."""
        is_running = not vm.has_ended and vm.boot_ms is not None
        return is_running and not self.why_not(record.vm_id)

    def why_not(self, vm_id: str) -> str:
        """Return why a running VM can move neither live nor with a restart, or is no longer retried; empty otherwise."""
        record, can = self.state.view.vm(vm_id), self.hypervisor.capabilities
        if record is not None and not self.may_restart(record):
            if why := migration_blocker(record.spec)[0]:
                return why
            if Feature.MIGRATE not in can.features:
                return f"{can.name} does not support live migration"
            if (attempts := self._attempts.get(vm_id)) is not None and attempts.no_live_target:
                return _describe_no_live_target(record, attempts.no_live_target)
        return self._last_failure(vm_id)

    def may_restart(self, record: VmRecord) -> bool:
        """Whether a drain may move a running VM with a restart."""
        return may_restart_to_move(record) and not stopped_move_blocker(record, self.state.view)[0]

    def why_not_stopped(self, record: VmRecord) -> str:
        """Return why a stopped VM cannot be moved, or is no longer retried; empty otherwise."""
        return stopped_move_blocker(record, self.state.view)[0] or self._last_failure(record.vm_id)

    def _last_failure(self, vm_id: str) -> str:
        attempts = self._attempts.get(vm_id)
        return f"migration failed: {attempts.failure}" if attempts is not None and attempts.failure else ""

    def reset_failures(self) -> None:
        """Forget earlier failures, after a new request from the operator."""
        self._attempts.clear()

    def is_undecided(self, vm_id: str) -> bool:
        """Whether a VM that this node appears to hold may have been transferred."""
        held = self.ledger.get(vm_id)
        return held is not None and held.goes_to != "" and vm_id not in self._sending

    def refuse(self, vm_id: str, why: FormationError) -> None:
        """Fail the VM's pending migration request, if there is one."""
        request = self._requests.pop(vm_id, None)
        if request is not None:
            request.error = why
            request.done.set()

    # --- steps ---

    async def send(self, record: VmRecord, vm: BootedVm | None, *, shut_down: ShutDown) -> None:
        """Send a VM until it is paused on both nodes, or send only its disks; call `settle` next. On an error it stays."""
        vm_id = record.vm_id
        request = self._requests.get(vm_id)
        failure: FormationError | None = None
        attempts = self._attempts.setdefault(vm_id, Attempts(self.pick))
        self._sending.add(vm_id)
        try:
            await self.copies.live.wait(self.copies.live.disks_of(vm_id))
            async with self._limiter:
                if vm is None:
                    to = attempts.pick(record, "") if request is None else self.pick(record, request.to)
                    await self._send_disks(record, to, partial(send_disks, self.copies, record, to))
                elif request is None:
                    await self._drain(record, vm, attempts, shut_down)
                else:
                    to = await choose_live_target(self.streams, self.pick, record, vm, to=request.to, rejections={})
                    await self._send_live(record, vm, to)
        except FormationError as exc:
            failure = exc
            raise
        finally:
            self._sending.discard(vm_id)
            # A drain has other ways left after these errors: another node, or a restart.
            if failure is not None and not isinstance(failure, (*_LIVE_ONLY_ERRORS, NoLiveTargetError)):
                attempts.note_failure(record, failure)
            if vm_id not in self._promised:
                meanwhile = ConflictError(
                    "the migration was cancelled because the VM's state changed", hint="check its state with: formation vm show"
                )
                self.refuse(vm_id, failure or meanwhile)

    async def _drain(self, record: VmRecord, vm: BootedVm, attempts: Attempts, shut_down: ShutDown) -> None:
        """Send a guest to a node on which it can continue, or else move the VM with a restart."""
        vm_id, rejections = record.vm_id, attempts.live_rejections
        await self.await_targets("")
        try:
            to = await choose_live_target(self.streams, attempts.pick, record, vm, to="", rejections=rejections)
        except NoLiveTargetError as exc:
            if not self.may_restart(record):
                attempts.no_live_target = exc.message
                raise
            containers = containers_of(vm_id, self.state.view.vms())
            if any(each.status.job.open_run or each.spec.is_in_maintenance for each in containers):
                # A restart would cut that short, so the drain tries again later.
                raise
            await self._send_with_restart(record, attempts, shut_down, why=exc.message)
            return
        try:
            await self._send_live(record, vm, to)
        except _LIVE_ONLY_ERRORS as exc:
            if vm_id not in self._unseeded:
                rejections[to.node_id] = f"the live migration to {to.name} failed: {exc.message}"
            raise

    async def _send_with_restart(self, record: VmRecord, attempts: Attempts, shut_down: ShutDown, *, why: str) -> None:
        async def count_and_shut_down() -> None:
            attempts.shutdown_count += 1
            await shut_down(reason)

        to = attempts.pick(record, "", restarts=True)
        reason = f"{MOVING_TO}{to.name}{WITH_RESTART}{why}"
        send = partial(send_with_restart, self.copies, self.streams, record, to, shut_down=count_and_shut_down)
        log.info("vm.moves_with_restart", vm_id=record.vm_id, to=to.node_id, reason=why)
        self._restarting.add(record.vm_id)
        try:
            await self.state.append_event(self._departure(record, to, reason), record.vm_id)
            await self._send_disks(record, to, send)
        except trio.TooSlowError as exc:
            hint = stopped_move_hint(record.spec.name)
            raise ConflictError(f"the last changes to its disks did not reach {to.name} in time", hint=hint) from exc
        finally:
            self._restarting.discard(record.vm_id)

    async def _send_live(self, record: VmRecord, vm: BootedVm, to: NodeRecord) -> None:
        began_s = trio.current_time()
        await self.secrets.hand_over(record, NodeId(to.node_id))
        try:
            # A later point could need a key that the target has not been given.
            with trio.fail_after(MOVE_S_MAX), self.copies.copier.suspended(record.vm_id):
                await self._send_to(record, vm, to, began_s)
        except trio.TooSlowError as exc:
            hint = stopped_move_hint(record.spec.name, to=to.name)
            raise _TooLongError(f"the migration took longer than {MOVE_S_MAX / 3600:.0f} h", hint=hint) from exc

    async def _send_disks(self, record: VmRecord, to: NodeRecord, send: Callable[[], Awaitable[PointRef | None]]) -> None:
        await self.secrets.hand_over(record, NodeId(to.node_id))
        vm_id, held = record.vm_id, self.ledger.get(record.vm_id)
        assert record.placement is not None
        log.info("vm.moves", vm_id=vm_id, to=to.node_id)
        held = held or LedgerEntry(name=record.spec.name, trace_id=record.trace_id)
        held = msgspec.structs.replace(held, fence=record.placement.fence)
        await self.ledger.add(vm_id, held)
        point = await send()
        with trio.CancelScope(shield=True):
            await self.ledger.add(vm_id, msgspec.structs.replace(held, goes_to=to.node_id))
            self._promised[vm_id] = Handover(to=NodeId(to.node_id), point=point)

    def _departure(self, record: VmRecord, to: NodeRecord, reason: str) -> VmMoving | VmBooted:
        """Return the status during a migration. It tells the target whether the service has been healthy in this boot."""
        shown = (self.state.view.vm(record.vm_id, Level.OBSERVED) or record).status
        trace_id, generation = record.trace_id, record.spec.generation
        if (record.spec.health is not None or record.spec.is_in_maintenance) and shown.phase is not VmPhase.RUNNING:
            return VmBooted(trace_id=trace_id, generation=generation, reason=shown.reason)
        return VmMoving(trace_id=trace_id, generation=generation, reason=reason, to_node=to.node_id)

    async def _send_to(self, record: VmRecord, vm: BootedVm, to: NodeRecord, began_s: float) -> None:
        vm_id, to_id, held = record.vm_id, NodeId(to.node_id), self.ledger.get(record.vm_id)
        assert record.placement is not None
        assert held is not None
        log.info("vm.moves", vm_id=vm_id, to=to_id)
        # This is durable on return, so the current lane is known after a restart (rule 2).
        await self.state.append_event(self._departure(record, to, MOVING_TO + to.name), vm_id)
        stream = await self.streams.open_stream(to_id, PROTOCOL)
        try:
            offer = Offer(PlacementRef(vm_id, *record.placement.fence), vm.generation, vm.capabilities.name, vm.recipe)
            token = await request_on(stream, encode(offer), timeout_s=PREPARE_TIMEOUT_S)
            await self.ledger.add(vm_id, msgspec.structs.replace(held, goes_to=to_id))
            try:
                stood_ms = await self._carry(vm, to_id, token)
            except HostError as exc:
                if await _is_gone(stream):
                    raise UnavailableError("lost the connection to the target node", hint="formation status") from exc
                if exc.retryable:
                    raise
                raise _TransferError(exc.message, hint=stopped_move_hint(record.spec.name, to=to.name)) from exc
            whole = TransferDone(took_ms=int((trio.current_time() - began_s) * 1000), stood_ms=stood_ms)
            await request_on(stream, encode(whole), timeout_s=ACK_TIMEOUT_S)
            self._promised[vm_id] = Handover(to=to_id)
        except BaseException:
            await self._go_on(vm, held)
            raise
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                await stream.aclose()

    async def _carry(self, vm: BootedVm, to: NodeId, token: bytes) -> int:
        pulse = StallDetector(still_s_max=STALL_S_MAX)

        async def open_channel(name: str) -> ByteStream:
            stream = await self.streams.open_stream(to, DATA_PROTOCOL)
            await send_frame(stream, encode(Channel(token, name)))
            return MonitoredStream(stream, pulse)

        def is_permitted() -> bool:
            record = self.state.view.vm(vm.vm_id)
            return record is None or permits(record.spec.only_on, to)

        async def wait_excluded() -> None:
            while is_permitted():  # noqa: ASYNC110 - the state has no event for one field
                await trio.sleep(RESTRICTION_POLL_S)

        async def send() -> int:
            await give_keys(self.copies, vm.vm_id, to)
            is_seeded = vm.vm_id not in self._unseeded and await request_seed(self.copies, vm.vm_id, to, open_channel)
            self._unseeded.discard(vm.vm_id)
            try:
                return await vm.send(open_channel, is_seeded=is_seeded)
            except HostError:
                if is_seeded:
                    self._unseeded.add(vm.vm_id)
                raise

        renew_keys = partial(keep_giving_keys, self.copies, vm.vm_id, to)
        # The owner may have narrowed the restriction since the target was chosen.
        with suppress(CallerGoneError):
            if is_permitted():
                return await run_while(lambda: pulse.run(lambda: run_while(send, renew_keys)), wait_excluded)
        raise ConflictError("the VM's owner has excluded the target node", hint="formation vm show lists its nodes")

    async def _go_on(self, vm: BootedVm, held: LedgerEntry) -> None:
        """Resume after an aborted attempt. No lease transfer was sent, so this node still holds the VM."""
        with trio.CancelScope(shield=True, deadline=trio.current_time() + GO_ON_S_MAX):
            try:
                if vm.is_paused and trio.current_time() < self.leases.runs_until_s(vm.vm_id):
                    await vm.resume()
                await self.ledger.add(vm.vm_id, held)
            except FormationError as exc:
                # The process has exited or the disk is full; `settle` cleans up.
                log.warning("vm.not_resumed", vm_id=vm.vm_id, error=exc.message)

    async def settle(self, vm_id: str, vm: BootedVm | None) -> bool:
        """Transfer the lease of a paused VM, or find out whether it was transferred. True if this node keeps the VM.

        Raises:
          FormationError: the outcome is not known yet.
        """
        handover = self._promised.pop(vm_id, None)
        try:
            if handover is not None and await self._hand_over(vm_id, handover):
                return False
            await self.leases.confirm(vm_id)
            if not self.state.is_settled:
                raise UnavailableError(
                    "this node may have transferred the VM before it restarted", hint="try again in a few seconds"
                )
            # Check only now: an operation from before a restart may have been ordered after the renewal.
            if self._holder_of(vm_id) != self.node_id:
                raise ConflictError("this node no longer holds the VM", hint="find its node with: formation vm show")
            held = self.ledger.get(vm_id)
            assert held is not None
            await self.ledger.add(vm_id, msgspec.structs.replace(held, goes_to=""))
            if vm is not None and vm.is_paused:
                await vm.resume()
            self.refuse(
                vm_id, ConflictError("the cluster rejected the lease transfer to the target node", hint="see this node's log")
            )
            return True
        finally:
            # This also runs if the step was cancelled because the state showed the transfer before the call returned.
            if handover is None or not self._note_gone(vm_id, handover.to):
                not_known = "the outcome of the migration is not known yet"
                self.refuse(vm_id, QuorumError(not_known, hint="check again later with: formation vm show"))

    async def _hand_over(self, vm_id: str, handover: Handover) -> bool:
        to = handover.to
        self.moves.note_handover(vm_id, handover)
        try:
            await self.leases.hand_over(vm_id, to)
        except ConflictError as exc:
            log.warning("vm.not_handed_over", vm_id=vm_id, to=to, reason=exc.message)
            return False
        log.info("vm.handed_over", vm_id=vm_id, to=to)
        return True

    def _note_gone(self, vm_id: str, to: NodeId) -> bool:
        """Complete the pending request if the target now holds the VM, and return whether it does."""
        if self._holder_of(vm_id) != to:
            return False
        self._attempts.pop(vm_id, None)
        request = self._requests.pop(vm_id, None)
        if request is not None:
            request.went_to = to
            request.done.set()
        return True

    def _holder_of(self, vm_id: str) -> str:
        record = self.state.view.vm(vm_id)
        return record.placement.node_id if record is not None and record.placement is not None else ""

    async def _serve_outcome(self, _caller: NodeId, raw: bytes) -> bytes:
        """Tell a target whether this node keeps the VM under this fence, so that no earlier transfer can take effect."""
        hold = decode(raw, PlacementRef)
        held = self.ledger.get(hold.vm_id)
        is_ours = hold.is_of(self.state.view.vm(hold.vm_id), self.node_id)
        return encode(is_ours and held is not None and not held.goes_to)


async def _is_gone(stream: ByteStream) -> bool:
    """Whether the target has reset the stream. That explains a failure better than the hypervisor's error."""
    with trio.move_on_after(GONE_WAIT_S) as waiting:
        await stream.wait_reset()
    return not waiting.cancelled_caught


def _describe_no_live_target(record: VmRecord, why: str) -> str:
    if record.spec.is_in_maintenance:
        return f"it moves when its maintenance has ended, because {why}"
    if record.spec.job is not None:
        return f"it moves when its run has ended, because {why}"
    return f"migration failed: {why}"
