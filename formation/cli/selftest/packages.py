"""Gets the guest's packages, which is the only part of a self-test that may need the network."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from formation.core.files.atomic_write import disk_errors
from formation.core.linux.architecture import Architecture
from formation.pack.base.rootfs import prepare_base
from formation.pack.fs.cpio import read_cpio
from formation.pack.store.caches import cache_of

_DOWNLOADS = ("packages", "crun", "cross")


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestPackages:
    """What the test takes from the packages."""

    kernel: str
    """The name of the kernel's package."""
    busybox: bytes


def copy_packages(
    cache_dir: Path, target: Path, *, architecture: Architecture, mirror: Sequence[str], report: Callable[[str], None]
) -> GuestPackages:
    """Fill the user's cache as their first app would, and copy it to `target`. Raises HostError.

    The test's node would leave its images in a cache that it shares, and evict the entries of others.
    """
    base = prepare_base(cache_dir, report=report, mirror=mirror, architecture=architecture)
    base.prepare_crun()
    downloads = (cache_of(cache_dir, architecture) / name for name in _DOWNLOADS)
    with disk_errors(target):
        for directory in filter(Path.exists, (base.kernel_path.parent, *downloads)):
            shutil.copytree(directory, target / directory.relative_to(cache_dir), symlinks=True)
        entries = read_cpio(base.initramfs_path.read_bytes())
    busybox = next(entry.data for entry in entries if entry.name == "base/bin/busybox")
    return GuestPackages(kernel=base.sources[0].partition("_")[0], busybox=busybox)
