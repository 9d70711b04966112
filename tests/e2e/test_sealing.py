"""What sealed clones, services in internal networks, and apps behind a closed gate reach, and what reaches them."""

from __future__ import annotations

import json
import os
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

import formation.client
from formation.apps.engine.gate import await_closed_gate, await_open_gate
from formation.apps.engine.http_status import AnswerKind, HttpAnswer, probe_http
from formation.apps.engine.session import AppSession
from formation.client.keystore import Signer
from formation.core.crypto.keys import KeyPair
from formation.core.event.workflows import WorkflowEnded, WorkflowSaved, WorkflowStarted
from formation.core.model.workload.workflow import Scope, update_name
from formation.net.host.resolver import machine_resolvers
from formation.net.ingress.balancer import HOLD_S
from formation.net.linux.namespace import open_socket
from tests.e2e.conftest import hypervisors_of, wait_for
from tests.e2e.lab_cluster import START_TIMEOUT_S
from tests.e2e.test_container_networks import Shop, built_shop
from tests.e2e.test_published_ports import (
    CLIENT,
    FIRST,
    LAN_CLIENT,
    LOCAL_PORT,
    SECOND_PORT,
    TCP_PORT,
    UDP_PORT,
    ask,
    expect_served,
)
from tests.unit.net.guests import add_address, run

pytestmark = [
    pytest.mark.deep("network"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="creates network namespaces"),
]

MAIL_PORT, TUNNEL_PORT, BOUND_PORT = 25, 7844, 8093
CLIENT_COUNT_MAX = 12
# It also has an HTTP server that binds to its hostname, and an echo server.
WEB = 'mkdir -p /www; echo hi >/www/index.html; httpd -h /www -p "$$(hostname -i):8000"; nc -ll -p 7 -e cat & exec /server'
ATTEMPTS = {
    "mail": f"nc -w 9 {CLIENT} {MAIL_PORT}",
    "lan": f"nc -w 9 {LAN_CLIENT} {MAIL_PORT}",
    "host": f"nc -w 9 {FIRST} {MAIL_PORT}",
    "dns": "nc -w 9 mail.example.net 1",
    "ping": f"ping -c 1 -W 1 {CLIENT}",
}
EVERYTHING = set(ATTEMPTS)
UPDATE = {"name": update_name("shop"), "workflow_id": "1"}


