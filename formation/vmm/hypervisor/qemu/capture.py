"""Captures the disks of a running QEMU without stopping its guest.

Every writable disk gets a copy-before-write filter. From then on the filter saves a block to a scratch file before the guest
overwrites it, and the node reads the old content over NBD through a view. If the scratch file fails, the filter drops the
capture and the guest's write succeeds. A backup job could not be used: before QEMU 10.1 its filter fails the write.

The filters can be attached in two ways:

    one by one:  device -> capture-filter-N -> capture-shim-N -> disk-NAME -> file
    at once:     device -> disk-NAME -> capture-filter-N -> file

One by one, QEMU flushes nothing; the shim keeps it from flushing the disk when the filter is deleted. That gives one moment if
at most one disk was written to meanwhile. Otherwise one `blockdev-reopen` attaches all at once. QEMU then holds the guest up
while it flushes the host's cache, also to detach them, so the node flushes most of it first. An export of
qemu-storage-daemon cannot be given another node, so it allows only the second way.

Each capture starts a dirty bitmap just before its moment, and copies the earlier capture's bitmap just after it. So a write
near the moment may be reported twice, but is never missed. A bitmap's name is its mark in the token. Bitmaps keep recording
until a later capture of the same reader removes them, so an abandoned capture loses nothing.

All state is in QEMU, so `end_capture` also cleans up after a node that was killed.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any

import trio

from formation.backup.source import BLOCK_SIZE_BYTES, DiskSource, blocks_in_use
from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import HostError
from formation.vmm.hypervisor.capture import (
    Capture,
    CaptureInterruptedError,
    UnchangedDisk,
    expired_marks,
    make_token,
    reader_of,
)
from formation.vmm.hypervisor.hardware import ROOT_DISK
from formation.vmm.hypervisor.process.disk_files import (
    DiskFile,
    check_scratch_space,
    flush_disks,
    open_disks,
    open_idle_disks,
    read_errors,
)
from formation.vmm.hypervisor.process.layout import disk_file, scratch_file
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.arguments import DISKS_SOCKET, disk_id, disk_node, served_id
from formation.vmm.hypervisor.qemu.disks import CAPTURE_FILTER, Disk, device_path, list_disks, list_nodes, parse_bitmaps
from formation.vmm.hypervisor.qemu.nbd.client import NbdDisk
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection

# A disk that is written to now and then rarely spoils two attempts. Two busy disks spoil most.
ONE_BY_ONE_TRY_COUNT_MAX = 3

_VIEW = "capture-view-"
_SHIM = "capture-shim-"
_SCRATCH = "capture-scratch-"
_CHANGES_BITMAP = "capture-changes"
# Kept besides the new bitmap and the one that is in use, in case a capture for another purpose came between two points.
_SPARE_BITMAP_COUNT = 2
# In other states, a migration has the disks.
_CAPTURABLE_STATUSES = ("running", "paused", "io-error")


async def begin_capture(
    qmp: QmpConnection,
    folder: VmDirectory,
    since: frozenset[str],
    stack: ExitStack,
    *,
    clock: Clock,
    open_socket: Callable[[str], Awaitable[trio.SocketStream]],
) -> Capture:
    """Capture the disks until `stack` closes. Call `end_capture` after that, also if this raises `HostError`."""

    async def connect(file: DiskFile, index: int, bitmap: str) -> NbdDisk:
        with read_errors(file.name), (await open_socket(DISKS_SOCKET)).socket as connected:
            sock = socket.fromfd(connected.fileno(), socket.AF_UNIX, socket.SOCK_STREAM)
        check, saved = partial(check_scratch_space, folder.path), partial(_saved_blocks, folder, file, index)
        disk = NbdDisk(
            sock,
            name=file.name,
            size_bytes=file.size_bytes,
            bitmap=bitmap,
            check=check,
            saved_blocks=saved,
            reads_ahead=file.is_complete,
        )
        stack.callback(disk.close)
        return disk

    names = (ROOT_DISK, *folder.volume_names())
    # Read the clock first: if nothing has changed, the query is the moment.
    taken_ms, pause_ms = clock.now_ns() // NS_PER_MS, 0
    disks = {name: disk for name, disk in (await list_disks(qmp)).items() if name in names and not disk.is_read_only}
    idle_names = [name for name in names if name not in disks]
    idle = await trio.to_thread.run_sync(open_idle_disks, folder.path, idle_names, since, stack)
    sources: dict[str, DiskSource] = {file.name: file.changes(since) for file in idle}
    earlier = {name: next((bitmap for bitmap in disk.bitmaps if bitmap in since), "") for name, disk in disks.items()}
    if all(bitmap and not disks[name].bitmaps[bitmap] for name, bitmap in earlier.items()):
        marks = list(earlier.values())
        sources |= {name: UnchangedDisk(name=name, size_bytes=disk.size_bytes) for name, disk in disks.items()}
    else:
        marks = [f"{reader_of(since)}-{taken_ms:012x}{secrets.token_hex(8)}"]
        files = await trio.to_thread.run_sync(partial(open_disks, folder.path, disks, stack, may_be_incomplete=True))
        await _check_capturable(qmp, folder)
        await _start_bitmaps(qmp, disks, marks[0], since)
        taken_ms, pause_ms = await _attach_filters(qmp, folder, files, marks[0], clock)
        await _export(qmp, files, earlier)
        for index, file in enumerate(files):
            export = f"{_VIEW}{index}"
            sources[file.name] = source = await connect(file, index, _CHANGES_BITMAP if earlier[file.name] else "")
            await trio.to_thread.run_sync(source.prepare, export, abandon_on_cancel=True)  # type: ignore[call-arg]
            if source.may_have_holes:
                skip_holes = partial(source.skip_holes, await connect(file, index, ""), export)
                await trio.to_thread.run_sync(skip_holes, abandon_on_cancel=True)  # type: ignore[call-arg]
    token = make_token([*marks, *(file.mark for file in idle)])
    return Capture(disks=[sources[name] for name in names], taken_ms=taken_ms, pause_ms=pause_ms, token=token)


async def count_changes(qmp: QmpConnection, folder: VmDirectory, since: frozenset[str]) -> int | None:
    """Return the bytes that have changed since a capture, or None if a disk has no bitmap from it. Raises `HostError`."""
    nodes, total_bytes = await list_nodes(qmp), 0
    for name in (ROOT_DISK, *folder.volume_names()):
        sizes_bytes = [size_bytes for mark, size_bytes in _bitmaps_of(nodes, name).items() if mark in since]
        if not sizes_bytes:
            return None
        total_bytes += max(sizes_bytes)
    return total_bytes


async def end_capture(qmp: QmpConnection, folder: VmDirectory, *, flush_s_max: float) -> None:
    """Remove everything of a capture but its bitmap. Idempotent. Raises `HostError`.

    Args:
      flush_s_max: how long to write the guest's cached data out first. QEMU holds the guest up while it writes the rest.
    """
    nodes = await list_nodes(qmp)
    if any(name.startswith((_SHIM, _SCRATCH)) for name in nodes):
        with suppress(HostError):
            # It is not running if the capture failed early.
            await qmp.execute("nbd-server-stop")
        await _delete_nodes(qmp, nodes, _VIEW)
        disks = {name: disk for name, disk in (await list_disks(qmp)).items() if not disk.is_read_only}
        for name, disk in disks.items():
            if _CHANGES_BITMAP in _bitmaps_of(nodes, name):
                await _change_bitmap(qmp, "remove", name, name=_CHANGES_BITMAP)
            if disk.node != disk_id(name):
                await _set_drive(qmp, name, disk_id(name))
        if not any(name.startswith(_SHIM) for name in nodes):
            with trio.move_on_after(flush_s_max), suppress(HostError):
                await flush_disks(folder.path, [name for name in (ROOT_DISK, *folder.volume_names()) if name in disks])
            await _set_children(qmp, {name: _file_node(nodes, name) for name in disks})
        for prefix in (CAPTURE_FILTER, _SHIM, _SCRATCH):
            await _delete_nodes(qmp, nodes, prefix)
    with read_errors(ROOT_DISK):
        await trio.to_thread.run_sync(folder.drop_scratch_files)


async def _check_capturable(qmp: QmpConnection, folder: VmDirectory) -> None:
    if qmp.has_guest:
        nodes, status = await list_nodes(qmp), await qmp.execute("query-status")
        is_active = all(node.get("active", True) for node in nodes.values())
        if not is_active or not isinstance(status, dict) or status.get("status") not in _CAPTURABLE_STATUSES:
            raise CaptureInterruptedError(f"{folder.vm_id} is migrating")
    check_scratch_space(folder.path)


async def _start_bitmaps(qmp: QmpConnection, disks: Mapping[str, Disk], new: str, since: frozenset[str]) -> None:
    for name, disk in disks.items():
        by_age = sorted(disk.bitmaps, key=lambda bitmap: bitmap.partition("-")[2])
        for bitmap in expired_marks(by_age, since, spare_count=_SPARE_BITMAP_COUNT):
            await _change_bitmap(qmp, "remove", name, name=bitmap)
        await _change_bitmap(qmp, "add", name, name=new, granularity=BLOCK_SIZE_BYTES)


async def _attach_filters(
    qmp: QmpConnection, folder: VmDirectory, files: Sequence[DiskFile], bitmap: str, clock: Clock
) -> tuple[int, int]:
    """Create the capture's moment. Return its time and the longest that the guest was held up, in milliseconds."""
    filters, pause_s = {file.name: f"{CAPTURE_FILTER}{index}" for index, file in enumerate(files)}, 0.0
    for _ in range(ONE_BY_ONE_TRY_COUNT_MAX if qmp.has_guest else 0):
        for index, file in enumerate(files):
            shim = {"driver": "raw", "node-name": f"{_SHIM}{index}", "file": disk_id(file.name), "discard": "unmap"}
            await qmp.execute("blockdev-add", shim)
            await _add_filter(qmp, folder, index, file.size_bytes, over=f"{_SHIM}{index}")
        for name in filters:
            await _change_bitmap(qmp, "clear", name, name=bitmap)
        taken_ms = clock.now_ns() // NS_PER_MS
        for name, node in filters.items():
            began_s = trio.current_time()
            await _set_drive(qmp, name, node)
            pause_s = max(pause_s, trio.current_time() - began_s)
        nodes = await list_nodes(qmp)
        if sum(_bitmaps_of(nodes, name).get(bitmap) != 0 for name in filters) <= 1:
            return taken_ms, round(pause_s * 1000)
        await end_capture(qmp, folder, flush_s_max=0)
    nodes = await list_nodes(qmp)
    for index, file in enumerate(files):
        await _add_filter(qmp, folder, index, file.size_bytes, over=_file_node(nodes, file.name))
    await flush_disks(folder.path, filters)
    taken_ms, began_s = clock.now_ns() // NS_PER_MS, trio.current_time()
    await _set_children(qmp, filters)
    return taken_ms, round(max(pause_s, trio.current_time() - began_s) * 1000)


