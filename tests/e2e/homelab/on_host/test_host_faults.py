"""An app on the host outlives its node, loses no acknowledged write to a kill, and leaves nothing behind."""

import os
import random
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import WHOAMI
from tests.e2e.homelab.lan import MARKS, home_lan
from tests.e2e.homelab.on_host.machine import is_on_host, leftovers, processes_of
from tests.e2e.homelab.test_nas import WAIT_S, sh

pytestmark = [pytest.mark.deep("host"), *MARKS]
COMPOSE = """
    services:
      web: {image: whoami, restart: always, ports: ["8080:80"], volumes: ["data:/data"]}
      writer:
        image: whoami
        restart: always
        init: true
        command: sh -c 'while true; do dd if=/dev/urandom of=/data/load bs=64k count=100 conv=fsync 2>/dev/null; done'
        volumes: ["data:/data"]
    volumes:
      data:
"""
POWER_CUT_COUNT = 8


class Notes:
    def __init__(self, lan, node, compose=COMPOSE):
        lan.publish("whoami", WHOAMI)
        self.node, self.project, self._count = node, lan.project("notes", compose), 0
        node.formation("up", "--on-host", "--yes", cwd=self.project)
        self.vm_id = node.json("vm", "show", "notes--vm")["vm_id"]

    def check(self):
        """Wait for the app, read its last write, and make another."""
        script = f"touch /data/0; test -e /data/{self._count}; touch /data/{self._count + 1}; sync /data"
        is_running = ("vm", "exec", "notes-web", "--", "true")
        wait_for(lambda: not self.node.formation(*is_running, status=None).returncode, what="it runs", timeout_s=WAIT_S)
        sh(self.node, "notes-web", script)
        self._count += 1

    def kill(self, is_chosen):
        pids = [pid for pid in processes_of([self.vm_id]) if is_chosen(command_of(pid))]
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pids


def command_of(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    return [""]


def test_any_of_its_processes_can_be_killed():
    with home_lan() as lan:
        notes = Notes(lan, attic := lan.add_node("attic"))
        notes.check()
        before = sh(attic, "notes-web", "cat /proc/1/stat").split()[21]
        attic.process.kill()
        attic.process.wait()
        lan.client.run(f"curl -sS http://{attic.address}:8080/")
        attic.start_node()
        notes.check()
        assert sh(attic, "notes-web", "cat /proc/1/stat").split()[21] == before

        for is_chosen in (
            lambda command: "qemu-storage-daemon" in command[0],
            lambda command: "slirp4netns" in command[0],
            lambda command: command[1:2] == ["machine"],
            lambda command: "python" in command[0],
        ):
            earlier = set(processes_of([notes.vm_id]))
            assert notes.kill(is_chosen)
            wait_for(lambda earlier=earlier: earlier.isdisjoint(processes_of([notes.vm_id])), what="the rest has ended")
            notes.check()
        attic.formation("down", cwd=notes.project)
        wait_for(lambda: not leftovers(attic), what="nothing of the app is left")


def test_the_node_and_the_app_can_be_killed_at_any_moment_of_a_start():
    with home_lan() as lan:
        notes, rng = Notes(lan, attic := lan.add_node("attic")), random.Random(0)
        for number in range(POWER_CUT_COUNT):
            notes.check()
            notes.kill(lambda _: True)
            wait_for(lambda: not any("loop" in each for each in leftovers(attic)), what="the disks are detached")
            earlier = set(processes_of([notes.vm_id]))
            wait_for(lambda earlier=earlier: bool(set(processes_of([notes.vm_id])) - earlier), what="it starts again")
            time.sleep(rng.uniform(0, 0.5))
            attic.process.kill()
            attic.process.wait()
            if number % 2:
                notes.kill(lambda _: True)
            attic.start_node()
        notes.check()
        attic.formation("down", cwd=notes.project)
        wait_for(lambda: not leftovers(attic), what="nothing of the app is left")


def test_it_moves_with_a_restart_and_its_guard_fences_it():
    with home_lan() as lan:
        attic = lan.add_node("attic")
        notes = Notes(lan, attic, COMPOSE + "    x-formation: {failover: 30s, copy_every: 10s, copies: 2}\n")
        cellar, shed = lan.add_node("cellar"), lan.add_node("shed")
        attic.formation("voter", "add", "cellar", "shed")
        for node in (cellar, shed):
            node.formation("app", "allow", "notes", "host-kernel")
        notes.check()
        for refused in (("migrate", "notes--vm", "--to", "cellar"), ("snapshot", "create", "notes--vm", "now")):
            done = attic.formation("vm", *refused, status=None)
            assert done.returncode
            assert "on the host" in done.stderr

        attic.formation("drain")
        notes.check()
        assert is_on_host(attic, "notes-web")
        attic.formation("uncordon")

        shown = attic.json("vm", "show", "notes--vm")
        holder = next(each for each in (cellar, shed) if each.json("status")["node"]["id"] == shown["placement"]["node_id"])
        since_ms = time.time() * 1000
        copies = lambda: attic.json("vm", "show", "notes--vm")["copies"]  # noqa: E731
        wait_for(lambda: copies()["taken_ms"] > since_ms and len(copies()["holders"]) >= 2, what="a copy", timeout_s=WAIT_S)
        holder.unplug()
        holder.process.kill()
        wait_for(lambda: not processes_of([str(holder.directory / "data")]), what="the guard stops it", timeout_s=WAIT_S)
        notes.check()
        assert is_on_host(attic, "notes-web")
