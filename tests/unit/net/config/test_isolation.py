"""Isolation between VMs, tested with real packets: two accounts, two nodes, both families, rule changes and spoofing.

Guests are namespaces behind real taps. Forbidden packets are sent with the allowed ones until those arrive, and once more.
"""

from __future__ import annotations

import select
import socket
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import permutations

import pytest
import trio

from formation.core.model.vm_networks import Network, Port, Rule
from formation.net.linux.namespace import open_socket
from tests.unit.net.ends import End, address, boot, own_address, two_ends
from tests.unit.net.guests import add_address, family_of, run
from tests.unit.net.mesh_values import ANN, BOB, add_statements, joined, remove_statements, vm, vm_id

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("version", [4, 6])]

PORTS = (22, 80)
ROUND_S, DEADLINE_S = 0.3, 30.0
# Large enough to be fragmented; the second fragment has no port numbers.
SIZE_BYTES = 2000
STRAY_COUNT = 100
CHANGE_ROUND_COUNT = 10
# About one change in 200 commits between two lookups for a packet. A change in several transactions loses one in every round.
LOST_COUNT_MAX = CHANGE_ROUND_COUNT // 3
DEFAULT, BACK, SHOP = Network(ANN, "default"), Network(ANN, "back"), Network(BOB, "shop")


class EchoGuest:
    """A guest that echoes on some UDP ports."""

    def __init__(self, letter: str, end: End, stack: ExitStack, version: int) -> None:
        self.letter, self.address = letter, address(letter, version)
        self.place = stack.enter_context(boot(letter, end))
        self.ports = {port: stack.enter_context(self.open(port)) for port in PORTS}
        self.out = stack.enter_context(self.open(0))

    def open(self, port: int, *, kind: int = socket.SOCK_DGRAM, source: str = "") -> socket.socket:
        """Open a socket in the guest."""
        opened = open_socket(self.place, family_of(self.address), kind)
        opened.bind((source, port))
        return opened


def send_between_all(boxes: Iterable[EchoGuest], wanted: set[str]) -> tuple[set[str], set[str]]:
    """Send from each guest to each port of every other, and return (arrived, echoed). `ab80` means a to port 80 of b."""
    boxes, arrived, answered = list(boxes), set[str](), set[str]()
    readers = {receiver: port for box in boxes for port, receiver in (*box.ports.items(), (0, box.out))}
    deadline_s = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline_s:
        # Run one more round after all expected packets arrived, to catch forbidden ones.
        is_last = answered >= wanted
        for source, to in permutations(boxes, 2):
            for port in PORTS:
                way = f"{source.letter}{to.letter}{port}"
                source.out.sendto(way.encode().ljust(SIZE_BYTES), (to.address, port))
                if way not in wanted:
                    # A packet that looks like a response must be dropped too.
                    source.ports[80].sendto(f"{way}!".encode(), (to.address, port))
        until_s = time.monotonic() + ROUND_S
        while ready := select.select(list(readers), (), (), max(0.0, until_s - time.monotonic()))[0]:
            for receiver in ready:
                data, sender = receiver.recvfrom(SIZE_BYTES)
                if readers[receiver]:
                    arrived.add(data.decode().strip())
                    receiver.sendto(data, sender)
                else:
                    answered.add(data.decode().strip())
        if is_last:
            break
    return arrived, answered


