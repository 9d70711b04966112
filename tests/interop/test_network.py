"""A JavaScript program joins a cluster of real nodes, verifies data, writes, and misbehaves."""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from formation.cli.demo.local_network import LocalCluster, LocalNode, local_network
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import NotFoundError, UnavailableError
from formation.core.manifest import read_draft
from formation.p2p.kad.dht import kad_protocol
from tests.interop.conftest import JsError, JsPeer

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ROOT = Path(__file__).parents[2]
WIRE = ROOT / "tests" / "wire"
TOPICS = ["node", "account", "image", "vm", "net", "value", "claim", "committee", "ack", "spine", "evidence"]
QUORUM = 3


def wait_for(condition: Callable[[], Any], *, what: str, timeout_s: float = 40.0) -> Any:
    """Poll until the condition is true, and return its value."""
    deadline = time.monotonic() + timeout_s
    while not (said := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {timeout_s:.0f} s waiting for: {what}; last: {said!r}")
        time.sleep(0.1)
    return said


def address(network: LocalCluster, index: int) -> str:
    voter = network.manifest.voters[index]
    return f"{voter.addresses[0]}/p2p/{network.nodes[index].key.node_id}"


def start_follower(network: LocalCluster) -> LocalNode:
    """Start a follower. Voters use direct links among themselves, and publish gossip only for followers."""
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


@pytest.fixture(scope="module")
def network() -> Iterator[LocalCluster]:
    """Four voters and a follower, none of which runs VMs."""
    with local_network(read_draft(ROOT / "peers" / "demo.toml"), node_settings=('hypervisor = "none"',)) as network:
        observer = start_follower(network)
        wait_for(partial(sees_all_voters, observer), what="the follower is connected to the voters")
        yield network


def sees_all_voters(node: LocalNode) -> bool:
    try:
        return sum(bool(peer["connected"]) for peer in node.client.get("/v1/status")["peers"]) >= 4
    except UnavailableError:
        return False


def trusting(js: JsPeer, network: LocalCluster) -> JsPeer:
    """Give the peer the manifest's cluster id and founders' keys."""
    voters = [voter.public_key.hex() for voter in network.manifest.voters]
    js("trust", networkId=network.manifest.network_id.hex(), voters=voters)
    return js


def admit(network: LocalCluster, js: JsPeer) -> None:
    """Do the equivalent of `formation voter admit NODE_ID`."""
    said = network.nodes[0].client.post_json("/v1/voters", {"action": "admit", "node": js.node_id})
    assert js.node_id in [node["node_id"] for node in said["admitted"]]


def is_dialled(js: JsPeer, node: LocalNode) -> bool:
    """Close the connection, and return whether the node finds and dials the peer for its next request."""
    js("close", peer=node.key.node_id)
    with pytest.raises(UnavailableError):
        # The request fails because the peer has no state. Only the dial matters.
        node.client.get("/v1/state/diff", {"peer": js.node_id})
    return {"peer": node.key.node_id, "direction": "inbound"} in js("connections")


def link_to_quorum(network: LocalCluster, js: JsPeer) -> list[str]:
    """Dial all voters, and open a link to each."""
    linked: list[str] = []
    for index, node in enumerate(network.nodes[:4]):
        js("dial", addr=address(network, index))
        js("link", peer=node.key.node_id)
        linked.append(node.key.node_id)
    return linked


def certify(js: JsPeer, block: dict[str, Any]) -> None:
    """Wait until the peer itself has verified a certificate of its block: acks of a quorum."""
    wait_for(lambda: js("signers", seq=block["seq"])["count"] >= QUORUM, what="a quorum acknowledges the peer's block")


def op_at(node: LocalNode, block: dict[str, Any]) -> Any:
    try:
        return node.client.get(f"/v1/ops/{block['lane']}-{block['seq']}-0")
    except NotFoundError:
        return {"level": "unknown here"}


def sure_op_at(node: LocalNode, block: dict[str, Any]) -> Any:
    op = op_at(node, block)
    return op if op["level"] in ("certified", "final") else None


def addresses_of(js: JsPeer, node: LocalNode) -> Any:
    return js("findPeer", peer=node.key.node_id)["addresses"]


def meets(js: JsPeer, node: LocalNode) -> bool:
    """Find the node through Kademlia and connect to it."""
    if not addresses_of(js, node):
        return False
    try:
        js("ping", peer=node.key.node_id)
    except JsError:
        return False
    return True


def value_at(node: LocalNode, query: dict[str, str]) -> Any:
    try:
        return node.client.get("/v1/values", query)
    except NotFoundError:
        return None


def test_the_schemas_suffice_for_another_implementation(start_js: Callable[..., JsPeer]) -> None:
    """Golden values have the same canonical encoding there, signed ones verify, and edge-case signatures get our verdicts."""
    js = start_js(b"g" * 32)
    said = js("golden", values=str(WIRE / "golden_state.json"), edge=str(WIRE / "ed25519_edge.json"))
    assert said["wrong"] == []
    assert said["count"] == len(json.loads((WIRE / "golden_state.json").read_text()))


@pytest.mark.timeout(150)
@pytest.mark.deep("network")
def test_an_unadmitted_peer_discovers_the_cluster_and_follows(network: LocalCluster, start_js: Callable[..., JsPeer]) -> None:
    """It starts from one address, uses identify, ping and Kademlia, and then subscribes to all topics."""
    js = trusting(start_js(b"s" * 32, network=network.manifest.network_id.hex()), network)
    first, others = network.nodes[0], network.nodes[1:4]
    assert js("dial", addr=address(network, 0)) == {
        "peer": first.key.node_id,
        "encryption": "/noise",
        "multiplexer": "/yamux/1.0.0",
    }
    # js-libp2p also records protocols that it has used itself, but it can learn this one only from identify.
    known = wait_for(
        lambda: "/formation/sync/1" in (found := js("identity", peer=first.key.node_id))["protocols"] and found,
        what="identify tells the protocols",
    )
    assert {
        "/formation/link/1",
        "/formation/sync/1",
        kad_protocol(network.manifest.network_id),
        "/meshsub/1.1.0",
        "/ipfs/ping/1.0.0",
    } <= set(known["protocols"])
    assert js("ping", peer=first.key.node_id)["ms"] < 5_000

    # The peer finds nodes that it was not configured with, and they find and dial it.
    for other in others:
        wait_for(partial(addresses_of, js, other), what=f"Kademlia tells where {other.name} is")
    ours = {node.key.node_id for node in network.nodes}
    assert len(set(js("closest", key="00" * 32)["peers"]) & ours) >= 3
    wait_for(partial(is_dialled, js, others[1]), what=f"{others[1].name} dials the peer")

    # The peer is not admitted, so its link is closed. An account's signed intent is accepted from any peer.
    js("link", peer=first.key.node_id)
    wait_for(lambda: not js("links")[first.key.node_id], what="a link of a key that was not admitted is closed")
    intent = js("submitValue", peer=first.key.node_id, accountSeed=(b"w" * 32).hex(), key="hello", value="from an outsider")
    assert intent["object"] == f"{KeyPair(b'w' * 32).account_id}/hello"
    assert sure_op_at(first, intent)["object_id"] == intent["object"], "the answer comes when it is certified"

    wait_for(partial(meets, js, network.nodes[4]), what="the follower, which subscribes to gossip, is found")
    js("follow", topics=TOPICS)
    wait_for(
        lambda: any(t["topic"].endswith("/committee") and len(t["subscribers"]) >= 1 for t in js("gossip")),
        what="the follower's subscriptions are known",
    )
    # Any write by a voter will do, such as an admission. Repeat it, because gossip can lose it while meshes form.
    admitted: list[str] = []

    def told() -> list[dict[str, Any]]:
        admitted.append(KeyPair.generate().node_id)
        first.client.post_json("/v1/voters", {"action": "admit", "node": admitted[-1]})
        time.sleep(0.5)
        return [b for b in js("seen")["blocks"] if "node.admitted" in b["verbs"] and b["from"] == "gossip committee"]

    (block, *_) = wait_for(told, what="the block of an admission comes by gossip")
    seen = js("seen")
    assert seen["bad"] == 0, seen["refused"]
    assert seen["acks"] > 0, "voters' acks come by gossip, and verify"
    assert op_at(first, block)["object_id"] in admitted
    assert op_at(first, block)["lane"] == block["lane"]


@pytest.mark.timeout(150)
def test_an_admitted_peers_blocks_become_certified_and_final(network: LocalCluster, start_js: Callable[..., JsPeer]) -> None:
    """The peer writes a lane. Our nodes certify and order it, and both the follower and the peer can fetch it."""
    js = trusting(start_js(b"w" * 32, network=network.manifest.network_id.hex()), network)
    admit(network, js)
    linked = link_to_quorum(network, js)
    block = js("advertise", name="javascript")
    certify(js, block)
    for node in network.nodes:
        op = wait_for(partial(sure_op_at, node, block), what=f"{node.name} says certified")
        assert (op["verb"], op["node_id"], op["void"]) == ("node.advertised", js.node_id, "")
        assert node.name == "observer" or len(op["signers"]) >= QUORUM
    assert "javascript" in [row["name"] for row in network.nodes[3].client.rows("/v1/nodes", "nodes")]

    # The peer carries an account's intent, which writes a value that every node can read.
    intent = js("putValue", accountSeed=(b"a" * 32).hex(), key="greeting", value="from JavaScript")
    assert intent["account"] == KeyPair(b"a" * 32).account_id
    certify(js, intent)
    query = {"account": intent["account"], "key": "greeting", "level": "final"}

    value = wait_for(lambda: value_at(network.nodes[2], query), what="the value is final")
    assert "from JavaScript" in json.dumps(value), value
    wait_for(lambda: op_at(network.nodes[1], block)["level"] == "final", what="the block is final on the exporting node")

    # The peer verifies the op file as schemas/README.md specifies. Every bit is covered by a hash or a signature.
    file = b"".join(network.nodes[1].client.stream(f"/v1/ops/{block['lane']}-{block['seq']}-0/bundle"))
    said = js("opFile", base64=base64.b64encode(file).decode(), flipCount=400)
    assert (said["verb"], said["objectId"]) == ("node.advertised", js.node_id)
    assert said["height"] >= 1
    assert said["believed"] == [], said

    # Any voter serves the peer's lane. Final blocks need no acks, which only matter above the cut.
    pulled = js("pull", peer=linked[1], lane=block["lane"], last=intent["seq"])
    assert [b["hash"] for b in pulled["blocks"]] == [block["hash"], intent["hash"]]
    assert pulled["blocks"][1]["prev"] == block["hash"]
    hello = js("syncHello", peer=linked[1])
    assert (hello["kind"], hello["size"]) == ("buckets", 2048)
    assert all(js("links").values()), "its links are still open: keep-alives are enough"


@pytest.mark.timeout(150)
@pytest.mark.deep("network")
def test_invalid_messages_are_rejected_and_harm_no_other_peer(network: LocalCluster, start_js: Callable[..., JsPeer]) -> None:
    """An admitted peer that sends bad frames, requests and gossip is penalised and then banned. Nothing is forwarded."""
    bad, good = (
        trusting(start_js(b"b" * 32, network=network.manifest.network_id.hex()), network),
        trusting(start_js(b"h" * 32, network=network.manifest.network_id.hex()), network),
    )
    for js in (bad, good):
        admit(network, js)
        link_to_quorum(network, js)
    certify(good, good("advertise", name="honest"))
    for js in (bad, good):
        wait_for(partial(meets, js, network.nodes[4]), what="the follower, which subscribes to gossip, is found")
        js("follow", topics=TOPICS)
    wait_for(lambda: any(t["subscribers"] for t in good("gossip")), what="somebody else is on the topics")

    voters = network.nodes[:4]
    # Send only a few to each voter, so that none bans the peer before every kind was tried.
    for voter, kinds in ((voters[0], ("unknown", "notCbor")), (voters[3], ("forged", "badAck", "otherNetwork"))):
        for what in kinds:
            bad("rubbishFrames", peer=voter.key.node_id, what=what)
        wait_for(partial(has_offences, voter, bad, count=len(kinds)), what=f"{voter.name} scores the peer down")
    with pytest.raises(JsError, match="sync request"):
        bad("badRequest", peer=voters[2].key.node_id)
    bad("rawGossip", peer=voters[2].key.node_id)
    wait_for(partial(has_offences, voters[2], bad, count=1), what="garbage on a gossip stream counts")
    # An excessive frame length closes the link at once.
    bad("oversized", peer=voters[1].key.node_id)
    wait_for(lambda: not bad("links")[voters[1].key.node_id], what="the link that claims 4 GiB is closed")
    wait_for(partial(has_offences, voters[1], bad, count=1), what="the oversized frame counts as an offence")
    assert bad("gossipRubbish", topic="vm", count=40)["recipients"]

    # A peer that continues is banned and cannot reconnect.
    wait_for(partial(is_banned_after_more, voters[0], bad), what="too low a score is a ban")
    wait_for(lambda: not bad("links")[voters[0].key.node_id], what="a ban ends its links")
    with pytest.raises(JsError):  # it dials and is disconnected
        bad("syncHello", peer=voters[0].key.node_id)

    # Meanwhile the same nodes keep serving the honest peer.
    certify(good, good("advertise", name="still-honest"))
    assert all(good("links").values())
    for node in network.nodes:
        assert node.is_running
        assert peer_record(node, good)["offence_count"] == 0, node.name
    assert network.nodes[0].client.get("/v1/status")["state"]["has_quorum"]
    wait_for(
        lambda: "still-honest" in [row["name"] for row in network.nodes[4].client.rows("/v1/nodes", "nodes")],
        what="the follower has the honest peer's block",
    )
    seen = good("seen")
    assert seen["bad"] == 0, seen["refused"]
    ours = {node.key.node_id for node in network.nodes}
    passed_on = [ignored for ignored in seen["ignored"] if ignored["via"] in ours]
    assert passed_on == [], "our nodes forwarded invalid gossip"


def peer_record(node: LocalNode, js: JsPeer) -> Any:
    """Return the node's record of the peer, as `formation peer show` prints it."""
    return node.client.get(f"/v1/peers/{js.node_id}")


def has_offences(node: LocalNode, js: JsPeer, *, count: int) -> bool:
    said = peer_record(node, js)
    return bool(said["offence_count"] >= count and said["score"] < 0)


def is_banned_after_more(node: LocalNode, js: JsPeer) -> bool:
    """Send one more bad frame, and return whether the peer is banned."""
    if not peer_record(node, js)["refused_by"]:
        try:
            js("rubbishFrames", peer=node.key.node_id, what="forged")
        except JsError:
            pass  # the peer was just disconnected
    return bool(peer_record(node, js)["refused_by"])
