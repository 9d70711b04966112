"""Each release is installed as its README says, under a live systemd, and then upgraded and taken back while a guest runs."""

from __future__ import annotations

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
_BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
_BY_HAND = "nohup formation node >>~/node.log 2>&1 &"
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
        self.type(f"./bootstrap {job}", "formation init", start, "formation status --wait 3m")
        self.type("formation image build /srv/diary", "formation vm create diary diary")
        self.boot_id = self._inside(_BOOT_ID)

    def check(self, version: str, *, has_rebooted: bool = False) -> None:
        """The node has this version and accepts writes, and the guest has kept running and has all that it has written."""
        self.type("formation status --wait 3m")
        assert f'"version":"{version}"' in self.type("formation status -o json").replace(" ", "")
        self.machine.wait_until("formation/.venv/bin/formation vm exec diary -- true")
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
def installed(tree: Path, release: str) -> Iterator[User]:
    with in_memory() as folder:
        root = folder / "root"
        subprocess.run(("cp", "--archive", tree, root), check=True)
        # The package index may be a mirror with its own authority.
        shutil.copy(f"/{_AUTHORITIES}", root / _AUTHORITIES)
        repository = Repository(root / "srv/repository", RELEASES[release])
        with booted(root) as machine:
            user = User(machine, repository)
            user.install(release)
            user.check(release)
            repository.add_today()
            yield user


@pytest.mark.parametrize("release", RELEASES)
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
