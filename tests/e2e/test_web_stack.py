"""nginx, Flask and Redis on three nodes, behind the ingress on a fourth. Each node has its own network namespace.

The software is configured as for Docker Compose: it listens on 0.0.0.0 and uses short names. Nothing in it knows of Formation.
"""

from __future__ import annotations

import http.client
import resource
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from formation.net.linux.namespace import within
from tests.e2e.app_images import build_app
from tests.e2e.conftest import Commands
from tests.e2e.lab_cluster import CLIENT_NUMBER, START_TIMEOUT_S, LabCluster, lab_cluster
from tests.e2e.lab_node import wait_for
from tests.e2e.nat_lab import public_ip, sh, why_not

pytestmark = [
    pytest.mark.deep("apps"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1400),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
]

HOST = "shop.example.org"
TIMEOUT_S = 120
IDLE_VISITOR_COUNT = 2000
# The ingress closes a connection that is idle for 60 s, and a busy machine needs longer for all visitors.
REVISIT_S = 20
# The ingress accepts 256 connections from one address.
VISITOR_ADDRESSES = tuple(public_ip(CLIENT_NUMBER + number) for number in range(1, 11))

APP = """
import redis
from flask import Flask

app = Flask(__name__)
cache = redis.Redis(host="redis", port=6379)


@app.route("/")
def hello():
    return f"Hello World! I have been seen {cache.incr('hits')} times.\\n"
"""
SITE = """
server {
    listen 80;
    location / { proxy_pass http://app:8000; }
    location = /client { access_log off; return 200 $remote_addr; }
    location = /forwarded { access_log off; return 200 $http_x_forwarded_for; }
}
"""


@dataclass(frozen=True, slots=True)
class Site:
    """An address at which outside clients reach nginx."""

    namespace: Path
    address: str
    port: int

    def connect(self, source: str = public_ip(CLIENT_NUMBER)) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(self.address, self.port, timeout=TIMEOUT_S, source_address=(source, 0))
        with within(self.namespace):
            connection.connect()
        # A connection that the server has closed must fail, instead of being opened again.
        connection.auto_open = 0
        return connection

    def get(self, path: str) -> str:
        with closing(self.connect()) as connection:
            return get(connection, path)

    def is_up(self) -> bool:
        try:
            self.get("/client")
        except (OSError, AssertionError):
            return False
        return True


@dataclass(slots=True, kw_only=True)
class Stack:
    """The running application."""

    cluster: LabCluster
    formation: Commands
    ingress: Site
    published: Site
    hit_count: int = 0

    def visit(self) -> None:
        """Visit through the ingress and the published port. Redis must have counted every visit so far exactly once."""
        for site in (self.ingress, self.published):
            try:
                page = site.get("/")
            except (OSError, AssertionError) as exc:
                exc.add_note(f"at {site}\n{self.formation.logs()}")
                raise
            self.hit_count += 1
            assert page == f"Hello World! I have been seen {self.hit_count} times.\n"

    def resolve(self, name: str) -> str:
        """Return the IPv4 address that the application gets for a name."""
        return self.formation("exec", "app", "getent", "ahostsv4", name).stdout.split()[0]

    def drop_database_connections(self) -> None:
        """Make the application look Redis up and connect again."""
        self.formation("exec", "app", "redis-cli", "-h", "redis", "client", "kill", "type", "normal")

    def nodes_of_vms(self) -> dict[str, str]:
        return {vm["spec"]["name"]: vm["node"] for vm in self.formation.json("vm", "list")}


