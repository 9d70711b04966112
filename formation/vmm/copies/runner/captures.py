"""Captures the disks of local VMs: quickly for a copy, and flushed and frozen for a backup.

The VMs of one backup go through the steps of `Step` together. Each is captured while it is frozen, and only after all are
frozen. The captures therefore show the moment of the last freeze, whatever the clocks of their nodes say.

An app VM with a mirror has its services paused for every capture, so that the mirror shows its host folders at that moment.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from enum import IntEnum
from weakref import WeakValueDictionary

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.own_names import own_name
from formation.core.spec import Desired
from formation.p2p.router.handlers import CallerGoneError, run_while
from formation.pack.guest import SYNC_PROGRAM
from formation.vmm.copies.context import CopyContext
from formation.vmm.disks.mirrors.connection import GuestLostError
from formation.vmm.disks.mirrors.session import Mirrored, MirrorSession
from formation.vmm.guest.freeze import Freezer
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError
from formation.vmm.hypervisor.interface import BootedVm

log = structlog.get_logger(__name__)

# VMs that are captured for copies at once. More would only compete with the guests for the disk.
CONCURRENCY_MAX = 2
# A copy is crash-consistent without the guest's sync, so it does not wait longer for it.
SYNC_WAIT_S = 1.0
# Only one sync runs at a time, because each takes one of the guest agent's few slots.
SYNC_TIMEOUT_S = 600.0
# A flush that began longer ago is repeated, so that the freeze has little to write.
FLUSH_AGE_S_MAX = 1.0
# A VM gets no copies while it waits for the other VMs of a backup.
STEP_WAIT_S_MAX = 300.0
_STALE_MIRROR = "was not running, so the backup may lack the last changes to the state in its host folders"


class Step(IntEnum):
    """What a VM has done towards its capture."""

    STARTED = 1
    RESERVED = 2
    """No other capture of the VM is in progress, so its writes will not wait for one."""
    FLUSHED = 3
    FROZEN = 4


@dataclass(slots=True)
class Participant:
    """One VM's part in a backup, and how it went."""

    await_others: Callable[[Step], Awaitable[None]] | None = None
    """Reports a step, and returns when the VM may continue. None: the backup has no other VM."""
    warning: str = ""
    """The guarantee that the capture does not give, as a phrase that follows the VM's name."""
    pause_ms: int = 0
    """How long the VM's writes waited."""
    mirrored: tuple[Mirrored, ...] = ()
    """What the capture has of the VM's host folders."""
    lacks_state: bool = False
    """Some of the state in those could not be copied."""

    async def reach(self, step: Step) -> None:
        """Wait for the other VMs, or raise `CaptureInterruptedError`."""
        if self.await_others is None:
            return
        with trio.move_on_after(STEP_WAIT_S_MAX):
            await self.await_others(step)
            return
        raise CaptureInterruptedError("another VM of the app did not become ready for the backup")


