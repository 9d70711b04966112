"""Combines an image's kernel and initramfs with an update. Everything in an image is untrusted.

1. Nothing is replaced by an older version. Images state only their kernel's version, and their other packages were downloaded
   at the same time. With equal kernels, an archive is older than the update if this node had it before the last check.
2. A kernel comes with its modules. Later archives overwrite the files of earlier ones.
3. An image that Formation did not build, or that needs modules which the update lacks, stays as it is.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from formation.core.errors import DecodeError
from formation.core.files.atomic_write import write_stream
from formation.core.ids import digest_of
from formation.core.model.images.kernel import KernelBuild
from formation.pack.base.guest_runtime import INITRAMFS_SIZE_MAX_BYTES, runtime_version
from formation.pack.base.modules import OPTIONAL_LIST
from formation.pack.fs.cpio import read_cpio, regular_file, write_cpio
from formation.pack.kernel.files import (
    CONTAINERS_FILE,
    KERNEL_FILE,
    MODULES_FILE,
    OLDER_NFS_FILE,
    OPTIONAL_FILE,
    PROGRAM_FILES,
    Update,
    kernel_in,
)

# Images share their kernels and archives, whose files are named by their digests.
_REMEMBERED_COUNT_MAX = 64
# Debian 12 has about 60 releases of its kernel. Each takes 4 KiB here.
_EMPTYING_COUNT_MAX = 128
_LIST_SIZE_MAX_BYTES = 1024
_MODULE_LIST = re.compile(r"lib/modules/[a-z]+")
_OLDER_NFS_LIST = "lib/modules/nfs/client"
# Older runtimes cannot load from `OPTIONAL_FILE`. An image keeps such a runtime only on a node without a compiler.
_OPTIONAL_RUNTIME_VERSION_MIN = 11


@dataclass(frozen=True, slots=True, kw_only=True)
class BootFiles:
    """What a guest boots from."""

    kernel_path: Path
    initrd_paths: tuple[Path, ...]
    kernel: KernelBuild | None
    update: Update | None = None
    """None: all files are the image's."""


@dataclass(frozen=True, slots=True)
class _Archive:
    modules: frozenset[str]
    """The names in its lists of modules to load."""
    program_digests: Mapping[str, str]
    is_optional: bool
    """It has the optional modules, and no others."""
    runtime_version: int
    has_container_modules: bool


def own_files(kernel_path: Path, initrd_paths: Sequence[Path]) -> BootFiles:
    """Describe an image's own files. Blocks."""
    return BootFiles(kernel_path=kernel_path, initrd_paths=tuple(initrd_paths), kernel=_kernel_of(kernel_path))


def with_update(own: BootFiles, update: Update, directory: Path) -> BootFiles:
    """Replace what is older than the update in `directory`. Blocks, and raises HostError or OSError."""
    kernel = own.kernel
    if kernel is None or kernel.architecture != update.kernel.architecture or kernel.order > update.kernel.order:
        return own
    archives = {path: _read_archive(path) for path in own.initrd_paths}
    needed = {name for archive in archives.values() for name in archive.modules}
    if not needed or not needed <= update.modules:
        return own
    is_newer = update.kernel.order > kernel.order
    programs = dict.fromkeys(
        directory / PROGRAM_FILES[name]
        for path, archive in archives.items()
        for name, digest in archive.program_digests.items()
        if digest != update.program_digests.get(name, digest) and (is_newer or path.stat().st_mtime < update.checked_s)
    )
    if not is_newer:
        paths = (*own.initrd_paths, *programs)
        return BootFiles(kernel_path=own.kernel_path, initrd_paths=paths, kernel=kernel, update=update) if programs else own
    optional = OLDER_NFS_FILE if OLDER_NFS_FILE in update.digests else OPTIONAL_FILE
    kept = [directory / optional if archive.is_optional else path for path, archive in archives.items()]
    runtime = max(archive.runtime_version for archive in archives.values())
    if directory / OPTIONAL_FILE in kept and runtime < _OPTIONAL_RUNTIME_VERSION_MIN:
        return own
    modules = [directory / MODULES_FILE]
    if any(archive.has_container_modules for archive in archives.values()):
        modules.append(directory / CONTAINERS_FILE)
    paths = (*kept, *_emptying_archive(directory, kernel.release), *modules, *programs)
    return BootFiles(kernel_path=directory / KERNEL_FILE, initrd_paths=paths, kernel=update.kernel, update=update)


def _emptying_archive(directory: Path, release: str) -> tuple[Path, ...]:
    """Return an archive that truncates the modules of an image's kernel, which would occupy the guest's memory."""
    path = directory / f"without-{release}.cpio"
    if not path.exists():
        if len(list(directory.glob("without-*"))) >= _EMPTYING_COUNT_MAX:
            return ()
        names = (entry.name.rpartition("/")[2] for entry in read_cpio((directory / MODULES_FILE).read_bytes()))
        write_stream([write_cpio(regular_file(f"lib/modules/{release}/{n}", b"") for n in names if n.endswith(".ko"))], path)
    return (path,)


_kernel_of = lru_cache(maxsize=_REMEMBERED_COUNT_MAX)(kernel_in)


@lru_cache(maxsize=_REMEMBERED_COUNT_MAX)
def _read_archive(path: Path) -> _Archive:
    try:
        entries = read_cpio(path.read_bytes()) if path.stat().st_size <= INITRAMFS_SIZE_MAX_BYTES else ()
    except DecodeError:
        entries = ()
    files = {entry.name: entry.data for entry in entries}
    lists = b" ".join(data for name, data in files.items() if _MODULE_LIST.fullmatch(name))
    return _Archive(
        modules=frozenset(lists[:_LIST_SIZE_MAX_BYTES].decode(errors="replace").split()),
        program_digests={entry.name: digest_of(entry.data) for entry in entries if entry.name in PROGRAM_FILES},
        is_optional=(OPTIONAL_LIST in files or _OLDER_NFS_LIST in files) and "lib/modules/first" not in files,
        runtime_version=runtime_version(files),
        has_container_modules="lib/modules/containers" in files,
    )