class World:
    """The app, and mocks of what is around it. The node's operator lets guests reach the host and the LAN."""

    def __init__(self, shop: Shop, stack: ExitStack) -> None:
        self.shop, self.stack, self.reached = shop, stack, set[str]()
        self.client, (self.host,), network = shop.cluster.client, shop.cluster.hosts, shop.cluster.network
        add_address(self.client, LAN_CLIENT, "eth0")
        run(self.host, "ip", "route", "add", LAN_CLIENT, "dev", "eth0")
        run(self.host, "sh", "-c", "echo 0 2147483647 >/proc/sys/net/ipv4/ping_group_range")
        for name, namespace, address in (
            ("mail", self.client, CLIENT),
            ("lan", self.client, LAN_CLIENT),
            ("host", self.host, FIRST),
        ):
            self._repeat(self._accept, name, self.listen(namespace, address, MAIL_PORT))
        # In the lab's namespace, the mock takes the address that the node reads from /etc/resolv.conf.
        resolver = next(each for each in machine_resolvers() if ":" not in each[0])
        run(self.host, "ip", "addr", "replace", resolver[0], "dev", "lo")
        self._repeat(self._resolve, self.listen(self.host, *resolver, socket.SOCK_DGRAM))
        cloud = formation.client.connect(str(network.nodes[0].socket), account_key=network.folder / "account.key")
        self.session = AppSession(cloud.api, lambda: cloud.signer, "shop")

    def listen(self, namespace: Path, address: str, port: int, kind: int = socket.SOCK_STREAM) -> socket.socket:
        server = self.stack.enter_context(open_socket(namespace, socket.AF_INET, kind))
        server.settimeout(30)
        server.bind((address, port))
        if kind == socket.SOCK_STREAM:
            server.listen()
        return server

    def connect(self, namespace: Path, address: str, port: int) -> socket.socket:
        client = self.stack.enter_context(open_socket(namespace, socket.AF_INET, socket.SOCK_STREAM))
        client.connect((address, port))
        return client

    def _repeat(self, step: Callable[..., None], *arguments: object) -> None:
        def until_closed() -> None:
            with suppress(OSError):
                while True:
                    with suppress(TimeoutError):
                        step(*arguments)

        threading.Thread(target=until_closed, daemon=True).start()

    def _accept(self, name: str, server: socket.socket) -> None:
        with server.accept()[0]:
            self.reached.add(name)

    def _resolve(self, server: socket.socket) -> None:
        query, client = server.recvfrom(512)
        if b"example" in query.lower():
            self.reached.add("dns")
        # NXDOMAIN
        server.sendto(query[:2] + b"\x81\x83" + query[4:], client)

    def reached_by(self, vm: str) -> set[str]:
        """Return the mocks that a guest gets through to. No attempt may run into its timeout."""
        self.reached.clear()
        script = "; ".join(ATTEMPTS.values()).replace("mail.", f"mail{time.monotonic_ns()}.")
        output = self.shop.sh(vm, f"({script})")
        assert "timed out" not in output
        return self.reached | ({"ping"} if "1 packets received" in output else set())

    def reaches(self, source: str, target: str, port: int = 80) -> bool:
        return self.shop.sh(source, f"nc -w 3 {target} {port} -e true") == ""

    def sends_from(self, port: int) -> bool:
        """Whether the service on a published UDP port can send from it to an address that has not contacted it."""
        sender, other = (self.listen(self.client, CLIENT, 0, socket.SOCK_DGRAM) for _ in range(2))
        sender.sendto(b"to %s %d" % (CLIENT.encode(), other.getsockname()[1]), (FIRST, port))
        other.settimeout(3)
        with suppress(TimeoutError):
            return bool(other.recv(9))
        return False

    def probe(self, vm: str, port: int, **options) -> HttpAnswer:
        return probe_http(self.session, self.shop.record(vm)["vm_id"], port, **options)

    def start_update(self) -> AppSession:
        """Return the runner of an update that no node claims."""
        session, key = self.session, KeyPair.generate()
        unclaimable = {"kind": "update", "request": b"", "scope": Scope(), "nodes": (), "admits_own_nodes": False}
        session.submit(WorkflowStarted(**UPDATE, **unclaimable, app="shop", key=key.public_key), session.owner)
        return AppSession(session.api, lambda: Signer(session.owner, key), "shop")

    def restart_node(self, meanwhile: Callable[[], None] = lambda: None) -> None:
        network = self.shop.cluster.network
        network.kill(network.nodes[0])
        meanwhile()
        network.start(network.nodes[0])
        network.wait_until_meshed(timeout_s=START_TIMEOUT_S)

    def sleep(self, vm: str) -> None:
        wait_for(lambda: not self.shop.formation("vm", "sleep", vm, status=None).returncode, what=f"{vm} sleeps")


@contextmanager
def built_world(directory: Path, user: str, mesh: str, vm: str) -> Iterator[World]:
    settings = (f"vm_reach = {json.dumps([LAN_CLIENT, FIRST])}", 'route_ports = "on"')
    with (
        built_shop(directory, mesh=mesh, node_count=1, is_rootless=user == "rootless", settings=settings) as shop,
        ExitStack() as stack,
    ):
        ports = [f"{TCP_PORT}:80", f"{UDP_PORT}:5300/udp", f"{SECOND_PORT}:7", f"127.0.0.1:{LOCAL_PORT}:7"]
        shop.options, shop.networks["back"] = {"vm": vm}, {"internal": True}
        shop.services = {
            "web": {"networks": ["front", "back"], "ports": ports, "entrypoint": ["sh", "-c", WEB]},
            "db": {"networks": ["back"]},
        }
        yield World(shop, stack)


