"""No request through the ingress is lost while real guests on other nodes are updated, moved, swapped, scaled in and stopped.

The guests run busybox httpd, which drops its connections on SIGTERM, so only the drain protects them.
`FORMATION_TEST_UPDATE_COUNT` sets the number of rolling updates.
"""

from __future__ import annotations

import http.client
import os
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from formation.api.apps import GET_ROUTING
from formation.cli.demo.local_network import LocalCluster
from formation.client import connect
from formation.client.vm_request import request_like
from formation.core.manifest import read_draft
from formation.core.spec import VmSpec
from tests.e2e.conftest import CREATE_TIMEOUT_S, ROOT, Commands, hypervisors_of, wait_for
from tests.unit.net.ingress.world import free_port

UPDATE_COUNT = int(os.environ.get("FORMATION_TEST_UPDATE_COUNT", "1"))
pytestmark = [
    pytest.mark.deep("vms"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(900 + 300 * UPDATE_COUNT),
]

HOST = "shop.example.org"
TIMEOUT_S = 90
# Leaves the emulated guests enough CPU to boot.
REQUEST_PAUSE_S = 0.3
BODY = b"an order"
REQUESTS = (("GET", "/"), ("POST", "/cgi-bin/echo"), ("POST", "/cgi-bin/echo?2"))
# The port is not exposed and opens late, so the VM is `running` before it can serve.
FORMFILE = """\
NAME shop
FROM busybox
MEMORY 192
COPY www /www
ENTRYPOINT ["sh", "-c", "sleep 2; exec httpd -f -p 80 -h /www"]
"""
# The query is the number of seconds to take. httpd closes the connection after a script, but does not announce that itself.
ECHO = f"""\
#!/bin/sh
read -r -n {len(BODY)} body
[ -z "$QUERY_STRING" ] || sleep "$QUERY_STRING"
printf 'Connection: close\\r\\nContent-Length: {len(BODY)}\\r\\n\\r\\n%s' "$body"
"""

# A client on the mesh, which uses each DNS answer again a second later. It prints one line for each round.
NEIGHBOUR = """\
until [ -e /tmp/done ]; do
    address=$(wget -O /dev/null http://shop-1/ 2>&1 | sed -n 's/^Connecting to .*(\\(.*\\))$/\\1/p; /^wget:/p')
    sleep 1
    wget -q -O /dev/null "http://$address/" && echo "ok $address" || echo "lost $address"
done
"""


def await_routed(api, vm_id):
    wait_for(lambda: not api.fetch(GET_ROUTING, vm_id)["pending"], what="all nodes route to it", timeout_s=CREATE_TIMEOUT_S)


def request(connection: http.client.HTTPConnection, method: str, path: str) -> str:
    """Return "ok", or what went wrong."""
    try:
        connection.request(method, path, body=BODY if method == "POST" else None, headers={"Host": HOST})
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as exc:
        connection.close()
        return type(exc).__name__
    return "ok" if (response.status, body) == (200, BODY) else f"status {response.status}"


def request_once(port: int, method: str, path: str) -> str:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        return request(connection, method, path)


@contextmanager
def no_request_lost(port: int, during: str) -> Iterator[None]:
    """Send each kind of request on a kept connection and on new ones, and fail if any of them does."""
    is_over, results = threading.Event(), list[tuple[str, str, bool, str]]()

    def visit(method: str, path: str, keeps_connection: bool) -> None:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            is_last = False
            while not is_last:
                is_last = is_over.wait(REQUEST_PAUSE_S)
                results.append((method, path, keeps_connection, request(connection, method, path)))
                if not keeps_connection:
                    connection.close()

    visitors = [threading.Thread(target=visit, args=(*each, keeps)) for each in REQUESTS for keeps in (True, False)]
    for visitor in visitors:
        visitor.start()
    try:
        wait_for(lambda: len({result[:3] for result in results}) == len(visitors), what="every visitor is active")
        yield
    finally:
        is_over.set()
        for visitor in visitors:
            visitor.join()
    lost = Counter(result for result in results if result[-1] != "ok")
    print(f"{during}: {lost.total()} of {len(results)} requests lost")
    assert not lost, f"{during}: {lost}"


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[tuple[Commands, int]]:
    """A cluster with the image and the hostname, and the HTTP port of its ingress node, which runs no VMs."""
    (tmp_path / "Formfile").write_text(FORMFILE)
    (tmp_path / "www" / "cgi-bin").mkdir(parents=True)
    (tmp_path / "www" / "index.html").write_bytes(BODY)
    (tmp_path / "www" / "cgi-bin" / "echo").write_text(ECHO)
    (tmp_path / "www" / "cgi-bin" / "echo").chmod(0o755)
    port = free_port()
    network = LocalCluster.found(read_draft(ROOT / "peers" / "demo.toml"))
    try:
        config = network.nodes[0].folder / "config.toml"
        settings = f'roles = ["ingress"]\ningress_http = {port}\ningress_https = 0\ningress_proof = "off"\n'
        config.write_text(config.read_text() + settings)
        for node in network.nodes:
            network.start(node)
        network.wait_until_meshed()
        formation = Commands(network)
        formation("cordon")
        formation("image", "build", str(tmp_path))
        formation("net", "publish", "shop", "--host", HOST)
        yield formation, port
    finally:
        network.close()


def swap_with_stand_in(formation: Commands, port: int) -> None:
    """Stop and start shop-1 behind a stand-in. The hostname leads only to that VM meanwhile, and shop-2 is a client of it."""
    network = formation.network
    with connect(str(network.nodes[0].socket), account_key=network.folder / "account.key") as cloud:
        real = formation.json("vm", "show", "shop-1")
        with no_request_lost(port, "changes of the hostname's target"):
            for target in ("shop-1", "shop-2", "shop-1"):
                formation("net", "publish", target, "--host", HOST)
                # Takes long enough for the visitors' slow requests to reach the new target.
                assert request_once(port, *REQUESTS[-1]) == "ok"
        spec = msgspec.convert(real["spec"], VmSpec)
        neighbour = formation.start("vm", "exec", "shop-2", "--", "sh", "-c", NEIGHBOUR)
        try:
            with no_request_lost(port, "a swap with a stand-in"):
                stand_in = cloud.submit(request_like(spec, name="next", scaling=None, replica=0, stands_in_for="shop-1"))
                await_routed(cloud.api, stand_in)
                formation("vm", "stop", "shop-1")
                formation("vm", "start", "shop-1")
                await_routed(cloud.api, real["vm_id"])
                cloud.vms.get("next").delete()
                wait_for(lambda: not hypervisors_of(stand_in), what="the stand-in is gone", timeout_s=CREATE_TIMEOUT_S)
            formation("vm", "exec", "shop-2", "--", "touch", "/tmp/done")
            rounds = Counter(neighbour.communicate(timeout=TIMEOUT_S)[0].splitlines())
        finally:
            neighbour.kill()
    print(f"on the mesh: {dict(rounds)}")
    if real["mesh_address"]:
        assert [line.split()[0] for line in rounds] == ["ok", "ok"], rounds
    formation("net", "publish", "shop", "--host", HOST)


def test_planned_changes_lose_no_request(shop: tuple[Commands, int]) -> None:
    formation, port = shop

    def replicas(field: str) -> list[Any]:
        return [vm[field] for vm in formation.json("vm", "list")]

    def wait_serving(*expected: bool, what: str) -> None:
        wait_for(lambda: replicas("serving") == list(expected), what=what, timeout_s=CREATE_TIMEOUT_S)

    # Waiting for a CPU counts as usage, so a busy host would start the standby replica.
    no_scale_out = ("--target-cpu", "95", "--cooldown-out", "1h")
    formation("vm", "create", "shop", "shop", "--replicas", "1..2", "--publish", "80", *no_scale_out)
    wait_serving(True, False, what="the first replica serves")
    wait_for(lambda: request_once(port, "GET", "/") == "ok", what="the ingress reaches it")

    # The first update starts the standby replica, and the others find both running.
    with no_request_lost(port, f"{UPDATE_COUNT} rolling updates"):
        for version in range(UPDATE_COUNT):
            formation("vm", "update", "shop", "--env", f"VERSION={version}")
            if version == 0:
                assert formation.json("vm", "show", "shop")["policy"]["replicas_min"] == 1
                formation("vm", "scale", "shop", "--replicas", "2")
    wait_serving(True, True, what="both updated replicas serve")
    assert formation.network.nodes[0].name not in replicas("node")

    with no_request_lost(port, "the migration of a replica"):
        formation("vm", "migrate", "shop-2")
        wait_serving(True, True, what="the moved replica serves")

    swap_with_stand_in(formation, port)

    with no_request_lost(port, "a scale-in"):
        removed = replicas("vm_id")[1]
        formation("vm", "scale", "shop", "--replicas", "1")
        wait_for(lambda: not hypervisors_of(removed), what="the second replica is gone", timeout_s=CREATE_TIMEOUT_S)

    with no_request_lost(port, "the migration of the last replica"):
        formation("vm", "migrate", "shop-1")
