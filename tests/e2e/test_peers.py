"""Nodes find each other again after all their configured addresses have become invalid."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import UnavailableError
from formation.core.manifest import Draft

# Six processes on two shared cores must start, identify each other and save their address books.
SETTLE_TIMEOUT_S = 90.0
# Followers detect the partition after 10 s. Voters are redialled every few seconds, and each dial may fail once.
FOUND_TIMEOUT_S = 120.0


@contextmanager
def network(follower_count: int, *settings: str) -> Iterator[tuple[LocalCluster, list[LocalNode]]]:
    """Run four voters, and followers that know the voters' initial addresses."""
    draft = Draft("moving", tuple((f"v{number}", ("/ip4/127.0.0.1/tcp/0",)) for number in range(1, 5)))
    own = ('hypervisor = "none"', 'log_level = "debug"', 'log_format = "json"', *settings)
    local = LocalCluster.found(draft, node_settings=own)
    try:
        voters = list(local.nodes)
        for number in range(1, follower_count + 1):
            follower = LocalNode(f"f{number}", local.folder / f"f{number}", KeyPair.generate())
            follower.folder.mkdir(mode=0o700)
            write_key_file(follower.folder / "node.key", follower.key)
            text = (voters[0].folder / "config.toml").read_text().replace(str(voters[0].folder), str(follower.folder))
            (follower.folder / "config.toml").write_text(text.replace('name = "v1"', f'name = "{follower.name}"'))
            move(follower)
            local.nodes.append(follower)
        for node in voters:
            local.start(node)
        local.wait_until_meshed(voters)
        for node in local.nodes[4:]:
            local.start(node)
        yield local, local.nodes[4:]
    finally:
        local.close()


def move(node: LocalNode) -> None:
    """Make the node listen on another port after its next start."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    path = node.folder / "config.toml"
    path.write_text(re.sub(r"(?m)^listen = .*$", f'listen = ["/ip4/127.0.0.1/tcp/{port}"]', path.read_text()))


def seen_voters(node: LocalNode) -> int:
    try:
        return int(node.client.get("/v1/status")["network"]["sight"]["seen_count"])
    except UnavailableError:
        return -1


def is_cut_off(node: LocalNode) -> bool:
    try:
        return node.client.get("/v1/status")["network"]["sight"]["partitioned_s"] is not None
    except UnavailableError:
        return False


def last_words(node: LocalNode) -> str:
    return (node.folder / "node.log").read_text()[-3000:]


def wait_for(what: str, check: Callable[[], bool], timeout_s: float, *, why: Callable[[], str] = str) -> float:
    """Poll until the check passes, and return the seconds that it took."""
    began = time.monotonic()
    while not check():
        assert time.monotonic() - began < timeout_s, f"{what}\n{why()}"
        time.sleep(0.2)
    return time.monotonic() - began


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.deep("clusters")
def test_voters_that_all_moved_are_found_again() -> None:
    """All four restart on ports that are not in the manifest. A follower that restarted meanwhile finds them too."""
    with network(2) as (local, followers):
        voters = local.nodes[:4]
        wait_for("every node sees all voters", lambda: all(seen_voters(node) == 4 for node in local.nodes), SETTLE_TIMEOUT_S)
        wait_for("books", lambda: all((node.folder / "peers.cbor").exists() for node in local.nodes), SETTLE_TIMEOUT_S)
        # Followers learn each other's addresses from peers, and voters know the followers' addresses.
        ids = {follower.key.node_id.encode() for follower in followers}
        wait_for(
            "followers are remembered",
            lambda: all(
                all(wanted in (node.folder / "peers.cbor").read_bytes() for wanted in ids - {node.key.node_id.encode()})
                for node in local.nodes
            ),
            SETTLE_TIMEOUT_S,
        )
        for voter in voters:
            local.kill(voter)
        local.kill(followers[1])
        cut_s = wait_for(
            "the follower says that it is cut off",
            lambda: followers[0].client.get("/v1/status")["network"]["sight"]["partitioned_s"] is not None,
            60,
        )
        for voter in voters:
            move(voter)
            local.start(voter)
        local.start(followers[1])
        found_s = wait_for(
            "voters are found",
            lambda: all(seen_voters(node) == 4 for node in local.nodes),
            FOUND_TIMEOUT_S,
            why=lambda: "\n".join(f"{node.name} sees {seen_voters(node)}: {last_words(node)}" for node in local.nodes),
        )
        wait_for("a quorum", lambda: voters[0].client.get("/v1/status")["state"]["has_quorum"], FOUND_TIMEOUT_S)
        scores = {node.name: [p["score"] for p in node.client.get("/v1/peers")] for node in local.nodes}
        print(f"cut off seen after {cut_s:.1f} s; all found {found_s:.1f} s after the voters' start; scores {scores}")
        assert not any(any(each) for each in scores.values())


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("security", ["noise", "tls"])
@pytest.mark.deep("clusters")
def test_a_private_cluster_admits_only_nodes_with_its_key(tmp_path: Path, security: str) -> None:
    """Voters reach a quorum and a member follows. Nodes with no key or the wrong key see no voters and report it."""
    keys = {name: tmp_path / f"{name}.key" for name in ("own", "other")}
    for name, path in keys.items():
        path.write_text("/key/swarm/psk/1.0.0/\n/base16/\n" + name.encode().hex().ljust(64, "0") + "\n")
        path.chmod(0o600)
    own = f'network_key = "{keys["own"]}"'
    with network(3, own, f'security = "{security}"') as (local, (member, without, foreign)):
        for outsider, line in ((without, ""), (foreign, f'network_key = "{keys["other"]}"')):
            local.kill(outsider)
            config = outsider.folder / "config.toml"
            assert own in config.read_text()
            config.write_text(config.read_text().replace(own, line))
            # Remove the addresses that it learnt as a member.
            (outsider.folder / "peers.cbor").unlink(missing_ok=True)
            local.start(outsider)
        wait_for("a quorum", lambda: local.nodes[0].client.get("/v1/status")["state"]["has_quorum"], SETTLE_TIMEOUT_S)
        wait_for("the member sees all", lambda: seen_voters(member) == 4, SETTLE_TIMEOUT_S)
        for outsider in (without, foreign):
            wait_for("the outsider reports that it is cut off", partial(is_cut_off, outsider), SETTLE_TIMEOUT_S)
            assert seen_voters(outsider) == 0
        connected = {peer["node_id"] for peer in local.nodes[0].client.get("/v1/peers") if peer["connected"]}
        assert member.key.node_id in connected
        assert not connected & {without.key.node_id, foreign.key.node_id}
        assert not any(peer["score"] for peer in local.nodes[0].client.get("/v1/peers"))
        assert "it uses the same network key" in (foreign.folder / "node.log").read_text()
