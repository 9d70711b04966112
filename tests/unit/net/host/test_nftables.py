"""The packet filter on the real kernel, in a separate network namespace."""

from __future__ import annotations

import json
import random
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from formation.core.errors import HostError
from formation.net.config.firewall import TABLE
from formation.net.config.plan import ChangePolicy, DesiredMesh, ObservedMesh, SetPolicy, plan
from formation.net.host.nftables import PacketFilter
from formation.net.linux.namespace import make_namespace, remove_namespace
from tests.unit.net.guests import run
from tests.unit.net.network_world import NODES, World

pytestmark = pytest.mark.slow


@pytest.fixture
def namespace() -> Iterator[Path]:
    name = "fmn" + secrets.token_hex(5)
    yield make_namespace(name)
    remove_namespace(name)


def elements(namespace: Path) -> set[tuple[str, str, str]]:
    """Return the set and map elements that nft(8) lists, in the policy's format."""
    listed = json.loads(run(namespace, "nft", "-j", "list", "table", "inet", TABLE).stdout)["nftables"]
    found = set()
    for item in listed:
        for key, value in (item.get("map") or {}).get("elem", ()):
            found.add((item["map"]["name"], *(_mark(each) if isinstance(each, int) else each for each in (key, value))))
        for element in (item.get("set") or {}).get("elem", ()):
            first, *others = element["concat"] if isinstance(element, dict) else (element,)
            text = _mark(first) if isinstance(first, int) else f'"{first}"' if first.startswith("vm") else first
            found.add((item["set"]["name"], " . ".join(map(str, (text, *others))), ""))
    return found


def _mark(number: int) -> str:
    return f"0x{number:08x}"


async def change(packets: PacketFilter, wanted: DesiredMesh) -> tuple[SetPolicy | ChangePolicy, ...]:
    """Plan and apply the policy as a node does."""
    done = plan(DesiredMesh(policy=wanted.policy), ObservedMesh(policy=await packets.policy()), now_ms=0)
    for each in done:
        match each:
            case SetPolicy(policy):
                await packets.write(policy)
            case ChangePolicy(added, removed):
                await packets.change(added=added, removed=removed)
    return done  # type: ignore[return-value] # only the policy differs, so there are no other changes


async def test_the_kernel_ruleset_follows_the_policy(namespace: Path) -> None:
    """Only differences are applied, and external changes to the rules are undone."""
    world, packets, rng = World(random.Random(5)), PacketFilter(namespace, tunnel="wg0"), random.Random(5)
    (first,) = await change(packets, world.wanted(NODES[0]))
    assert isinstance(first, SetPolicy)
    for _ in range(120):
        before = elements(namespace)
        world.change()
        wanted = world.wanted(NODES[0])
        done = await change(packets, wanted)
        assert elements(namespace) == wanted.policy
        if before == wanted.policy:
            assert done == ()
        else:
            assert done == (ChangePolicy(added=wanted.policy - before, removed=frozenset(before - wanted.policy)),)
        if rng.random() < 0.05:
            run(namespace, "nft", "flush", "chain", "inet", TABLE, "through")
            assert await change(packets, wanted) == (SetPolicy(wanted.policy),)
            assert "opened" in run(namespace, "nft", "list", "chain", "inet", TABLE, "questions").stdout
            assert "jump questions" in run(namespace, "nft", "list", "chain", "inet", TABLE, "through").stdout


async def test_a_rejected_change_is_atomic(namespace: Path) -> None:
    """Afterwards the cached policy is treated as unknown."""
    packets = PacketFilter(namespace, tunnel="wg0")
    there = ("groups", "fd00::1", "0x00000001")
    await packets.write(frozenset({there}))
    with pytest.raises(HostError, match="rejected the rules"):
        await packets.change(added=frozenset({("groups", "fd00::2", "0x00000002"), ("no", "fd00::2", "")}), removed=frozenset())
    assert elements(namespace) == {there}
    assert await packets.policy() is None
