"""The SSH server for guests with SSH users: Debian's dropbear and OpenSSH's sftp-server.

Their libraries and dynamic loader are bundled, so they work in any image.
"""

from __future__ import annotations

import gzip
import io
import tarfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from formation.core.errors import HostError
from formation.core.linux.architecture import Architecture
from formation.pack.fs.cpio import CpioEntry, regular_file

PACKAGES = ("dropbear-bin", "openssh-sftp-server", "libc6", "libcrypt1", "libgmp10", "libtomcrypt1", "libtommath1", "zlib1g")
_FILES = (
    "dropbear",
    "libc.so.6",
    "libcrypt.so.1",
    "libgmp.so.10",
    "libtomcrypt.so.1",
    "libtommath.so.1",
    "libz.so.1",
    "sftp-server",
)
_SCRIPTS = ("serve-ssh", "serve-sftp")


def ssh_entries(tree: Path, read_guest_file: Callable[[str], bytes], architecture: Architecture) -> Iterator[CpioEntry]:
    """Yield the extra initramfs entries from `tree`, where `PACKAGES` are unpacked. Raises HostError if a file is missing."""
    for name in _SCRIPTS:
        yield regular_file(f"ssh/{name}", read_guest_file(f"ssh/{name}"), 0o755)
    yield regular_file("ssh/server.tar.gz", _packed(tree, sorted((*_FILES, architecture.loader))))


def unpacked_file(tree: Path, name: str) -> Path:
    """Find a program or library among unpacked packages, or raise HostError."""
    for path in sorted(tree.rglob(name)):
        # An absolute link leads to the host's own file.
        if path.is_file() and path.resolve().is_relative_to(tree.resolve()):
            return path
    raise HostError(f"the downloaded Debian packages do not contain {name}", hint="clear the cache directory, then try again")


def _packed(tree: Path, names: Iterable[str]) -> bytes:
    data = io.BytesIO()
    # Omit timestamps, for reproducible output.
    with gzip.GzipFile(fileobj=data, mode="wb", mtime=0) as packed, tarfile.open(fileobj=packed, mode="w") as archive:
        for name in names:
            path = unpacked_file(tree, name)
            member = tarfile.TarInfo(name)
            member.mode = 0o755
            member.size = path.stat().st_size
            archive.addfile(member, io.BytesIO(path.read_bytes()))
    return data.getvalue()
