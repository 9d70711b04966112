"""The package that `nox -s deb` has made, in a Debian that holds nothing else. Needs root, for it changes into that Debian.

It is installed by building the container image, so one installation tries both.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from formation import __version__

ROOT = Path(__file__).parents[2]
RELEASE = "bookworm"
INSTALL_TIMEOUT_S = 900
START_TIMEOUT_S = 60

# The first test waits for the installation.
pytestmark = pytest.mark.timeout(2 * INSTALL_TIMEOUT_S)


# Nothing of this process's environment is there.
ENVIRONMENT = {
    "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "DEBIAN_FRONTEND": "noninteractive",
    "LC_ALL": "C.UTF-8",
}


def inside(root: Path, *command: str) -> tuple[str, ...]:
    """A command that runs in that Debian, with /proc and /dev for as long as it does, and ports of its own."""
    enter = 'ip link set lo up && mount --bind /proc "$0/proc" && mount --bind /dev "$0/dev" && exec chroot "$0" "$@"'
    return ("unshare", "--mount", "--net", "sh", "-c", enter, str(root), *command)


def debian(root: Path, *command: str, status: int | None = 0) -> str:
    """What a command prints there."""
    done = subprocess.run(
        inside(root, *command),
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=INSTALL_TIMEOUT_S,
    )
    assert status is None or done.returncode == status, f"{command}\n{done.stdout}"
    return done.stdout


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A clean Debian with the package and what it depends on; without what it only recommends."""
    if os.geteuid() != 0:
        pytest.skip("only root can change into another Debian")
    package = next((ROOT / "dist").glob(f"formation_{__version__}_*.deb"))
    folder = tmp_path_factory.mktemp("debian")
    # Some copies of a Debian, 2 GB at most: on a disk, writing and removing them took most of the time.
    subprocess.run(("mount", "-t", "tmpfs", "debian", folder), check=True)
    try:
        (folder / "dist").mkdir()
        shutil.copy(package, folder / "dist")
        # In the place of a registry's Debian.
        base = buildah(folder, "from", "scratch")
        make = ("mmdebstrap", "--quiet", "--variant=apt", "--include=systemd", "--dpkgopt=force-unsafe-io", RELEASE)
        subprocess.run((*make, buildah(folder, "mount", base)), check=True, timeout=INSTALL_TIMEOUT_S)
        buildah(folder, "commit", "--quiet", "--rm", base, "base")
        how = ("--isolation=chroot", "--pull-never", "--build-arg=BASE=localhost/base", "--tag=formation")
        buildah(folder, "build", *how, "--file", str(ROOT / "formation/packaging/Containerfile"), str(folder / "dist"))
        settings = json.loads(buildah(folder, "inspect", "--type=image", "formation"))["OCIv1"]["config"]
        assert settings["Entrypoint"] + settings["Cmd"] == ["formation", "node"]
        yield Path(buildah(folder, "mount", buildah(folder, "from", "--pull-never", "formation")))
    finally:
        subprocess.run(("umount", "--lazy", folder), check=True)


def buildah(folder: Path, *arguments: str) -> str:
    """What it prints; its images are plain folders below this one."""
    store = (f"--root={folder}/store", f"--runroot={folder}/run", "--storage-driver=vfs")
    return subprocess.check_output(("buildah", *store, *arguments), text=True, timeout=INSTALL_TIMEOUT_S).strip()


def test_it_runs_a_node(root: Path) -> None:
    """The first steps that it prints are true: init, then a node that answers."""
    assert debian(root, "formation", "--version") == f"formation {__version__}\n"
    assert "/etc/formation/config.toml" in debian(root, "formation", "init")
    node = subprocess.Popen(inside(root, "formation", "node"), env=ENVIRONMENT)
    try:
        assert "1 of 1 voters answer" in debian(root, "formation", "status", "--wait", "3m")
        assert "http://127.0.0.1:" in debian(root, "formation", "dashboard", "-q")
    finally:
        node.terminate()
        assert node.wait(timeout=START_TIMEOUT_S) == 0


def test_the_unit_is_one(root: Path) -> None:
    """systemd understands every line of it, finds what it starts, and does so with the machine."""
    assert debian(root, "systemctl", "is-enabled", "formation.service") == "enabled\n"
    assert debian(root, "systemd-analyze", "verify", "/usr/lib/systemd/system/formation.service") == ""


def test_users_and_folders(root: Path) -> None:
    """Keys and state are root's alone; a group operates the node."""
    assert debian(root, "getent", "group", "formation")
    modes = debian(root, "stat", "-c", "%a %U %G %n", "/etc/formation", "/var/lib/formation").splitlines()
    assert modes == ["700 root root /etc/formation", "700 root root /var/lib/formation"]


def test_nothing_of_it_is_left_but_what_cannot_be_had_again(root: Path) -> None:
    """Also no compiled file that dpkg does not know."""
    debian(root, "apt-get", "purge", "--yes", "--quiet", "formation")
    assert not (root / "usr/lib/formation").exists()
    assert (root / "etc/formation/account.key").exists()