async def _add_filter(qmp: QmpConnection, folder: VmDirectory, index: int, size_bytes: int, *, over: str) -> None:
    """Create a disk's scratch file and filter, without attaching them."""
    name, target = scratch_file(index), f"{_SCRATCH}{index}"
    await trio.to_thread.run_sync(folder.make_scratch_file, name, size_bytes)
    options = {"filename": name, "locking": "off", "discard": "unmap", "cache": {"no-flush": True}}
    await qmp.execute("blockdev-add", {"driver": "file", "node-name": target, **options})
    options = {"file": over, "target": target, "on-cbw-error": "break-snapshot", "discard": "unmap"}
    await qmp.execute("blockdev-add", {"driver": "copy-before-write", "node-name": f"{CAPTURE_FILTER}{index}", **options})


async def _export(qmp: QmpConnection, files: Sequence[DiskFile], earlier: Mapping[str, str]) -> None:
    """Serve the captured disks over NBD, each with the changes since the earlier capture if they are known."""
    for name, bitmap in earlier.items():
        if bitmap:
            await _change_bitmap(qmp, "add", name, name=_CHANGES_BITMAP, granularity=BLOCK_SIZE_BYTES, disabled=True)
            await _change_bitmap(qmp, "merge", name, target=_CHANGES_BITMAP, bitmaps=[bitmap])
    await qmp.execute("nbd-server-start", {"addr": {"type": "unix", "data": {"path": DISKS_SOCKET}}})
    for index, file in enumerate(files):
        view = f"{_VIEW}{index}"
        node = {"driver": "snapshot-access", "node-name": view, "file": f"{CAPTURE_FILTER}{index}", "discard": "unmap"}
        await qmp.execute("blockdev-add", node)
        changes = {"bitmaps": [{"node": disk_id(file.name), "name": _CHANGES_BITMAP}]} if earlier[file.name] else {}
        # A view rejects writes. It is writable for the trims, which release blocks from the capture and not from the disk.
        await qmp.execute("block-export-add", {"type": "nbd", "id": view, "node-name": view, "writable": True, **changes})


