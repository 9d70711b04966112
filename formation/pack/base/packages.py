"""Downloads and unpacks the Debian packages that the base is made of.

They are Debian 12's on every host. apt fetches and verifies them, and `dpkg-deb -x` unpacks them, so neither privileges nor a
host of their architecture are needed.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from formation.core.errors import HostError
from formation.core.linux.architecture import Architecture
from formation.pack.base import crun, ssh_server
from formation.pack.base.apt import DebianSuite
from formation.pack.host_tools import run_tool

BASE_SUITE = "bookworm"
# The kernels of that suite. An older node may have cached the packages of its host's release instead.
_KERNEL_FILES = "linux-image-6.1.*"
BUSYBOX_PACKAGE = "busybox-static"
UNPACK_TIMEOUT_S = 120
CACHE_HINT = "clear the cache directory, then try again"


def base_packages(folder: Path, suite: DebianSuite, report: Callable[[str], None]) -> tuple[Path, ...]:
    """Return the package files in `folder`, with the kernel and busybox first, downloading them once."""
    others = (BUSYBOX_PACKAGE, *ssh_server.PACKAGES)
    if (found := packages_in(folder, (_KERNEL_FILES, *others))) is not None:
        return found
    suite.refresh(report)
    report(f"downloading {kernel_metapackage(suite.architecture)}, {BUSYBOX_PACKAGE}, crun and an SSH server (35 MB, once)")
    names = (kernel_package(suite), *others)
    return download_packages(folder, suite, tuple(dict.fromkeys((*names, *crun.PACKAGES))))[: len(names)]


def crun_packages(folder: Path, suite: DebianSuite, report: Callable[[str], None]) -> tuple[Path, ...]:
    """Return crun's package files. They are downloaded only if a version before 0.4.0 has filled `folder`."""
    if found := packages_in(folder, crun.PACKAGES) or packages_in(folder.with_name("crun"), crun.PACKAGES):
        return found
    try:
        suite.refresh(report)
        report("downloading crun (5 MB, once)")
        return download_packages(folder.with_name("crun"), suite, crun.PACKAGES)
    except HostError as exc:
        hint = f"{exc.hint}; an app that shares no volume can do without it: `x-formation: {{vm: own}}`"
        raise HostError(f"cannot download crun, which an app VM needs: {exc.message}", hint=hint) from exc


def download_packages(folder: Path, suite: DebianSuite, names: Sequence[str]) -> tuple[Path, ...]:
    """Replace `folder` with the newest versions of these packages, and return their files. The caller holds a lock."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix="download-") as name:
        temporary = Path(name)
        suite.download(names, temporary)
        if (found := packages_in(temporary, names)) is None:
            raise HostError("apt-get did not download every package", hint=CACHE_HINT)
        shutil.rmtree(folder, ignore_errors=True)
        os.replace(temporary, folder)
        temporary.mkdir()  # so that TemporaryDirectory has something to remove
    return tuple(folder / path.name for path in found)


def packages_in(folder: Path, names: Iterable[str]) -> tuple[Path, ...] | None:
    """Return the files of the packages whose names match these patterns, or None if one is missing."""
    found = [min(folder.glob(f"{name}_*.deb"), default=None) for name in names]
    return tuple(path for path in found if path is not None) if all(found) else None


def kernel_metapackage(architecture: Architecture) -> str:
    """Return the name of the package that depends on the newest kernel."""
    return f"linux-image-cloud-{architecture}"


def kernel_package(suite: DebianSuite) -> str:
    """Return the package that the kernel metapackage depends on, such as `linux-image-6.1.0-56-cloud-amd64`."""
    metapackage = kernel_metapackage(suite.architecture)
    pattern = rf"^Depends:.*?\b(linux-image-[0-9][a-z0-9.+-]*-cloud-{suite.architecture})\b"
    match = re.search(pattern, suite.describe(metapackage), re.MULTILINE)
    if match is None:
        raise HostError(f"apt does not know what {metapackage} depends on", hint=CACHE_HINT)
    return match[1]


def unpack_packages(packages: Iterable[Path], tree: Path) -> None:
    """Unpack packages into one directory. Raises HostError on failure."""
    tree.mkdir(exist_ok=True)
    for package in packages:
        hint = f"check that the disk is not full; if {package.name} is corrupt, remove {package.parent} to download it again"
        run_tool(["dpkg-deb", "-x", str(package), str(tree)], timeout_s=UNPACK_TIMEOUT_S, hint=hint)


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold a file lock against other builds, including those of other nodes on this host."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
