"""The migration handshake between two hypervisor drivers, shared by QEMU and Cloud Hypervisor.

On the `machine` channel the source sends the machine description as a line of JSON, and the target responds `ok` when it is
ready. At the end the source sends `sent`, and the target responds `ok` once the guest is complete. Either response may instead
be `no` with a reason.

If the target has a seed, the source sends `seeded` before the description, and the target follows its first `ok` with the
seed's digests. Without that line the disks start empty.

Until the guest is complete, its directory has the `arriving` marker, and a restarted node removes it. After that it is an
ordinary paused VM that a restarted node adopts, because the source may be gone by then.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

import structlog
import trio

from formation.core.errors import ConflictError, FormationError, HostError, UnavailableError
from formation.core.files.atomic_write import disk_errors
from formation.core.spec import DISK_GIB_MAX
from formation.core.units import GIB, format_size
from formation.p2p.transport import ByteStream
from formation.vmm.guest.exit_reason import printable
from formation.vmm.hypervisor.hardware import ROOT_DISK, Feature
from formation.vmm.hypervisor.interface import BootRequest, Capabilities, need_feature
from formation.vmm.hypervisor.process.operations import MutableVm
from formation.vmm.hypervisor.process.seed import Digests, hash_seed, receive_digests, send_digests
from formation.vmm.hypervisor.process.vm_directory import ARRIVING_FILE, SEED_FOLDER, VmDirectory, remove_tree

log = structlog.get_logger(__name__)

MACHINE = "machine"
SEEDED = b"seeded"
SENT = b"sent"
OK = b"ok\n"
# `no` and a reason.
RESPONSE_SIZE_MAX_BYTES = 1024
# Each of up to 31 volumes takes 100 bytes, and each of up to 248 layers 27.
SHAPE_SIZE_MAX_BYTES = 16 * 1024

V = TypeVar("V", bound=MutableVm)
S = TypeVar("S")


class ProcessArrival(ABC, Generic[V, S]):
    """Base class of the drivers' `Arrival` implementations.

    Args:
      start: starts the process that takes over the guest.
      remove: kills the process and removes the VM's files.

    Raises:
      ConflictError: this node already has files of the VM, or the hypervisor cannot migrate.
    """

    def __init__(
        self,
        folder: VmDirectory,
        request: BootRequest,
        can: Capabilities,
        *,
        start: Callable[[S], Awaitable[V]],
        remove: Callable[[], Awaitable[None]],
    ) -> None:
        need_feature(can, Feature.MIGRATE)
        if folder.path.exists():
            raise ConflictError(f"this node already has files of {request.vm_id}", hint="see the node's log")
        self._folder = folder
        self._request = request
        self._can = can
        self._start = start
        self._remove = remove
        self._meeting: trio.CancelScope | None = None
        self._parted = trio.Event()
        self._whole: V | None = None
        self._is_taken = False
        self._why = "the source node sent nothing"
        self._seeding = trio.CancelScope()
        self._seed_lock = trio.Lock()
        self._seed: Mapping[str, Digests] | None = None

    @abstractmethod
    async def _receive(self, stream: ByteStream, lines: LineReader, description: bytes) -> V:
        """Create the disks for a machine description, call `_ready`, and receive the complete guest."""

    async def seed(self, fill: Callable[[Path], Awaitable[None]]) -> None:
        """See `Arrival`."""
        async with self._seed_lock:
            if self._meeting is None and self._seed is None:
                with trio.CancelScope() as self._seeding:
                    try:
                        folder = await trio.to_thread.run_sync(self._make_seed_folder)
                        await fill(folder)
                        self._seed = await trio.to_thread.run_sync(hash_seed, folder)
                        return
                    except BaseException:
                        await self._drop_seed()
                        raise
        raise ConflictError(f"the migration of {self._request.vm_id} has ended or is under way", hint="see the node's log")

    def _make_seed_folder(self) -> Path:
        with disk_errors(self._folder.path):
            self._folder.make()
            self._folder.mark(ARRIVING_FILE)
            (self._folder.path / SEED_FOLDER).mkdir(mode=0o700)
        return self._folder.path / SEED_FOLDER

    async def _drop_seed(self) -> None:
        self._seed = None
        with trio.CancelScope(shield=True), disk_errors(self._folder.path):
            await trio.to_thread.run_sync(remove_tree, self._folder.path / SEED_FOLDER)

    async def _end_seeding(self) -> None:
        self._seeding.cancel()
        async with self._seed_lock:
            pass

    async def _read_description(self, lines: LineReader) -> bytes:
        """Return the machine description, and keep the seed only if the source counts on it."""
        await self._end_seeding()
        line = await lines.read(SHAPE_SIZE_MAX_BYTES)
        if line != SEEDED:
            await self._drop_seed()
            return line
        self._seed = self._seed or {}
        return await lines.read(SHAPE_SIZE_MAX_BYTES)

    async def _ready(self, stream: ByteStream, sizes_bytes: Mapping[str, int]) -> bool:
        """Tell the source to start, and return whether it sends only the differences from the seed."""
        await stream.send_all(OK)
        seed, self._seed = self._seed, None
        if seed is not None:
            await send_digests(stream, seed, sizes_bytes)
        return seed is not None

    async def accept(self, name: str, stream: ByteStream) -> None:
        """See `Arrival`."""
        if name != MACHINE or self._meeting is not None:
            raise ConflictError(
                f"unexpected migration channel {name[:40]!r} for {self._request.vm_id}", hint="see the source node's log"
            )
        self._meeting = trio.CancelScope()
        try:
            with self._meeting:
                await self._meet(stream)
        finally:
            self._parted.set()

    async def _meet(self, stream: ByteStream) -> None:
        try:
            lines = LineReader(stream)
            vm = await self._receive(stream, lines, await self._read_description(lines))
            await trio.lowlevel.checkpoint_if_cancelled()
            # After a power cut, the disks must be complete, and the marker that would have them deleted must be gone.
            await trio.to_thread.run_sync(self._folder.sync_disks)
            self._folder.unmark(ARRIVING_FILE)
            await trio.to_thread.run_sync(self._folder.sync_disks)
            self._whole = vm
            await stream.send_all(OK)
        except FormationError as exc:
            self._why = exc.message
            log.warning("vm.not_arrived", vm_id=self._request.vm_id, error=exc.message)
            # The source may be gone.
            with suppress(UnavailableError):
                await stream.send_all(b"no " + printable(exc.message.encode()).encode() + b"\n")

    async def take(self) -> V:
        """See `Arrival`."""
        if self._whole is None:
            raise HostError(
                f"the transfer of {self._request.vm_id} is incomplete: {self._why}",
                hint="the VM keeps running on the source node",
            )
        self._is_taken = True
        await self._whole.resume()
        return self._whole

    async def give_up(self) -> None:
        """See `Arrival`."""
        if not self._is_taken:
            self._whole = None
            if self._meeting is None:
                self._meeting = trio.CancelScope()
                self._parted.set()
            self._meeting.cancel()
            await self._parted.wait()
            await self._end_seeding()
            await self._remove()


def check_disks(sizes_bytes: Mapping[str, int], request: BootRequest) -> None:
    """Raise `ConflictError` if an incoming disk is not in the VM's spec, or is larger than specified."""
    allowed = {ROOT_DISK: request.disk_gib, **{volume.name: volume.size_gib for volume in request.volumes}}
    allowed |= dict.fromkeys(request.growing_disks, DISK_GIB_MAX)
    for name, size_bytes in sizes_bytes.items():
        if size_bytes > allowed.get(name, 0) * GIB:
            raise ConflictError(
                f"disk {name} of {format_size(size_bytes)} exceeds the VM's spec",
                hint="detach the disk first, or stop the VM and start it on the target node",
            )