def get(connection: http.client.HTTPConnection, path: str) -> str:
    connection.request("GET", path, headers={"Host": HOST})
    response = connection.getresponse()
    text = response.read().decode()
    assert response.status == 200, text
    return text


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    with lab_cluster(4, settings=dict.fromkeys(("n1", "n4"), ('labels = ["disk=ssd"]',))) as cluster:
        formation = Commands(cluster.network)
        build_app(formation, "redis")
        build_app(formation, "flask", files={"/code/app.py": APP})
        build_app(formation, "nginx", files={"/etc/nginx/conf.d/default.conf": SITE})
        # Redis starts on n4, and may move to n1 later.
        formation("cordon")
        with ThreadPoolExecutor() as pool:
            redis = ("redis", "redis", "--require", "disk=ssd", "--volume", "data=1GiB:/data", "--", "--protected-mode", "no")
            app = ("flask", "app", "--require", "node=n3")
            list(pool.map(lambda arguments: formation("create", "--no-publish", *arguments, timeout_s=300), (redis, app)))
        # nginx resolves `app` once, when it starts.
        formation("create", "nginx", "web", "--require", "node=n2", "--publish", "8080:80", timeout_s=300)
        formation("uncordon")
        formation("net", "publish", "web", "--host", HOST)
        address, port = formation("vm", "port", "web", "80").stdout.strip().split(":")
        ingress, published = Site(cluster.client, public_ip(1), 80), Site(cluster.client, address, int(port))
        made = Stack(cluster=cluster, formation=formation, ingress=ingress, published=published)
        assert made.nodes_of_vms() == {"web": "n2", "app": "n3", "redis": "n4"}
        wait_for(ingress.is_up, "the ingress serves the hostname", TIMEOUT_S, why=formation.logs)

        def is_connected() -> bool:
            paths = (("web", "app", "8000"), ("app", "redis", "6379"))
            return all(formation("net", "why", *path, status=None).returncode == 0 for path in paths)

        # A visit is counted, so it cannot be repeated until it succeeds.
        wait_for(is_connected, "Flask and Redis listen", TIMEOUT_S, why=formation.logs)
        yield made


def test_visitors_are_counted_and_nginx_sees_their_address(stack: Stack) -> None:
    stack.visit()
    assert stack.published.get("/client") == stack.ingress.get("/forwarded") == public_ip(CLIENT_NUMBER)


def test_idle_visitors_do_not_block_the_next_one(stack: Stack) -> None:
    """Each has had a response from the other node and keeps its connection, as a browser does."""
    sh(*(f"ip -n {stack.cluster.client.name} addr add {address}/24 dev eth0" for address in VISITOR_ADDRESSES))

    def arrive(number: int) -> http.client.HTTPConnection:
        connection = stack.ingress.connect(VISITOR_ADDRESSES[number % len(VISITOR_ADDRESSES)])
        visitors.callback(connection.close)
        get(connection, "/client")
        return connection

    with open_file_limit_raised(), ExitStack() as visitors, ThreadPoolExecutor(8) as pool:
        first, visited_s = arrive(0), time.monotonic()
        for _ in pool.map(arrive, range(1, IDLE_VISITOR_COUNT)):
            if time.monotonic() - visited_s > REVISIT_S:
                get(first, "/client")
                visited_s = time.monotonic()
        stack.visit()
        # The first visitor was not disconnected to make room.
        assert get(first, "/forwarded") == VISITOR_ADDRESSES[0]


def test_redis_moves_with_its_address_and_its_data(stack: Stack) -> None:
    stack.visit()
    address = stack.resolve("redis")
    assert address in stack.formation("vm", "show", "redis").stdout
    stack.formation("vm", "migrate", "redis", "--to", "n1", timeout_s=300)
    assert stack.nodes_of_vms()["redis"] == "n1"
    stack.visit()
    assert stack.resolve("redis") == address
    stack.drop_database_connections()
    stack.visit()


def test_the_site_works_while_node_processes_are_down_and_the_quorum_is_lost(stack: Stack) -> None:
    network = stack.cluster.network
    n1, n2, n3, n4 = network.nodes
    try:
        network.kill(n2)
        stack.visit()

        network.kill(n4)
        wait_for(lambda: not n3.client.get("/v1/status")["state"]["has_quorum"], "the quorum is lost", TIMEOUT_S)
        stack.drop_database_connections()
        stack.visit()

        network.kill(n1)
        network.kill(n3)
        stack.visit()
    finally:
        for node in network.nodes:
            if not node.is_running:
                network.start(node)
        network.wait_until_meshed(timeout_s=START_TIMEOUT_S)
    stack.visit()


def test_net_why_reports_a_port_on_which_nothing_listens(stack: Stack) -> None:
    formation = stack.formation
    why = ("net", "why", "app", "redis", "6379")
    wait_for(lambda: formation(*why, status=None).returncode == 0, "the port is reachable", TIMEOUT_S, why=formation.logs)
    # The guest would restart a Redis that exits, so only its listener is closed.
    formation("exec", "redis", "redis-cli", "config", "set", "port", "6380")
    closed = formation(*why, status=None)
    formation("exec", "redis", "redis-cli", "-p", "6380", "config", "set", "port", "6379")
    assert closed.returncode != 0
    assert "nothing in redis listens on port 6379" in closed.stdout
    stack.visit()


@contextmanager
def open_file_limit_raised() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
