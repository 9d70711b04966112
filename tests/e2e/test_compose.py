"""A Compose project with PostgreSQL, a migration and a multi-stage Dockerfile runs unchanged on three nodes.

The tests follow one another, as the life of an app does. The first node is the ingress, and the database runs on another.
"""

import http.client
import os
import shutil
import signal
import threading
from collections import Counter
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path

import pytest

from formation.cli.demo.local_network import LocalCluster
from formation.core.manifest import Draft
from tests.chaos.users import copies_seen_by
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import Commands, hypervisors_of, paths_under, wait_for
from tests.unit.client.images.private_builder import NEEDS_BUILDERS, builder_environment
from tests.unit.net.ingress.world import free_port
from tests.unit.pack.container_images import NEEDS_REGISTRY

pytestmark = [
    pytest.mark.deep("apps"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1500),
    NEEDS_REGISTRY,
    NEEDS_BUILDERS,
    pytest.mark.skipif(os.geteuid() != 0, reason="the mesh may need root"),
]

HOST = "notes.example.org"
PASSWORD = "canary-of-the-password"
PATIENCE_S = 600
# Leaves the emulated guests enough CPU to boot.
REQUEST_PAUSE_S = 0.2
OVERRIDE = f"""\
x-formation: {{vm: own}}
services:
  web:
    x-formation: {{hostname: {HOST}, only_on: [n1], failover: "off"}}
  db:
    x-formation: {{only_on: [n2, n3], failover: 30s, copy_every: 10s}}
"""


class Notes:
    """The project's directory, its cluster, and the notes that it has acknowledged."""

    def __init__(self, formation, directory, ingress_port):
        self.formation, self.directory, self.ingress_port = formation, directory, ingress_port
        self.network, self.port = formation.network, free_port()
        self.stored, self._numbers = [], count(100)

    def compose(self, *arguments, status=0):
        return self.formation(
            *arguments,
            "-f",
            str(self.directory / "compose.yaml"),
            "-f",
            str(self.directory / "formation.yaml"),
            status=status,
            timeout_s=PATIENCE_S,
        )

    def choose(self, edition):
        (self.directory / ".env").write_text(f"PASSWORD={PASSWORD}\nPORT={self.port}\nEDITION={edition}\n")

    def vms(self):
        return {vm["spec"]["name"]: vm for vm in self.network.nodes[0].client.rows("/v1/vms", "vms")}

    def request(self, method, path, port=None):
        """Return the response's body, or what went wrong."""
        with closing(http.client.HTTPConnection("127.0.0.1", port or self.ingress_port, timeout=120)) as connection:
            try:
                connection.request(method, path, headers={"Host": HOST})
                response = connection.getresponse()
                return response.read().decode() if response.status == 200 else f"status {response.status}"
            except (OSError, http.client.HTTPException) as exc:
                return type(exc).__name__

    def store(self):
        line = str(next(self._numbers))
        if (result := self.request("POST", f"/{line}")) == "stored":
            self.stored.append(line)
        return result

    def wait_for_all_notes(self):
        wait_for(lambda: self.request("GET", "/").split() == self.stored, what="all notes are served", timeout_s=PATIENCE_S)

    def kill_guests(self, *vms):
        for vm in vms:
            for pid in hypervisors_of(vm["vm_id"]):
                os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not any(hypervisors_of(vm["vm_id"]) for vm in vms), what="the guests are gone")


@contextmanager
def under_load(notes):
    """Read and write through the ingress, and count the responses."""
    is_over, results = threading.Event(), []

    def visit(request, pause_s):
        is_last = False
        while not is_last:
            is_last = is_over.wait(pause_s)
            results.append(request())

    readers = [(lambda: notes.request("GET", "/edition"), REQUEST_PAUSE_S)] * 2
    visitors = [threading.Thread(target=visit, args=each) for each in (*readers, (notes.store, 10 * REQUEST_PAUSE_S))]
    for visitor in visitors:
        visitor.start()
    counts = Counter()
    try:
        yield counts
    finally:
        is_over.set()
        for visitor in visitors:
            visitor.join()
    counts.update(results)
    print(f"responses: {dict(counts)}")


@pytest.fixture(scope="module")
def notes(tmp_path_factory):
    folder, ingress_port = tmp_path_factory.mktemp("compose"), free_port()
    directory = Path(shutil.copytree(Path(__file__).with_name("notes_app"), folder / "project"))
    (directory / "formation.yaml").write_text(OVERRIDE)
    draft = Draft("three", tuple((name, ("/ip4/127.0.0.1/tcp/0",)) for name in ("n1", "n2", "n3")))
    with hub_mirror(folder / "registry", "postgres:15", "python:3.11-slim") as registry:
        mirrors = f'registry_mirrors = ["docker.io={registry.host}", "docker.io=none"]'
        with closing(LocalCluster.found(draft, node_settings=(mirrors,))) as network:
            with (network.nodes[0].folder / "config.toml").open("a") as config:
                config.write(f'roles = ["ingress"]\ningress_http = {ingress_port}\ningress_https = 0\ningress_proof = "off"\n')
            for node in network.nodes:
                network.start(node)
            network.wait_until_meshed()
            # The builder would copy the whole root to cache each step.
            env = builder_environment(folder / "builder", registry.host) | {"BUILDAH_LAYERS": "false"}
            made = Notes(Commands(network, env), directory, ingress_port)
            made.choose("first")
            planned = made.compose("plan")
            assert made.vms() == {}
            started = made.compose("up")
            made.printed = planned.stdout + planned.stderr + started.stdout + started.stderr
            yield made


