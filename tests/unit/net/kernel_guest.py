"""Runs as root in a guest with kernel WireGuard: checks the device contract and sends packets between mesh endpoints.

The argument is the port of an endpoint on the host.
"""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path

import trio

from formation.core.spec import NodeRecord
from formation.net.config.acl import Networks
from formation.net.config.ipam import node_address
from formation.net.config.plan import ObservedMesh, SetPeers, derive, plan
from formation.net.host.fabric import HostFabric
from formation.net.host.rootless import HELPER_SOCKET_FILE, RootlessFabric
from formation.net.linux.icmp import ping_through
from formation.net.linux.namespace import make_namespace
from formation.net.linux.netlink import Netlink
from formation.net.wireguard.device import PortTakenError
from formation.net.wireguard.kernel import WireGuardKernel
from tests.e2e.as_user import USER
from tests.unit.net.guests import pings
from tests.unit.net.mesh_values import NETWORK, Member, member
from tests.unit.net.wireguard.contract import check_contract


async def main() -> None:
    device = WireGuardKernel("wg0", make_namespace("wg0"))
    for _ in range(2):
        await device.start()
    with Netlink(device.namespace) as inside:
        await inside.raise_link((await inside.links())["wg0"].index, mtu=1280)
    await check_contract(device)
    print("contract holds", flush=True)

    members = [member(1, port=1001), member(2, port=1002), member(3, port=2003)]
    outside = member(4, port=int(sys.argv[1]))
    nodes = [*(each.record() for each in members), outside.record(public_address="10.0.2.2")]
    ends = [await joined(who, nodes) for who in members[:2]]
    assert pings(ends[0].namespace, str(node_address(NETWORK, members[1].node_id)), tries=60)
    print("packets pass", flush=True)
    assert pings(ends[0].namespace, str(node_address(NETWORK, outside.node_id)), tries=60)
    print("the end outside answers", flush=True)

    try:
        await device.set_own(members[0].secret, members[0].port)
    except PortTakenError:
        print("a taken port is said", flush=True)
    await ends[1].remove()

    os.setgid(USER)
    os.setuid(USER)
    end = await joined(members[2], nodes, control_socket=Path("/tmp", HELPER_SOCKET_FILE))
    with trio.fail_after(60):
        await ping_through(end.namespace, node_address(NETWORK, members[0].node_id))
    print("an ordinary user's end is answered", flush=True)


async def joined(who: Member, nodes: list[NodeRecord], *, control_socket: Path | None = None) -> HostFabric:
    """Start an endpoint with its peers. It detects kernel WireGuard itself. The packet filter is not set up."""
    make = partial(HostFabric) if control_socket is None else partial(RootlessFabric, namespace=control_socket)
    end = make(f"fm{who.port}", network_id=NETWORK, node_id=who.node_id, secret=who.secret, port=who.port)
    await end.start()
    wanted = derive(own_id=who.node_id, network_id=NETWORK, nodes=nodes, vms=(), attached=(), networks=Networks())
    await end.apply([change for change in plan(wanted, ObservedMesh(), now_ms=0) if isinstance(change, SetPeers)])
    return end


if __name__ == "__main__":
    trio.run(main)
