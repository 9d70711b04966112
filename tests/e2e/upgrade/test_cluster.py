"""`formation upgrade` of real nodes without guests that were started by hand: two of one person, and one of a friend."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from formation.cli.service.plan import lock_holder
from formation.cli.service.runner import stop_process
from formation.packaging.installation import Installation
from formation.packaging.versions.wheel import Wheel
from tests.e2e.conftest import wait_for
from tests.e2e.test_join import Machine, Machines
from tests.e2e.upgrade import versions

pytestmark = [pytest.mark.processes, pytest.mark.deep("clusters"), pytest.mark.timeout(1500)]


@pytest.fixture
def machines() -> Iterator[Machines]:
    with TemporaryDirectory(prefix="ups-") as root:
        made = Machines(Path(root))
        try:
            yield made
        finally:
            for machine in made:
                # An upgrade has replaced the process that the test has started.
                if pid := lock_holder(machine.folder / "data/lock"):
                    stop_process(pid)
                machine.stop()
                with suppress(OSError):
                    print(machine.name, (machine.folder / "log").read_text()[-2000:])


def add(machines: Machines, name: str, *set_up: str) -> Machine:
    machine = machines.new(name)
    machine._command = ("env", f"FORMATION_INSTALLATION={machine.folder}/installed", *machine._command)
    machine.set('keep_awake = "off"\nmdns = "off"')
    machine(*set_up)
    machine.start()
    return machine


def upgrade(machine: Machine, *arguments: str | Path, status: int = 0) -> str:
    done = machine("upgrade", "--yes", *map(str, arguments), status=status)
    print("$ formation upgrade", *arguments, f"\n{done.stderr}{done.stdout}")
    return done.stderr


def running(machine: Machine) -> tuple[int, str]:
    """Return the node's process, and the digest of the copy that it runs from, if any."""
    pid, copy = lock_holder(machine.folder / "data/lock"), Installation(machine.folder / "installed").copy()
    return pid, copy.identity.digest if copy and copy.runs(pid) else ""


def test_one_command_upgrades_the_owners_machines_and_stops_at_a_broken_version(machines: Machines) -> None:
    attic = add(machines, "attic", "init")
    cellar = add(machines, "cellar", "join", attic.invite("--same-owner"))
    friend = add(machines, "friend", "join", attic.invite(), "--trust-inviter")
    wait_for(lambda: sum(node["live"] for node in attic.json("node", "list")) == 3, what="all are live", timeout_s=120)
    today = versions.todays_wheel(machines.root)
    good = versions.edited(today, versions.HARMLESS, machines.root / "good.whl")
    broken = versions.edited(today, versions.ENDS, machines.root / "broken.whl")
    old, new = (Wheel.read(path).identity.digest for path in (today, good))
    attic("value", "put", "before", "kept")
    attic_before, friend_before = running(attic), running(friend)

    failed = upgrade(attic, broken, status=1)
    assert re.search(r"stopped at cellar: .*broken on purpose", failed)
    assert re.search(r"attic .* not started\ncellar .* failed\nfriend .* skipped: your key may not", failed)
    assert (running(attic), running(cellar)[1]) == (attic_before, old)

    done = upgrade(attic, good)
    assert done.index("Upgrading cellar") < done.index("Upgrading attic")
    upgraded = [running(attic), running(cellar)]
    assert [digest for _, digest in upgraded] == [new, new]
    assert upgrade(cellar, good).count("up to date") == 2
    assert [running(attic), running(cellar)] == upgraded

    # The only voter is now the remote machine.
    cellar("value", "put", "between", "kept")
    upgrade(cellar, "--undo")
    assert [running(attic)[1], running(cellar)[1]] == [old, old]
    assert json.loads((attic.folder / "data/remote-upgrade/run.json").read_text())["state"] == "succeeded"
    cellar("value", "put", "after", "kept")
    assert all(key in attic("value", "list").stdout for key in ("before", "between", "after"))
    assert running(friend) == friend_before
    assert not (friend.folder / "installed").exists()
