"""Real guests of services with their own VMs and no sizes use what they need, give it back, and cannot exhaust their node."""

import json
import re
import time
from pathlib import Path

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from formation.pack.guest.memory import KILL_LARGEST_PROGRAM, SPARED_STATUS
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

PATIENCE_S = 120
NOTICE_DELAY_S_MAX = 10
ONLY_LOGGED = "a kill by the guest's kernel is in the service's log, but not in its status"
# When told, its main process takes that many MiB, and then blocks on a full pipe.
SCRIPT = """
od -An -tx1 -N16 /dev/urandom >/dev/shm/first; httpd -h /tmp; cd /dev/shm; rm -f take full; mkfifo take full; read -r size <take
exec 3<>full; exec dd if=/dev/zero of=full bs=$${size}M count=1
"""
SERVICE = {
    "image": "hello",
    "entrypoint": ["sh", "-c", SCRIPT],
    "restart": "always",
    "tmpfs": ["/scratch:size=2g"],
    "x-formation": {"vm": "own"},
}


class App:
    def __init__(self, formation, name="shop"):
        self.formation, self.name = formation, name

    def run(self, service, script):
        return self.formation("exec", f"{self.name}-{service}", "--", "sh", "-c", script).stdout

    def shown(self, service):
        return self.formation.json("vm", "show", f"{self.name}-{service}")

    def pid(self, service):
        (pid,) = hypervisors_of(self.shown(service)["vm_id"])
        return pid

    def kill_count(self, service):
        return int(self.run(service, "grep oom_kill /proc/vmstat").split()[1])

    def node_kill_count(self):
        (node,) = self.formation.network.nodes
        return (node.folder / "node.log").read_text(errors="replace").count("vm.killed_for_memory")

    def run_away(self, size_mib, *, vm):
        """Let the hog allocate until it is killed, and check that nothing else in its VM is."""
        before = self.kill_count(vm)
        self.run("hog", f"echo {size_mib} >/dev/shm/take")
        wait_for(lambda: self.log("hog").count("ran out of memory") > before, what="a kill", timeout_s=PATIENCE_S)
        self.await_memory(vm, lambda mib: mib < 250, "its memory has returned")
        assert self.kill_count(vm) == before + 1

    def log(self, service):
        return self.formation("logs", f"{self.name}-{service}").stdout

    def await_memory(self, service, is_reached, what, *, timeout_s=PATIENCE_S):
        pid = self.pid(service)
        wait_for(lambda: is_reached(resident_mib(pid)), what=what, timeout_s=timeout_s)


def resident_mib(pid):
    return int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) // 1024


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    """Three services on a node that offers one vCPU and 1 GiB."""
    file = tmp_path_factory.mktemp("resources") / "compose.yaml"
    tenth = SERVICE | {"cpus": 0.1, "mem_limit": "256m"}
    file.write_text(json.dumps({"name": "shop", "services": {"hog": SERVICE, "other": SERVICE, "tenth": tenth}}))
    draft = Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))
    with local_network(draft, node_settings=("vcpus = 1", "memory_mib = 1024")) as network:
        formation = Commands(network)
        formation("image", "build", str(ROOT / "examples" / "hello"))
        formation("up", "-f", str(file))
        yield App(formation)


@pytest.fixture
def _scratch_is_emptied(app):
    yield
    app.run("other", "rm -f /scratch/kept")


def test_a_guest_sees_its_ceiling_and_a_limit_is_exact(app):
    assert 700 < int(app.run("hog", "awk '/^MemTotal/ { print $2 }' /proc/meminfo")) // 1024 <= 768
    assert app.run("tenth", "cat /run/formation/formation/cgroup/service/cpu.max").split() == ["10000", "100000"]
    assert app.formation.json("node", "list")[0]["promised"]["cpu_millis"] == 140
    assert '"cpu_millis":140' in app.formation("node", "list", "-o", "json").stdout.replace(" ", "")
    assert "as needed" in app.formation("vm", "show", "shop-hog").stdout


def test_the_runtime_takes_no_huge_page(app):
    assert app.run("other", "grep AnonHugePages /proc/meminfo").split()[1:] == ["0", "kB"]


def test_clones_of_one_template_start_with_different_randomness(app):
    assert len({app.run(name, "cat /dev/shm/first").strip() for name in ("hog", "other")} - {""}) == 2
    assert len(list(app.formation.network.nodes[0].folder.glob("vms/templates/*/base"))) == 2


@pytest.mark.deep("guests")
def test_an_unused_page_cache_returns_to_the_host(app):
    app.await_memory("other", lambda mib: mib < 150, "it is idle")
    idle_mib = resident_mib(app.pid("other"))
    app.run("other", "dd if=/dev/zero of=/file bs=1M count=150; sync")
    assert resident_mib(app.pid("other")) > idle_mib + 100
    # A guest begins after 30 s, and then returns half of its cache every 26 s.
    app.await_memory("other", lambda mib: mib < idle_mib + 35, "its cache has returned", timeout_s=2 * PATIENCE_S)
    assert app.run("other", "wc -c </file").strip() == str(150 << 20)


class MissingNoticeError(Exception):
    """The status does not tell of a kill."""


@pytest.mark.deep("guests")
@pytest.mark.xfail(strict=True, raises=MissingNoticeError, reason=ONLY_LOGGED)
def test_the_status_tells_of_a_kill_at_the_guests_own_ceiling(app):
    """The node has memory left, so only the guest's kernel can end the hog."""
    app.run_away(670, vm="hog")
    assert app.node_kill_count() == 0
    time.sleep(NOTICE_DELAY_S_MAX)
    if "killed" not in app.shown("hog")["reason"]:
        raise MissingNoticeError


