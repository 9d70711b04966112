"""An app runs on a backup whose data is still arriving from a directory, which is damaged and unplugged."""

import re
import signal
import time
from contextlib import contextmanager

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import Commands
from tests.e2e.test_clones import FORMFILE

pytestmark = [pytest.mark.deep("backups"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1500)]

COMPOSE = """\
name: notes
services:
  db:
    image: site
    pull_policy: never
    init: true
    volumes: [data:/data]
    healthcheck: {test: [CMD, "true"], interval: 3s}
volumes: {data: {}}
"""
RESTORE = ("app", "restore", "notes", "--yes")


class Notes:
    def __init__(self, commands, usb):
        self.commands, self.usb = commands, usb

    def __call__(self, *arguments, status=0):
        done = self.commands(*arguments, status=status, timeout_s=400)
        print("$", *arguments, f"\n{done.stderr}{done.stdout}", flush=True)
        return done.stderr + done.stdout

    def run(self, script):
        return self("vm", "exec", "notes-db", "--", "sh", "-ec", script).strip()

    def fill(self):
        """Write enough for an early start."""
        # An odd size keeps the blocks from repeating.
        self.run("cd /data; head -c 1048583 /dev/urandom >part; for n in $(seq 280); do cat part; done >large")
        self.run("cd /data; md5sum large >sum; echo saved >note; sync")

    @contextmanager
    def restoring(self, *options):
        """Yield a function that waits for a line of the command, and then press Ctrl-C."""
        with self.commands.start(*RESTORE, *options) as command:

            def expect(text):
                for line in command.stderr:
                    print(line, end="", flush=True)
                    if text in line:
                        return
                pytest.fail(f"the command has ended without printing {text!r}")

            try:
                yield expect
            finally:
                command.send_signal(signal.SIGINT)
                print(*command.communicate(timeout=60))

    @contextmanager
    def damaged(self):
        """Change bytes in the large file's data, which no listing reveals."""
        packs = sorted(self.usb.glob("packs/*/*/*"), key=lambda path: path.stat().st_mtime)
        intact = (pack := packs[len(packs) // 2]).read_bytes()
        pack.write_bytes(intact[: len(intact) // 2] + bytes(8) + intact[len(intact) // 2 + 8 :])
        yield
        pack.write_bytes(intact)


@pytest.fixture(scope="module")
def notes(tmp_path_factory):
    project = tmp_path_factory.mktemp("notes")
    (project / "Formfile").write_text(FORMFILE)
    (project / "compose.yaml").write_text(COMPOSE)
    with local_network(Draft("notes", (("n0", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        notes = Notes(Commands(network), tmp_path_factory.mktemp("disk") / "usb")
        notes("image", "build", str(project))
        notes("up", "-f", str(project / "compose.yaml"))
        notes.fill()
        notes("backup", "target", "add", "usb", str(notes.usb))
        notes("app", "backup", "notes")
        yield notes


def test_a_drill_needs_every_block(notes):
    with notes.damaged():
        assert "damaged in a volume" in notes("app", "drill", "-o", "json", status=1)
    assert "passed" in notes("app", "drill")


def test_a_clone_does_not_wait_for_its_data(notes):
    with notes.damaged():
        notes("app", "clone", "notes", "trial", "--from", "usb")
        assert notes("vm", "exec", "trial-db", "--", "cat", "/data/note").strip() == "saved"
        notes("down", "-p", "trial")


def test_new_writes_survive_interruptions_and_an_unplugged_disk(notes):
    with notes.damaged():
        with notes.restoring() as expect:
            expect("runs on n0")
        with notes.restoring() as expect:
            expect("not replaced again")
            expect("you can use it")
            away = notes.usb.rename(notes.usb.with_name("away"))
            assert notes.run("cat /data/note; echo new >/data/note; sync") == "saved"
            expect("disk is not there")
        assert "mount its disk" in notes(*RESTORE, status=3)
        away.rename(notes.usb)
    assert "all data has arrived" in notes(*RESTORE)
    notes.usb.rename(away)
    assert notes.run("cd /data; md5sum -cs sum; cat note") == "new"
    away.rename(notes.usb)


def test_late_damage_has_a_way_back(notes):
    notes.run("echo former >/data/note; sync")
    with notes.damaged():
        assert "nothing was changed" in notes(*RESTORE, "--verify-first", status=5)
        (command,) = re.findall(r"go back to the former data: formation ([^;]+)", notes(*RESTORE, status=1))
        notes.run("setsid cat /data/large >/dev/null 2>&1 &")
        notes(*command.split(), "--yes")
    assert notes.run("cat /data/note") == "former"


def test_the_wait_for_a_single_volumes_data_does_not_time_out(notes):
    with notes.restoring("--volume", "data", "--wait-timeout", "40s") as expect:
        expect("opened volume")
        away = notes.usb.rename(notes.usb.with_name("away"))
        expect("its data:")
        time.sleep(50)
        away.rename(notes.usb)
        expect("all data has arrived")
    assert notes.run("cat /data/note") == "saved"
