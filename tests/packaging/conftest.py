"""The Debian package, and a minimal Debian to install it in. Needs root."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from formation import __version__
from tests.docs.documents import ROOT
from tests.packaging.booted import BLOCK_TIMEOUT_S

# The package needs the Python of the release that has built it.
RELEASE = platform.freedesktop_os_release().get("VERSION_CODENAME", "bookworm")


@contextmanager
def in_memory() -> Iterator[Path]:
    """Yield a tmpfs for up to 3 GB of Debian trees. On a disk, writing and removing them takes most of the test time."""
    if os.geteuid() != 0:
        pytest.skip("only root can chroot into another Debian")
    with TemporaryDirectory(prefix="fd-") as folder:
        # A node there offers this size to VMs, whose disks stay nearly empty.
        subprocess.run(("mount", "-t", "tmpfs", "-o", "size=32g,mode=700", "debian", folder), check=True)
        try:
            yield Path(folder)
        finally:
            subprocess.run(("umount", "--lazy", folder), check=True)


@pytest.fixture(scope="session")
def base() -> Iterator[Path]:
    """A tar archive of a minimal Debian with apt, like the images in registries."""
    with in_memory() as folder:
        make = ("mmdebstrap", "--quiet", "--variant=apt", '--aptopt=Acquire::Retries "5"', RELEASE)
        subprocess.run((*make, folder / "tree"), check=True, timeout=BLOCK_TIMEOUT_S)
        subprocess.run(("tar", "-cf", folder / "base.tar", "-C", folder / "tree", "."), check=True)
        yield folder / "base.tar"


@pytest.fixture(scope="session")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The package in `$FORMATION_TEST_DIST`, where `nox -s deb` builds it, or else one built from this checkout."""
    if name := os.environ.get("FORMATION_TEST_DIST"):
        dist = ROOT / name
    else:
        dist = tmp_path_factory.mktemp("dist")
        subprocess.run((sys.executable, "-m", "formation.packaging.deb", dist), check=True, timeout=BLOCK_TIMEOUT_S)
    return next(dist.glob(f"formation_{__version__}_*.deb"))


@pytest.fixture(scope="module")
def folder(package: Path) -> Iterator[Path]:
    """A directory that contains only the package, in `dist`."""
    with in_memory() as made:
        (made / "dist").mkdir()
        shutil.copy(package, made / "dist")
        yield made
