"""An app with PostgreSQL on one machine is backed up to a real S3 server, and comes back on a new machine."""

import os
import re
import shutil
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from bench.macro.s3_server import CREDENTIALS, SECRET, s3_server
from formation.backup.target.history import NEWEST_COUNT
from formation.cli.demo.machines import Machines
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import Commands
from tests.e2e.test_compose import NEEDS_BUILDERS, NEEDS_REGISTRY, PATIENCE_S, Notes, builder_environment
from tests.target_servers import Relay

pytestmark = [
    pytest.mark.deep("backups"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(2400),
    NEEDS_REGISTRY,
    NEEDS_BUILDERS,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("weed"), reason="needs root and SeaweedFS"),
]

KILL_COUNT = 10


def kill_during_backup(machines, notes, relay, amount, weigh):
    """Kill the node once the weights of what it has sent reach `amount`. Return whether they did."""
    (node,) = machines.cluster.nodes

    def watch(data):
        nonlocal amount
        if (amount := amount - weigh(data)) <= 0:
            node.process.kill()

    relay.watch = watch
    status = notes.formation("app", "backup", "notes", status=None, timeout_s=PATIENCE_S).returncode
    relay.watch = lambda _: None
    if amount > 0:
        assert status == 0, notes.formation.logs()
        return False
    node.process.wait()
    machines.cluster.start(node)
    machines.wait_joined(node, is_voter=True)
    notes.formation("backup", "target", "check", "--quick", timeout_s=PATIENCE_S)
    return True


def requests_from_first_deletion():
    methods = []

    def weigh(data):
        methods.extend(found := re.findall(rb"\A(DELETE|GET|PUT) /", data))
        return len(found) * (b"DELETE" in methods)

    return weigh


def change(notes, size_mib):
    assert notes.store() == "stored"
    fill = f"head -c {size_mib}M /dev/urandom >/var/lib/postgresql/data/filler; sync"
    notes.formation("vm", "exec", "notes-db", "--", "sh", "-c", fill)


def test_the_app_returns_from_s3_although_uploads_and_pruning_were_killed(tmp_path):
    directory, rng = Path(shutil.copytree(Path(__file__).with_name("notes_app"), tmp_path / "project")), Random(1)
    (directory / "formation.yaml").write_text("services: {}\n")
    with s3_server(tmp_path / "s3") as port, closing(Relay(port)) as relay:
        location = f"s3:http://127.0.0.1:{relay.server_address[1]}/home/backups"
        with hub_mirror(tmp_path / "registry", "postgres:15", "python:3.11-slim") as registry:
            mirrors = f'registry_mirrors = ["docker.io={registry.host}", "docker.io=none"]'
            env = builder_environment(tmp_path / "builder", registry.host) | {"BUILDAH_LAYERS": "false"} | CREDENTIALS
            with closing(Machines(node_settings=(mirrors,))) as old:
                node = old.found("home", "attic")
                notes = Notes(formation := Commands(old.cluster, env), directory, 0)
                notes.ingress_port = notes.port
                notes.choose("first")
                notes.compose("up")
                notes.wait_for_all_notes()
                formation("key", "backup", str(tmp_path / "words.txt"))
                wrong = Commands(old.cluster, CREDENTIALS | {"AWS_SECRET_ACCESS_KEY": "wrong"})
                assert "SignatureDoesNotMatch" in wrong("backup", "target", "add", "cloud", location, status=None).stderr
                formation(
                    "backup",
                    "target",
                    "add",
                    "cloud",
                    location,
                    "--keep-hourly=0",
                    "--keep-daily=0",
                    "--keep-monthly=0",
                )
                formation("app", "backup", "notes", timeout_s=PATIENCE_S)
                for _ in range(KILL_COUNT):
                    change(notes, 20)
                    assert kill_during_backup(old, notes, relay, rng.randrange(1, 20 << 20), len)
                kill_count = 0
                for _ in range(NEWEST_COUNT + 4 * KILL_COUNT):
                    change(notes, 2)
                    kill_count += kill_during_backup(old, notes, relay, rng.randint(1, 4), requests_from_first_deletion())
                    if kill_count == KILL_COUNT:
                        break
                assert kill_count == KILL_COUNT
                formation("backup", "target", "check", timeout_s=PATIENCE_S)
                assert (
                    SECRET
                    not in (node.folder / "node.log").read_text() + formation("backup", "target", "list", "-o", "json").stdout
                )
        # The machine, its images and the registry are gone. The last thing that it did was an interrupted pruning.
        with closing(Machines(node_settings=('registry_mirrors = ["docker.io=none"]',))) as new:
            new.found("again", "cellar", options=("--key", str(tmp_path / "words.txt")))
            notes.formation = Commands(new.cluster, env)
            notes.formation("app", "restore", "notes", "--from", location, timeout_s=PATIENCE_S)
            notes.wait_for_all_notes()
            assert len(notes.stored) > 2 * KILL_COUNT
            assert "nothing has changed" in notes.compose("up").stdout
