"""Each release is installed as its README says, under a live systemd, and then upgraded and taken back while a guest runs."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from formation import __version__
from formation.packaging.deb import DEPENDS, RECOMMENDS
from tests.docs.documents import blocks_for
from tests.e2e.test_upgrade import NEWEST, RELEASES
from tests.e2e.upgrade import versions
from tests.e2e.upgrade.repository import Repository
from tests.packaging.booted import BLOCK_TIMEOUT_S, Booted, booted, unpack_debian
from tests.packaging.conftest import in_memory

pytestmark = [pytest.mark.timeout(3 * BLOCK_TIMEOUT_S), pytest.mark.deep("upgrade")]

# `bootstrap` would install these, each time.
_PACKAGES = ("ca-certificates", "cpio", "gcc", "git", "libgmp-dev", "make", "procps", "python3-dev", "python3-venv")
_AUTHORITIES = "etc/ssl/certs/ca-certificates.crt"
_FORMFILE = 'NAME diary\nFROM busybox\nMEMORY 192\nDISK 1\nENTRYPOINT ["sleep", "1d"]\n'
FIRST = next(iter(RELEASES))
_BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
_BY_HAND = "nohup formation node >>~/node.log 2>&1 &"
_BUILD = "-m formation.packaging.deb /srv"
_PULL, _UPGRADE = "git pull --quiet", "formation upgrade"


class User:
    """Root, with a clone in ~/formation and the VM `diary`."""

    def __init__(self, machine: Booted, repository: Repository) -> None:
        self.machine, self.repository, self.page_count = machine, repository, 0

    def type(self, *lines: str) -> str:
        variables = f'export PATH="$PWD/.venv/bin:$PATH" PIP_CERT=/{_AUTHORITIES}'
        print(*lines, output := self.machine.type("cd formation", variables, *lines), sep="\n", flush=True)
        return output

    def install(self, release: str) -> None:
        self.machine.type("git clone --quiet /srv/repository formation")
        # The first two releases had neither of these commands.
        job, start = ("install", "formation node install") if release >= "0.3.0" else ("setup", _BY_HAND)
        self.type(f"./bootstrap {job}", "formation init", start)
        self._create_vm()

    def install_package(self, release: str) -> None:
        self.machine.type("git clone --quiet /srv/repository formation", "python3 -m venv builder")
        self.type("~/builder/bin/pip install --quiet --requirement requirements.lock")
        self.type(f"~/builder/bin/python {_BUILD}", f"apt-get -qq install /srv/formation_{release}_*.deb")
        self.type("formation init", "formation node install")
        self._create_vm()

    def _create_vm(self) -> None:
        self.type("formation status --wait 3m", "formation image build /srv/diary", "formation vm create diary diary")
        self.boot_id = self._inside(_BOOT_ID)

    def check(self, version: str, *, has_rebooted: bool = False) -> None:
        """The node has this version and accepts writes, and the guest has kept running and has all that it has written."""
        self.type("formation status --wait 3m")
        assert f'"version":"{version}"' in self.type("formation status -o json").replace(" ", "")
        self.machine.wait_until("PATH=~/formation/.venv/bin:$PATH formation vm exec diary -- true")
        boot_id, self.boot_id = self.boot_id, self._inside(_BOOT_ID)
        assert (boot_id != self.boot_id) == has_rebooted
        self.page_count += 1
        assert int(self._inside("echo >>/pages; sync; wc -l </pages")) == self.page_count
        self.type(f"formation value put page{self.page_count} written")
        assert self.type("formation value list").count("page") == self.page_count

    def _inside(self, script: str) -> str:
        return self.type(f"formation vm exec diary -- sh -c '{script}'")


@pytest.fixture(scope="module")
def tree(base: Path) -> Iterator[Path]:
    with in_memory() as folder:
        root = unpack_debian(base, folder / "root", (*_PACKAGES, *RECOMMENDS, *(each.split()[0] for each in DEPENDS)))
        (root / "srv/diary").mkdir()
        (root / "srv/diary/Formfile").write_text(_FORMFILE)
        yield root


@contextmanager
def installed(tree: Path, release: str, install=User.install) -> Iterator[User]:
    with in_memory() as folder:
        root = folder / "root"
        subprocess.run(("cp", "--archive", tree, root), check=True)
        # The package index may be a mirror with its own authority.
        shutil.copy(f"/{_AUTHORITIES}", root / _AUTHORITIES)
        repository = Repository(root / "srv/repository", RELEASES[release])
        with booted(root) as machine:
            user = User(machine, repository)
            install(user, release)
            user.check(release)
            repository.add_today()
            yield user


def test_the_first_release_is_upgraded_without_a_way_back(tree: Path) -> None:
    with installed(tree, FIRST) as user:
        assert "--undo" not in user.type(_PULL, "./bootstrap install", _UPGRADE)
        user.check(__version__)
        assert f"cannot go back to version {FIRST}" in user.type("! formation upgrade --undo")
        user.check(__version__)


@pytest.mark.parametrize("release", list(RELEASES)[1:])
def test_a_release_is_upgraded_and_taken_back(tree: Path, release: str) -> None:
    (block,) = [each.lines for each in blocks_for("clone")]
    with installed(tree, release) as user:
        assert "trial period" in user.type(*block)
        user.check(__version__)
        user.type("formation upgrade --undo")
        user.check(release)
        user.type(_UPGRADE, "formation upgrade --finish")
        assert f"cannot go back to version {release}" in user.type("! formation upgrade --undo")
        user.check(__version__)


def test_the_service_survives_broken_versions_and_a_power_cut(tree: Path) -> None:
    with installed(tree, NEWEST) as user:
        # This is how the release's own guide upgrades.
        user.type(_PULL, "./bootstrap install", "formation node install")
        user.check(__version__)

        user.repository.add({"formation/cli/main.py": ("import errno\n", "import errno, missing\n")})
        user.type(_PULL, "systemctl restart formation")
        user.check(__version__)
        assert "No module named 'missing'" in user.type(f"! {_UPGRADE}")
        user.repository.revert()

        broken_unit = {"formation/packaging/formation.service": ("Type=notify\n", "Type=notify\nUser=missing\n")}
        for edits, reason in ((versions.ENDS, "broken on purpose"), (broken_unit, "the node has ended")):
            user.repository.add(edits)
            assert reason in user.type(_PULL, f"! {_UPGRADE}")
            user.check(__version__)
            user.repository.revert()

        user.repository.add(versions.HARMLESS)
        user.repository.tag("later")
        before, later = user.type("realpath /usr/local/lib/formation/current"), f"{_UPGRADE} file:///srv/repository --tag later"
        user.type(f"nohup {later} >~/upgrade.log 2>&1 &")
        user.machine.wait_until("grep Checking upgrade.log && pgrep -f $(realpath /usr/local/lib/formation/candidate)/.*node$")
        user.machine.cut_power()
        user.check(__version__, has_rebooted=True)
        assert before.strip() in user.type("tr '\\0' ' ' </proc/$(systemctl show --value -p MainPID formation)/cmdline")
        assert "was interrupted" in user.type("formation status")

        user.type(later)
        user.check(__version__)
        after = user.type("realpath /usr/local/lib/formation/current")
        assert after != before
        assert user.type("formation node install 2>/dev/null", "realpath /usr/local/lib/formation/current") == after

        # As on a laptop, this command has no node of its own, so the node upgrades itself from a scope outside its service.
        laptop = "FORMATION_CONFIG=/srv/laptop.toml FORMATION_INSTALLATION=/srv/laptop FORMATION_NETWORK=/srv/none"
        key = "FORMATION_ACCOUNT_KEY=/etc/formation/account.key"
        assert "undone" in user.type(
            "touch /srv/laptop.toml", f"{laptop} {key} /usr/local/lib/formation/{_UPGRADE} --undo --yes"
        )
        user.check(__version__)
        assert user.type("realpath /usr/local/lib/formation/current") == before
        assert "Formation upgrade" in user.type("journalctl --output=cat --identifier=systemd")


def test_apt_runs_the_checks_and_is_the_way_back(tree: Path, package: Path) -> None:
    with installed(tree, NEWEST, User.install_package) as user:
        directory = user.repository.path.parent
        shutil.copy(package, directory / "good.deb")
        subprocess.run(("dpkg-deb", "--raw-extract", package, directory / "broken"), check=True)
        for name, (old, new) in versions.ENDS.items():
            (path,) = directory.glob(f"broken/usr/lib/formation/lib/*/site-packages/{name}")
            path.write_text(path.read_text().replace(old, new))
            shutil.rmtree(path.with_name("__pycache__"))
        output = user.type("dpkg-deb -Znone --build /srv/broken", "! apt-get -qq install /srv/broken.deb")
        assert "broken on purpose" in output
        (way_back,) = re.findall(r"to go back: (.*\.deb)", output)
        user.type("cd /srv", way_back)
        user.check(NEWEST)

        assert "checking it and its apps" in user.type("apt-get -qq install /srv/good.deb")
        user.check(__version__)
        assert "apt install --allow-downgrades" in user.type("! formation upgrade --undo")
        user.type("cd /srv", way_back)
        user.check(NEWEST)
