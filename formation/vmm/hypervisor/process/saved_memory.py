"""The directory in which a sleeping guest's memory is stored.

Memory that is older than the disks would corrupt their file systems. So `sleep/` exists only while the guest has not run since
it was written: it appears by one rename while the guest is paused, and is durably renamed away before the guest runs again.
Besides, its record has the stamps of the files, which reveal a change by anything else. All functions block.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from pathlib import Path

import msgspec

from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors, publish_directory, replace_durably, sync_directory, sync_file
from formation.core.files.formats import UnreadableFileError, encode_file, read_file
from formation.core.units import MIB, format_size
from formation.vmm.guard import BASE_FOLDER
from formation.vmm.hypervisor.hardware import ROOT_DISK
from formation.vmm.hypervisor.process.disk_files import SCRATCH_RESERVE_BYTES, open_disks, settle
from formation.vmm.hypervisor.process.vm_directory import SLEEP_FOLDER, SLEEP_SCRATCH_FOLDER, VmDirectory, remove_tree
from formation.vmm.hypervisor.sleeping import SavedGuest, UnusableMemoryError


def begin_saving(folder: VmDirectory, *, memory_mib: int) -> Path:
    """Create the empty directory into which the hypervisor's files are written. Raises `HostError`."""
    scratch = folder.path / SLEEP_SCRATCH_FOLDER
    with disk_errors(scratch):
        remove_tree(scratch)
        needed_bytes = memory_mib * MIB + SCRATCH_RESERVE_BYTES
        if shutil.disk_usage(folder.path).free < needed_bytes:
            raise HostError(
                f"the node's disk has less than {format_size(needed_bytes)} free", hint="free space on the node's disk"
            )
        scratch.mkdir(mode=0o700)
    return scratch


def finish_saving(folder: VmDirectory, saved: SavedGuest) -> SavedGuest:
    """Write the record, and publish the hypervisor's files. The guest must be paused. Raises `HostError`."""
    scratch = folder.path / SLEEP_SCRATCH_FOLDER
    with disk_errors(scratch), ExitStack() as stack:
        settle(open_disks(folder.path, (ROOT_DISK, *folder.volume_names()), stack), frozenset())
        if files := _base_files(folder):
            # The saved memory has only the differences from these files.
            for file in files:
                sync_file(file)
            sync_directory(folder.path / BASE_FOLDER)
        folder.layers.sync()
        saved = msgspec.structs.replace(saved, marks=(*disk_marks(folder).values(), *_file_marks(scratch, folder)))
        folder.sleep_record.parent.mkdir(mode=0o700, exist_ok=True)
        replace_durably(folder.sleep_record, encode_file(saved))
        publish_directory(scratch, folder.path / SLEEP_FOLDER)
    return saved


def read_saved(folder: VmDirectory) -> SavedGuest | None:
    """Return the record of a sleeping guest, or None. An unreadable one fails `check_saved`. Raises `StarvedError`."""
    if not folder.is_marked(SLEEP_FOLDER):
        return None
    try:
        return read_file(folder.sleep_record, SavedGuest, fix="") or SavedGuest()
    except UnreadableFileError:
        return SavedGuest()


def check_saved(folder: VmDirectory, saved: SavedGuest) -> dict[str, str]:
    """Return `disk_marks`. Raises `UnusableMemoryError` unless all files are as they were when the guest was saved."""
    try:
        disks, others = disk_marks(folder), _file_marks(folder.path / SLEEP_FOLDER, folder)
    except FileNotFoundError as exc:
        raise UnusableMemoryError("its files are missing") from exc
    if (*disks.values(), *others) != saved.marks:
        raise UnusableMemoryError("its files or the VM's disks have changed")
    return disks


def disk_marks(folder: VmDirectory) -> dict[str, str]:
    """Return the stamp of each disk, by name. Raises `HostError`."""
    with ExitStack() as stack:
        return {file.name: file.mark for file in open_disks(folder.path, (ROOT_DISK, *folder.volume_names()), stack)}


def _base_files(folder: VmDirectory) -> list[Path]:
    return sorted((folder.path / BASE_FOLDER).glob("*"))


def _file_marks(path: Path, folder: VmDirectory) -> list[str]:
    stats = ((file.name, file.stat()) for file in (*sorted(path.iterdir()), *_base_files(folder)))
    return [f"{name} {stat.st_size} {stat.st_mtime_ns}" for name, stat in stats]
