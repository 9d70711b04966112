"""The files with which an app runs on the host's kernel: this node's own runtime, busybox and crun, in a directory."""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
from collections.abc import Sequence
from pathlib import Path

from formation.core.files.atomic_write import disk_errors, sync_directory, sync_file
from formation.pack.base.rootfs import prepare_base
from formation.pack.fs.cpio import CpioEntry, read_cpio

# A running app keeps the directory that it started with, also after an upgrade. Each has 8 MiB.
KEPT_COUNT_MAX = 4
# The top-level entries of an initramfs that only a guest's own kernel needs.
_UNUSED = ("lib", "layers", "dev")


def prepare_host_runtime(cache_dir: Path, parent: Path, *, mirror: Sequence[str] = ()) -> Path:
    """Return the directory, which is made in `parent` if it is missing. Blocks, and may download. Raises `HostError`."""
    base = prepare_base(cache_dir, report=lambda _: None, mirror=mirror)
    crun = base.prepare_crun()
    place = parent / f"{crun.parent.name}-{crun.stem}"
    with disk_errors(parent):
        if not place.is_dir():
            parent.mkdir(mode=0o700, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=parent) as scratch:
                _unpack((base.initramfs_path, base.ssh_path, crun), Path(scratch, "files"))
                Path(scratch, "files").rename(place)
            sync_directory(parent)
            for old in sorted(parent.iterdir(), key=lambda path: path.stat().st_ctime_ns)[:-KEPT_COUNT_MAX]:
                shutil.rmtree(old)
    return place


def _unpack(archives: Sequence[Path], target: Path) -> None:
    target.mkdir()
    target.chmod(0o755)
    for archive in archives:
        for entry in read_cpio(archive.read_bytes()):
            if entry.name.partition("/")[0] not in _UNUSED:
                _create(target / entry.name, entry)
    for directory, _, _ in os.walk(target):
        sync_directory(Path(directory))


def _create(path: Path, entry: CpioEntry) -> None:
    """The pipes are left out, because each app has its own."""
    if stat.S_ISLNK(entry.mode):
        path.symlink_to(entry.data.decode())
    elif stat.S_ISDIR(entry.mode):
        path.mkdir(exist_ok=True)
        path.chmod(stat.S_IMODE(entry.mode))
    elif stat.S_ISREG(entry.mode):
        path.write_bytes(entry.data)
        path.chmod(stat.S_IMODE(entry.mode))
        sync_file(path)
