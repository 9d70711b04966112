"""The reference home is deployed with the latest release, and upgraded under its writers."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from formation import __version__
from formation.packaging.location import isolated
from tests.e2e.homelab import lan
from tests.e2e.homelab.reference.home import PROJECTS, Home, running_home
from tests.e2e.test_upgrade import NEWEST, RELEASES
from tests.e2e.upgrade import versions
from tests.e2e.upgrade.repository import Repository

pytestmark = [*lan.MARKS, pytest.mark.deep("upgrade"), pytest.mark.timeout(3600)]

# The LAN reaches no package index and no mirror of Debian.
_FETCH_BASE = (
    "from formation.pack.base.rootfs import prepare_base; from tests.cache import CACHE; "
    "prepare_base(CACHE, report=print).prepare_crun()"
)
_FETCH = ".venv/bin/python -m pip download --quiet --no-deps --dest ../packages"


class Clone:
    def __init__(self, directory: Path) -> None:
        self.repository, self.path = Repository(directory / "repository", RELEASES[NEWEST]), directory / "formation"
        subprocess.run(("git", "clone", "--quiet", self.repository.path, self.path), check=True)
        self.run("PYTHON=/usr/bin/python3 ./bootstrap install", f".venv/bin/python -c '{_FETCH_BASE}'")
        self.program = self.path / ".venv/bin/formation"

    def run(self, *lines: str) -> None:
        subprocess.run(("sh", "-ec", "\n".join(lines)), cwd=self.path, env=isolated(os.environ), check=True)


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Clone:
    return Clone(tmp_path_factory.mktemp("clone"))


@pytest.fixture(scope="module")
def home(clone: Clone) -> Iterator[Home]:
    class ClonedNode(lan.Node):
        def formation(self, *arguments, cwd=None, status=0, timeout_s=900):
            command = (*self.enter, clone.program, *arguments)
            streams = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
            done = subprocess.run(command, cwd=cwd or self.directory, env=self.env, timeout=timeout_s, check=False, **streams)
            print(time.strftime("%X"), "$ formation", *arguments, f"\n{done.stderr}{done.stdout[:3000]}", flush=True)
            assert status in (None, done.returncode)
            return done

        def start_node(self) -> None:
            self.env = isolated(self.env) | {"FORMATION_INSTALLATION": str(self.directory / "installation")}
            with patch.object(lan, "PROGRAM", (str(clone.program),)):
                super().start_node()

    with patch.object(lan, "Node", ClonedNode), running_home() as running:
        yield running


def guests(home: Home) -> list[str]:
    services = ("database-postgres", "wiki-fossil")
    return [
        home.server.formation("vm", "exec", each, "--", "cat", "/proc/sys/kernel/random/boot_id").stdout for each in services
    ]


def check(home: Home, version: str, boot_ids: list[str]) -> None:
    assert home.server.json("status")["node"]["version"] == version
    home.drop_torrent()
    home.check()
    assert guests(home) == boot_ids
    for name in PROJECTS[:2]:
        home.server.formation("app", "backup", name)
    for app, writer in home.writers.items():
        print(f"{app}: {len(writer.acknowledged)} writes, longest {writer.longest_s:.1f} s, failures: {writer.failures}")


def test_no_write_is_lost(clone: Clone, home: Home) -> None:
    boot_ids, formation = guests(home), home.server.formation
    # A directory stands in for the package index. The way back needs packages that the upgrade of .venv removes.
    clone.run(f"{_FETCH} --requirement requirements.lock", f"{_FETCH} setuptools wheel packaging")
    home.server.env |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(clone.path.with_name("packages"))}
    clone.repository.add_today()
    clone.run("git pull --quiet", "./bootstrap install", f"{_FETCH} --requirement requirements.lock")
    formation("upgrade")
    check(home, __version__, boot_ids)

    for edits in (versions.ENDS, versions.LOSES_GUESTS):
        clone.repository.add(edits)
        clone.run("git pull --quiet")
        assert "has passed the same check" in formation("upgrade", "--timeout", "90s", status=1).stderr
        check(home, __version__, boot_ids)
        clone.repository.revert()

    formation("upgrade", "--undo")
    check(home, NEWEST, boot_ids)
