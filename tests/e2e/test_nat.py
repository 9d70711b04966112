"""Nodes behind real NATs (nftables in network namespaces) detect their NAT, use relays, and punch holes."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import UnavailableError
from formation.core.manifest import Draft
from tests.e2e.lab_node import Node, node_id, wait_for
from tests.e2e.lab_program import Program
from tests.e2e.nat_lab import EASY, HARD, PORT, NatLab, public_ip, why_not

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
]
REFUSED = "the relay rejected the reservation: reservation refused: the relay has no free slots"


class World:
    """A lab with nodes. Public nodes have the seeds 1, 2 and 3, and the node of site i has 10+i."""

    def __init__(self, lab: NatLab, folder: Path, program: Program) -> None:
        self.lab, self.folder, self.program, self.nodes = lab, folder, program, list[Node]()
        self.config: dict[str, Any] = {}
        """Configuration shared by all nodes."""

    def public(self, number: int, **config: Any) -> Node:
        known = {node_id(n): [f"/ip4/{public_ip(n)}/tcp/{PORT}"] for n in range(1, number)}
        return self._start(self.lab.public(number), number, {"known": known, **config})

    def private(self, number: int, nat: str, relays: tuple[int, ...], **config: Any) -> Node:
        known = {node_id(n): [f"/ip4/{public_ip(n)}/tcp/{PORT}"] for n in relays}
        return self._start(self.lab.site(number, nat), 10 + number, {"known": known, **config})

    def _start(self, netns: str, seed: int, config: dict[str, Any]) -> Node:
        self.nodes.append(Node(self.program, netns, seed, self.folder, **self.config, **config))
        return self.nodes[-1]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with NatLab() as lab, Program("tests.e2e.reach_node") as program:
        world = World(lab, tmp_path, program)
        try:
            yield world
        finally:
            for node in world.nodes:
                node.kill()


def is_relayed(node: Node, peer: Node) -> bool:
    routes = node("routes", peer=peer.id)
    return bool(routes) and all(route["is_relayed"] for route in routes)


def is_direct(node: Node, peer: Node) -> bool:
    routes = node("routes", peer=peer.id)
    return bool(routes) and not any(route["is_relayed"] for route in routes)


def has_relays(count: int) -> Callable[[Any], bool]:
    return lambda state: state["verdict"] == "private" and len(state["relays"]) == count


def test_holes_are_punched_and_a_forwarded_port_makes_a_node_public(world: World) -> None:
    """Private nodes connect through relays and then directly, after which the relays' byte counters stop growing."""
    one, two = world.public(1), world.public(2)
    a, b = world.private(1, EASY, (1, 2)), world.private(2, EASY, (1, 2))
    for node in (one, two):
        state = node.wait(lambda s: s["verdict"] == "public" and s["serves_as_relay"], "the node is public")
        assert state["families"][0]["nat"] == "none"
        assert state["is_kad_server"]
    for node in (a, b):
        state = node.wait(lambda s: has_relays(2)(s) and s["families"][0]["asked_count"] >= 2, "two relays and two testers")
        assert state["families"][0]["nat"] == "endpoint-independent"
        assert state["families"][0]["addresses"][0]["why"] == "timed out"
        assert not state["is_kad_server"]
    circuits = [address for relay in b("state")["relays"] for address in relay["addresses"]]
    assert a("ask", peer=b.id, text="hello", addresses=circuits) == "hello"
    wait_for(lambda: is_direct(a, b) and is_direct(b, a), "a direct connection")
    assert a("routes", peer=b.id)[0]["host"] == "203.0.113.12"
    before = [node("state")["relayed_bytes"] for node in (one, two)]
    a("pour", peer=b.id, size_bytes=10_000_000)
    assert [node("state")["relayed_bytes"] for node in (one, two)] == before
    wait_for(lambda: (a("publish", text="to all"), "to all" in b("heard"))[1], "gossip on the direct connection")
    # Once the router forwards the port, the next check detects it without a restart.
    world.lab.forward_port(1)
    state = a("check")
    assert state["verdict"] == "public", state
    assert state["reachable"] == ["/ip4/203.0.113.11/tcp/4700"]
    assert not state["relays"]
    assert state["serves_as_relay"]
    assert state["is_kad_server"]


@pytest.mark.deep("network")
def test_hard_nats_stay_relayed_and_another_relay_takes_over(world: World) -> None:
    """An address-dependent NAT is detected, and traffic moves to another relay when one is killed.

    All nodes use a network key, to show that relays and dial-backs also work in a private cluster.
    """
    world.config["network_key"] = "6b" * 32
    relays = {node.id: node for node in (world.public(1), world.public(2), world.public(3))}
    a, b = world.private(1, HARD, (1, 2, 3)), world.private(2, HARD, (1, 2, 3))
    for node in (a, b):
        state = node.wait(has_relays(2), "two relays")
        assert state["families"][0]["nat"] == "address-dependent"
    # The peer is found by its id alone, once the relays have learnt its circuit addresses.
    wait_for(lambda: _asks(a, b), "found by its key")
    assert is_relayed(a, b)
    state = b.wait(lambda s: bool(s["relayed"]) and "a different port" in s["relayed"][0][1], "why it stays relayed")
    assert a("pour", peer=b.id, size_bytes=1_000_000) > 0
    assert sum(node("state")["relayed_bytes"] for node in relays.values()) > 1_000_000
    used = next(node for node in relays.values() if node("state")["circuit_count"])
    used.kill()
    wait_for(lambda: _asks(a, b), "talk through another relay")
    assert is_relayed(a, b)
    b.wait(has_relays(2), "a relay in place of the one that was killed")
    wait_for(lambda: (a("publish", text="again"), "again" in b("heard"))[1], "gossip through the other relay")


