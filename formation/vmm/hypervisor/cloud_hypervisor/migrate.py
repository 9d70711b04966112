"""Live migration of a guest's memory and disks between two Cloud Hypervisor processes.

`vm.send-migration` is not used: it copies no disks, cannot handle a tap passed as a descriptor, and irreversibly resumes the
guest on the target before the lease is transferred.

Instead the guest moves as a snapshot, in two `FileSender` rounds on one channel. In the first, it pauses only while its memory
is written to a local file, and then keeps running while that file and its disks are sent. In the second, it stays paused and
only the changes are sent. Downtime therefore depends on local disk speed, not on the time to transfer everything. The target
restores the guest in the paused state.
"""

from __future__ import annotations

import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Annotated, TypeVar

import msgspec
import trio

from formation.core.errors import ConflictError
from formation.core.files.os_errors import CHECK_SPACE, host_errors
from formation.core.units import MIB
from formation.p2p.transport import ByteStream
from formation.vmm.host.processor import Processor, processor_digest, read_processor
from formation.vmm.hypervisor.cloud_hypervisor.config import MEMORY_STEP_MIB, TRAITS
from formation.vmm.hypervisor.cloud_hypervisor.snapshot import HYPERVISOR_FILES, MACHINE_SIZE_MAX_BYTES, read_machine
from formation.vmm.hypervisor.interface import UNKNOWN_NEEDS, Capabilities, OpenChannel
from formation.vmm.hypervisor.process.file_sync import FileSender, receive_round
from formation.vmm.hypervisor.process.jail import NODE_FOLDER
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.migrate import (
    MACHINE,
    SENT,
    LineReader,
    ProcessArrival,
    check_disks,
    describe_guest,
    request_step,
)
from formation.vmm.hypervisor.process.operations import MutableVm
from formation.vmm.hypervisor.process.vm_directory import ARRIVING_FILE, PAUSED_FILE, VmDirectory

MOVING_FOLDER = f"{NODE_FOLDER}/moving"
"""Subdirectory of the VM on both nodes for the snapshot files. The hypervisor cannot write to it."""
# About 30 KB per vCPU.
_STATE_SIZE_MAX_BYTES = 64 * MIB
_ROUND_COUNT = 2
_OTHER_PROCESSOR = "the guest needs the CPU model and flags that it ran on, but the target node has another CPU"

V = TypeVar("V", bound=MutableVm)


