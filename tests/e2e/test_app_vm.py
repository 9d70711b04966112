"""Two services of a Compose file run as containers in one VM, through updates, sleep, a snapshot, a move and a power cut."""

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

FORMFILE = """\
NAME site
FROM busybox
ENTRYPOINT ["sh", "-c", "echo $NAME >>/data/starts; echo started $NAME; exec httpd -f -p 80 -h /data"]
"""
COMPOSE = """\
x-service: &service {image: site, pull_policy: never, init: true, restart: always, volumes: [data:/data]}
services:
  db:
    <<: *service
    environment: {NAME: db}
    healthcheck: {test: wget -qO- http://127.0.0.1/starts, interval: 5s}
  web:
    <<: *service
    environment: {NAME: %s}
    ports: ["80"]
    post_start: [{command: [sh, -c, "echo after $$NAME >>/data/hooks"]}]
    pre_stop: [{command: [sh, -c, "echo before $$NAME >>/data/hooks"]}]
    depends_on: {db: {condition: service_healthy}}
volumes: {data: {}}
"""


class Shop:
    def __init__(self, cli: Commands, project: Path) -> None:
        self.cli, self._project = cli, project
        project.mkdir()
        (project / "Formfile").write_text(FORMFILE)
        cli("image", "build", str(project))

    def up(self, name: str) -> None:
        (self._project / "compose.yaml").write_text(COMPOSE % name)
        self.cli("up", "-f", str(self._project / "compose.yaml"))

    def starts(self) -> list[str]:
        """Return the services' starts through the published port; none if it does not respond."""
        status = self.cli.json("vm", "show", "shop-web")["status"]
        try:
            with urlopen(f"http://{status['address']}:{status['ports'][0][2]}/starts", timeout=30) as page:
                return page.read().decode().split()
        except OSError:
            return []

    def starts_from_db(self) -> list[str]:
        return self.cli("vm", "exec", "shop-web", "--", "wget", "-qO-", "http://db/starts").stdout.split()


@pytest.fixture
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    voters = tuple((f"n{index}", ("/ip4/127.0.0.1/tcp/0",)) for index in range(getattr(request, "param", 1)))
    with local_network(Draft("shop", voters)) as network:
        made = Shop(Commands(network), tmp_path / "shop")
        made.up("web")
        assert made.starts() == made.starts_from_db() == ["db", "web"]
        yield made


def test_services_change_alone_and_return_after_a_power_cut(shop: Shop) -> None:
    cli, network = shop.cli, shop.cli.network
    (process,) = hypervisors_of(cli.json("vm", "show", "shop--vm")["vm_id"])
    shop.up("web2")
    network.kill(network.nodes[0])
    network.start(network.nodes[0])
    network.wait_until_meshed()
    wait_for(lambda: cli("vm", "exec", "shop-web", "--", "sync", status=None).returncode == 0, what="web is adopted")
    assert shop.starts() == ["db", "web", "web2"]
    assert cli("vm", "logs", "shop-db").stdout.count("started") == 1
    assert cli("vm", "exec", "shop-db", "--", "cat", "/data/hooks").stdout == "after web\nbefore web\nafter web2\n"

    network.kill(network.nodes[0])
    os.kill(process, signal.SIGKILL)
    network.start(network.nodes[0])
    network.wait_until_meshed()
    wait_for(lambda: shop.starts()[3:] == ["db", "web2"], what="both are back", timeout_s=120)
    cli("vm", "stop", "shop-web")
    assert cli.json("vm", "show", "shop-web")["status"]["exit_status"] == 128 + signal.SIGTERM
    cli("down", "-p", "shop", "--yes")
    wait_for(lambda: not list(network.folder.glob("*/vms/containers/*")), what="nothing of the containers is left")


def test_each_service_shows_its_own_use(shop: Shop) -> None:
    """`top` and the dashboard show the figures of the list of VMs."""
    load = "head -c 40000000 /dev/zero >/dev/shm/large; setsid yes >/dev/null 2>&1 &"
    shop.cli("vm", "exec", "shop-web", "--", "sh", "-c", load)

    def is_shown() -> bool:
        listed = {vm["spec"]["name"]: vm["use"] for vm in shop.cli.network.nodes[0].client.rows("/v1/vms", "vms")}
        whole, web, db = (listed[name] for name in ("shop--vm", "shop-web", "shop-db"))
        return bool(whole and web and db) and (
            whole["memory_bytes"] > web["memory_bytes"] > 40_000_000 > 4 * db["memory_bytes"] > 0
            and web["cpu_percent"] > 2 * db["cpu_percent"]
        )

    wait_for(is_shown, what="the load is measured", timeout_s=60)
    assert re.search(r"web .* \d+% +(3[89]|4\d)\b", shop.cli("app", "show", "shop").stdout)


@pytest.mark.parametrize("shop", [2], indirect=True)
def test_sleep_a_move_and_a_snapshot_restart_nothing(shop: Shop) -> None:
    cli = shop.cli
    for wake in (shop.starts, shop.starts_from_db):
        cli("vm", "sleep", "shop-web")
        assert wake() == ["db", "web"]
    cli("vm", "migrate", "shop-web")
    wait_for(lambda: shop.starts() == ["db", "web"], what="the other node serves the port")
    cli("vm", "pause", "shop-web")
    cli("vm", "resume", "shop-web")
    cli("vm", "snapshot", "create", "shop--vm", "before")
    cli("vm", "exec", "shop-db", "--", "sh", "-c", "echo later >>/data/starts")
    cli("vm", "restore", "shop--vm", "before", "--yes")
    wait_for(lambda: shop.starts() == ["db", "web"], what="the snapshot is served")
