"""Another Unix user, with a key of their own, uses the dashboard of a node that root runs."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from formation.cli.demo.machines import Machines
from formation.node.http.connection import OPERATORS_GROUP
from tests.e2e.conftest import Commands, wait_for
from tests.runner.network import Isolation
from tests.web.test_access import outcome_of, sign_in

pytestmark = [pytest.mark.deep("dashboard"), pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(900)]

UID, GROUP_ID = 61_234, 61_235
APP = "services:\n  web:\n    image: sleeper\n    volumes: [./data:/data]\n    stop_grace_period: 1s\n"


@pytest.fixture
def home(pytestconfig):
    """The user and the operators' group exist only in the mount namespace of the tests."""
    if not any(isinstance(plugin, Isolation) for plugin in pytestconfig.pluginmanager.get_plugins()):
        pytest.skip("needs root, and the tests' own namespaces")
    with TemporaryDirectory(prefix="f-alice-") as folder:
        added = {"passwd": f"alice:x:{UID}:{UID}::{folder}:/bin/sh\n", "group": f"{OPERATORS_GROUP}:x:{GROUP_ID}:alice\n"}
        os.chown(folder, UID, UID)
        for name, line in added.items():
            Path(folder, name).write_text(line + Path("/etc", name).read_text())
            subprocess.run(["mount", "--bind", f"{folder}/{name}", f"/etc/{name}"], check=True)
        yield Path(folder)
        subprocess.run(["umount", "/etc/passwd", "/etc/group"], check=True)


def finish(window, **action):
    """Carry out an action, and return its task."""
    task = outcome_of(window, **action)
    if task["question"]:
        window.post(f"/tasks/{task['id']}/confirm").raise_for_status()

    def has_ended():
        task.update(next(each for each in window.get("/tasks").json() if each["id"] == task["id"]))
        return bool(task["result"] or task["error"])

    wait_for(has_ended, what="the action's end", timeout_s=400)
    return task


def test_a_second_user_acts_with_their_own_rights_and_sees_nothing_of_the_first(home, tmp_path):
    with closing(Machines(node_settings=('registry_mirrors = ["docker.io=none"]',))) as machines:
        node = machines.found("home", "attic")
        root = Commands(machines.cluster, {"HOME": str(tmp_path)})
        # As the package's service does.
        for directory in (machines.folder, node.folder):
            directory.chmod(0o711)
        shutil.chown(node.socket, group=GROUP_ID)
        node.socket.chmod(0o660)

        def alice(*arguments):
            env = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
            env |= {"HOME": str(home), "FORMATION_HOST": str(node.socket)}
            rights = {"user": UID, "group": UID, "extra_groups": [GROUP_ID]}
            done = subprocess.run(
                [sys.executable, "-m", "formation", *arguments],
                env=env,
                cwd=home,
                capture_output=True,
                text=True,
                check=False,
                **rights,
            )
            assert done.returncode == 0, done.stderr
            return done.stdout

        (home / "image").mkdir()
        (home / "image/Formfile").write_text('NAME sleeper\nFROM busybox\nMEMORY 192\nENTRYPOINT ["sleep", "9999"]\n')
        alice("key", "new")
        alice("image", "build", "image")
        with (
            closing(sign_in(json.loads(alice("dashboard", "--allow-actions", "-o", "json")))) as hers,
            closing(sign_in(root.json("dashboard", "--allow-actions"))) as his,
        ):
            deployed = finish(hers, kind="deploy", app="notes", compose=APP, variables="A=1")
            assert deployed["result"] == {"text": "notes is up: release 1."}, deployed
            assert {path.stat().st_uid for path in (home / "formation-apps").rglob("*")} == {UID}
            for kind in ("restart", "backup", "stop"):
                assert (task := finish(hers, kind=kind, app="notes"))["result"], task

            assert his.get("/tasks").json() == []
            assert "no app named 'notes'" in finish(his, kind="remove", app="notes")["error"]["message"]
            log = f"/v1/vms/{hers.get('/v1/vms').json()[0]['vm_id']}/logs"
            assert (hers.get(log).status_code, his.get(log).status_code) == (200, 403)
            assert hers.get("/settings").json() == {"targets": [], "destinations": []}
            assert "Its data stays in" in finish(hers, kind="remove", app="notes", deletes_data=True)["result"]["text"]
            assert finish(hers, kind="remove", app="notes", deletes_data=True)["result"] == {"text": "notes is removed."}
