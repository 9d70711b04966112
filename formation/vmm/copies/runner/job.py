"""Takes the points of one VM while its disks are on this node, under one fence.

A round plans the holders, stages a point if one is due, offers it to the holders, and records it once one of them has it. It
never waits for a transfer: a staged point stays pending over many rounds, and no newer one is taken while it is being sent.
If every request fails, the next point is staged on top of it, so the holders keep what they have received.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import partial

import structlog
import trio

from formation.backup.incomplete_disk import IncompleteDiskError
from formation.backup.keyring import Keyring
from formation.backup.store import DiskFullError
from formation.core.errors import ConflictError, DecodeError, FormationError, NotFoundError, QuorumError, UnavailableError
from formation.core.event.copies import CopiesPlanned, PointRecorded, Receipt
from formation.core.ids import NodeId
from formation.core.model.copies import BackupSet, CopyPolicy, Point, PointRef, is_automatic
from formation.core.spec import VmRecord
from formation.state.change_feed import Level
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.keys import Keys
from formation.vmm.copies.runner.bases import Bases, Origin
from formation.vmm.copies.runner.cadence import SERVICES_PAUSE_BURST_S, SERVICES_PAUSE_SHARE_MAX, Cadence
from formation.vmm.copies.runner.candidates import Candidates
from formation.vmm.copies.runner.captures import Captures, Participant
from formation.vmm.copies.runner.delivery import Delivery, Sending
from formation.vmm.copies.runner.own_space import OwnSpace
from formation.vmm.copies.runner.staging import PASS_SHARE, Base, Staged, Stager, no_space_error
from formation.vmm.copies.stores import Stores
from formation.vmm.copies.transfer import Transfer
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError

log = structlog.get_logger(__name__)

# The longest pause between rounds, which notice absent holders and lost points.
ROUND_S_MAX = 3.0
# The pause while a caller waits, or the VM boots.
ROUND_S_MIN = 0.5
# Holders that work are compared with the other nodes this often.
CHOICE_INTERVAL_S = 60.0
# A point that only its runner holds is no copy, so it is worth less load.
OWN_INTERVAL_S = 3600.0
# After the first receipt, others may join the same operation for this long.
RECEIPT_WAIT_S = 0.25
NO_QUORUM = "the cluster has no quorum"


@dataclass(slots=True, kw_only=True)
class CopierStatistics:
    """Counters of all VMs, for the metrics."""

    point_count: int = 0
    """Points recorded."""
    staged_bytes: int = 0
    """The stored size of new objects, which each copy holder pulls once."""
    failure_count: int = 0
    capture_count: int = 0
    pause_ms: int = 0
    """The sum over all captures."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """What all jobs share."""

    context: CopyContext
    stores: Stores
    transfer: Transfer
    keys: Keys
    suspects: Callable[[str], Mapping[str, str]]
    captures: Captures
    stager: Stager
    bases: Bases
    statistics: CopierStatistics


@dataclass(slots=True, kw_only=True, eq=False)
class Request:
    """A caller's wait for a point with the disks' present content."""

    also_to: NodeId | None
    participant: Participant
    has_captured: bool = False
    """A capture was begun for this request."""
    is_staged: bool = False
    outcome: PointRef | FormationError | None = None
    done: trio.Event = field(default_factory=trio.Event)

    def finish(self, outcome: PointRef | FormationError) -> None:
        """Wake the caller, unless there is an outcome already."""
        self.outcome = self.outcome or outcome
        self.done.set()


@dataclass(eq=False, repr=False)
class CopyJob:
    """One VM's loop."""

    parts: Parts
    vm_id: str
    _: KW_ONLY
    origin: Origin
    current: Callable[[], VmRecord]
    """Returns the VM's record, or raises `ConflictError` if the disks here are not its current ones."""
    is_suspended: Callable[[], bool]
    """Whether only requested points may be taken."""

    def __post_init__(self) -> None:
        self.scope = trio.CancelScope()
        self.requests: list[Request] = []
        self.cadence = Cadence()
        self.candidates = Candidates(self.parts.context, self.vm_id)
        self.problem = ""
        """Why the last round failed."""
        self.reading: Sending | None = None
        self.copied_ms = 0
        """The last time at which the disks are known to have equalled a copy; 0: not during this job."""
        self.copied_s = -math.inf
        """The same on trio's clock."""
        self.has_planned = False
        self._context = self.parts.context
        self._wake = trio.Event()
        self._round_scope = trio.CancelScope()
        self._delivery: Delivery | None = None
        self._base: Base | None = None
        self._pending: Staged | None = None
        """Staged, but not recorded yet."""
        self._pin = AsyncExitStack()
        """Keeps the objects of the pending point."""
        self._is_whole = False
        """This node has every block of the base."""
        self._partial_holders: tuple[str, ...] = ()
        """The nodes that have the last partial point, until a point is recorded."""
        self._chosen: tuple[float, object] = (-math.inf, None)
        """When holders were last chosen, and for which settings."""
        self._invited: list[NodeId] = []
        self._extras: set[NodeId] = set()
        """The planned holders that are there only for a caller."""
        self._own_due_s = -math.inf
        self._own_space = OwnSpace()

    @property
    def base(self) -> Base | None:
        """The newest recorded point that was written here, unless a later one is pending."""
        return self._base if self._pending is None and not self._partial_holders else None

    @property
    def sending(self) -> dict[str, Sending]:
        """The requests in progress, by node id."""
        return {} if self._delivery is None else self._delivery.sending

    async def take_point(self, also_to: NodeId | None, participant: Participant) -> PointRef:
        """See `Copier.copy_now`."""
        # Holders that failed earlier get another chance.
        self.candidates.retry_now()
        if self._delivery is not None:
            self._delivery.errors.clear()
        if also_to is not None:
            await self._send_bulk(also_to)
        request = Request(also_to=also_to, participant=participant)
        self.requests.append(request)
        self.wake()
        if self.scope.cancel_called:
            self.fail_requests()
        try:
            await request.done.wait()
        finally:
            with suppress(ValueError):
                self.requests.remove(request)
            if request.has_captured and request.outcome is None:
                # The round may be waiting, with frozen volumes, for VMs that will never come.
                self._round_scope.cancel()
        if isinstance(request.outcome, FormationError):
            raise request.outcome
        assert request.outcome is not None
        return request.outcome

    async def _send_bulk(self, node_id: NodeId) -> None:
        """Let a node catch up as an ordinary holder first, because regular points wait while a request does."""
        self._invited.append(node_id)
        self.wake()
        try:
            while not (self.scope.cancel_called or self.problem or self.is_suspended() or self._delivery is None):
                record, head = self.current(), self._head()
                if head is None or not is_automatic(record.spec.copies) or not self.candidates.is_live(node_id):
                    return
                if node_id in head.holders or self._delivery.has_outcome(node_id):
                    return
                await trio.sleep(ROUND_S_MIN)
        finally:
            self._invited.remove(node_id)

    def fail_requests(self, error: FormationError | None = None) -> None:
        """End all requests with an error; by default, that the job has ended."""
        for request in self.requests:
            request.finish(error or ConflictError("the VM's disks were moved, replaced or deleted meanwhile", hint="try again"))
        self.requests.clear()

    def wake(self) -> None:
        """Start a round soon."""
        self._wake.set()

    def interrupt(self) -> None:
        """Cancel the round in progress, unless it serves a request."""
        if not self.requests:
            self._round_scope.cancel()

    async def run(self) -> None:
        """Run rounds until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                delivery = self._delivery = Delivery(
                    self.vm_id,
                    stores=self.parts.stores,
                    transfer=self.parts.transfer,
                    keys=self.parts.keys,
                    candidates=self.candidates,
                    nursery=nursery,
                    on_change=self.wake,
                )
                while True:
                    self._wake = trio.Event()
                    if self.requests or not (self.is_suspended() or trio.current_time() < self.cadence.retry_at_s):
                        with trio.CancelScope() as self._round_scope:
                            await self._guarded_round(delivery, nursery)
                    with trio.move_on_at(self._next_round_s()):
                        await self._wake.wait()
        finally:
            self.fail_requests()
            await self._abandon()

    async def _abandon(self) -> None:
        """Let the pending point be collected. The next one is written against the head."""
        self._base, self._pending, self._is_whole, self._partial_holders = None, None, False, ()
        await self._repin(None)

    def _next_round_s(self) -> float:
        now_s, record = trio.current_time(), self._context.state.view.vm(self.vm_id)
        policy = None if record is None else record.spec.copies
        due_s = math.inf if policy is None else self.cadence.due_s(policy.every_s)
        pause_s = ROUND_S_MIN if self.requests or self.is_suspended() else ROUND_S_MAX
        return min(at_s for at_s in (due_s, self.cadence.retry_at_s, now_s + pause_s) if at_s > now_s)

    async def _guarded_round(self, delivery: Delivery, nursery: trio.Nursery) -> None:
        try:
            await self._round(delivery, nursery)
        except CaptureInterruptedError as exc:
            log.debug("copy.interrupted", vm_id=self.vm_id, reason=exc.message)
            self.cadence.note_failure(trio.current_time())
        except IncompleteDiskError as exc:
            # The status shows the restore.
            log.debug("copy.interrupted", vm_id=self.vm_id, reason=exc.message)
            self.fail_requests(exc)
            self.cadence.note_failure(trio.current_time())
        except FormationError as exc:
            if self._have_disks_left():
                log.debug("copy.interrupted", vm_id=self.vm_id, reason=exc.message)
                self.fail_requests(exc)
                return
            if exc.message != self.problem:
                log.warning("copy.failed", vm_id=self.vm_id, error=exc.message)
            self.problem = exc.message
            self.fail_requests(exc)
            # Copying resumes as soon as there is a quorum.
            if not isinstance(exc, QuorumError):
                self.parts.statistics.failure_count += 1
                self.cadence.note_failure(trio.current_time())
        else:
            self.problem = ""
            self.cadence.note_success()

    def _have_disks_left(self) -> bool:
        """Whether the VM has moved, was deleted or has other disks, so that this job is about to be cancelled."""
        try:
            self.current()
        except FormationError as exc:
            return isinstance(exc, ConflictError)
        return False

    async def _round(self, delivery: Delivery, nursery: trio.Nursery) -> None:
        record = self.current()
        if not self.requests and not is_automatic(record.spec.copies):
            if self._pending is not None:
                delivery.keep_only(())
                await self._abandon()
            return
        check_lease(self._context, record)
        keyring = await self.parts.keys.for_runner(record)
        holders = await self._plan(record, keyring, delivery)
        delivery.keep_only(holders)
        targets = self._targets(holders)
        for request in list(self.requests):
            if error := self._dead_end(request, targets, delivery):
                request.finish(error)
                self.requests.remove(request)
        own_id = self._context.node_id
        is_alone = own_id in targets and all(one == own_id or one in delivery.errors for one in targets)
        if is_alone and self._pending is not None and own_id in delivery.errors and not delivery.sending:
            # Its capacity or the owner's limit is too small, which another read of all disks would not change soon.
            self._own_due_s = trio.current_time() + OWN_INTERVAL_S
            await self._give_back()
            return
        if self._is_due(record, targets, delivery):
            await (self._stage_alone if is_alone else self._stage)(keyring, delivery, nursery)
        if self._pending is not None:
            await self._deliver(self._pending, targets, delivery)
        elif (head := self._head()) is not None and any(map(self._is_source, head.holders)):
            lacking = [one for one in targets if one not in head.holders and one != own_id]
            await delivery.offer(head.root, head.size_bytes, lacking, is_whole=False)

    # --- holders ---

    async def _plan(self, record: VmRecord, keyring: Keyring, delivery: Delivery) -> tuple[str, ...]:
        """Choose the holders, and record them and the keys if either has changed."""
        backup_set, keys = self._set(), self.parts.keys
        current = () if backup_set is None else backup_set.holders
        self.candidates.refresh(current, self.parts.suspects(self.vm_id))
        holders = self._choose(record, backup_set)
        extras = {*self._invited, *(request.also_to for request in self.requests if request.also_to is not None)}
        is_usable = any(self.candidates.is_live(one) and one not in delivery.errors for one in holders)
        if self.requests and not (extras or is_usable):
            # A requested point on the runner alone is better than none.
            extras.add(self._context.node_id)
        extras.difference_update(holders)
        holders = tuple(sorted({*holders, *extras}))
        boxes = () if keys.is_recorded(self.vm_id, keyring) else keys.sealed_for(record.owner, keyring)
        if backup_set is None or set(holders) != set(current) or boxes:
            event = CopiesPlanned(fence=self.origin.fence, holders=holders, sealed_keys=boxes)
            await self._context.state.append_event(event, self.vm_id, level=Level.FINAL)
            log.info("copy.planned", vm_id=self.vm_id, holders=holders)
        self.has_planned, self._extras = True, extras
        return holders

    def _choose(self, record: VmRecord, backup_set: BackupSet | None) -> tuple[str, ...]:
        policy, head, now_s = record.spec.copies, self._head(), trio.current_time()
        if policy is None and any(request.also_to for request in self.requests):
            return ()
        count = (policy or CopyPolicy()).count
        current = tuple(one for one in (() if backup_set is None else backup_set.holders) if one not in self._extras)
        is_recent = now_s < self._chosen[0] + CHOICE_INTERVAL_S and self._chosen[1] == (record.spec, current)
        if is_recent and count and len(current) == count and self.candidates.is_well_served(current):
            return current
        self._chosen = (now_s, (record.spec, current))
        newest = self._pending or head
        points = () if backup_set is None else backup_set.points
        return self.candidates.choose(record, points, current, count=count, size_bytes=newest.size_bytes if newest else 0)

    def _targets(self, holders: tuple[str, ...]) -> list[str]:
        """Return the holders to which a point would be sent now."""
        own_id, head = self._context.node_id, self._head()
        is_recent = head is not None and abs(self._context.now_ms() - head.recorded_ms) < OWN_INTERVAL_S * 1000
        is_lost = head is not None and not head.holders
        is_own_due = bool(self.requests) or is_lost or not (is_recent or trio.current_time() < self._own_due_s)
        return [one for one in holders if self.candidates.is_live(one) and (one != own_id or is_own_due)]

    # --- staging ---

    def _is_due(self, record: VmRecord, targets: list[str], delivery: Delivery) -> bool:
        if not any(self.candidates.is_ready(one) and one not in delivery.sending for one in targets):
            return False
        if any(not request.is_staged for request in self.requests):
            return True
        pending = self._pending
        if pending is not None and (delivery.receipts(pending.root) or self._is_sending(pending, delivery)):
            return False
        # Reading incomplete disks again would not yield the blocks that the holders lack.
        is_repairable = self._base is not None and self._context.live.progress_of(self.vm_id) is None
        if is_repairable and not self._is_base_available(delivery):
            return True
        policy = record.spec.copies
        return not self.requests and policy is not None and trio.current_time() >= self.cadence.due_s(policy.every_s)

    def _is_sending(self, staged: Staged, delivery: Delivery) -> bool:
        return any(sending.root == staged.root for sending in delivery.sending.values())

    def _is_base_available(self, delivery: Delivery) -> bool:
        """Whether a holder can get the blocks of the base that this node has dropped."""
        head = self._head()
        sources = self._partial_holders or (() if head is None else head.holders)
        newest = self._base or head
        is_served = newest is not None and newest.root != delivery.unserved
        return is_served and (self._is_whole or any(map(self._is_source, sources)))

    def _is_source(self, node_id: str) -> bool:
        """Whether to count on a node's points. A suspect without a replacement counts, or each round would read all disks."""
        backup_set = self._set()
        is_planned = backup_set is not None and node_id in backup_set.holders
        return self.candidates.is_live(node_id) if is_planned else self.candidates.is_source(node_id)

    async def _stage_alone(self, keyring: Keyring, delivery: Delivery, nursery: trio.Nursery) -> None:
        """Stage a point that no other node takes. Further passes would gain no space, so it fits at once or not at all."""
        share = 1.0 if self.requests else PASS_SHARE
        budget_bytes = share * self.parts.stores.spare_bytes()
        if not self._own_space.may_fit(budget_bytes, trio.current_time()):
            raise no_space_error()
        try:
            await self._stage(keyring, delivery, nursery, share)
            if self._pending is not None and self._pending.is_partial:
                raise no_space_error()
        except DiskFullError:
            self._own_space.note_failure(budget_bytes, trio.current_time())
            await self._give_back()
            raise

    async def _give_back(self) -> None:
        """Free the space of a point that no node will hold."""
        self.cadence.hurry()
        for request in self.requests:
            request.is_staged = False
        await self._abandon()
        await self.parts.stores.collect(self.vm_id)

    async def _stage(self, keyring: Keyring, delivery: Delivery, nursery: trio.Nursery, share: float = PASS_SHARE) -> None:
        requests = list(self.requests)
        self.cadence.note_start(trio.current_time())
        reading = self.reading = Sending(root=b"", started_s=trio.current_time())

        def progress(done_bytes: int, total_bytes: int) -> None:
            reading.done_bytes, reading.total_bytes = done_bytes, total_bytes

        stores, stager = self.parts.stores, self.parts.stager
        try:
            async with stores.pin(self.vm_id, None):
                base = await self._find_base(delivery)
                # Blocks that another node is about to take need space only briefly.
                is_brief = self._pending is None and (head := self._head()) is not None and bool(head.copy_holders)
                stage = partial(
                    stager.stage,
                    capture_since=partial(self._capture, requests, nursery),
                    progress=progress,
                    on_captured=partial(self._note_capture, is_requested=bool(requests)),
                    may_borrow=is_brief,
                    spare_share=share,
                )
                try:
                    staged = await stage(self.current(), stores.open(self.vm_id), keyring, base)
                except (ConflictError, DecodeError, NotFoundError) as exc:
                    if base is None:
                        raise
                    log.warning("copy.base_unreadable", vm_id=self.vm_id, error=exc.message)
                    base = None
                    staged = await stage(self.current(), stores.open(self.vm_id), keyring, None)
                await self._repin(staged.root)
        except BaseException:
            self.cadence.hurry()
            raise
        finally:
            self.reading = None
        self._is_whole = (self._is_whole or base is None or base.is_lost) and not staged.inherits
        self._base, self._pending, delivery.unserved = staged.base, staged, None
        self.parts.statistics.staged_bytes += staged.new_bytes
        for request in requests:
            request.is_staged = True
        log.debug("copy.staged", vm_id=self.vm_id, new_bytes=staged.new_bytes, pause_ms=staged.pause_ms)

    @asynccontextmanager
    async def _capture(self, requests: list[Request], nursery: trio.Nursery, since: str) -> AsyncIterator[Capture]:
        """Capture the disks as these requests need them."""
        if not requests:
            async with self.parts.captures.for_copy(self.vm_id, nursery, since) as capture:
                yield capture
            return
        leader = _choose_leader(requests)
        async with self.parts.captures.for_backup(self.vm_id, leader, since) as capture:
            for request in requests:
                request.participant.warning, request.participant.lacks_state = leader.warning, leader.lacks_state
            yield capture

    def _note_capture(self, capture: Capture, *, is_requested: bool) -> None:
        self.parts.statistics.capture_count += 1
        self.parts.statistics.pause_ms += capture.services_pause_ms or capture.pause_ms
        if is_requested:
            # A backup or an update must not leave the writes that follow it without a copy.
            return
        if capture.services_pause_ms:
            pause_s = capture.services_pause_ms / 1000
            self.cadence.note_pause(pause_s, share_max=SERVICES_PAUSE_SHARE_MAX, burst_s=SERVICES_PAUSE_BURST_S)
        else:
            self.cadence.note_pause(capture.pause_ms / 1000)

    async def _find_base(self, delivery: Delivery) -> Base | None:
        """Return the point to write against, if any."""
        if not self._is_base_available(delivery):
            return None if self._base is None else Base(root=self._base.root, is_lost=True)
        head = self._head()
        if self._base is not None or head is None:
            return self._base
        sources = [NodeId(one) for one in head.holders if self._is_source(one)]
        try:
            await self.parts.transfer.fetch(self.vm_id, head.root, sources, index_only=True)
        except FormationError as exc:
            log.info("copy.base_not_fetched", vm_id=self.vm_id, error=exc.message)
            return None
        return await self.parts.bases.load(self.vm_id, head.root, origin=self.origin)

    async def _repin(self, root: bytes | None) -> None:
        with trio.CancelScope(shield=True):
            old, self._pin = self._pin, AsyncExitStack()
            if root is not None:
                await self._pin.enter_async_context(self.parts.stores.pin(self.vm_id, root))
            await old.aclose()

    # --- recording ---

    async def _deliver(self, staged: Staged, targets: list[str], delivery: Delivery) -> None:
        """Offer the pending point, and complete it if enough holders have it."""
        held = self._holders_of(staged)
        await delivery.offer(
            staged.root, staged.size_bytes, [one for one in targets if one not in held], is_whole=self._is_whole
        )
        has_it = held | delivery.receipts(staged.root).keys()
        awaited = {request.also_to for request in self.requests if request.also_to is not None} - has_it
        # A point on the runner alone waits while another node may still take it.
        others = has_it - {self._context.node_id}
        if awaited or not has_it.intersection(targets) or (not others and self._is_sending(staged, delivery)):
            return
        if staged.is_partial:
            self._partial_holders = tuple(has_it)
            await self._release(staged)
            self.cadence.hurry()
            for request in self.requests:
                request.is_staged = False
            self.wake()
            return
        if not self._holders_of(staged).intersection(others or has_it):
            if self._is_sending(staged, delivery):
                await trio.sleep(RECEIPT_WAIT_S)
            await self._record(staged, delivery)
        await self._complete(staged, is_copy=bool(others))

    def _dead_end(self, request: Request, targets: list[str], delivery: Delivery) -> FormationError | None:
        """Return why a request cannot succeed; None if it still may."""
        node_id = request.also_to or self._context.node_id
        if not self.candidates.is_live(node_id):
            return UnavailableError("the node that is to receive the point is unreachable", hint="formation node list")
        is_last_resort = request.also_to is not None or all(one in delivery.errors for one in targets)
        return delivery.errors.get(node_id) if is_last_resort and node_id not in delivery.sending else None

    def _holders_of(self, staged: Staged) -> set[str]:
        """Return the usable holders of the head, if the disks have not changed since."""
        head = self._head()
        is_same = head is not None and head.root == staged.root
        return set(filter(self._is_source, head.holders)) if head is not None and is_same else set()

    async def _record(self, staged: Staged, delivery: Delivery) -> None:
        receipts: tuple[Receipt, ...] = tuple(delivery.receipts(staged.root).values())
        delivery.forget_receipts()
        self.current()
        event = PointRecorded(
            fence=self.origin.fence,
            root=staged.root,
            taken_ms=staged.taken_ms,
            size_bytes=staged.size_bytes,
            image=staged.image,
            receipts=receipts,
        ).with_disks(staged.disks)
        # No timeout: without a quorum, a retry would only queue another operation.
        await self._context.state.append_event(event, self.vm_id, level=Level.FINAL)
        self.parts.statistics.point_count += 1
        log.info("copy.recorded", vm_id=self.vm_id, new_bytes=staged.new_bytes, pause_ms=staged.pause_ms, holders=len(receipts))

    async def _complete(self, staged: Staged, *, is_copy: bool) -> None:
        head = self._head()
        if head is None or head.root != staged.root:
            raise ConflictError("the point was removed as soon as it was recorded", hint="try again")
        if is_copy:
            self.copied_ms, self.copied_s = staged.taken_ms, staged.taken_s
        else:
            self._own_due_s = trio.current_time() + OWN_INTERVAL_S
        self._partial_holders, self._own_space = (), OwnSpace()
        await self.parts.bases.save(self.vm_id, staged.base, origin=self.origin)
        await self._release(staged)
        for request in [request for request in self.requests if request.is_staged]:
            request.finish(PointRef(self.vm_id, head.number))
            self.requests.remove(request)
        # The next point may be due already.
        self.wake()

    async def _release(self, staged: Staged) -> None:
        """Drop the blocks of a point that a holder has, and keep its index as the next base."""
        self.parts.stores.keep_index(self.vm_id, staged.root)
        self._pending, self._is_whole = None, False
        await self._repin(None)
        if staged.is_partial:
            await self.parts.stores.collect(self.vm_id)

    def _set(self) -> BackupSet | None:
        return self._context.state.view.backup_set(self.vm_id, Level.FINAL)

    def _head(self) -> Point | None:
        return own_head(self._set())


def _choose_leader(requests: list[Request]) -> Participant:
    """Return the participant whose moment the next capture shows.

    A moment that is shared with other VMs cannot be repeated, and a point has only one. The other such requests start again.
    """
    leader = Participant()
    for request in requests:
        if request.participant.await_others is None:
            continue
        if request.has_captured or leader.await_others is not None:
            request.finish(CaptureInterruptedError("the VM's disks had to be captured again"))
        else:
            leader, request.has_captured = request.participant, True
    return leader


def check_lease(context: CopyContext, record: VmRecord) -> None:
    """Raise `QuorumError` if the VM may have newer disks on another node."""
    if not context.state.status().has_quorum:
        raise QuorumError(NO_QUORUM, hint="formation status shows which voters are missing")
    if record.placement is None or not record.placement.expires_ms:
        raise QuorumError("its node's lease on the VM has expired", hint="try again once the node has renewed it")


def own_head(backup_set: BackupSet | None) -> Point | None:
    """Return a set's head, unless that is in another set."""
    if backup_set is None or backup_set.head is None or backup_set.head.set_id != backup_set.set_id:
        return None
    return backup_set.point(backup_set.head.number)
