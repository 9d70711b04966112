"""Bursts of connections that overflow a guest's backlog on the user-mode path. The backlog of busybox httpd is 9."""

import os
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for
from tests.unit.net.ingress.world import free_port

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

# libslirp abandons a connection to the guest after 75 s.
PATIENCE_S = 120


@pytest.fixture
def web():
    """The commands of a one-node cluster, and the local port of its VM `web`."""
    with local_network(Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        formation, port = Commands(network), free_port()
        formation("image", "build", str(ROOT / "examples" / "hello"))
        formation("vm", "create", "hello", "web", f"--publish=127.0.0.1:{port}:80")
        assert is_answered(send_request(port))
        yield formation, port


def send_request(port):
    connection = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S)
    connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
    return connection


def is_answered(connection):
    with connection, connection.makefile("rb") as response:
        try:
            return b" 200 " in response.read().partition(b"\n")[0]
        except OSError:
            return False


def check_all_answered(request, arguments):
    with ThreadPoolExecutor(len(arguments)) as pool:
        answered_count = sum(pool.map(request, arguments))
    assert answered_count == len(arguments)


def check_simultaneous_burst(formation, port, name="web"):
    """The hypervisor is stopped while the clients connect, so that the burst does not depend on their speed."""
    (hypervisor,) = hypervisors_of(formation.json("vm", "show", name)["vm_id"])
    with ExitStack() as stack:
        os.kill(hypervisor, signal.SIGSTOP)
        stack.callback(os.kill, hypervisor, signal.SIGCONT)
        connections = [send_request(port) for _ in range(500)]
    check_all_answered(is_answered, connections)


def test_no_request_of_a_simultaneous_burst_is_lost(web):
    check_simultaneous_burst(*web)


@pytest.mark.deep("vms")
def test_no_request_to_a_listener_that_opens_after_readiness_is_lost(web):
    formation, port = web[0], free_port()
    formation("vm", "stop", "web")
    formation("vm", "create", "hello", "late", f"--publish=127.0.0.1:{port}:81")
    formation("vm", "exec", "late", "--", "httpd", "-p", "81", "-h", "/www")
    check_simultaneous_burst(formation, port, "late")


@pytest.mark.deep("vms")
def test_no_request_of_a_burst_that_wakes_the_guest_is_lost(web):
    formation, port = web

    def get(index):
        # Half arrive at once, and the others across the moment at which the new process takes the port.
        time.sleep(max(0, index - 30) * 0.03)
        return is_answered(send_request(port))

    for _ in range(3):
        wait_for(lambda: not formation("vm", "sleep", "web", status=None).returncode, what="it sleeps", timeout_s=PATIENCE_S)
        check_all_answered(get, range(60))


@pytest.mark.deep("vms")
def test_no_request_is_lost_when_even_the_raised_backlog_overflows(web):
    """The guest drops handshakes while its server is stopped. libslirp would discard a request on a repeated SYN-ACK."""
    formation, port = web
    restart = "sysctl net.core.somaxconn=4; killall httpd; sleep 1; until wget -qO- 127.0.0.1; do sleep 1; done"
    formation("vm", "exec", "web", "--", "sh", "-c", f"{restart}; killall -STOP httpd")
    connections = [send_request(port) for _ in range(4)]
    time.sleep(1)
    formation("vm", "pause", "web")
    connections += [send_request(port) for _ in range(4)]
    formation("vm", "resume", "web")
    formation("vm", "exec", "web", "--", "sh", "-c", "sleep 4; killall -CONT httpd")
    check_all_answered(is_answered, connections)
