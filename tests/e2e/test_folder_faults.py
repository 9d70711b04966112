"""A host folder that fails under a running service is a problem, and two apps with one database get a warning."""

import json
import os
import sqlite3
import time
from contextlib import closing

import pytest

from formation.cli.demo.machines import Machines
from formation.vmm.devices.folders.faults import CHECK_INTERVAL_S
from tests.e2e.conftest import Commands
from tests.e2e.test_folder_backups import FORMFILE, SETTINGS, output
from tests.unit.node.features.backups.folders.home import write

pytestmark = [
    pytest.mark.deep("guests"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]


def test_a_failed_folder_is_shown_until_it_works_again(tmp_path):
    pool = tmp_path / "pool"
    write(pool, {"state/notes": b"first"})
    with closing(sqlite3.connect(pool / "state/app.db")) as database:
        database.execute("create table t(x)")
    services = {
        name: {"image": "idle", "volumes": [mount], "x-formation": {"vm": "shared"}}
        for name, mount in (("files", f"{pool}:/pool"), ("web", f"{pool}/state:/state"))
    }
    for name in ("album", "rival"):
        compose = json.dumps({"name": name, "services": services}).encode()
        write(tmp_path / name, {"Formfile": FORMFILE, "compose.yaml": compose})

    with closing(Machines(node_settings=SETTINGS)) as machines:
        machines.found("home", "attic")
        formation = Commands(machines.cluster)

        def await_fault(text):
            deadline_s = time.monotonic() + 4 * CHECK_INTERVAL_S
            while text not in formation("ps", "-o", "json").stdout:
                assert time.monotonic() < deadline_s, text
                time.sleep(2)

        formation("image", "build", str(tmp_path / "album"))
        assert "separate VMs" not in output(formation("up", "-f", str(tmp_path / "album/compose.yaml"), "--yes"))
        assert f"the database {pool}/state/app.db can be" in output(
            formation("plan", "-f", str(tmp_path / "rival/compose.yaml"))
        )

        (pool / "state").rename(pool / "old")
        await_fault("cannot use the host folder at /state: it does not exist")
        write(pool, {"state/app.db": b"new"})
        await_fault("the host folder at /state: it was removed or replaced")
        assert "formation vm restart album--vm" in output(formation("status", status=None))
        formation("compose", "-p", "album", "restart", "web")
        assert formation("vm", "exec", "album-web", "--", "cat", "/state/app.db").stdout == "new"
        time.sleep(CHECK_INTERVAL_S + 5)
        assert "cannot use" not in output(formation("ps"))
        formation("down", "-p", "album", "--yes")
