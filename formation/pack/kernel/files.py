"""Makes the files of a kernel update from Debian's newest packages. It needs no compiler, and runs none of their programs."""

from __future__ import annotations

import mmap
import re
from collections.abc import Sequence
from pathlib import Path

import msgspec

from formation.core.errors import HostError
from formation.core.ids import digest_of
from formation.core.linux.architecture import Architecture
from formation.core.model.images.kernel import BANNER_SIZE_MAX_BYTES, BANNER_START, KernelBuild, Word, parse_banner
from formation.pack.base import crun, modules, ssh_server
from formation.pack.base.apt import DebianSuite
from formation.pack.base.guest_runtime import guest_file
from formation.pack.base.initramfs import busybox_in
from formation.pack.base.packages import BUSYBOX_PACKAGE, download_packages, kernel_package, unpack_packages
from formation.pack.base.vmlinux import read_kernel
from formation.pack.fs.cpio import read_cpio, regular_file, with_parents, write_cpio

KERNEL_FILE, MODULES_FILE, OPTIONAL_FILE, CONTAINERS_FILE = "vmlinux", "modules.cpio", "optional.cpio", "containers.cpio"
OLDER_NFS_FILE = "nfs.cpio"
"""What the updates of version 0.3.0 have instead of `OPTIONAL_FILE`."""
BUSYBOX_PATH, SSH_PATH = "base/bin/busybox", "ssh/server.tar.gz"
CRUN_FILE = "crun.cpio"
PROGRAM_FILES = {BUSYBOX_PATH: "busybox.cpio", SSH_PATH: "ssh.cpio", **dict.fromkeys(crun.PATHS, CRUN_FILE)}
"""For a program's path in an initramfs, the archive that replaces it."""
KERNEL_PACKAGE = "linux"
"""Stands for the kernel's package, whose name changes with each release."""
MODULES = frozenset(
    (
        *modules.MODULES_FIRST,
        *modules.MODULES_LAYERS,
        *modules.MODULES_LATER,
        *modules.MODULES_SHARES,
        *modules.MODULES_CONTAINERS,
        *modules.OPTIONAL_EDITIONS,
    )
)
# A kernel has this text two or three times. An image from a peer may have it any number of times.
_BANNER_COUNT_MAX = 16


class Update(msgspec.Struct, frozen=True, kw_only=True):
    """A directory of files that replace those of older images."""

    name: Word
    kernel: KernelBuild
    packages: dict[str, str]
    """The version of each."""
    modules: frozenset[str]
    """`MODULES` of the version of Formation that made it."""
    digests: dict[Word, str]
    """The digests of the update's files."""
    program_digests: dict[str, str]
    """Maps each path in `PROGRAM_FILES` to the digest of that program. The updates of version 0.3.0 lack crun."""
    checked_s: float
    """The last Unix time at which the mirror had nothing newer."""


def kernel_in(path: Path) -> KernelBuild | None:
    """Identify an untrusted, uncompressed kernel; None if it is unreadable or not Debian's. Blocks."""
    try:
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            at = -1
            for _ in range(_BANNER_COUNT_MAX):
                if (at := data.find(BANNER_START, at + 1)) < 0:
                    break
                if found := parse_banner(data[at : at + BANNER_SIZE_MAX_BYTES]):
                    return found
    except (OSError, ValueError):
        pass
    return None


def newest_packages(suite: DebianSuite) -> dict[str, str]:
    """Return the versions in the suite's lists. Raises HostError if one is missing."""
    programs = (BUSYBOX_PACKAGE, *ssh_server.PACKAGES, *crun.PACKAGES)
    names = {KERNEL_PACKAGE: kernel_package(suite)} | {name: name for name in programs}
    shown = suite.describe(*names.values())
    versions = dict(re.findall(r"^Package: (\S+)\n(?:.+\n)*?Version: (\S+)$", shown, re.MULTILINE))
    if missing := sorted(set(names.values()) - versions.keys()):
        raise HostError(f"the Debian mirror does not list {', '.join(missing)}", hint="set node.debian_mirror to a full mirror")
    return {key: versions[name] for key, name in names.items()}


def make_update(suite: DebianSuite, packages: dict[str, str], *, work: Path, result: Path, checked_s: float) -> Update:
    """Download the packages of `newest_packages` into `work`, and fill `result`. Raises HostError or OSError."""
    names = [kernel_package(suite) if name == KERNEL_PACKAGE else name for name in packages]
    tree = work / "tree"
    unpack_packages(download_packages(work / "packages", suite, names), tree)
    return write_update(result, _contents(tree, suite.architecture), packages=packages, checked_s=checked_s)


def _contents(tree: Path, architecture: Architecture) -> tuple[bytes, ...]:
    ssh = next(entry.data for entry in ssh_server.ssh_entries(tree, guest_file, architecture) if entry.name == SSH_PATH)
    parts = (
        modules.module_entries(tree),
        modules.optional_entries(tree),
        modules.container_module_entries(tree),
        crun.crun_entries(tree, architecture),
    )
    archives = (write_cpio(with_parents(entries)) for entries in parts)
    return read_kernel(tree, architecture), *archives, busybox_in(tree).read_bytes(), ssh


def write_update(directory: Path, contents: Sequence[bytes], *, packages: dict[str, str], checked_s: float) -> Update:
    """Create a directory from the kernel, the archives of three sets of modules and of crun, busybox and the SSH server."""
    kernel, base, optional, containers, runtime, busybox, ssh = contents
    files = {KERNEL_FILE: kernel, MODULES_FILE: base, OPTIONAL_FILE: optional, CONTAINERS_FILE: containers, CRUN_FILE: runtime}
    programs = {BUSYBOX_PATH: (busybox, 0o755), SSH_PATH: (ssh, 0o644)}
    files |= {PROGRAM_FILES[path]: write_cpio([regular_file(path, data, mode)]) for path, (data, mode) in programs.items()}
    directory.mkdir()
    for name, data in files.items():
        (directory / name).write_bytes(data)
        # A confined hypervisor runs as another user.
        (directory / name).chmod(0o644)
    if (build := kernel_in(directory / KERNEL_FILE)) is None:
        raise HostError("the downloaded kernel does not state its Debian version", hint="upgrade Formation, then try again")
    digests: dict[str, str] = {name: digest_of(data) for name, data in files.items()}
    entries = (entry for name in set(PROGRAM_FILES.values()) for entry in read_cpio(files[name]))
    return Update(
        name=digest_of(msgspec.json.encode(digests))[-16:],
        kernel=build,
        packages=packages,
        modules=MODULES,
        digests=digests,
        program_digests={entry.name: digest_of(entry.data) for entry in entries if entry.name in PROGRAM_FILES},
        checked_s=checked_s,
    )
