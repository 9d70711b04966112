"""The names, addresses and ports of an app VM's containers through updates, a killed node, a sleep and a migration."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from formation.net.linux.namespace import open_socket
from tests.e2e.as_user import USER
from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.lab_cluster import START_TIMEOUT_S, LabCluster, lab_cluster
from tests.e2e.test_published_ports import (
    CLIENT,
    FIRST,
    LOCAL_PORT,
    SECOND,
    SECOND_PORT,
    TCP_PORT,
    UDP_PORT,
    ask,
    expect_outbound_udp,
    expect_served,
)
from tests.unit.net.guests import run

pytestmark = [
    pytest.mark.deep("network"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="creates network namespaces"),
]
with_and_without_mesh = pytest.mark.parametrize("mesh", ["auto", "off"])

PROXY_PORT, PATIENCE_S = 8090, 60
FORMFILE = 'NAME echo\nFROM busybox\nMEMORY 192\nCOPY server /server\nEXPOSE 80\nENTRYPOINT ["/server"]\n'
# It binds to its hostname, and responds with what the service in the query has responded.
PROXY = r"""
mkdir -p /www/cgi-bin; printf '#!/bin/sh\necho; nc "$$QUERY_STRING" 80' >/www/cgi-bin/ask; chmod +x /www/cgi-bin/ask
exec httpd -f -h /www -p "$$(hostname -i):8000"
"""


class Shop:
    """An app in which `web` and `db` have no common network, and `proxy` uses the namespace of `api`."""

    def __init__(self, cluster: LabCluster, directory: Path) -> None:
        self.cluster, self.formation, self.file = cluster, Commands(cluster.network), directory / "compose.yaml"
        self.options = {"vm": "shared", "only_on": ["n1"]}
        self.networks = {"front": {}, "back": {}}
        self.services = {
            "web": {"networks": ["front"], "ports": [f"{TCP_PORT}:80", f"{UDP_PORT}:5300/udp"]},
            "api": {"networks": ["front", "back"], "ports": [f"{PROXY_PORT}:8000"]},
            "db": {"networks": {"back": {"aliases": ["sql"]}}},
            "proxy": {"network_mode": "service:api", "entrypoint": ["sh", "-c", PROXY]},
        }

    def up(self) -> None:
        services = {name: {"image": "echo", "init": True} | each for name, each in self.services.items()}
        document = {"name": "shop", "x-formation": self.options, "services": services, "networks": self.networks}
        self.file.write_text(json.dumps(document))
        self.formation("up", "-f", str(self.file), timeout_s=2 * PATIENCE_S)

    def sh(self, vm: str, script: str) -> str:
        result = self.formation("vm", "exec", vm, "--", "sh", "-c", f"{script} 2>&1", status=None)
        assert "error" not in result.stderr.lower(), result.stderr
        return result.stdout.strip()

    def seen_by(self, target: str, *, source: str) -> str:
        return self.sh(source, f"nc -w 3 {target} 80").removeprefix("::ffff:")

    def fetch(self, host: str, port: int, request: str = "") -> str:
        """Return the last line of the response to a single attempt."""
        with open_socket(self.cluster.client, socket.AF_INET, socket.SOCK_STREAM) as client, client.makefile() as response:
            client.settimeout(PATIENCE_S)
            client.connect((host, port))
            client.sendall(request.encode())
            return response.read().strip().rpartition("\n")[2].removeprefix("::ffff:")

    def through_proxy(self, host: str, name: str) -> str:
        return self.fetch(host, PROXY_PORT, f"GET /cgi-bin/ask?{name} HTTP/1.0\r\nHost: shop.example\r\n\r\n")

    def record(self, name: str) -> dict:
        return next(row for row in self.cluster.network.nodes[0].client.rows("/v1/vms", "vms") if row["spec"]["name"] == name)

    @contextmanager
    def losing_no_request(self, request, expected: str) -> Iterator[None]:
        done = threading.Event()

        def repeat() -> None:
            while not done.wait(0.2):
                assert request() == expected

        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(repeat)
            try:
                yield
            finally:
                done.set()
        result.result()


@contextmanager
def built_shop(
    directory: Path, *, mesh: str, node_count: int, is_rootless: bool = False, settings: tuple[str, ...] = ()
) -> Iterator[Shop]:
    subprocess.run(("musl-gcc", "-static", "-o", directory / "server", Path(__file__).with_name("echo_server.c")), check=True)
    (directory / "Formfile").write_text(FORMFILE)
    by_node = dict.fromkeys(("n1", "n2"), (f'mesh = "{mesh}"', *settings))
    with lab_cluster(node_count, settings=by_node, is_rootless=is_rootless) as cluster:
        shop = Shop(cluster, directory)
        shop.formation("image", "build", str(directory))
        yield shop


def check_outbound(shop: Shop) -> None:
    """A container reaches the internet, but not its node's own address."""
    for namespace, address, is_allowed in ((shop.cluster.client, CLIENT, True), (shop.cluster.hosts[0], FIRST, False)):
        with open_socket(namespace, socket.AF_INET, socket.SOCK_STREAM) as server:
            server.listen()
            output = shop.sh("shop-db", f"nc -w 3 {address} {server.getsockname()[1]} -e true")
            assert (output == "") == is_allowed, output


