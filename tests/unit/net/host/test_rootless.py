"""A rootless mesh endpoint paired with one run by root. `e2e/test_mesh_lab` tests whole rootless nodes."""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from formation.net.config.firewall import TRUSTED_MARK, in_parts
from formation.net.config.plan import SetPolicy
from formation.net.linux.namespace import hold_namespace, open_socket
from formation.net.linux.netns_client import ALIAS_PORT, alias_of, request_helper
from tests.unit.net.ends import End, address, boot, two_ends
from tests.unit.net.guests import pings
from tests.unit.net.mesh_values import vm
from tests.unit.vmm.machines import processes_in

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="only root makes the other end and the guests")]


@pytest.fixture
async def ends(tmp_path: Path) -> AsyncIterator[tuple[End, End]]:
    async with two_ends(rootless_dir=tmp_path) as both:
        yield both


async def test_a_guest_reaches_other_guests_but_not_endpoint_aliases(ends: tuple[End, End]) -> None:
    """Through an alias a guest could send anything from the tunnel port. So could the proxy, which runs in the namespace."""
    kept, other = ends
    vms = [vm("a", "ann", kept.who.node_id), vm("b", "ann", other.who.node_id)]
    for end in ends:
        await end.follow([kept.who, other.who], vms)
    assert await kept.follow([kept.who, other.who], vms) == 0
    with boot("a", kept) as place, boot("b", other), socket.socket(type=socket.SOCK_DGRAM) as victim:
        assert pings(place, address("b"), tries=60)
        assert pings(place, address("b", 4), tries=60)
        victim.bind(("127.0.0.1", 0))
        victim.settimeout(30)
        for word, namespace in ((b"guest", place), (b"proxy", kept.fabric.namespace), (b"keeper", kept.fabric.namespace)):
            with open_socket(namespace, socket.AF_INET6, socket.SOCK_DGRAM) as line:
                line.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 0 if word == b"proxy" else TRUSTED_MARK)
                with suppress(PermissionError):
                    line.sendto(word, (alias_of(*victim.getsockname()), ALIAS_PORT))
            assert pings(place, address("b"), tries=60)
        assert victim.recvfrom(100) == (b"keeper", ("127.0.0.1", kept.who.port))


async def test_a_policy_too_large_for_one_transaction_is_applied_in_parts(ends: tuple[End, End]) -> None:
    """Only the last part allows any traffic."""
    fabric, group = ends[0].fabric, ("groups", "fd00::1", "0x1")
    policy = frozenset({group, *(("closed", f"0x1 . fd00::2 . tcp . {port}", "") for port in range(1, 10_000))})
    assert group in in_parts(policy, 10)[-1]
    await fabric.start()
    await fabric.apply([SetPolicy(policy)])
    assert (await fabric.observe()).policy == policy


async def test_a_descriptor_that_holds_the_helper_cannot_make_requests(ends: tuple[End, End]) -> None:
    """The proxy inherits it."""
    fabric = ends[0].fabric
    await fabric.start()
    pid = request_helper(fabric.namespace, "about")["pid"]
    with socket.socket(fileno=hold_namespace(fabric.namespace)) as line:
        line.settimeout(60)
        line.send(b'["about"]')
        line.shutdown(socket.SHUT_WR)
        assert line.recv(1000) == b""
    assert request_helper(fabric.namespace, "about")["pid"] == pid


async def test_the_helper_exits_when_its_socket_is_removed(ends: tuple[End, End]) -> None:
    """wireguard-go exits with it."""
    fabric = ends[0].fabric
    await fabric.start()
    assert processes_in(fabric.namespace.parent)
    fabric.namespace.unlink()
    with trio.fail_after(60):
        while processes_in(fabric.namespace.parent):  # noqa: ASYNC110 - polls other processes
            await trio.sleep(0.1)