async def describe_guest(
    channel: ByteStream, description: bytes, sizes_bytes: Mapping[str, int], *, is_seeded: bool
) -> list[Digests] | None:
    """Send the machine description, and return the seed's digests for each disk if `is_seeded`. Raises `HostError`."""
    lines = await request_step(channel, SEEDED + b"\n" + description if is_seeded else description)
    return await receive_digests(lines, sizes_bytes) if is_seeded else None


async def request_step(channel: ByteStream, line: bytes) -> LineReader:
    """Send a line, wait for `ok`, and return a reader of what follows. Raises `HostError` if the target rejects it."""
    await channel.send_all(line + b"\n")
    lines = LineReader(channel)
    response = await lines.read(RESPONSE_SIZE_MAX_BYTES)
    if response != b"ok":
        why = printable(response.removeprefix(b"no ")) or "no reason given"
        raise HostError(f"the target node rejected the guest: {why}", hint="the VM keeps running on the source node")
    return lines


class LineReader:
    """Buffered reading of lines and bytes from a stream."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._rest = b""

    async def read(self, size_max_bytes: int) -> bytes:
        """Return the next line without its newline. The line is incomplete if the stream ends or it is too long."""
        while b"\n" not in self._rest and len(self._rest) < size_max_bytes:
            data = await self._stream.receive_some(size_max_bytes)
            if not data:
                break
            self._rest += data
        line, _, self._rest = self._rest.partition(b"\n")
        return line

    async def read_exactly(self, size_bytes: int) -> bytes:
        """Return exactly this many bytes. Raises `UnavailableError` if the stream ends first."""
        while len(self._rest) < size_bytes:
            data = await self._stream.receive_some(size_bytes - len(self._rest))
            if not data:
                raise UnavailableError("the other node aborted the migration", hint="see that node's log")
            self._rest += data
        data, self._rest = self._rest[:size_bytes], self._rest[size_bytes:]
        return data

    async def expect_sent(self) -> None:
        """Read the source's final `sent` message. Raises `HostError` on anything else."""
        if await self.read(RESPONSE_SIZE_MAX_BYTES) != SENT:
            raise HostError("the source node aborted the migration", hint="see the source node's log")