@with_and_without_mesh
def test_containers_keep_their_names_and_ports_through_changes(tmp_path: Path, mesh: str) -> None:
    with built_shop(tmp_path, mesh=mesh, node_count=1) as shop:
        shop.up()
        formation, network, client, (host,) = shop.formation, shop.cluster.network, shop.cluster.client, shop.cluster.hosts
        web, api, db = (shop.sh(f"shop-{name}", "hostname -i") for name in ("web", "api", "db"))
        processes = hypervisors_of(shop.record("shop--vm")["vm_id"])
        expect_served(client, FIRST, seen=CLIENT)
        expect_outbound_udp(client, FIRST)
        assert (f"udp . {UDP_PORT}" in run(host, "nft", "list ruleset").stdout) == (mesh == "auto")
        check_outbound(shop)
        assert {shop.through_proxy(FIRST, name) for name in ("db", "sql", "shop-db", "web", "proxy")} == {api}
        assert "bad address" in shop.seen_by("db", source="shop-web")
        assert "timed out" in shop.seen_by(db, source="shop-web")
        assert "listens on port 80/tcp" in formation("net", "why", "shop-api", "db").stdout
        formation("net", "why", "shop-web", "shop-db", status=1)

        with shop.losing_no_request(lambda: shop.fetch(FIRST, TCP_PORT), CLIENT):
            (front,) = shop.record("shop-web")["spec"]["networks"]
            formation("net", "attach", "shop-db", front, "--alias", "store")
            wait_for(lambda: shop.seen_by("store", source="shop-web") == web, what="web reaches db by its new alias")
            shop.services["db"]["ports"] = [f"{SECOND_PORT}:80", f"127.0.0.1:{LOCAL_PORT}:80"]
            shop.up()
            assert shop.fetch(FIRST, SECOND_PORT) == CLIENT
            assert ask(host, "127.0.0.1", port=LOCAL_PORT)
            formation("vm", "restart", "shop-api")
            assert shop.through_proxy(FIRST, db) == shop.through_proxy(FIRST, "proxy") == api

            network.kill(network.nodes[0])
            assert shop.through_proxy(FIRST, "db") == api
            network.start(network.nodes[0])
            network.wait_until_meshed(timeout_s=START_TIMEOUT_S)
            formation("vm", "stop", "shop-db")
            wait_for(lambda: f":{SECOND_PORT} " not in run(host, "ss", "-ltn").stdout, what="the stopped service's port closes")
        assert hypervisors_of(shop.record("shop--vm")["vm_id"]) == processes


