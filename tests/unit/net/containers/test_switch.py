"""What the real `agent router` does for the switch of an update."""

import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.unit.net.containers import test_router
from tests.unit.net.containers.test_router import API, DB, NODE, WEB, addresses_of, vm  # noqa: F401 - `vm` is a fixture
from tests.unit.vmm.guest.test_agent import program

pytestmark = test_router.pytestmark
# Several times the pause after which a connection counts as idle.
WORK_S = 0.8


@contextmanager
def held_by_a_service(app_vm, *sockets):
    enter = ("nsenter", f"--pid=/proc/{app_vm.pid}/ns/pid_for_children", "setsid", "sh", "-c", "echo; read -r _")
    fds = [each.fileno() for each in sockets]
    with subprocess.Popen(enter, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=fds) as process:
        process.stdout.readline()
        yield


@pytest.mark.parametrize("has_earlier_request", [False, True])
def test_a_drain_waits_for_a_request_that_came_in_the_same_clock_tick(vm, has_earlier_request):  # noqa: F811
    """The kernel's times then do not show that it has come after the handshake, or after the previous response."""
    vm.apply(WEB)
    with vm.connection(NODE, WEB, WEB.ipv4) as (client, server), ThreadPoolExecutor() as pool:
        if has_earlier_request:
            server.send(b"!")
            assert client.recv(1) == b"!"
        client.send(b"?")
        assert server.recv(1) == b"?"
        with held_by_a_service(vm, server):
            drained = pool.submit(vm.run, program(), "router", "drain")
            time.sleep(WORK_S)
            server.send(b"!")
            assert client.recv(2, socket.MSG_WAITALL) == b"!"
            assert drained.result() == b""


def test_a_drain_ends_each_outside_connection_after_its_response(vm):  # noqa: F811
    vm.apply(WEB, API)
    with (
        vm.connection(NODE, WEB, WEB.ipv4) as (idle, idle_end),
        vm.connection(NODE, WEB, WEB.ipv4) as (busy, busy_end),
        vm.connection(API, WEB, WEB.ipv4) as (inner, inner_end),
        vm.connection(WEB, NODE, "10.213.1.1") as (outbound, outbound_end),
        held_by_a_service(vm, idle_end, busy_end, inner_end, outbound),
        ThreadPoolExecutor() as pool,
    ):
        busy.send(b"?")
        assert busy_end.recv(1) == b"?"
        drained = pool.submit(vm.run, program(), "router", "drain")
        assert idle.recv(1) == b""
        time.sleep(WORK_S)
        busy_end.send(b"!")
        assert busy.recv(2, socket.MSG_WAITALL) == b"!"
        assert (busy.recv(1), drained.result()) == (b"", b"")
        for one, other in ((inner, inner_end), (outbound, outbound_end)):
            one.send(b"?")
            assert other.recv(1) == b"?"


def test_a_watch_finds_the_containers_that_call_the_outside(vm):  # noqa: F811
    def callers_after(work):
        vm.run(program(), "router", "watch")
        work()
        time.sleep(0.5)
        return set(vm.run(program(), "router", "callers").decode().split())

    vm.apply(WEB, API, DB)
    vm.run(program(), "router", "callers", status=1)
    assert (
        callers_after(lambda: (vm.seen_as(API, DB, DB.ipv4), vm.resolve(API, "db"), vm.seen_as(NODE, WEB, WEB.ipv4))) == set()
    )
    for own, outside in zip(addresses_of(WEB), ("10.0.2.2", "10.213.1.1", "fd00::53"), strict=True):
        assert callers_after(lambda outside=outside: vm.seen_as(WEB, NODE, outside)) == {own}
    assert (found := callers_after(lambda: vm.resolve(API, "example.org")))
    assert found <= set(addresses_of(API))
    vm.run(program(), "router", "callers", status=1)