class Captures:
    """Gives the captures of each VM their turns."""

    def __init__(self, context: CopyContext) -> None:
        self._context = context
        self._starting = trio.CapacityLimiter(CONCURRENCY_MAX)
        self._turns = WeakValueDictionary[str, trio.Lock]()
        self._syncing: set[str] = set()

    @asynccontextmanager
    async def for_copy(self, vm_id: str, nursery: trio.Nursery, since: str) -> AsyncIterator[Capture]:
        """Capture a VM after a brief wait for its flush. A slow flush continues in `nursery`."""
        async with self._turn(vm_id), AsyncExitStack() as stack:
            guest = self._guest(vm_id)
            if self._is_mirror_stale(vm_id, guest):
                raise CaptureInterruptedError(f"{vm_id} must run before its host folders can be copied")
            async with self._mirror(vm_id, guest) as mirror:
                await self._sync_briefly(guest, nursery)
                async with self._starting, mirror.finished(flushes=False):
                    capture = await stack.enter_async_context(self._context.hypervisor.capture(vm_id, since=since))
            yield replace(capture, services_pause_ms=round(mirror.pause.duration_s * 1000))

    @asynccontextmanager
    async def for_backup(self, vm_id: str, participant: Participant, since: str) -> AsyncIterator[Capture]:
        """Capture all that a VM has written, or else set the participant's warning. Raises as `Hypervisor.capture` does."""
        guest, flushed_s = self._guest(vm_id), trio.current_time()
        freezer = await self._flushed(guest)
        await participant.reach(Step.STARTED)
        async with self._turn(vm_id), AsyncExitStack() as stack:
            await participant.reach(Step.RESERVED)
            self._check_same(vm_id, guest)
            responding = None if freezer is None or freezer.failure else guest
            async with self._mirror(vm_id, responding) as mirror:
                if freezer is not None and trio.current_time() > flushed_s + FLUSH_AGE_S_MAX:
                    await freezer.flush()
                await participant.reach(Step.FLUSHED)
                async with mirror.finished(flushes=True), nullcontext() if freezer is None else freezer.frozen():
                    await participant.reach(Step.FROZEN)
                    capture = await stack.enter_async_context(self._context.hypervisor.capture(vm_id, since=since))
            self._check_same(vm_id, guest)
            warnings = [_warning(freezer), *(f"has a host folder {each.path} that {each.text}" for each in mirror.findings)]
            warnings += [_STALE_MIRROR] if self._is_mirror_stale(vm_id, responding) else []
            participant.warning, participant.mirrored = "; it ".join(filter(None, warnings)), mirror.mirrored()
            participant.lacks_state = _STALE_MIRROR in warnings or any(each.is_missing for each in mirror.findings)
            paused_ms, frozen_ms = round(mirror.pause.duration_s * 1000), round(freezer.frozen_s * 1000) if freezer else 0
            participant.pause_ms = max(capture.pause_ms, frozen_ms, paused_ms)
            yield replace(capture, services_pause_ms=paused_ms)

    async def flush(self, vm_id: str) -> str:
        """Flush a guest that writes to another VM's volume or to a host folder. Return a `Participant.warning`."""
        return _warning(await self._flushed(self._guest(vm_id)))

    @asynccontextmanager
    async def _mirror(self, vm_id: str, guest: BootedVm | None) -> AsyncIterator[MirrorSession]:
        """Provide the update of a VM's mirror, which does nothing unless the guest runs and has one."""
        record = self._context.state.view.vm(vm_id)
        if record is None or not _is_running(guest):
            yield MirrorSession()
            return
        assert guest is not None
        try:
            async with self._context.mirrors.updating(record, guest) as session:
                yield session
        except GuestLostError as exc:
            raise CaptureInterruptedError(
                f"{own_name(record.spec.name)} stopped responding while its host folders were copied"
            ) from exc

    def _is_mirror_stale(self, vm_id: str, guest: BootedVm | None) -> bool:
        record = self._context.state.view.vm(vm_id)
        return record is not None and not _is_running(guest) and self._context.mirrors.is_stale(record)

    async def _sync_briefly(self, guest: BootedVm | None, nursery: trio.Nursery) -> None:
        if guest is not None and not guest.is_paused and guest.vm_id not in self._syncing:
            self._syncing.add(guest.vm_id)
            synced = trio.Event()
            nursery.start_soon(self._sync, guest, synced)
            with trio.move_on_after(SYNC_WAIT_S):
                await synced.wait()

    async def _flushed(self, guest: BootedVm | None) -> Freezer | None:
        if guest is None:
            return None
        freezer, record = Freezer(guest.agent), self._context.state.view.vm(guest.vm_id)
        if guest.stall_reason or (guest.is_paused and record is not None and record.spec.desired is Desired.PAUSED):
            freezer.failure = "could not flush its writes while it was paused"
        elif guest.is_paused:
            raise CaptureInterruptedError(f"{guest.vm_id} is being saved or moved")
        try:
            await run_while(freezer.flush, guest.wait_exit)
        except CallerGoneError:
            raise CaptureInterruptedError(f"{guest.vm_id} stopped during the backup") from None
        return freezer

    async def _sync(self, guest: BootedVm, synced: trio.Event) -> None:
        try:
            await guest.agent.run(SYNC_PROGRAM, timeout_s=SYNC_TIMEOUT_S)
        except (FormationError, trio.TooSlowError) as exc:
            log.debug("copy.guest_not_synced", vm_id=guest.vm_id, reason=str(exc))
        finally:
            self._syncing.remove(guest.vm_id)
            synced.set()

    def _turn(self, vm_id: str) -> trio.Lock:
        return self._turns.setdefault(vm_id, trio.Lock())

    def _guest(self, vm_id: str) -> BootedVm | None:
        """Return a VM's guest if it may have cached writes. A sleeping one was flushed before it was saved."""
        runtime = self._context.runtimes.get(vm_id)
        guest = None if runtime is None or runtime.is_asleep else runtime.vm
        return None if guest is None or guest.has_ended else guest

    def _check_same(self, vm_id: str, guest: BootedVm | None) -> None:
        runtime = self._context.runtimes.get(vm_id)
        if self._guest(vm_id) is not guest or (runtime is not None and runtime.must_adopt):
            raise CaptureInterruptedError(f"{vm_id} started or stopped during the backup")


def _is_running(guest: BootedVm | None) -> bool:
    return guest is not None and guest.boot_ms is not None and not (guest.is_paused or guest.stall_reason)


def _warning(freezer: Freezer | None) -> str:
    if freezer is None or not freezer.failure:
        return ""
    if freezer.is_flushed:
        return f"{freezer.failure}, so the backup may not show all volumes at one moment"
    return f"{freezer.failure}, so the backup may lack the last of them"
