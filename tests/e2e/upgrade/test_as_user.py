"""`formation upgrade` by an ordinary user, who has the default settings and has started the node by hand."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from formation import __version__
from formation.cli.service.plan import lock_holder
from formation.cli.service.runner import stop_process
from formation.packaging.installation import Installation
from tests.docs.documents import ROOT
from tests.e2e import as_user
from tests.e2e.upgrade import versions
from tests.e2e.upgrade.test_by_hand import PROGRAM

pytestmark = [
    pytest.mark.deep("upgrade"),
    pytest.mark.processes,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user"),
]


class User:
    def __init__(self, home: Path) -> None:
        self.home, self.installation = home, Installation(home / ".local/lib/formation")
        os.chown(home, as_user.USER, as_user.USER)

    def type(self, line: str, *, fails: bool = False) -> str:
        """Run a shell line in which "$@" is the command. As after `su` in /root, the user may not enter its directory."""
        script = f'cd "$(mktemp -d -p ~)" && chmod 0 . && {{ {line}; }}'
        command = ("unshare", "--mount", sys.executable, "-m", as_user.__name__, "sh", "-c", script, "sh", *PROGRAM)
        variables = {"HOME": str(self.home), "PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}
        done = subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        print("$", line, f"\n{done.stderr}{done.stdout}")
        assert bool(done.returncode) == fails
        return done.stderr if fails else done.stdout

    @property
    def pid(self) -> int | None:
        return lock_holder(self.home / ".local/share/formation/lock")

    def check(self, version: str) -> None:
        """The user's node runs this version from its copy, and has its data."""
        assert json.loads(self.type('"$@" status --wait 3m -o json'))["node"]["version"] == version
        assert self.installation.copy().runs(self.pid)
        assert Path(f"/proc/{self.pid}").stat().st_uid == as_user.USER
        assert self.type('"$@" value get first').strip() == "kept"


@pytest.fixture
def user() -> Iterator[User]:
    with TemporaryDirectory(prefix="up-", dir="/tmp") as home:
        made = User(Path(home))
        try:
            yield made
        finally:
            if made.pid:
                stop_process(made.pid)
            print(*(log.read_text()[-4000:] for log in made.home.glob("node.log")))


def test_a_user_upgrades_fails_and_goes_back(user: User, tmp_path: Path) -> None:
    wheel = versions.todays_wheel(tmp_path)
    for name, edits in (("broken", versions.ENDS), ("later", versions.LATER)):
        os.chown(versions.edited(wheel, edits, user.home / f"{name}.whl"), as_user.USER, as_user.USER)
    user.type('"$@" init; "$@" node >~/node.log 2>&1 & "$@" status --wait 3m && "$@" value put first kept')

    assert "on a scratch node" in user.type('"$@" upgrade 2>&1')
    user.check(__version__)
    assert "again, and has passed the same check" in user.type('"$@" upgrade ~/broken.whl', fails=True)
    user.check(__version__)
    user.type('"$@" upgrade ~/later.whl')
    user.check(versions.LATER_VERSION)
    user.type('"$@" upgrade --undo')
    user.check(__version__)
