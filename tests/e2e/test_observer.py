"""A follower: a fifth node outside the manifest, which replicates by gossip and sync and forwards intents to voters."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from formation.cli.demo.local_network import LocalNode, local_network
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import UnavailableError
from formation.core.manifest import read_draft
from tests.e2e.conftest import ROOT, Commands, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def formation() -> Iterator[Commands]:
    with local_network(read_draft(ROOT / "peers" / "demo.toml"), node_settings=('hypervisor = "none"',)) as network:
        yield Commands(network)


def join(formation: Commands) -> LocalNode:
    """Start a follower with the cluster's manifest and a new key."""
    network = formation.network
    observer = LocalNode("observer", network.folder / "observer", KeyPair.generate())
    observer.folder.mkdir()
    write_key_file(observer.folder / "node.key", observer.key)
    (observer.folder / "config.toml").write_text(
        f'[node]\nname = "observer"\ndata_dir = "{observer.folder}"\nmanifest = "{network.folder / "network.toml"}"\n'
        f'api_socket = "{observer.socket}"\nlisten = ["/ip4/127.0.0.1/tcp/0"]\nhypervisor = "none"\n'
    )
    network.nodes.append(observer)
    network.start(observer)
    return observer


def certified_count(node: LocalNode) -> int:
    try:
        return int(node.client.get("/v1/status")["state"]["certified_count"])
    except UnavailableError:
        return -1


@pytest.mark.deep("clusters")
def test_a_follower_catches_up_and_stays_current(formation: Commands) -> None:
    first = formation.network.nodes[0]
    observer = join(formation)
    wait_for(lambda: certified_count(observer) == certified_count(first) > 0, what="the follower has caught up")
    formation("image", "build", str(ROOT / "examples" / "hello"))
    wait_for(lambda: len(formation.json("image", "list", node=observer)) == 1, what="the follower sees the new image")
    wait_for(lambda: certified_count(observer) == certified_count(first), what="the follower is current")
    wait_for(
        lambda: "4 of 4 voters" in formation("status", node=observer).stdout, what="the follower is connected to every voter"
    )


@pytest.mark.deep("clusters")
def test_a_follower_accepts_user_requests(formation: Commands) -> None:
    """A VM that is created and deleted through a follower is seen by the voters."""
    formation("image", "build", str(ROOT / "examples" / "hello"))
    observer = join(formation)
    wait_for(
        lambda: certified_count(observer) == certified_count(formation.network.nodes[0]) > 0, what="the follower has caught up"
    )
    # No node in this cluster runs VMs, so the VM stays pending (exit status 8).
    formation("vm", "create", "hello", "web", "--no-wait", node=observer, status=8)
    assert [vm["spec"]["name"] for vm in formation.json("vm", "list")] == ["web"]
    formation("vm", "delete", "web", "--yes", "--no-wait", node=observer, status=None)
    wait_for(lambda: formation.json("vm", "list", node=observer) == [], what="the follower sees the deletion")
    assert formation.json("vm", "list") == []
