"""QEMU snapshots: a directory with a guest's disks and memory at one instant.

| file | content |
|---|---|
| `machine.json` | the `Shape` that is needed to restore it |
| `memory` | QEMU's migration stream: memory, vCPUs, devices |
| `disk.raw`, `volume-NAME.raw` | sparse copies of the disks |

A snapshot is synced and then published by one rename. It is read-only, so it can be restored many times. QEMU receives file
descriptors instead of paths, so it needs no access to the directory.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import trio

from formation.core.errors import ConflictError, HostError
from formation.core.files.atomic_write import publish_directory
from formation.core.files.formats import UnreadableFileError, encode_file, read_file
from formation.core.files.os_errors import host_errors
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.snapshots import make_partial, partial_path
from formation.vmm.hypervisor.qemu.qmp_connection import MIGRATION, QmpConnection
from formation.vmm.hypervisor.qemu.topology import Shape, parse_shape
from formation.vmm.hypervisor.qemu.transfer import MEMORY_FD, transfer

SHAPE_FILE = "machine.json"
MEMORY_FILE = "memory"
# QEMU has `file:` since 8.2, and rejects a file behind `fd:` since 11.0. Both carry the same stream.
_FILE_URI_RELEASE_MIN = (8, 2)


async def write_snapshot(qmp: QmpConnection, shape: Shape, folder: Path, *, let_run: Callable[[], Awaitable[None]]) -> None:
    """Write a snapshot, resuming the guest as early as possible.

    Raises:
      ConflictError: the snapshot already exists.
      HostError: QEMU or the disk failed; no files are left.
    """
    partial = partial_path(folder)
    files: dict[str, int] = {}
    try:
        await trio.to_thread.run_sync(_make_files, shape, folder, files)
        targets = {}
        for index, disk in enumerate(shape.disks):
            await qmp.execute("add-fd", {"fdset-id": index}, fd=files[disk_file(disk.name)])
            file = {"driver": "file", "filename": f"/dev/fdset/{index}", "discard": "unmap"}
            # The node syncs the file after the guest has resumed.
            targets[disk.name] = {"driver": "raw", "discard": "unmap", "cache": {"no-flush": True}, "file": file}
        uri = await pass_memory_file(qmp, files[MEMORY_FILE], fdset_id=len(shape.disks))
        await transfer(qmp, targets, uri, is_answered=False, is_emulated=shape.host.is_emulated, on_standstill=lambda: None)
        await let_run()
        await trio.to_thread.run_sync(publish_directory, partial, folder)
    except OSError as exc:
        raise HostError(f"cannot write the snapshot: {exc.strerror}", hint="check the free space on the node's disk") from exc
    finally:
        for fd in files.values():
            os.close(fd)
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(lambda: shutil.rmtree(partial, ignore_errors=True))


def _make_files(shape: Shape, folder: Path, files: dict[str, int]) -> None:
    partial = make_partial(folder)
    (partial / SHAPE_FILE).write_bytes(encode_file(shape))
    for name in (MEMORY_FILE, *(disk_file(disk.name) for disk in shape.disks)):
        # QEMU takes a descriptor from a set only if it has exactly the access mode that QEMU wants.
        access = os.O_WRONLY if name == MEMORY_FILE else os.O_RDWR
        files[name] = os.open(partial / name, access | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    for disk in shape.disks:
        os.truncate(files[disk_file(disk.name)], disk.size_bytes)


def read_snapshot_shape(folder: Path) -> Shape:
    """Read a snapshot's shape. Raises `ConflictError` if it is missing or unreadable."""
    try:
        fields = read_file(folder / SHAPE_FILE, dict, fix="restore another snapshot")
    except UnreadableFileError as exc:
        raise ConflictError(exc.message, hint=exc.hint) from exc
    if fields is None:
        raise ConflictError(f"{folder.name} is not a QEMU snapshot", hint="restore it with the hypervisor that created it")
    return parse_shape(msgspec.json.encode(fields), what=f"the snapshot {folder.name}")


async def load_memory(qmp: QmpConnection, snapshot: Path) -> None:
    """Load a snapshot into a waiting QEMU, and leave the guest paused. Raises `HostError`."""
    states = [{"capability": "events", "state": True}]
    await qmp.execute("migrate-set-capabilities", {"capabilities": states})
    with host_errors("cannot open its file", hint="restore another snapshot"):
        fd = os.open(snapshot / MEMORY_FILE, os.O_RDONLY | os.O_CLOEXEC)
    try:
        uri = await pass_memory_file(qmp, fd, fdset_id=0)
    finally:
        os.close(fd)
    qmp.expect_status(MIGRATION)
    await qmp.execute("migrate-incoming", {"uri": uri})
    if await qmp.wait_status(MIGRATION, "completed", "failed") == "failed":
        raise HostError("the stream was rejected", hint="see the node's log")


async def pass_memory_file(qmp: QmpConnection, fd: int, *, fdset_id: int) -> str:
    """Hand an open file to QEMU, and return its migration URI."""
    if qmp.release < _FILE_URI_RELEASE_MIN:
        await qmp.execute("getfd", {"fdname": MEMORY_FD}, fd=fd)
        return f"fd:{MEMORY_FD}"
    await qmp.execute("add-fd", {"fdset-id": fdset_id}, fd=fd)
    return f"file:/dev/fdset/{fdset_id}"