@contextmanager
def echo_exchange(caller: EchoGuest, target: EchoGuest, *, beside: EchoGuest) -> Iterator[tuple[list[int], list[str]]]:
    """Run a continuous echo exchange with `target`, while `beside` sends forbidden packets to the same port.

    Yields:
      The number of echoes so far, and the failures. The exchange stops at the first failure, which a few lost packets are not.
    """
    counts, ending, failures = [0], threading.Event(), list[str]()

    def talk() -> None:
        with target.open(7000) as receiver, caller.open(0) as outgoing:
            sent_count, echoed_s = 0, time.monotonic()
            while not ending.is_set() and not failures:
                sent_count += 1
                beside.out.sendto(b"no", (target.address, 7000))
                outgoing.sendto(b"%d" % sent_count, (target.address, 7000))
                # A packet that is only late still counts when it arrives.
                while ready := select.select((receiver, outgoing), (), (), ROUND_S)[0]:
                    data, sender = ready[0].recvfrom(100)
                    if ready[0] is outgoing:
                        counts[0], echoed_s = counts[0] + 1, time.monotonic()
                        if int(data) - counts[0] > LOST_COUNT_MAX:
                            failures.append(f"{int(data) - counts[0]} packets were lost")
                        if int(data) == sent_count:
                            break
                    elif sender[0] == caller.address:
                        receiver.sendto(data, sender)
                    else:
                        failures.append(f"{sender[0]} said {data!r}")
                if time.monotonic() > echoed_s + DEADLINE_S:
                    failures.append("the exchange stalled")

    thread = threading.Thread(target=talk)
    thread.start()
    try:
        yield counts, failures
    finally:
        ending.set()
        thread.join()
    assert failures == []


async def test_isolation_matrix(version: int) -> None:
    """Only traffic that both owners allow passes. Changes apply on both nodes and do not disturb other flows."""
    async with two_ends() as (one, other):
        here, there = one.who.node_id, other.who.node_id
        vms = [
            vm("a", ANN, here),
            vm("b", ANN, there),
            vm("c", ANN, there, networks=("back",), expose=((80, "udp"), (80, "tcp"))),
            vm("d", BOB, here),
            vm("e", BOB, here, networks=("shop",), expose=((80, "udp"),)),
            vm("f", ANN, here, networks=()),
        ]
        networks = one.networks

        async def follow() -> None:
            for end in (one, other):
                await end.follow([one.who, other.who], vms)

        async def reached(wanted: str) -> None:
            arrived, answered = await trio.to_thread.run_sync(send_between_all, boxes.values(), set(wanted.split()))
            assert arrived == answered == set(wanted.split())

        # This one-sided association must have no effect throughout the test.
        add_statements(networks, BACK, SHOP, joined(Network(BOB, "default"), DEFAULT)[0])
        await follow()
        with ExitStack() as stack:
            boxes = {letter: EchoGuest(letter, one if letter in "adef" else other, stack, version) for letter in "abcdef"}
            within_default = "ab22 ab80 ba22 ba80"
            await reached(within_default)

            own, foreign = joined(DEFAULT, BACK), joined(BACK, SHOP)
            add_statements(networks, *own, *foreign)
            await follow()
            await reached(f"{within_default} ac80 bc80 ce80 ec80")

            ssh = Port(22, "udp")
            rules = Rule(ANN, "back", ssh, DEFAULT, True), Rule(ANN, vm_id("a"), ssh, None), Rule(ANN, "back", None, SHOP)
            add_statements(networks, *rules)
            await follow()
            ruled = "ab22 ab80 ba80 ac22 ac80 bc22 bc80 ce80"
            await reached(ruled)

            # Rules follow a VM to another node.
            vms[2] = vm("c", ANN, here, networks=("back",), expose=((80, "udp"), (80, "tcp")))
            await follow()
            boxes["c"] = EchoGuest("c", one, stack, version)
            await reached(ruled)

            # a and d share a node, so only the packet filter separates them.
            with echo_exchange(boxes["b"], boxes["a"], beside=boxes["d"]) as (counts, failures):
                for _ in range(CHANGE_ROUND_COUNT):
                    for change in (remove_statements, add_statements):
                        change(networks, *own, *foreign, *rules)
                        await follow()
                        before = counts[0]
                        while counts[0] == before and not failures:  # noqa: ASYNC110 - a thread counts
                            await trio.sleep(0.001)
            remove_statements(networks, *own, *foreign, *rules)
            await follow()
            await reached(within_default)
            await trio.to_thread.run_sync(_check_spoofed_senders, boxes, own_address(one, version))


