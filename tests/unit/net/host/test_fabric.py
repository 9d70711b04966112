"""Two real mesh endpoints with namespaces as guests, tested with real packets."""

from __future__ import annotations

import secrets
import socket
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import pytest
import trio

from formation.net.config.acl import Networks
from formation.net.config.firewall import tap_of
from formation.net.config.ipam import node_address, vm_prefix
from formation.net.host.cleanup import list_ends, unused_ends
from formation.net.linux.namespace import NETNS_DIRECTORY, within
from tests.unit.net.ends import End, address, two_ends
from tests.unit.net.guests import guest, pings, run
from tests.unit.net.mesh_values import NETWORK, member, vm, vm_id
from tests.unit.net.wireguard.contract import free_port

pytestmark = pytest.mark.slow
FLOOD_COUNT = 16
# SO_RCVBUFFORCE, for which `socket` has no name.
_RECEIVE_BUFFER_FORCE = 33


async def test_only_vms_of_one_owner_reach_each_other() -> None:
    """This holds within and across nodes, with spoofed addresses, and after a VM moves."""
    async with two_ends() as (one, other):
        members, here, there = [one.who, other.who], one.who.node_id, other.who.node_id
        vms = [vm("a", "ann", here), vm("b", "ann", there), vm("c", "bob", there), vm("d", "ann", here)]
        for end in (one, other):
            assert await end.follow(members, vms) == 10
            assert await end.follow(members, vms) == 0
        with ExitStack() as stack:

            def boot(letter: str, end: End) -> Path:
                name, tap, prefix = f"fmg{letter}{secrets.token_hex(3)}", tap_of(vm_id(letter)), str(vm_prefix(NETWORK))
                place = end.fabric.namespace
                return stack.enter_context(guest(name, tap=tap, namespace=place, address=address(letter), prefix=prefix))

            guests = {"a": boot("a", one), "b": boot("b", other), "c": boot("c", other), "d": boot("d", one)}

            async def reached(letters: str) -> set[str]:
                """Return the pairs in which the first guest reaches the second."""
                found: set[str] = set()

                async def try_one(source: str, to: str) -> None:
                    if await trio.to_thread.run_sync(pings, guests[source], address(to)):
                        found.add(source + to)

                async with trio.open_nursery() as nursery:
                    for source in letters:
                        for to in letters.replace(source, ""):
                            nursery.start_soon(try_one, source, to)
                return found

            assert await reached("abcd") == {"ab", "ad", "ba", "bd", "da", "db"}
            for false in (address("b"), address("a")):
                run(guests["c"], "ip", "-6", "addr", "add", f"{false}/128", "dev", "eth1")
                assert not await trio.to_thread.run_sync(lambda false=false: pings(guests["c"], address("d"), source=false))
            node = str(node_address(NETWORK, there))
            run(guests["c"], "ip", "-6", "route", "add", f"{node}/128", "via", "fe80::1", "dev", "eth1")
            assert await trio.to_thread.run_sync(pings, one.fabric.namespace, node)

            vms[3] = vm("d", "ann", there)
            for end in (other, one):
                await end.follow(members, vms)
            guests["d"] = boot("d", other)
            assert await reached("abd") == {"ab", "ad", "ba", "bd", "da", "db"}


async def test_an_orphaned_namespace_is_unused_once_its_vms_are_gone() -> None:
    """`with_vms` includes it earlier. The namespace of a running node is never reported."""
    async with two_ends() as (one, other):
        vms = [vm("a", "ann", one.who.node_id)]
        for end in (one, other):
            await end.follow([one.who, other.who], vms)
        names = [end.fabric.namespace.name for end in (one, other)]

        def unused(*, with_vms: bool) -> list[str]:
            return [end.name for end in unused_ends(with_vms=with_vms) if end.name in names]

        assert unused(with_vms=True) == []
        foreign = NETNS_DIRECTORY / ("fm" + secrets.token_hex(6))
        foreign.touch()
        assert foreign.name not in {end.name for end in list_ends()}
        foreign.unlink()
        one.fabric.let_go()
        place, tap = one.fabric.namespace, tap_of(vm_id("a"))
        with guest("fmg" + secrets.token_hex(4), tap=tap, namespace=place, address=address("a"), prefix="fd00::/8"):
            assert (unused(with_vms=False), unused(with_vms=True)) == ([], names[:1])
        with trio.fail_after(30):
            while unused(with_vms=False) != names[:1]:  # noqa: ASYNC110 - the kernel reports it a second later
                await trio.sleep(0.05)


@pytest.mark.parametrize(("vm_mbit", "counts"), [(0, {FLOOD_COUNT}), (1, set(range(1, FLOOD_COUNT)))])
async def test_a_vm_is_limited_to_its_bandwidth(vm_mbit: int, counts: set[int]) -> None:
    """At 1 Mbit/s each datagram takes a quarter of a second, so some of a burst are dropped."""
    one = End(member(1, port=free_port()), Networks(), vm_mbit=vm_mbit)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(one.fabric.remove)
        await one.follow([one.who], [vm(letter, "ann", one.who.node_id) for letter in "ab"])
        place, prefix = one.fabric.namespace, str(vm_prefix(NETWORK))
        guests = [
            stack.enter_context(
                guest(
                    "fmg" + secrets.token_hex(4), tap=tap_of(vm_id(each)), namespace=place, address=address(each), prefix=prefix
                )
            )
            for each in "ab"
        ]
        assert await trio.to_thread.run_sync(pings, guests[0], address("b"))
        assert await trio.to_thread.run_sync(flood, guests[0], guests[1], address("b")) in counts


def flood(source: Path, target: Path, to: str) -> int:
    """Send FLOOD_COUNT datagrams, and return how many arrive."""
    streams = []
    for place in (source, target):
        with within(place):
            streams.append(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
    with streams[0] as sending, streams[1] as getting:
        getting.bind((to, 0))
        getting.setsockopt(socket.SOL_SOCKET, _RECEIVE_BUFFER_FORCE, 1 << 24)
        for _ in range(FLOOD_COUNT):
            sending.sendto(bytes(30_000), getting.getsockname()[:2])
        getting.settimeout(1)
        count = 0
        with suppress(TimeoutError):
            while getting.recv(1 << 16):
                count += 1
    return count
