"""The packet filter on both nodes allows exactly the connections that the network rules report as open."""

from __future__ import annotations

import random
from functools import partial
from itertools import permutations

import pytest

from formation.core.model.vm_networks import Port
from formation.net.config.firewall import Policy
from formation.net.config.ipam import vm_address
from formation.net.wireguard.device import Address
from tests.runner.tiers import sweep
from tests.unit.net.mesh_values import NETWORK, ipv4_of
from tests.unit.net.network_world import NODES, PORTS, World


def connects(policy: Policy, source: Address, to: Address, port: Port) -> bool:
    """Return whether a packet and its reply pass the chains `arriving` and `through`."""
    suffix = "4" if source.version == 4 else ""
    groups = {key: value for name, key, value in policy if name == f"groups{suffix}"}
    mark, answering = groups.get(str(source), "0"), groups.get(str(to), "0")

    def holds(name: str, *words: object) -> bool:
        return (name + suffix, " . ".join(map(str, words)), "") in policy

    def is_open_now() -> bool:
        what = (mark, to, port.transport, port.number)
        return holds("opened", *what) or (holds("rest", mark, to) and not holds("closed", *what))

    if holds("whole", mark, to):
        return holds("whole", answering, source)
    # Connection tracking lets the reply pass.
    return is_open_now()


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("seed", sweep(range(3)))
@pytest.mark.slow
def test_filter_allows_exactly_the_open_connections(seed: int, version: int) -> None:
    address_of = ipv4_of if version == 4 else partial(vm_address, NETWORK)
    world = World(random.Random(seed))
    open_count = 0
    for _ in range(150):
        world.change()
        for node in NODES:
            here, wanted = world.here(node), world.wanted(node)
            addresses = {address for peer in wanted.peers.values() for address in peer.addresses}
            for source, target in permutations(world.vms.values(), 2):
                if here.isdisjoint((source.vm_id, target.vm_id)):
                    continue
                ends = [address_of(each.vm_id) for each in (source, target)]
                for port in (Port(*each) for each in PORTS):
                    is_open = world.is_open(source, target, port)
                    open_count += is_open
                    assert connects(wanted.policy, ends[0], ends[1], port) is is_open
                    # The tunnels must also have routes for an open connection.
                    assert not is_open or all(
                        end in addresses for end, each in zip(ends, (source, target), strict=True) if each.vm_id not in here
                    )
    assert open_count
