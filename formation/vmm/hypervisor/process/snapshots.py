"""A VM's snapshots: one subdirectory each, so that they are removed or retained with the VM.

The content depends on the hypervisor, but disks have the same file names as in the VM's directory. A snapshot with only disks
is of a stopped VM. A snapshot is rejected if it would leave too little space for the sparse disks of other VMs.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import trio

from formation.core.errors import ConflictError, HostError
from formation.core.files.atomic_write import publish_directory
from formation.core.files.os_errors import CHECK_SPACE, host_errors
from formation.core.spec import Snapshot
from formation.core.units import format_size
from formation.vmm.hypervisor.hardware import ROOT_DISK
from formation.vmm.hypervisor.process.disk_copy import copy_disks, restore_disks
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, volume_names_in

SNAPSHOTS_FOLDER = "snapshots"
# Suffix of a snapshot that is being written or removed. Snapshot names contain no dot.
_PARTIAL_SUFFIX = ".partial"
# The share of the node's disk that must stay free.
_FREE_SHARE_MIN = 0.1
_BLOCK_SIZE_BYTES = 512


def snapshot_path(folder: VmDirectory, name: str) -> Path:
    """Return the path of a snapshot, whether or not it exists."""
    return folder.path / SNAPSHOTS_FOLDER / name


def partial_path(snapshot: Path) -> Path:
    """Return where a snapshot is while it is being written or removed."""
    return snapshot.with_name(snapshot.name + _PARTIAL_SUFFIX)


def make_partial(snapshot: Path) -> Path:
    """Create the directory in which a snapshot is assembled. Raises `ConflictError` if the snapshot exists, or `HostError`."""
    if snapshot.exists():
        raise ConflictError(f"snapshot {snapshot.name} already exists", hint="choose another name")
    with host_errors("cannot write the snapshot", hint=CHECK_SPACE):
        _recreate(partial := partial_path(snapshot))
    return partial


def list_snapshots(folder: VmDirectory) -> tuple[Snapshot, ...]:
    """Return a VM's snapshots, sorted by name. Blocks."""
    try:
        paths = sorted((folder.path / SNAPSHOTS_FOLDER).iterdir())
    except FileNotFoundError:
        return ()
    return tuple(_describe(path) for path in paths if not path.name.endswith(_PARTIAL_SUFFIX))


def _describe(path: Path) -> Snapshot:
    files = list(path.iterdir())
    return Snapshot(
        name=path.name,
        taken_ms=path.stat().st_mtime_ns // 1_000_000,
        size_bytes=_taken_bytes(files),
        has_memory=not all(_is_disk(file) for file in files),
    )


def check_free_space(folder: VmDirectory, *, memory_mib: int) -> None:
    """Raise `HostError` if the disk lacks space for a snapshot. `memory_mib` is 0 for a stopped VM. Blocks."""
    disks = [folder.path / disk_file(name) for name in _disk_names(folder)]
    if not disks[0].exists():
        # There is nothing to copy.
        return
    size_bytes = _taken_bytes(disks) + (memory_mib << 20)
    disk = shutil.disk_usage(folder.path)
    if disk.free - size_bytes < disk.total * _FREE_SHARE_MIN:
        raise HostError(
            f"the snapshot may need {format_size(size_bytes)}, but the node's disk has {format_size(disk.free)} "
            "free and 10% of it is reserved",
            hint="free space with: formation vm snapshot remove",
        )


async def keep_disks(folder: VmDirectory, name: str) -> None:
    """Take a snapshot of a stopped VM; see `Hypervisor.keep_disks`."""
    path = snapshot_path(folder, name)
    partial = partial_path(path)
    if path.exists():
        raise ConflictError(f"snapshot {name} already exists", hint="choose another name")
    if not (folder.path / disk_file(ROOT_DISK)).exists():
        raise ConflictError("the VM has not run on its node yet, so it has no disks to snapshot", hint="formation vm start")
    try:
        await trio.to_thread.run_sync(_recreate, partial)
        await copy_disks(_disk_names(folder), source=folder.path, target=partial)
        await trio.to_thread.run_sync(publish_directory, partial, path)
    except OSError as exc:
        raise HostError(f"cannot write the snapshot: {exc.strerror}", hint="check the free space on the node's disk") from exc
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(lambda: shutil.rmtree(partial, ignore_errors=True))


async def bring_disks(folder: VmDirectory, snapshot: Path) -> None:
    """Replace a stopped VM's disks with those of a snapshot. On `HostError` nothing has changed."""
    await trio.to_thread.run_sync(folder.make)
    await restore_disks((ROOT_DISK, *volume_names_in(snapshot)), snapshot, folder)


def drop_snapshot(folder: VmDirectory, name: str) -> None:
    """Delete a snapshot. Idempotent. Blocks, and raises `HostError`."""
    path = snapshot_path(folder, name)
    partial = partial_path(path)
    with host_errors(f"cannot remove the snapshot {name}"):
        if path.exists():
            shutil.rmtree(partial, ignore_errors=True)
            # Rename first, so that a crash cannot leave a partial snapshot.
            path.rename(partial)
        if partial.exists():
            shutil.rmtree(partial)
    release_layers(folder)


def release_layers(folder: VmDirectory) -> None:
    """Release the image layers of the snapshots that do not exist. Blocks, and raises `HostError`."""
    folder.layers.keep_snapshots(path.name for path in (folder.path / SNAPSHOTS_FOLDER).glob("*"))


def _recreate(partial: Path) -> None:
    # Remove the leftovers of an interrupted attempt.
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True, mode=0o700)


def _disk_names(folder: VmDirectory) -> tuple[str, ...]:
    return (ROOT_DISK, *folder.volume_names())


def _is_disk(file: Path) -> bool:
    return file.suffix == ".raw"


def _taken_bytes(files: list[Path]) -> int:
    """Return the allocated size, without holes."""
    return sum(file.stat().st_blocks * _BLOCK_SIZE_BYTES for file in files)