@with_and_without_mesh
def test_containers_are_reached_after_a_sleep_and_a_migration(tmp_path: Path, mesh: str) -> None:
    with built_shop(tmp_path, mesh=mesh, node_count=2) as shop:
        del shop.options["only_on"]
        shop.services["talker"] = {"networks": ["back"], "entrypoint": ["sh", "-c", "ping -q db & exec /server"]}
        shop.up()
        formation, client, api = shop.formation, shop.cluster.client, shop.sh("shop-api", "hostname -i")
        old = shop.record("shop-web")["status"]["address"]
        new, target = (SECOND, "n2") if old == FIRST else (FIRST, "n1")
        formation("vm", "move", "shop-web", "--to", target)
        assert shop.record("shop-web")["status"]["address"] == new
        assert shop.fetch(new, TCP_PORT) == CLIENT
        expect_served(client, new, seen=CLIENT)
        assert shop.through_proxy(new, "db") == api
        assert "live-migrated" in shop.record("shop--vm")["status"]["reason"]

        formation("vm", "update", "shop--vm", "--sleep-after", "10s")
        wait_for(lambda: shop.record("shop--vm")["status"]["is_asleep"], what="the app sleeps, although its services talk")
        assert shop.through_proxy(new, "db") == api
        wait_for(lambda: shop.record("shop--vm")["status"]["is_asleep"], what="the app sleeps again")
        assert shop.fetch(new, TCP_PORT) == CLIENT
        expect_served(client, new, seen=CLIENT)


@with_and_without_mesh
def test_an_app_runs_on_a_node_without_root(tmp_path: Path, mesh: str) -> None:
    """The servers do not set SO_REUSEADDR, and must bind again in namespaces that have their closed connections."""
    with built_shop(tmp_path, mesh=mesh, node_count=1, is_rootless=True) as shop:
        shop.services["db"]["restart"] = "always"
        shop.up()
        api, vm_id = shop.sh("shop-api", "hostname -i"), shop.record("shop--vm")["vm_id"]
        (process,) = hypervisors_of(vm_id)
        assert os.stat(f"/proc/{process}").st_uid == USER
        expect_served(shop.cluster.client, FIRST, seen=CLIENT)
        check_outbound(shop)
        assert {shop.through_proxy(FIRST, name) for name in ("db", "sql", "shop-db", "web", "api")} == {api}
        assert "timed out" in shop.seen_by(shop.sh("shop-db", "hostname -i"), source="shop-web")

        with shop.losing_no_request(lambda: shop.fetch(FIRST, TCP_PORT), CLIENT):
            shop.sh("shop-db", "killall server")
            shop.formation("vm", "restart", "shop-api")
            wait_for(lambda: shop.through_proxy(FIRST, "db") == shop.through_proxy(FIRST, "api") == api, what="both listen")
            shop.services["db"] |= {"environment": {"VERSION": "2"}, "ports": [f"{SECOND_PORT}:80"]}
            shop.up()
        assert (shop.fetch(FIRST, SECOND_PORT), shop.through_proxy(FIRST, "db")) == (CLIENT, api)
        assert list(hypervisors_of(vm_id)) == [process]

        shop.formation("vm", "update", "shop--vm", "--sleep-after", "5s")
        wait_for(lambda: shop.record("shop--vm")["status"]["is_asleep"], what="the app sleeps")
        assert shop.fetch(FIRST, TCP_PORT) == CLIENT