@pytest.mark.deep("network")
def test_a_relay_enforces_its_limits(world: World) -> None:
    """With one slot, the second node is rejected and reports why. A circuit is closed at its byte limit."""
    limits = {"reservation_count_max": 1, "circuit": {"duration_s": 60, "size_bytes": 2_000_000}}
    one = world.public(1, limits=limits, relay="on")
    a, b = world.private(1, HARD, (1,)), world.private(2, HARD, (1,))
    one.wait(
        lambda s: s["reservation_count"] == 1 and s["reservation_refused_count"] >= 1,
        "one reservation accepted and one rejected",
    )
    wait_for(lambda: bool(a("state")["relays"]) or bool(b("state")["relays"]), "one node has the reservation")
    inner, outer = (a, b) if a("state")["relays"] else (b, a)
    assert not outer("state")["relays"]
    assert outer("state")["refusals"] == [[one.id, REFUSED]]
    assert outer("ask", peer=inner.id, text="hello", addresses=inner("state")["relays"][0]["addresses"]) == "hello"
    with pytest.raises(AssertionError, match="broke"):
        outer("pour", peer=inner.id, size_bytes=4_000_000)
    assert one("state")["cut_bytes_count"] >= 1


@pytest.mark.deep("network")
def test_net_check_reports_reachability(tmp_path: Path) -> None:
    """Checks the output, exit status and advice for a lone voter, and for a follower behind NAT."""
    with NatLab() as lab:
        draft = Draft("natted", (("v1", (f"/ip4/{public_ip(1)}/tcp/{PORT}",)),))
        local = LocalCluster.found(draft, folder=tmp_path, node_settings=('hypervisor = "none"',))
        follower = LocalNode("f1", tmp_path / "f1", KeyPair.generate())
        follower.folder.mkdir(mode=0o700)
        write_key_file(follower.folder / "node.key", follower.key)
        voter = local.nodes[0]
        text = (voter.folder / "config.toml").read_text().replace(str(voter.folder), str(follower.folder))
        text = text.replace('name = "v1"', 'name = "f1"').replace(public_ip(1), "0.0.0.0")
        (follower.folder / "config.toml").write_text(text)
        local.nodes.append(follower)
        try:
            netns = lab.public(1)
            start(local, voter, netns)
            wait_for(voter.socket.exists, "the voter's API")
            alone = net_check(local, voter)
            assert "UNKNOWN, no peers to check with" in alone.stdout, alone
            assert alone.returncode == 9
            start(local, follower, lab.site(1, EASY))
            wait_for(lambda: relay_count(follower) == 1, "a relay")
            relayed = net_check(local, follower)
            assert relayed.returncode == 0
            assert "yes, through a relay, not directly" in relayed.stdout
            assert "/ip4/203.0.113.11/tcp/4700: reached by 0 of 1 peer (timed out)" in relayed.stdout
            assert re.search(r"Kademlia\W+client$", relayed.stdout, re.MULTILINE)
            assert f"forward TCP port {PORT} to this host" in relayed.stderr
            assert "yes, directly" in net_check(local, voter).stdout
            told = json.loads(net_check(local, follower, "-o", "json", "--last").stdout)
            assert told["relays"][0]["name"] == "v1"
            assert voter.process is not None
            voter.process.kill()
            voter.process.wait()
            wait_for(lambda: relay_count(follower) == 0, "the only relay is missed")
            lonely = net_check(local, follower, "--last")
            assert "NO, no peer can connect to this node" in lonely.stdout
            assert lonely.returncode == 9
            assert "it found no relay" in follower.log_tail()
            assert "peers cannot connect to this node" in str(follower.client.get("/v1/status")["warnings"])
            start(local, voter, netns)
            wait_for(lambda: relay_count(follower) == 1, "the relay is back")
        finally:
            local.close()


def relay_count(node: LocalNode) -> int | None:
    """Return None while the node's API is unavailable."""
    try:
        return len(node.client.get("/v1/net")["relays"])
    except UnavailableError:
        return None


def start(local: LocalCluster, node: LocalNode, netns: str) -> None:
    with (node.folder / "node.log").open("ab") as log:
        node.process = subprocess.Popen(
            [
                "ip",
                "netns",
                "exec",
                netns,
                sys.executable,
                "-m",
                "formation",
                "node",
                "--config",
                str(node.folder / "config.toml"),
            ],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=local.env,
        )


def net_check(local: LocalCluster, node: LocalNode, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "formation", "net", "check", "--host", str(node.socket), *options]
    return subprocess.run(command, env=local.env, text=True, capture_output=True, check=False)


def _asks(node: Node, peer: Node) -> bool:
    try:
        return bool(node("ask", peer=peer.id, text="still there") == "still there")
    except AssertionError:
        return False