@pytest.mark.parametrize(("other_mib", "hog_mib"), [(480, 580), pytest.param(540, 640, marks=pytest.mark.deep("guests"))])
@pytest.mark.usefixtures("_scratch_is_emptied")
def test_the_service_that_is_furthest_above_its_reservation_is_killed(app, other_mib, hog_mib):
    """The larger hog is at its ceiling, where the guest's own out-of-memory killer competes with the node."""
    app.run("other", f"dd if=/dev/zero of=/scratch/kept bs=1M count={other_mib}")
    pids = [app.pid(name) for name in ("hog", "other", "tenth")]
    app.run("tenth", "dd if=/dev/zero of=/scratch/kept bs=1M count=150")
    node_kills_before = app.node_kill_count()
    app.run_away(hog_mib, vm="hog")
    assert [app.pid(name) for name in ("hog", "other", "tenth")] == pids
    assert not app.shown("other")["reason"], app.formation.logs()
    if hog_mib == 640 and app.node_kill_count() == node_kills_before:
        pytest.xfail(ONLY_LOGGED)
    wait_for(lambda: "its largest process was killed" in app.shown("hog")["reason"], what="the status tells of it")
    wait_for(lambda: "shop-hog was killed" in app.formation("status").stderr, what="the problem is listed")


@pytest.mark.deep("guests")
def test_a_cache_also_returns_from_memory_that_heavy_use_has_fragmented(app):
    """This follows the kill, so the guest may drop the cache while it is being written."""
    app.await_memory("other", lambda mib: mib < 150, "it is idle")
    idle_mib = resident_mib(app.pid("other"))
    app.run("other", "dd if=/dev/zero of=/second bs=1M count=150; sync")
    app.await_memory("other", lambda mib: mib < idle_mib + 35, "its cache has returned")


@pytest.mark.deep("apps")
@pytest.mark.usefixtures("_scratch_is_emptied")
def test_a_runaway_container_without_a_limit_is_killed_alone(app, tmp_path):
    """First the guest runs out of memory, and then the node."""
    service, store, file = SERVICE | {"x-formation": {}}, App(app.formation, "store"), tmp_path / "compose.yaml"
    file.write_text(json.dumps({"name": "store", "services": {"hog": service, "db": service}}))
    # The app VM needs its reservation.
    app.formation("vm", "delete", "shop-hog", "--yes")
    app.await_memory("other", lambda mib: mib < 200, "the node has room")
    app.formation("up", "-f", str(file))
    first = store.run("db", "echo 20 >/dev/shm/take; cat /dev/shm/first")
    store.run_away(670, vm="-vm")
    # This is the request of a node that has measured just before that kill.
    app.formation("exec", "store--vm", "--", *KILL_LARGEST_PROGRAM, "600", status=SPARED_STATUS)

    app.run("other", "dd if=/dev/zero of=/scratch/kept bs=1M count=340")
    app.run("tenth", "[ -e /scratch/kept ] || dd if=/dev/zero of=/scratch/kept bs=1M count=150")
    store.run_away(520, vm="-vm")
    wait_for(lambda: "its largest process was killed" in store.shown("-vm")["reason"], what="the status tells of it")
    assert (store.kill_count("-vm"), store.run("db", "cat /dev/shm/first"), store.shown("db")["reason"]) == (2, first, "")


@pytest.mark.deep("apps")
@pytest.mark.timeout(1800)
def test_among_thirty_services_one_takes_much_memory_and_another_much_disk(tmp_path):
    services = {f"s{number}": SERVICE | {"volumes": [f"data{number}:/data"]} for number in range(30)}
    file = tmp_path / "compose.yaml"
    file.write_text(
        json.dumps({"name": "shop", "services": services, "volumes": {f"data{number}": {} for number in range(30)}})
    )
    # What a host with two cores and 8 GiB offers by default.
    with local_network(
        Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),)), node_settings=("vcpus = 4", "memory_mib = 7168")
    ) as network:
        app = App(Commands(network))
        app.formation("image", "build", str(ROOT / "examples" / "hello"))
        app.formation("up", "-f", str(file), timeout_s=900)
        pids = [app.pid(name) for name in services]
        app.run("s0", "echo 1536 >/dev/shm/take")
        write = ("exec", "shop-s1", "--", "dd", "if=/dev/zero", "of=/data/file", "bs=1M", "count=10240", "conv=fsync")
        app.formation(*write, timeout_s=900)
        assert app.run("s1", "stat -c %s /data/file").strip() == str(10 << 30)
        assert resident_mib(pids[0]) > 1536
        assert sum(map(resident_mib, pids)) < 7168
        assert [app.pid(name) for name in services] == pids
        assert {(vm["phase"], vm["reason"]) for vm in app.formation.json("ps")} == {("running", "")}


@pytest.mark.deep("apps")
def test_the_containers_of_an_app_vm_take_more_than_one_ceiling_together(tmp_path):
    file, container = tmp_path / "compose.yaml", SERVICE | {"tmpfs": ["/scratch:size=3g"], "x-formation": {}}
    file.write_text(json.dumps({"name": "shop", "services": {"a": container, "b": container}}))
    with local_network(Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),)), node_settings=("memory_mib = 8192",)) as network:
        app = App(Commands(network))
        app.formation("image", "build", str(ROOT / "examples" / "hello"))
        app.formation("up", "-f", str(file))
        for name in "ab":
            app.run(name, "dd if=/dev/zero of=/scratch/kept bs=1M count=2100")
        assert [int(app.run(name, "stat -c %s /scratch/kept")) for name in "ab"] == [2100 << 20] * 2
        assert {(vm["phase"], vm["reason"]) for vm in app.formation.json("ps")} == {("running", "")}