def echoes(connection: socket.socket, *, timeout_s: float = 2) -> bool:
    connection.settimeout(timeout_s)
    with suppress(OSError):
        connection.sendall(b"x")
        return connection.recv(1) == b"x"
    return False


@pytest.mark.parametrize(("mesh", "vm"), [("off", "shared"), ("auto", "own")])
def test_a_service_without_outside_access_reaches_only_its_networks(tmp_path: Path, mesh: str, vm: str) -> None:
    with built_world(tmp_path, "root", mesh, vm) as world:
        shop, request = world.shop, "GET / HTTP/1.0\r\nHost: shop.example\r\n\r\n"
        shop.services["db"] |= {"entrypoint": ["sh", "-c", WEB], "x-formation": {"hostname": "shop.example", "port": 8000}}
        shop.services["alone"] = {"network_mode": "none", "x-formation": {"vm": "shared"}}
        shop.up()
        assert world.reached_by("shop-web") == EVERYTHING
        assert world.reached_by("shop-db") == world.reached_by("shop-alone") == set()
        assert world.reaches("shop-web", "db")
        assert world.reaches("shop-db", "web")
        wait_for(lambda: shop.fetch(FIRST, 80, request) == "hi", what="the ingress reaches the internal service")

        shop.networks["back"] = {}
        shop.up()
        assert world.reached_by("shop-db") == EVERYTHING


@pytest.mark.parametrize(("user", "mesh", "vm"), [("root", "auto", "shared"), ("rootless", "auto", "own")])
def test_a_closed_gate_lets_nothing_in_or_out(tmp_path: Path, user: str, mesh: str, vm: str) -> None:
    with built_world(tmp_path, user, mesh, vm) as world:
        shop, session, has_mesh, has_ingress = world.shop, world.session, mesh == "auto", user == "root"
        if has_ingress:
            shop.services["web"]["x-formation"] = {"hostname": "shop.example", "port": 8000}
        shop.up()
        web = shop.record("shop-web")
        if has_mesh:
            shop.formation("vm", "create", "echo", "other", "--no-publish", "--network", web["spec"]["networks"][0])
        runner = world.start_update()

        def through_ingress() -> bool:
            visitor = world.connect(world.client, FIRST, 80)
            visitor.settimeout(2)
            visitor.sendall(b"GET / HTTP/1.0\r\nHost: shop.example\r\n\r\n")
            with suppress(OSError), visitor:
                return b" 200 " in visitor.recv(20)
            return False

        def ways_in() -> list[bool]:
            ways = [bool(ask(world.client, FIRST, kind)) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM)]
            ways += [through_ingress()] if has_ingress else []
            # The node accepts a connection in the service's place.
            echo = "(echo x; sleep 2) | timeout 4 nc {} 7"
            return ways + [shop.sh("other", echo.format(each)) == "x" for each in ("web", web["mesh_address"]) if has_mesh]

        def expect_no_answer() -> None:
            assert not ask(world.client, FIRST)

        wait_for(lambda: all(ways_in()), what="the app answers")
        tunnels = world.listen(world.client, CLIENT, TUNNEL_PORT)
        tunnel = world.stack.enter_context(
            shop.formation.start("vm", "exec", "shop-web", "--", "nc", CLIENT, str(TUNNEL_PORT), "-e", "cat")
        )
        world.stack.callback(tunnel.kill)
        outbound = world.stack.enter_context(tunnels.accept()[0])
        inbound = [world.connect(world.client, FIRST, SECOND_PORT), world.connect(world.host, "127.0.0.1", LOCAL_PORT)]
        assert all(echoes(each, timeout_s=30) for each in (*inbound, outbound))
        vm_id = web["spec"].get("runs_in_id", web["vm_id"])
        processes = hypervisors_of(vm_id)

        runner.submit(WorkflowSaved(**UPDATE, is_changing=True, allows_egress=True), session.owner)
        await_closed_gate(runner)
        assert not any(map(echoes, inbound))
        assert not any(ways_in())
        assert echoes(outbound)
        assert world.reached_by("shop-web") == EVERYTHING
        assert not has_mesh or world.reaches("shop-web", "other")

        runner.submit(WorkflowSaved(**UPDATE, allows_egress=False), session.owner)
        await_closed_gate(runner)
        assert not echoes(outbound)
        assert world.reached_by("shop-web") <= {"dns", "ping"}
        assert not has_mesh or "refused" in shop.seen_by("other", source="shop-web")
        assert world.reaches("shop-db", "web")
        assert hypervisors_of(vm_id) == processes
        assert [world.probe("shop-web", 8000, path=path).status for path in ("/", "/missing")] == [200, 404]
        assert [world.probe("shop-web", port).kind for port in (80, 81)] == [AnswerKind.NOT_HTTP, AnswerKind.NONE]
        shop.sh("shop-web", "killall -STOP httpd")
        assert world.probe("shop-web", 8000, timeout_s=1).kind is AnswerKind.NONE

        shop.formation("vm", "restart", vm_id)
        wait_for(lambda: shop.record("shop-web")["serving"], what="the service is back")
        expect_no_answer()
        world.restart_node(expect_no_answer)
        assert not any(ways_in())
        assert world.reached_by("shop-web") <= {"dns", "ping"}
        world.sleep("shop-web")
        expect_no_answer()
        assert world.probe("shop-web", 8000).status == 200
        assert not any(ways_in())

        session.submit(WorkflowEnded(**UPDATE), session.owner)
        wait_for(lambda: all(ways_in()), what="the gate opens by itself")
        await_open_gate(session)
        expect_served(world.client, FIRST, seen=CLIENT)
        assert echoes(world.connect(world.host, "127.0.0.1", LOCAL_PORT), timeout_s=30)
        assert world.reached_by("shop-web") == EVERYTHING


