"""Reads a VM's disks into the runner's own object store, from which the holders pull the point.

Staging leaves the space that guests need. When space is short it stops early, and the result is a *partial* point: the base
with only some of the changes. The holders store it like any other, but it is never recorded. The next pass starts from it, so a
disk larger than the free space is copied in several passes.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from itertools import takewhile

import trio

from formation.backup.keyring import Keyring
from formation.backup.source import BLOCK_SIZE_BYTES, DiskSource
from formation.backup.store import DiskFullError, ObjectStore
from formation.backup.writer import Untouched, WrittenPoint, write_point
from formation.core.files.space import headroom_bytes
from formation.core.spec import VmRecord
from formation.core.spec.architectures import running_image
from formation.core.units import MIB
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.runner.definitions import attachment_of
from formation.vmm.copies.runner.early_capture import early_capture
from formation.vmm.hypervisor.capture import Capture

# VMs that are read at once. More would only compete with the guests for the disk.
CONCURRENCY_MAX = 2
# A read then lets waiting ones take a turn, so that a large first copy does not starve them.
TURN_S = 1.0
# Threads of reads that have started, most of them waiting for a turn.
THREAD_COUNT_MAX = 32
# The free space is checked after this many blocks, or 4 MiB.
SPACE_CHECK_BLOCK_COUNT = 16
# A pass leaves the rest of the spare space to the guests and to other passes.
PASS_SHARE = 0.5
# A pass uses half of this, which is enough for the changes of a usual interval.
BORROW_MAX_BYTES = 256 * MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class Base:
    """The point against which the next one is written."""

    root: bytes
    token: str = ""
    """Identifies a capture since which the hypervisor knows the changes; empty: the disks are read in full."""
    is_lost: bool = False
    """No holder can provide its blocks, so the unchanged ones are staged too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Staged:
    """A point in the runner's store. Blocks that it shares with its base may be only at the holders."""

    base: Base
    """This point, as the base of the next one."""
    size_bytes: int
    new_bytes: int
    taken_ms: int
    taken_s: float
    """The point was taken at this time on trio's clock."""
    pause_ms: int
    image: str
    disks: tuple[str, ...]
    is_partial: bool
    inherits: bool
    """It has blocks of the point from which a disk is being filled. They too may be only at the holders."""

    @property
    def root(self) -> bytes:
        """The id of its root object."""
        return self.base.root