def _saved_blocks(folder: VmDirectory, file: DiskFile, index: int) -> Iterator[int]:
    """Yield the blocks of which a disk's filter has saved data. It blocks."""
    with closing(DiskFile.open(folder.path, file.name, file_name=scratch_file(index))) as scratch, read_errors(file.name):
        yield from blocks_in_use(scratch.fd, file.size_bytes)


async def _change_bitmap(qmp: QmpConnection, verb: str, disk: str, /, **data: object) -> None:
    # Not in a transaction, which would hold the guest up until all of its requests have completed.
    await qmp.execute(f"block-dirty-bitmap-{verb}", {"node": disk_id(disk), **data})


def _bitmaps_of(nodes: Mapping[str, Mapping[str, Any]], disk: str) -> dict[str, int]:
    return parse_bitmaps(nodes.get(disk_id(disk), {}).get("dirty-bitmaps"))


async def _set_drive(qmp: QmpConnection, disk: str, node: str) -> None:
    """Put a block node under a disk's device."""
    await qmp.execute("qom-set", {"path": device_path(disk), "property": "drive", "value": node})


async def _set_children(qmp: QmpConnection, children: Mapping[str, str]) -> None:
    """Put these block nodes under the named disks, all at one moment."""
    options = [{**disk_node(name, is_read_only=False), "file": child} for name, child in children.items()]
    await qmp.execute("blockdev-reopen", {"options": options})


def _file_node(nodes: Mapping[str, Mapping[str, Any]], disk: str) -> str:
    """Return the name that QEMU gave to the block node of a disk's file, or the node that stands in for an incomplete one."""
    if served_id(disk) in nodes:
        return served_id(disk)
    for name, node in nodes.items():
        if (node.get("drv"), node.get("file")) == ("file", disk_file(disk)):
            return name
    raise HostError(f"QEMU did not report the file of disk {disk[:64]}", hint="see the node's log")


async def _delete_nodes(qmp: QmpConnection, nodes: Mapping[str, object], prefix: str) -> None:
    for name in nodes:
        if name.startswith(prefix):
            await qmp.execute("blockdev-del", {"node-name": name})