class Shape(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The source's first message."""

    version: int
    """Cloud Hypervisor's major version; snapshots do not work across versions."""
    disks: dict[str, Annotated[int, msgspec.Meta(gt=0)]]
    """Disk name -> size in bytes. Disks are sent in this order, after the snapshot files."""
    processor: str = ""
    """See `processor_of`."""


class Needs(msgspec.Struct, frozen=True, kw_only=True):
    """What a running guest needs of its next host."""

    version: Annotated[int, msgspec.Meta(ge=0, lt=1 << 16)]
    processor: Processor


def read_needs(can: Capabilities) -> bytes:
    """See `BootedVm.describe_needs`. A guest that has outlived its program's file fits no version. Blocks."""
    version = version_of(can) if can.version else 0
    return msgspec.json.encode(Needs(version=version, processor=read_processor(can.architecture)))


def find_mismatch(data: bytes, can: Capabilities) -> str:
    """See `Hypervisor.find_mismatch`. Blocks."""
    try:
        needs = msgspec.json.decode(data, type=Needs)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return UNKNOWN_NEEDS
    own = read_processor(can.architecture)
    if TRAITS[can.architecture].checks_processor:
        # Cloud Hypervisor decides only once it has the whole guest, so this rules out the clear cases.
        has_processor = own.has_instructions_of(needs.processor)
    else:
        has_processor = own.digest == needs.processor.digest
    return _mismatch(needs.version, can, has_processor=has_processor)


def _mismatch(version: int, can: Capabilities, *, has_processor: bool) -> str:
    if version != version_of(can):
        return f"the guest runs on Cloud Hypervisor {version}, but the target node has {can.version}"
    return "" if has_processor else _OTHER_PROCESSOR


def processor_of(can: Capabilities) -> str:
    """Return a digest of the host's CPU; empty where Cloud Hypervisor checks its compatibility itself. Blocks."""
    return "" if TRAITS[can.architecture].checks_processor else processor_digest(can.architecture)


def version_of(can: Capabilities) -> int:
    """Return the hypervisor's major version. Raises `ConflictError` for a guest that outlived the program's file."""
    if not can.version:
        raise ConflictError("Cloud Hypervisor is no longer installed on this node", hint="install it, then restart the node")
    return int(can.version.partition(".")[0])


async def send_guest(
    folder: VmDirectory,
    shape: Shape,
    open_channel: OpenChannel,
    *,
    keep_memory: Callable[[Path], Awaitable[None]],
    on_standstill: Callable[[], None],
    is_seeded: bool,
) -> None:
    """Send a guest, and leave it paused.

    Args:
      keep_memory: writes the snapshot files to a directory. It resumes the guest, unless `on_standstill` was called.

    Raises:
      HostError: the target rejected the guest, or a hypervisor failed.
      UnavailableError: the stream broke.
    """
    moving = folder.path / MOVING_FOLDER
    paths = [*(moving / name for name in HYPERVISOR_FILES), *(folder.path / disk_file(name) for name in shape.disks)]
    channel = await open_channel(MACHINE)
    try:
        seeds = await describe_guest(channel, msgspec.json.encode(shape), shape.disks, is_seeded=is_seeded)
        sender = FileSender(paths, None if seeds is None else [*({} for _ in HYPERVISOR_FILES), *seeds])
        for number in range(1, _ROUND_COUNT + 1):
            if number == _ROUND_COUNT:
                on_standstill()
            await keep_memory(moving)
            await sender.send_round(channel)
        await request_step(channel, SENT)
    finally:
        await drop_moving(folder)
        await channel.aclose()


async def drop_moving(folder: VmDirectory) -> None:
    """Remove the copy of a guest's memory. Idempotent, and shielded from cancellation."""
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(partial(shutil.rmtree, folder.path / MOVING_FOLDER, ignore_errors=True))


class CloudHypervisorArrival(ProcessArrival[V, Path]):
    """Receives a guest from another node; see `Arrival`.

    Args:
      start: starts a process from the snapshot files in a directory, with the VM's current disks.
    """

    @property
    def _moving(self) -> Path:
        return self._folder.path / MOVING_FOLDER

    async def _receive(self, stream: ByteStream, lines: LineReader, description: bytes) -> V:
        shape = self._parse(description)
        disks = await trio.to_thread.run_sync(self._create_files, shape)
        limits = (MACHINE_SIZE_MAX_BYTES, _STATE_SIZE_MAX_BYTES, (self._request.memory_mib + MEMORY_STEP_MIB) * MIB)
        paths = [self._moving / name for name in HYPERVISOR_FILES]
        files = [*zip(paths, limits, strict=True), *zip(disks, shape.disks.values(), strict=True)]
        await self._ready(stream, shape.disks)
        for _ in range(_ROUND_COUNT):
            await receive_round(lines, files)
        await lines.expect_sent()
        if read_machine(self._moving).disk_names() != tuple(shape.disks):
            raise ConflictError(
                "the guest's configuration does not match the disks that were transferred", hint="see the source node's log"
            )
        for path in paths:
            self._folder.give(f"{MOVING_FOLDER}/{path.name}", is_read_only=True)
        vm = await self._start(self._moving)
        await drop_moving(self._folder)
        return vm

    def _parse(self, line: bytes) -> Shape:
        try:
            shape = msgspec.json.decode(line, type=Shape)
        except (msgspec.MsgspecError, UnicodeDecodeError) as exc:
            raise ConflictError(
                f"the source node sent an invalid machine description: {exc}",
                hint="run the same Formation version on both nodes",
            ) from exc
        if mismatch := _mismatch(shape.version, self._can, has_processor=shape.processor == processor_of(self._can)):
            raise ConflictError(mismatch, hint="start the VM without its saved memory: stop it, then start it")
        check_disks(shape.disks, self._request)
        return shape

    def _create_files(self, shape: Shape) -> tuple[Path, ...]:
        with host_errors("cannot create the directory of the incoming VM", hint=CHECK_SPACE):
            self._folder.make()
            self._folder.mark(ARRIVING_FILE)
            self._folder.mark(PAUSED_FILE)
            self._moving.mkdir(mode=0o700)
        return self._folder.make_empty_disks(shape.disks)
