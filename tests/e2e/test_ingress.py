"""An outside client reaches a service's replicas through an ingress node, with real nodes and guests."""

from __future__ import annotations

import http.client
import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from formation.cli.demo.local_network import LocalCluster
from formation.core.manifest import read_draft
from formation.net.ingress.haproxy.process import short_path
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, paths_under, wait_for
from tests.unit.net.ingress.world import free_port, pids_under

pytestmark = [pytest.mark.deep("network"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

HOST = "shop.example.org"
TIMEOUT_S = 120


def direct_server_count(folder: Path) -> int:
    """Return the number of guest addresses at which HAProxy has a working server."""
    for path in (each for each in paths_under(folder) if each.match("haproxy-*/control.sock")):
        with suppress(OSError), socket.socket(socket.AF_UNIX) as control, short_path(path) as address:
            control.connect(address)
            control.sendall(b"show servers state\n")
            with control.makefile() as answer:
                rows = [line.split() for line in answer if line[0].isdigit() and " " in line]
            return len({row[4] for row in rows if ".relay." not in row[3] and row[5] == "2"})
    return 0


def test_a_service_is_reached_by_its_hostname() -> None:
    """Replicas on any node serve requests, also after one is killed, and while the ingress node's process restarts."""
    http_port, tcp_port = free_port(), free_port()
    settings = (f"ingress_http = {http_port}", "ingress_https = 0", 'ingress_proof = "off"', 'ingress_tcp = ["1-65535"]')
    network = LocalCluster.found(read_draft(ROOT / "peers" / "demo.toml"), node_settings=settings)
    try:
        config = network.nodes[0].folder / "config.toml"
        config.write_text(config.read_text() + 'roles = ["ingress"]\n')
        for node in network.nodes:
            network.start(node)
        network.wait_until_meshed()
        formation = Commands(network)

        def page(port: int = http_port) -> tuple[int, bytes]:
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
            with suppress(OSError, http.client.HTTPException):
                connection.request("GET", "/", headers={"Host": HOST})
                answer = connection.getresponse()
                return answer.status, answer.read()
            return 0, b""

        formation("image", "build", str(ROOT / "examples" / "hello"))
        assert page()[0] == 404
        formation("net", "publish", "shop", "--host", HOST)
        wait_for(lambda: page()[0] == 503, what="the hostname is known, but has no backend")
        formation("vm", "create", "hello", "shop", "--replicas", "2")
        formation("net", "publish", "shop", "--tcp", str(tcp_port), "--port", "80")
        wait_for(lambda: page()[0] == 200, what="the hostname leads to the service")
        assert b"<" in page()[1]
        wait_for(lambda: page(tcp_port)[0] == 200, what="the TCP port leads to the service")

        def healthy_counts() -> set[int]:
            return {each["well_count"] for each in formation.json("net", "ingress")}

        wait_for(lambda: healthy_counts() == {2}, what="both replicas are healthy")
        # The replicas are on different nodes, so at least one is not on the ingress node.
        held = {vm["node"]: vm["vm_id"] for vm in formation.json("vm", "list")}
        assert len(held) == 2

        # Only the mesh can serve requests while the node process is down.
        ingress = network.nodes[0]
        wait_for(lambda: direct_server_count(ingress.folder) >= 2, what="HAProxy reaches both replicas over the mesh")
        with ThreadPoolExecutor(1) as pool:
            is_done = threading.Event()
            statuses = pool.submit(lambda: [page()[0] for _ in iter(lambda: is_done.wait(0.05), True)])
            try:
                before = pids_under(ingress.folder)
                network.kill(ingress)
                assert {page(port)[0] for port in (http_port, tcp_port) * 10} == {200}
                network.start(ingress)
                wait_for(lambda: not before & pids_under(ingress.folder), what="HAProxy is replaced", timeout_s=TIMEOUT_S)
            finally:
                is_done.set()
            assert set(statuses.result()) == {200}
        wait_for(lambda: healthy_counts() == {2}, what="both replicas are healthy again")

        for process in hypervisors_of(next(vm_id for name, vm_id in held.items() if name != "n1")):
            os.kill(process, signal.SIGKILL)
        assert {page()[0] for _ in range(50)} == {200}

        formation("net", "unpublish", HOST)
        wait_for(lambda: page()[0] == 404, what="the hostname is unknown again")
    finally:
        network.close()
    assert not pids_under(network.folder)