@pytest.mark.parametrize("vm", ["shared", "own"])
def test_a_server_on_one_address_of_its_service_serves_the_other_too(tmp_path: Path, vm: str) -> None:
    """Some servers bind their first interface, and others their hostname. One on the loopback address stays private."""
    script = """
        first=$$(ip -4 -o addr show eth0 | grep -o '10[.][.0-9]*' | head -1); mkdir -p /www; echo $$first >/www/index.html
        httpd -h /www -p $$first:81; httpd -h /www -p $$(hostname -i):82; httpd -h /www -p 127.0.0.1:83
        export ADDRESS=$$first; /server ipv4; exec /server
    """
    with built_shop(tmp_path, mesh="auto", node_count=1) as shop:
        db = {"entrypoint": ["sh", "-c", script], "ports": [f"127.0.0.1:{LOCAL_PORT}:82"], "x-formation": {"vm": vm}}
        shop.services = {"web": {}, "db": db}
        shop.up()
        first = shop.sh("shop-db", "cat /www/index.html")
        assert first.startswith("10.0.2.")
        hosts = ("db", first) if vm == "shared" else ("db",)
        for host in hosts:
            assert shop.sh("shop-web", f"wget -qO- {host}:81 {host}:82").split() == [first, first]
            assert "refused" in shop.sh("shop-web", f"wget -qO- {host}:83")
        assert "listens on port 81/tcp" in shop.formation("net", "why", "shop-web", "shop-db", "81").stdout
        with open_socket(shop.cluster.hosts[0], socket.AF_INET, socket.SOCK_STREAM) as client, client.makefile() as response:
            client.settimeout(PATIENCE_S)
            client.connect(("127.0.0.1", LOCAL_PORT))
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert response.read().split()[-1] == first

        answer = f"{shop.sh('shop-web', 'hostname -i')} 1"
        assert shop.sh("shop-web", "/server ask db") == answer
        assert all(shop.sh("shop-web", f"/server ask {host}") for host in hosts)
        # The next server binds long after the service became ready, and with an IPv6 socket, as Java does.
        shop.sh("shop-db", "killall server")
        wait_for(lambda: shop.sh("shop-web", "/server ask db") == f"::ffff:{answer}", what="the new socket is served")


def test_the_mesh_treats_each_container_as_a_vm(tmp_path: Path) -> None:
    """That holds for another node's VM, for rules about single ports, for the ingress, and for a stand-in."""
    with built_shop(tmp_path, mesh="auto", node_count=2) as shop:
        shop.options = {"require": {"node": "n2"}}
        shop.services["proxy"] = {"networks": ["back"], "entrypoint": ["sh", "-c", PROXY], "expose": [8000]}
        shop.services["proxy"]["x-formation"] = {"hostname": "shop.example", "port": 8000}
        del shop.services["api"]
        shop.up()
        formation, (back,) = shop.formation, shop.record("shop-db")["spec"]["networks"]
        formation("vm", "create", "echo", "other", "--no-publish", "--network", back, "--require", "node=n1")
        other, web, proxy = (shop.sh(name, "hostname -i") for name in ("other", "shop-web", "shop-proxy"))

        def through_ingress(name: str = "db") -> str:
            return shop.fetch(FIRST, 80, f"GET /cgi-bin/ask?{name} HTTP/1.0\r\nHost: shop.example\r\n\r\n")

        assert shop.seen_by("other", source="shop-proxy") == proxy
        assert shop.seen_by("sql", source="other") == other
        assert shop.seen_by(shop.record("shop-db")["mesh_address"], source="other") == shop.record("other")["mesh_address"]
        assert "timed out" in shop.seen_by(web, source="other")
        assert through_ingress("other") == proxy
        with shop.losing_no_request(through_ingress, proxy):
            shop.services["db"]["environment"] = {"VERSION": "2"}
            shop.up()

        formation("net", "deny", "shop-db", "all")
        wait_for(lambda: "timed out" in shop.seen_by("db", source="shop-proxy"), what="the rule applies inside the app VM")
        formation("net", "allow", "shop-db", "80")
        wait_for(lambda: shop.seen_by("db", source="shop-proxy") == proxy, what="one port is open again")

        wait_for(lambda: not formation("vm", "sleep", "shop-db", status=None).returncode, what="the app sleeps")
        assert shop.sh("other", "nc db 80").endswith(other)