def test_up_serves_the_app_and_keeps_the_database_private(notes):
    assert HOST in notes.printed
    assert f":{notes.port}" in notes.printed
    assert notes.request("GET", "/edition", notes.port) == "first"
    assert notes.store() == "stored"
    assert "migrated" in notes.formation("app", "logs", "notes", "migrate").stdout
    database = notes.vms()["notes-db"]
    assert not database["spec"]["publish"]
    assert not database["status"]["ports"]


def test_a_second_up_changes_nothing(notes):
    def snapshot():
        return {name: (vm["spec"], hypervisors_of(vm["vm_id"])) for name, vm in notes.vms().items()}

    before = snapshot()
    notes.compose("up")
    assert snapshot() == before
    assert len(notes.formation.json("app", "history", "notes")) == 1


def test_an_update_loses_no_request_and_a_broken_release_is_reverted(notes):
    with under_load(notes) as responses:
        wait_for(lambda: len(notes.stored) > 1, what="the load has begun")
        notes.choose("second")
        notes.compose("up")
        notes.choose("broken")
        failed = notes.compose("up", status=1)
    assert responses.keys() == {"first", "second", "stored"}
    assert "this edition cannot start" in failed.stdout + failed.stderr
    assert notes.request("GET", "/edition", notes.port) == "second"
    assert notes.vms().keys() == {"notes-db", "notes-migrate", "notes-web"}
    notes.choose("second")
    notes.wait_for_all_notes()


def test_the_app_survives_the_destruction_of_the_databases_machine(notes):
    database, first = notes.vms()["notes-db"], notes.network.nodes[0]
    notes.formation("backup", "create", "notes-db", timeout_s=PATIENCE_S)
    assert any(of == database["vm_id"] for of, _, _ in copies_seen_by(first))
    home = next(node for node in notes.network.nodes if node.name == database["node"])
    notes.network.kill(home)
    notes.kill_guests(database)
    shutil.rmtree(home.folder / "vms")
    notes.wait_for_all_notes()
    assert notes.vms()["notes-db"]["node"] != home.name
    assert notes.store() == "stored"
    notes.network.start(home)
    notes.network.wait_until_meshed()


def test_it_starts_in_order_after_a_power_cut(notes):
    vms, (first, *others) = notes.vms().values(), notes.network.nodes
    for node in notes.network.nodes:
        notes.network.kill(node)
    notes.kill_guests(*vms)
    notes.network.start(first)
    wait_for(lambda: "waiting for notes-db" in notes.vms()["notes-web"]["reason"], what="web waits", timeout_s=PATIENCE_S)
    assert not hypervisors_of(notes.vms()["notes-web"]["vm_id"])
    for node in others:
        notes.network.start(node)
    notes.wait_for_all_notes()
    log = notes.formation("logs", "notes-web").stdout
    last_boot = log.rpartition("press Enter")[2]
    assert "serving" in last_boot
    assert "Traceback" not in last_boot
    # The traceback of a start without the database. Requests that failed while its machine was lost leave others.
    assert "in <module>" not in log
    assert notes.vms()["notes-migrate"]["status"]["exit_status"] == 0


def test_nothing_private_is_replicated_or_logged(notes):
    assert "canary-of" not in notes.printed
    for node in notes.network.nodes:
        contents = {}
        # A running node could move its state from a file that is still to be read into one that already was.
        node.process.send_signal(signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, node.process.pid, os.WSTOPPED)
            for path in paths_under(node.folder):
                if path.relative_to(node.folder).parts[0] != "vms" and "images" not in path.parts and path.is_file():
                    contents[path] = path.read_bytes()
        finally:
            node.process.send_signal(signal.SIGCONT)
        # The search does see the replicated state.
        assert [path for path, content in contents.items() if b"notes-migrate" in content], node.name
        assert [path for path, content in contents.items() if b"canary-of" in content] == []


def test_down_keeps_the_data(notes):
    notes.compose("down")
    assert notes.vms() == {}
    (volume,) = notes.formation.json("volume", "list")
    assert volume["state"] == "detached"
    notes.compose("down", "--volumes", "--yes")
    wait_for(lambda: notes.formation.json("volume", "list") == [], what="the volume is deleted")
