"""Who gets the host's kernel, and how an app moves between that and a VM."""

import pty
import subprocess
import threading

import pytest

from tests.e2e.conftest import PROGRAM, wait_for
from tests.e2e.homelab.images import WHOAMI
from tests.e2e.homelab.lan import MARKS, TIMEOUT_S, home_lan
from tests.e2e.homelab.on_host.machine import is_on_host, leftovers
from tests.e2e.homelab.test_nas import WAIT_S, await_status, sh
from tests.e2e.homelab.test_other_disk import drain

pytestmark = MARKS
COMPOSE = """
    services:
      web: {image: whoami, ports: ["8080:80"], volumes: ["data:/data"]}
    volumes:
      data:
"""
# Several writers at once, whose data must not end up in each other's blocks.
_WRITE = """
    cd /data
    for name in 1 2 3 4 5 6; do dd if=/dev/urandom of=$name bs=64k count=200 conv=fsync & done; wait
    md5sum ? >sums
"""


def test_one_answer_runs_an_app_on_a_host_without_kvm():
    with home_lan() as lan:
        lan.publish("whoami", WHOAMI)
        attic, project = lan.add_node("attic", settings=['accelerator = "tcg"']), lan.project("notes", COMPOSE)
        assert "--on-host" in (plan := attic.formation("plan", cwd=project)).stdout + plan.stderr

        terminal, command_side = pty.openpty()
        with open(terminal, "wb", buffering=0) as keys, open(command_side, "rb") as side:
            keys.write(b"y\n")
            threading.Thread(target=drain, args=(terminal,), daemon=True).start()
            options = {"cwd": project, "env": attic.env | {"CI": ""}, "timeout": TIMEOUT_S, "check": True}
            subprocess.run((*attic.enter, *PROGRAM, "up"), stdin=side, stderr=side, **options)

        assert is_on_host(attic, "notes-web")
        assert f"REMOTE_ADDR={lan.client.address}" in lan.client.run(f"curl -sS http://{attic.address}:8080/")
        assert "nothing has changed" in attic.formation("up", cwd=project).stdout
        assert leftovers(attic)
        attic.formation("down", cwd=project)
        wait_for(lambda: not leftovers(attic), what="nothing of the app is left")


@pytest.mark.deep("host")
def test_an_app_moves_between_a_vm_and_the_host():
    with home_lan() as lan:
        lan.publish("whoami", WHOAMI)
        attic, project = lan.add_node("attic"), lan.project("notes", COMPOSE)
        attic.formation("backup", "target", "add", "usb", lan.directory / "usb")
        attic.formation("up", "--yes", cwd=project)
        assert not is_on_host(attic, "notes-web")
        sh(attic, "notes-web", "echo first >/data/note")
        attic.formation("app", "backup", "notes")

        assert "host's kernel" in attic.formation("up", "--on-host", cwd=project, status=2).stderr
        attic.formation("up", "--on-host", "--yes", cwd=project)
        assert is_on_host(attic, "notes-web")
        assert sh(attic, "notes-web", "cat /data/note; echo second >/data/note") == "first\n"
        sh(attic, "notes-web", _WRITE)
        attic.formation("app", "backup", "notes")
        attic.formation("app", "clone", "notes", "copy")
        sh(attic, "copy-web", "cd /data; md5sum -c sums")
        attic.formation("down", "-p", "copy", "--volumes", "--yes")
        attic.formation("app", "drill", "notes")

        attic.formation("app", "deny", "notes", "host-kernel")
        await_status(attic, "notes--vm", "has not allowed it on the host")
        await_vm = {"what": "the service responds", "timeout_s": WAIT_S}
        wait_for(lambda: bool(lan.client.run(f"curl -sm 2 http://{attic.address}:8080/", check=False)), **await_vm)
        assert not is_on_host(attic, "notes-web")
        attic.formation("up", "--on-host", "--yes", cwd=project)
        assert is_on_host(attic, "notes-web")

        sh(attic, "notes-web", "rm /data/*")
        attic.formation("app", "restore", "notes", "--yes")
        assert is_on_host(attic, "notes-web")
        attic.formation("up", "--in-vm", "--yes", cwd=project)
        assert not is_on_host(attic, "notes-web")
        assert sh(attic, "notes-web", "cd /data; md5sum -sc sums; cat note") == "second\n"
        assert len(attic.json("app", "history", "notes")) >= 3
