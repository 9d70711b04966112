"""The container runtime of app VMs: Debian's crun, with its libraries and dynamic loader."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from formation.core.linux.architecture import Architecture
from formation.pack.base.ssh_server import unpacked_file
from formation.pack.fs.cpio import CpioEntry, regular_file

_FILE_OF_PACKAGE = {
    "crun": "crun",
    "libc6": "libc.so.6",
    "libcap2": "libcap.so.2",
    "libgcrypt20": "libgcrypt.so.20",
    "libgpg-error0": "libgpg-error.so.0",
    "liblz4-1": "liblz4.so.1",
    "liblzma5": "liblzma.so.5",
    "libseccomp2": "libseccomp.so.2",
    "libsystemd0": "libsystemd.so.0",
    "libyajl2": "libyajl.so.2",
    "libzstd1": "libzstd.so.1",
}
PACKAGES = tuple(_FILE_OF_PACKAGE)
PATHS = tuple(f"crun/{name}" for name in ("loader", *_FILE_OF_PACKAGE.values()))


def crun_entries(tree: Path, architecture: Architecture) -> Iterator[CpioEntry]:
    """Yield the initramfs entries from `tree`, where `PACKAGES` are unpacked. Raises HostError if a file is missing."""
    yield regular_file("crun/loader", unpacked_file(tree, architecture.loader).read_bytes(), 0o755)
    for name in _FILE_OF_PACKAGE.values():
        yield regular_file(f"crun/{name}", unpacked_file(tree, name).read_bytes(), 0o755)