def _check_spoofed_senders(boxes: dict[str, EchoGuest], node: str) -> None:
    """Check that packets with a local, remote or unused spoofed address are dropped, as are packets to a node."""
    spoofer, one, other = (boxes[letter] for letter in "dab")
    unused = "fd00::1" if ":" in node else "10.213.0.250"
    for false, target, honest in ((one.address, other, one), (other.address, one, other), (unused, other, one)):
        add_address(spoofer.place, false, "eth1")
        receiver = target.ports[80]
        receiver.settimeout(DEADLINE_S)
        with spoofer.open(0, source=false) as outgoing:
            for _ in range(3):
                outgoing.sendto(b"false", (target.address, 80))
            time.sleep(ROUND_S)
            honest.out.sendto(b"true", (target.address, 80))
            assert receiver.recvfrom(100)[0] == b"true"
        # Otherwise the spoofer's later packets to this address would be delivered locally.
        run(spoofer.place, "ip", "addr", "del", false, "dev", "eth1")
    with spoofer.open(0, kind=socket.SOCK_STREAM) as stream:
        stream.settimeout(ROUND_S)
        with pytest.raises(TimeoutError):
            stream.connect((node, 80))


async def test_revoking_access_stalls_open_connections(version: int) -> None:
    """The connection resumes when access is granted again."""
    async with two_ends() as (one, other):
        vms = [vm("a", ANN, one.who.node_id), vm("c", ANN, other.who.node_id, networks=("back",), expose=((80, "tcp"),))]
        association = joined(DEFAULT, BACK)

        async def follow() -> None:
            for end in (one, other):
                await end.follow([one.who, other.who], vms)

        add_statements(one.networks, BACK, *association)
        await follow()
        with ExitStack() as stack:
            caller, target = EchoGuest("a", one, stack, version), EchoGuest("c", other, stack, version)
            # An exposed port does not allow outgoing connections from that port.
            with target.open(80, kind=socket.SOCK_STREAM) as answer:
                answer.settimeout(ROUND_S)
                with pytest.raises(TimeoutError):
                    await trio.to_thread.run_sync(answer.connect, (caller.address, 22))
            listener = stack.enter_context(target.open(80, kind=socket.SOCK_STREAM))
            listener.listen()
            client = stack.enter_context(caller.open(0, kind=socket.SOCK_STREAM))
            client.settimeout(DEADLINE_S)
            await trio.to_thread.run_sync(client.connect, (target.address, 80))
            server = stack.enter_context(listener.accept()[0])
            for text in (b"first", b"second"):
                server.settimeout(DEADLINE_S)
                client.sendall(text)
                assert await trio.to_thread.run_sync(server.recv, 100) == text
                remove_statements(one.networks, *association)
                await follow()
                client.sendall(b"cut")
                server.settimeout(ROUND_S)
                with pytest.raises(TimeoutError):
                    await trio.to_thread.run_sync(server.recv, 100)
                add_statements(one.networks, *association)
                await follow()
                server.settimeout(DEADLINE_S)
                assert await trio.to_thread.run_sync(server.recv, 100) == b"cut"


async def test_packets_from_a_tunnel_are_not_forwarded_into_a_tunnel(version: int) -> None:
    """Otherwise packets would loop while two nodes each believe that the other hosts a VM."""
    async with two_ends() as (one, other):
        here, there = one.who.node_id, other.who.node_id
        for end, holder in ((one, there), (other, here)):
            await end.follow([one.who, other.who], [vm("a", ANN, here), vm("b", ANN, there), vm("g", ANN, holder)])
        assert other.who.peer_key
        with ExitStack() as stack:
            boxes = EchoGuest("a", one, stack, version), EchoGuest("b", other, stack, version)
            await trio.to_thread.run_sync(send_between_all, boxes, {"ab22", "ab80", "ba22", "ba80"})
            before = (await one.fabric.read_device()).peers[other.who.peer_key]
            for _ in range(STRAY_COUNT):
                boxes[1].out.sendto(bytes(1000), (address("g", version), 80))
            with trio.fail_after(DEADLINE_S):
                after = before
                while after.received_bytes < before.received_bytes + STRAY_COUNT * 500:
                    await trio.sleep(0.01)
                    after = (await one.fabric.read_device()).peers[other.who.peer_key]
            await trio.sleep(ROUND_S)
            after = (await one.fabric.read_device()).peers[other.who.peer_key]
            # The kernel sends a few ICMP redirects per second.
            assert after.sent_bytes - before.sent_bytes < (after.received_bytes - before.received_bytes) / 2