@pytest.mark.parametrize("user", ["root", "rootless"])
def test_no_path_refuses_a_client_while_a_service_is_down_behind_its_gate(tmp_path: Path, user: str) -> None:
    with built_world(tmp_path, user, "auto", "shared") as world, ThreadPoolExecutor(CLIENT_COUNT_MAX) as pool:
        shop, session = world.shop, world.session
        # This claims the node, which then forwards its owner's ports.
        shop.formation("notify", "list")
        shop.services["web"]["ports"].append(f"{FIRST}:{BOUND_PORT}:80")
        ways = {
            "published": (lambda: shop.fetch(FIRST, TCP_PORT), CLIENT),
            "bound to an address": (lambda: shop.fetch(FIRST, BOUND_PORT), CLIENT),
        }
        if user == "root":
            shop.services["web"]["x-formation"] = {"hostname": "shop.example", "port": 8000}
            ways["ingress"] = (lambda: shop.fetch(FIRST, 80, "GET / HTTP/1.0\r\nHost: shop.example\r\n\r\n"), "hi")
        shop.up()
        shop.formation(
            "vm", "create", "echo", "other", "--no-publish", "--network", shop.record("shop-web")["spec"]["networks"][0]
        )
        # Like Caddy, it gives up if the connection is not accepted within 3 s.
        by_mesh = "nc -w 3 web 80 -e sh -c 'cat >&2'"
        ways["mesh"] = (lambda: shop.sh("other", by_mesh), shop.sh("other", by_mesh))
        assert ways["mesh"][1].startswith(("10.", "::ffff:10.", "fd"))
        for name, (request, expected) in ways.items():
            wait_for(lambda request=request, expected=expected: request() == expected, what=f"the app answers: {name}")

        def send_all(moment: str) -> list:
            return [(f"{name}, {moment}", pool.submit(request), expected) for name, (request, expected) in ways.items()]

        runner = world.start_update()
        runner.submit(WorkflowSaved(**UPDATE, is_changing=True), session.owner)
        await_closed_gate(runner)
        sent = send_all("before the stop")
        shop.formation("vm", "stop", "shop-web")
        time.sleep(2)
        sent += send_all("while it is down")
        time.sleep(HOLD_S + 2)
        shop.formation("vm", "start", "shop-web")
        sent += send_all("after the start")
        wait_for(lambda: shop.sh("shop-db", "nc -w 3 web 8000 -e true") == "", what="the service listens again")
        early = [(name, response.exception() or response.result()) for name, response, _ in sent if response.done()]

        session.submit(WorkflowEnded(**UPDATE), session.owner)
        assert not early, "\n".join(map(repr, early))
        assert [(name, response.result()) for name, response, _ in sent] == [(name, expected) for name, _, expected in sent]


