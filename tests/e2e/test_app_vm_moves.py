"""An app in one VM keeps its data through an update, a power cut, sleep, a move and a failover."""

import json
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from formation.cli.demo.local_network import end_processes_of, local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

PATIENCE_S = 180
APP_VM = "shop--vm"
# Each start has a new id, so a restart cannot go unnoticed.
SERVER = "START=$$(cat /proc/sys/kernel/random/uuid) exec httpd -f -h /site"
PAGES = {
    "web/cgi-bin/add": 'echo "$QUERY_STRING" >>/uploads/lines; wget -qO- "http://db/cgi-bin/add?$QUERY_STRING"',
    "web/cgi-bin/rows": "wget -qO- http://db/cgi-bin/rows",
    "web/cgi-bin/starts": 'echo "$START"; wget -qO- http://db/cgi-bin/start',
    "web/cgi-bin/worker": "wget -qO- http://worker/cgi-bin/report",
    "db/cgi-bin/add": 'echo "$QUERY_STRING" >>/data/rows; sync',
    "db/cgi-bin/rows": "cat /data/rows",
    "db/cgi-bin/start": 'echo "$START"',
    "worker/cgi-bin/report": 'echo "$EDITION"; cat /uploads/lines',
}


def service(name, volume, **keys):
    return {
        "image": "hello",
        "init": True,
        "entrypoint": ["sh", "-c", SERVER],
        "healthcheck": {"test": "nc 127.0.0.1 80 </dev/null", "interval": "5s"},
        "volumes": [f"./{name}:/site:ro", f"{volume}:/{volume}"],
        **keys,
    }


class Shop:
    """The app, and the lines that it has acknowledged. All requests enter through the web service's published port."""

    def __init__(self, network, folder):
        self.network, self.formation, self._file = network, Commands(network), folder / "compose.yaml"
        self._lines, self._edition, self._port = [], 0, 0
        for name, script in PAGES.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(f"#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\n{script}\n")
            (folder / name).chmod(0o755)
        self.formation("image", "build", str(ROOT / "examples" / "hello"))

    def deploy(self, **settings):
        """Deploy the next edition of the worker."""
        self._edition += 1
        services = {
            "db": service("db", "data"),
            "web": service("web", "uploads", ports=["80"], depends_on={"db": {"condition": "service_healthy"}}),
            "worker": service("worker", "uploads", environment={"EDITION": str(self._edition)}),
        }
        project = {"name": "shop", "services": services, "volumes": {"data": {}, "uploads": {}}}
        self._file.write_text(json.dumps(project | {"x-formation": settings}))
        self.formation("up", "-f", str(self._file), timeout_s=PATIENCE_S)

    def show(self, name):
        return self.formation.json("vm", "show", name, node=next(node for node in self.network.nodes if node.is_running))

    def home(self):
        name = self.show(APP_VM)["node"]
        return next(node for node in self.network.nodes if node.name == name)

    def get(self, page):
        with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/cgi-bin/{page}", timeout=60) as response:
            return response.read().decode().split()

    def _serves(self):
        web, *others = (self.show(f"shop-{name}") for name in ("web", "db", "worker"))
        if any(vm["phase"] != "running" for vm in (web, *others)):
            return False
        self._port = web["status"]["ports"][0][2]
        try:
            return len(self.get("starts")) == 2 and bool(self.get("worker"))
        except OSError:
            return False

    def add_and_check(self, line):
        """Wait for all services, write a line to both volumes, and check that they have every line."""
        wait_for(self._serves, what=f"the app serves requests: {line}", timeout_s=PATIENCE_S)
        self.get(f"add?{line}")
        self._lines.append(line)
        assert self.get("rows") == self._lines
        assert self.get("worker") == [str(self._edition), *self._lines]

    def cut_power(self):
        node, vm_id = self.home(), self.show(APP_VM)["vm_id"]
        self.network.kill(node)
        end_processes_of(node.folder)
        wait_for(lambda: not hypervisors_of(vm_id), what="the guest is gone")
        return node


def test_an_app_keeps_its_data_wherever_its_vm_goes(tmp_path):
    voters = tuple((name, ("/ip4/127.0.0.1/tcp/0",)) for name in ("n1", "n2", "n3"))
    with local_network(Draft("three", voters)) as network:
        shop = Shop(network, tmp_path)
        shop.deploy()
        shop.add_and_check("deployed")
        for step in (update_worker, restart_after_power_cut, sleep_and_wake, move, fail_over):
            step(shop)
            shop.add_and_check(step.__name__)


def update_worker(shop, **settings):
    """The other services neither restart nor lose a request."""
    starts, done = shop.get("starts"), threading.Event()

    def keep_asking():
        while not done.wait(0.3):
            assert shop.get("starts") == starts

    with ThreadPoolExecutor() as pool:
        asking = pool.submit(keep_asking)
        try:
            shop.deploy(**settings)
        finally:
            done.set()
        asking.result()
    assert shop.get("starts") == starts


def restart_after_power_cut(shop):
    shop.network.start(shop.cut_power())
    shop.network.wait_until_meshed()


def sleep_and_wake(shop):
    """One request wakes the web service and its database."""
    starts, vm_id = shop.get("starts"), shop.show(APP_VM)["vm_id"]
    shop.formation("vm", "update", "shop-web", "--sleep-after", "10s")
    wait_for(lambda: not hypervisors_of(vm_id), what="the idle app sleeps", timeout_s=PATIENCE_S)
    assert shop.get("starts") == starts
    shop.formation("vm", "update", "shop-web", "--sleep-after", "off")


def move(shop):
    starts, source = shop.get("starts"), shop.home()
    shop.formation("vm", "migrate", "shop-web")
    shop.add_and_check("arrived")
    assert shop.home() is not source
    assert shop.get("starts") == starts


def fail_over(shop):
    update_worker(shop, failover="30s", copy_every="10s")
    shop.formation("app", "backup", "shop")
    shop.cut_power()
    wait_for(lambda: hypervisors_of(shop.show(APP_VM)["vm_id"]), what="another node runs the app", timeout_s=PATIENCE_S)
