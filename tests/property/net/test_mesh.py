from __future__ import annotations

import random
from ipaddress import IPv4Address, IPv4Network

import pytest

from formation.core.spec import NodeRecord, VmRecord
from formation.net.config.acl import Networks
from formation.net.config.plan import (
    Change,
    ChangePolicy,
    DesiredMesh,
    ObservedMesh,
    SetAddress,
    SetPeers,
    SetPolicy,
    SetRange,
    SetRoute,
    SetTap,
    derive,
    holder_of,
    plan,
)
from formation.testing.fabric import FakeFabric
from tests.unit.net.mesh_values import IPV4_RANGE, NETWORK, Member, ipv4_of, member, vm, vm_id

LETTERS = "abcdefghijklmnop"
MEMBERS = [member(number) for number in range(1, 9)]
NOW_MS = 10**12


class World:
    """A randomly changing cluster state, and the first node's desired mesh."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.nodes: dict[Member, NodeRecord] = {}
        self.vms: dict[str, VmRecord] = {}
        self.attached: set[str] = set()
        self.range: IPv4Network | None = None
        self.published: dict[str, frozenset[int]] = {}

    def change(self) -> None:
        letter, who = self.rng.choice(LETTERS), self.rng.choice(MEMBERS)
        match self.rng.randrange(7):
            case 0:
                self.nodes[who] = who.record(public_address=f"192.0.2.{self.rng.randrange(1, 4)}")
            case 1:
                self.nodes.pop(who, None)
            case 2 | 3:
                holder = self.rng.choice(("", MEMBERS[0].node_id, who.node_id))
                self.vms[letter] = vm(letter, self.rng.choice(("ann", "bob", "eve")), holder, expose=((80, "tcp"),))
            case 4:
                self.published[vm_id(letter)] = frozenset(self.rng.sample((22, 80), self.rng.randrange(2)))
            case 5:
                self.range = self.rng.choice((None, IPV4_RANGE, IPV4_RANGE, IPv4Network("10.9.0.0/16")))
            case _:
                self.vms.pop(letter, None)
        own = MEMBERS[0].node_id
        self.attached = {each.vm_id for each in self.vms.values() if holder_of(each) == own or self.rng.random() < 0.05}

    def wanted(self) -> DesiredMesh:
        own, nodes, vms = MEMBERS[0].node_id, self.nodes.values(), self.vms.values()
        return derive(
            own_id=own,
            network_id=NETWORK,
            nodes=nodes,
            vms=vms,
            attached=self.attached,
            networks=Networks(),
            ipv4_of=self.ipv4_of,
            ipv4_range=self.range,
            published=self.published,
        )

    def ipv4_of(self, identity: str) -> IPv4Address | None:
        return None if self.range is None else self.range[int(ipv4_of(identity)) % self.range.num_addresses]


def is_as_wanted(seen: ObservedMesh, wanted: DesiredMesh) -> bool:
    peers = {key: (peer.endpoint, peer.addresses) for key, peer in seen.peers.items()}
    there = (peers, seen.taps, seen.routes, seen.policy, seen.addresses, seen.ranges)
    desired_peers = {key: (peer.endpoint, peer.addresses) for key, peer in wanted.peers.items()}
    return there == (desired_peers, wanted.taps, wanted.routes, wanted.policy, wanted.addresses, wanted.ranges)


def touched(changes: tuple[Change, ...]) -> list[object]:
    """Return the peers, rules, taps and routes that a plan changes."""
    found: list[object] = []
    for change in changes:
        match change:
            case SetPeers(peers):
                found += (peer.key for peer in peers)
            case SetPolicy(policy):
                found += policy
            case ChangePolicy(added, removed):
                found += (*added, *removed)
            case SetTap(tap):
                found.append(tap)
            case SetRoute(item) | SetAddress(item) | SetRange(item):
                found.append(item)
    return found


def differing(seen: ObservedMesh, wanted: DesiredMesh) -> set[object]:
    """Return the items that differ. A route that is removed with its interface needs no change of its own."""
    peers = {key: (peer.endpoint, peer.addresses) for key, peer in seen.peers.items()}
    desired_peers = {key: (peer.endpoint, peer.addresses) for key, peer in wanted.peers.items()}
    found: set[object] = {key for key in peers.keys() | desired_peers.keys() if peers.get(key) != desired_peers.get(key)}
    found.update(seen.taps ^ wanted.taps, seen.addresses ^ wanted.addresses, seen.ranges ^ wanted.ranges)
    found |= {route for route in seen.routes ^ wanted.routes if route in wanted.routes or route[0] in wanted.taps}
    return found | (wanted.policy ^ (seen.policy or frozenset()))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
async def test_plan_converges_and_changes_only_what_differs(seed: int) -> None:
    world, fabric = World(random.Random(seed)), FakeFabric()
    for _ in range(1_500):
        world.change()
        wanted, seen = world.wanted(), await fabric.observe()
        changes = plan(wanted, seen, now_ms=NOW_MS)
        assert sorted(map(repr, touched(changes))) == sorted(map(repr, differing(seen, wanted)))
        await fabric.apply(changes)
        seen = await fabric.observe()
        assert is_as_wanted(seen, wanted)
        assert plan(wanted, seen, now_ms=NOW_MS) == ()
