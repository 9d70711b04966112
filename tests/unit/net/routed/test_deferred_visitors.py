"""Without the mesh, a visitor from outside wakes an app VM and then connects to its new process, with its own address."""

import os
import socket
from contextlib import aclosing, asynccontextmanager

import pytest
import trio

from formation.core.spec import PortMap
from formation.net.config.visitors import is_outside, outside_networks
from formation.net.held_traffic import DROP_POLL_S, HeldTraffic
from formation.net.lease import Forward, NicLease
from formation.net.linux.namespace import make_namespace, remove_namespace, within
from tests.unit.net.guests import add_address, run

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="creates a network namespace")

HOST, OUTSIDE = "192.168.1.10", "203.0.113.7"
PORT = PortMap(80, "tcp", 8080)
COMMON = {"vm_id": "vm-a", "address": HOST, "bind_address": "0.0.0.0", "mac": ""}
APP_VM = NicLease(ports=(), container_forwards={"vm-b": (Forward(address="0.0.0.0", port=PORT),)}, **COMMON)
PLAIN_VM = NicLease(ports=(PORT,), **COMMON)
TIMEOUT_S = 30


@pytest.fixture(autouse=True)
def network():
    namespace = make_namespace(f"deferred{os.getpid()}")
    try:
        run(namespace, "ip", "link", "set", "lo", "up")
        for address in (HOST, OUTSIDE):
            add_address(namespace, address, "lo")
        with within(namespace):
            yield
    finally:
        remove_namespace(namespace.name)


@asynccontextmanager
async def woken(nic, visitor):
    async with aclosing(HeldTraffic()) as traffic:
        await traffic.hold(nic)
        with socket.socket() as client, trio.fail_after(TIMEOUT_S):
            client.setblocking(False)
            client.bind((visitor, 0))
            client.connect_ex((HOST, PORT.host_port))
            await traffic.wait()
            yield traffic, client


async def test_the_repeated_attempt_reaches_the_new_process():
    async with woken(APP_VM, OUTSIDE) as (traffic, _):
        assert traffic.accept() == []
        with socket.create_server(("127.0.0.2", 0)) as successor:
            assert traffic.hand_over(APP_VM, [successor]) == []
            await trio.lowlevel.wait_readable(successor)
            with successor.accept()[0] as connection:
                assert connection.getpeername()[0] == OUTSIDE


@pytest.mark.parametrize(("nic", "visitor"), [(APP_VM, HOST), (APP_VM, "127.0.0.1"), (PLAIN_VM, OUTSIDE)])
async def test_other_visitors_are_queued_at_once(nic, visitor):
    async with woken(nic, visitor) as (traffic, _):
        (connection,) = traffic.accept()
        with connection:
            assert connection.getpeername()[0] == visitor


async def test_a_rejected_visitor_does_not_wake_it_again():
    async with woken(APP_VM, OUTSIDE) as (traffic, client):
        client.close()
        traffic.reject()
        with pytest.raises(trio.TooSlowError), trio.fail_after(1.5 * DROP_POLL_S):
            await traffic.wait()


def test_exactly_the_visitors_that_a_relay_refuses_are_deferred():
    networks = outside_networks()
    edges = (network[0] + step for network in networks if int(network[0]) for step in (-1, 0, network.num_addresses - 1))
    for address in edges:
        assert any(address in network for network in networks) == (is_outside(address) and not address.is_loopback)