@pytest.mark.xfail(strict=True, raises=TimeoutError, reason="a published port drops the SYN, and Caddy waits only 3 s")
def test_a_proxy_on_the_host_is_accepted_behind_a_gate(tmp_path: Path) -> None:
    with built_world(tmp_path, "root", "auto", "shared") as world:
        world.shop.up()
        runner = world.start_update()
        runner.submit(WorkflowSaved(**UPDATE, is_changing=True), world.session.owner)
        await_closed_gate(runner)
        with open_socket(world.host, socket.AF_INET, socket.SOCK_STREAM) as proxy:
            proxy.settimeout(3)
            assert proxy.connect(("127.0.0.1", LOCAL_PORT)) is None


@pytest.mark.parametrize(("user", "mesh", "vm"), [("root", "auto", "shared"), ("rootless", "off", "shared")])
def test_a_sealed_clone_affects_nothing_outside(tmp_path: Path, user: str, mesh: str, vm: str) -> None:
    with built_world(tmp_path, user, mesh, vm) as world:
        shop, has_folder = world.shop, user == "root"
        folder = Path(world.stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        (folder / "photo").write_text("cat")
        if has_folder:
            shop.formation("folder", "offer", str(folder), "--write")
            shop.services["web"]["volumes"] = [f"{folder}:/photos"]
        shop.up()
        shop.formation("app", "clone", "shop", "copy", timeout_s=240)
        live, clone = shop.record("shop-web"), shop.record("copy-web")
        ports = {guest_port: host_port for guest_port, _, host_port in clone["status"]["ports"]}
        assert world.reached_by("shop-web") == EVERYTHING
        assert world.reached_by("copy-web") == set()
        assert world.reaches("copy-web", "db")
        assert ask(world.client, FIRST, port=ports[80]) == CLIENT
        assert ask(world.client, FIRST, socket.SOCK_DGRAM, port=ports[5300])
        assert world.probe("copy-web", 8000).status == 200
        assert [world.reaches(each, FIRST, TCP_PORT) for each in ("shop-web", "copy-web")] == [True, False]
        assert [world.sends_from(port) for port in (UDP_PORT, ports[5300])] == [True, False]

        if mesh == "auto":
            shop.formation("net", "attach", "copy-web", shop.record("shop-db")["spec"]["networks"][0])
            for address in (shop.sh("shop-web", "hostname -i"), live["mesh_address"]):
                assert world.reaches("shop-db", address)
                assert "refused" in shop.seen_by(address, source="copy-web")
            assert not world.reaches("shop-db", clone["mesh_address"])

        if has_folder:
            script = "(cd /photos; cat photo; rm photo; echo dog >new; ls)"
            assert shop.sh("copy-web", script) == "catnew"
            # Root in the guest can mount the share again, without the overlay.
            remount = f"mkdir /raw; mount -t virtiofs {clone['spec']['shares'][0]['name']} /raw; mount -o remount,rw /raw"
            assert "Read-only" in shop.sh("copy--vm", f"({remount}; rm -f /raw/photo)")
            assert os.listdir(folder) == ["photo"]
            assert shop.sh("shop-web", script) == "catnew"
            assert os.listdir(folder) == ["new"]
        else:
            world.sleep("copy-web")
        world.restart_node()
        wait_for(lambda: ask(world.client, FIRST, port=ports[80]), what="the clone answers")
        assert world.reached_by("copy-web") == set()
