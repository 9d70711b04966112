"""A project on another file system than its node's data, at a real terminal."""

import os
import pty
import subprocess
import threading
from contextlib import suppress

import pytest

from tests.e2e.conftest import PROGRAM
from tests.e2e.homelab.images import BUSYBOX
from tests.e2e.homelab.lan import MARKS, TIMEOUT_S, home_lan

pytestmark = [pytest.mark.deep("homelab"), *MARKS]


def test_data_stays_in_place_if_the_user_says_so() -> None:
    with home_lan() as lan:
        lan.publish("box", BUSYBOX)
        (disk := lan.directory / "projects").mkdir()
        subprocess.run(("mount", "-t", "tmpfs", "disk", disk), check=True)
        lan.stack.callback(subprocess.run, ("umount", "--lazy", disk), check=True)
        node = lan.add_node("attic")
        project = lan.project("notes", "services: {web: {image: box, volumes: [./data:/data]}}", {"data/old": "old"})
        assert "./data is on another file system" in node.formation("plan", cwd=project).stdout

        terminal, command_side = pty.openpty()
        with open(terminal, "wb", buffering=0) as keys, open(command_side, "rb") as side:
            keys.write(b"y\ny\n")
            options = {"cwd": project, "env": node.env | {"CI": ""}, "timeout": TIMEOUT_S, "check": True}
            reader = threading.Thread(target=drain, args=(terminal,), daemon=True)
            reader.start()
            # Without KVM, a plain `up` would first offer the host's kernel.
            subprocess.run((*node.enter, *PROGRAM, "up", "--in-vm"), stdin=side, stderr=side, **options)

        node.formation("compose", "exec", "-T", "web", "cp", "/data/old", "/data/new", cwd=project)
        assert (project / "data/new").read_text() == "old"
        assert "nothing has changed" in node.formation("up", cwd=project).stdout


def drain(terminal: int) -> None:
    with suppress(OSError):
        while data := os.read(terminal, 4096):
            print(data.decode(errors="replace"), end="")