class Stager:
    """Stages the points of all VMs on a node.

    Args:
      spare_bytes: returns the free disk space above the node's reserve. It blocks.
    """

    def __init__(self, context: CopyContext, spare_bytes: Callable[[], int]) -> None:
        self._context = context
        self._spare_bytes = spare_bytes
        self._reading = trio.CapacityLimiter(CONCURRENCY_MAX)
        self._threads = trio.CapacityLimiter(THREAD_COUNT_MAX)

    async def stage(
        self,
        record: VmRecord,
        store: ObjectStore,
        keyring: Keyring,
        base: Base | None,
        *,
        capture_since: Callable[[str], AbstractAsyncContextManager[Capture]],
        progress: Callable[[int, int], None],
        on_captured: Callable[[Capture], None],
        may_borrow: bool = False,
        spare_share: float = PASS_SHARE,
    ) -> Staged:
        """Capture the disks and write a point. `progress` is called in a thread.

        With `may_borrow`, it uses some of the space that copies leave free, so that a filling disk's VMs stay copied.

        Raises:
          CaptureInterruptedError: another operation on the VM took precedence.
          ConflictError, DecodeError, NotFoundError: the base cannot be read, or the capture does not continue it.
          IncompleteDiskError: a disk has to be complete first.
          HostError: the node has no space, or a disk fails.
        """
        await self._context.check_integrity(record)
        attachment = await attachment_of(self._context, record)
        since, root, is_lost = ("", None, False) if base is None else (base.token, base.root, base.is_lost)
        loan_bytes = 0
        if may_borrow:
            wanted_bytes = int(min(BORROW_MAX_BYTES, headroom_bytes(self._context.ledger.folder)))
            loan_bytes = max(0, wanted_bytes - self._spare_bytes())
        budget = _Budget(lambda: self._spare_bytes() + loan_bytes, spare_share)
        loop_thread = threading.get_ident()
        turn_ends_s = 0.0

        def on_progress(done_bytes: int, total_bytes: int) -> None:
            nonlocal turn_ends_s
            progress(done_bytes, total_bytes)
            # Simulations run this in trio's own thread.
            if threading.get_ident() == loop_thread:
                return
            trio.from_thread.check_cancelled()
            if time.monotonic() >= turn_ends_s:
                trio.from_thread.run(self._pass_turn)
                turn_ends_s = time.monotonic() + TURN_S

        def write(disks: Sequence[DiskSource], untouched: Mapping[str, Untouched]) -> WrittenPoint:
            nonlocal turn_ends_s
            turn_ends_s = time.monotonic() + TURN_S
            limited = [_LimitedDisk(disk, budget) for disk in disks]
            return write_point(
                store,
                keyring,
                limited,
                base=root,
                attachment=attachment,
                progress=on_progress,
                repair=is_lost,
                untouched=untouched,
            )

        try:
            async with early_capture(self._context.live, record.vm_id, since, capture_since) as (capture, untouched):
                taken_s = trio.current_time()
                on_captured(capture)
                async with self._threads:
                    await self._reading.acquire()
                    written = await trio.to_thread.run_sync(write, capture.disks, untouched, limiter=trio.CapacityLimiter(1))
        finally:
            if trio.lowlevel.current_task() in self._reading.statistics().borrowers:
                self._reading.release()
        # A disk may have failed while the capture waited for its turn.
        await self._context.check_integrity(record)
        if budget.is_spent and (written.root == root or not budget.block_count):
            raise no_space_error()
        return Staged(
            # A partial point differs from the disks only in blocks that changed since the old token.
            base=Base(root=written.root, token=since if budget.is_spent else capture.token),
            size_bytes=written.size_bytes,
            new_bytes=written.new_bytes,
            taken_ms=capture.taken_ms,
            taken_s=taken_s,
            pause_ms=capture.pause_ms,
            image=running_image(record.spec),
            disks=tuple(disk.name for disk in capture.disks),
            is_partial=budget.is_spent,
            inherits=bool(untouched),
        )

    async def _pass_turn(self) -> None:
        self._reading.release()
        await self._reading.acquire()


class _Budget:
    """Lets one pass use a share of the spare space."""

    def __init__(self, spare_bytes: Callable[[], int], share: float) -> None:
        self.is_spent = False
        self._share = share
        self._spare_bytes = spare_bytes
        self._floor_bytes: int | None = None
        self.block_count = 0
        self._lock = threading.Lock()

    def allows_block(self) -> bool:
        with self._lock:
            if not self.is_spent and self.block_count % SPACE_CHECK_BLOCK_COUNT == 0:
                spare_bytes = self._spare_bytes()
                if self._floor_bytes is None:
                    self._floor_bytes = int(spare_bytes * (1 - self._share))
                self.is_spent = spare_bytes < max(self._floor_bytes, SPACE_CHECK_BLOCK_COUNT * BLOCK_SIZE_BYTES)
            if not self.is_spent:
                self.block_count += 1
            return not self.is_spent


class _LimitedDisk:
    """A `DiskSource` that omits the blocks for which there is no space."""

    def __init__(self, disk: DiskSource, budget: _Budget) -> None:
        self.name, self.size_bytes, self.is_incremental = disk.name, disk.size_bytes, disk.is_incremental
        self._disk, self._budget = disk, budget

    def blocks(self) -> Iterator[int]:
        return takewhile(lambda _: not self._budget.is_spent, self._disk.blocks())

    def read(self, block: int) -> bytes:
        if self._budget.allows_block():
            return self._disk.read(block)
        # The writer lists blocks long before it reads them. Zeros take no space, and the next pass replaces them.
        return bytes(min(BLOCK_SIZE_BYTES, self.size_bytes - block * BLOCK_SIZE_BYTES))


def no_space_error() -> DiskFullError:
    """Return the error for a point that does not fit on its runner."""
    hint = "free some disk space on that node, or back up to a target, which needs none: formation backup target add"
    return DiskFullError("its node has no space to prepare a point", hint=hint)
