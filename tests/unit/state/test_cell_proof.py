"""Each way of falsifying a cell proof has its own error, and an accepted proof matches the state."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.core.codec import encode, verify_ed25519
from formation.core.errors import DecodeError, UnavailableError
from formation.core.ids import NetworkId
from formation.core.manifest import found_network
from formation.state import cell_proof
from formation.state.cell_proof import (
    LINKS_COUNT_MAX,
    REQUEST_COUNT_MAX,
    ProofError,
    ProofFault,
    ProofRequest,
    ProofResponse,
    ProofSource,
    ReadItem,
    ServedCheckpoint,
    make_proof_response,
    parse_proof_request,
    parse_proof_response,
    read_item,
)
from formation.state.checkpoint.tree import ItemProof, StateTree, bucket_number
from formation.state.consensus.finality_proof import FinalChain
from formation.state.consensus.handover import Handover
from formation.state.consensus.messages import CheckpointRef
from tests.unit.state import signed_values
from tests.unit.state.signed_values import FOUNDERS, KEYS, NETWORK_ID, NEXT, TIME_MS, make_tree

HEIGHT = 9
OTHER = found_network("other", voters=[(f"n{i}", KEYS[i], (f"/memory/{i}",)) for i in range(4)], founded_ms=TIME_MS)
"""Another cluster with the same voters."""


@dataclass
class Server:
    """A node with a checkpoint, in a cell whose committee changed once."""

    tree: StateTree
    links: tuple[bytes, ...]
    checkpoint: bytes
    network_id: NetworkId = NETWORK_ID

    def __call__(self, ask: ProofRequest) -> ProofResponse:
        head = self.tree.head(HEIGHT)
        source = ProofSource(head)
        served = ServedCheckpoint(network_id=self.network_id, links=self.links, checkpoint=self.checkpoint, head=head)
        return make_proof_response(ask, served, lambda s, i: source.prove(s, i, self.tree.bucket(bucket_number(s, i))))


def make_server(tree: StateTree | None = None, **changes: Any) -> Server:
    tree = tree or make_tree()
    entry = signed_values.proposal(
        committee=NEXT, height=HEIGHT + 1, parent=b"p" * 32, checkpoint=CheckpointRef(HEIGHT, tree.root())
    )
    return replace(Server(tree, (signed_values.link(),), signed_values.final(entry, committee=NEXT)), **changes)


def read(serve: Callable[[ProofRequest], ProofResponse], object_id: str = "node7", **changes: Any) -> ReadItem:
    options: dict[str, Any] = {
        "network_id": NETWORK_ID,
        "trusted": FOUNDERS,
        "verify": verify_ed25519,
        "now_ms": TIME_MS + 1000,
        "age_ms_max": 60_000,
    }
    steps = read_item("cell.node", object_id, **options | changes)
    ask = next(steps)
    while True:
        # Round-trip both messages through their wire encoding.
        answer = parse_proof_response(encode(serve(parse_proof_request(encode(ask)))))
        try:
            ask = steps.send(answer)
        except StopIteration as end:
            found: ReadItem = end.value
            return found


def flaw(serve: Callable[[ProofRequest], ProofResponse], **changes: Any) -> tuple[ProofFault, str]:
    with pytest.raises(ProofError) as caught:
        read(serve, **changes)
    assert caught.value.hint
    assert str(caught.value.flaw) in caught.value.message
    return caught.value.flaw, caught.value.message


def test_an_item_and_an_absence_are_proven() -> None:
    """A reader that trusts the founders follows the link. One that trusts the newer committee needs no link."""
    server = make_server()
    for trusted in (FOUNDERS, NEXT):
        found = read(server, trusted=trusted)
        assert found.value == encode([7, "x" * 7]) == server.tree.get("cell.node", "node7")
        assert (found.height, found.root, found.committee) == (HEIGHT, server.tree.root(), NEXT)
        assert found.time_ms == TIME_MS + HEIGHT + 1
        assert found.signers == (0, 1, 2)
        assert read(server, "nobody", trusted=trusted).value is None


def test_an_empty_state_proves_absence() -> None:
    assert read(make_server(StateTree())).value is None


def altered(**changes: Any) -> Callable[[ProofRequest], ProofResponse]:
    """Return a server that replaces these fields in its responses."""

    def serve(ask: ProofRequest) -> ProofResponse:
        return msgspec.structs.replace(make_server()(ask), **changes)

    return serve


def test_response_from_another_cluster_is_rejected() -> None:
    """The cluster id reveals it, or else the signatures do, even if the voters are the same."""
    assert flaw(altered(network_id=bytes(OTHER.network_id)))[0] is ProofFault.NETWORK
    server = make_server()

    def lies(ask: ProofRequest) -> ProofResponse:
        plain = server(msgspec.structs.replace(ask, network_id=bytes(NETWORK_ID)))
        return msgspec.structs.replace(plain, network_id=bytes(OTHER.network_id))

    what, text = flaw(lies, network_id=OTHER.network_id, trusted=NEXT)
    assert what is ProofFault.CERTIFICATE
    assert "from another cluster" in text


def test_forged_repeated_or_malformed_link_is_rejected() -> None:
    handover = Handover(freezes=(b"\0" * 32,) * 3, cut=(), closed=(), next=NEXT)
    entry = signed_values.proposal(height=5, parent=b"p" * 32, handover=encode(handover))
    two = signed_values.final(entry, voters=(0, 1))
    assert flaw(altered(links=(two,)))[0] is ProofFault.LINK
    assert flaw(altered(links=(signed_values.link(), signed_values.link())))[0] is ProofFault.LINK
    assert flaw(altered(links=(b"junk",)))[0] is ProofFault.LINK
    plain = signed_values.final(signed_values.proposal(height=5))
    assert flaw(altered(links=(plain,)))[0] is ProofFault.LINK


def test_certificate_of_the_wrong_epoch_is_rejected() -> None:
    """The old committee is invalid once its successor is known. The new one is invalid without its link."""
    tree = make_tree()
    ref = CheckpointRef(HEIGHT, tree.root())
    old = signed_values.final(signed_values.proposal(height=HEIGHT + 1, parent=b"p" * 32, checkpoint=ref))
    assert flaw(altered(checkpoint=old))[0] is ProofFault.EPOCH
    what, text = flaw(altered(links=()))
    assert what is ProofFault.EPOCH
    assert "from epoch 1" in text
    assert "epoch 0" in text


def test_certificate_without_a_quorum_is_rejected() -> None:
    tree = make_tree()
    entry = signed_values.proposal(
        committee=NEXT, height=HEIGHT + 1, parent=b"p" * 32, checkpoint=CheckpointRef(HEIGHT, tree.root())
    )
    two = signed_values.final(entry, committee=NEXT, voters=(0, 1))
    assert flaw(altered(checkpoint=two))[0] in (ProofFault.CERTIFICATE, ProofFault.FORM)
    wrong = FinalChain((), signed_values.final(entry, committee=NEXT))
    assert flaw(altered(checkpoint=encode(wrong)))[0] is ProofFault.FORM


def test_certificate_without_a_checkpoint_is_rejected() -> None:
    entry = signed_values.proposal(committee=NEXT, height=HEIGHT + 1, parent=b"p" * 32)
    assert flaw(altered(checkpoint=signed_values.final(entry, committee=NEXT)))[0] is ProofFault.CHECKPOINT


def test_path_of_another_item_or_root_is_rejected() -> None:
    server = make_server()
    other = server(ProofRequest(NETWORK_ID, 0, "cell.node", "node8")).item
    assert flaw(altered(item=other))[0] is ProofFault.PATH
    assert flaw(altered(item=b"\x80"))[0] is ProofFault.PATH
    bigger = make_tree(301)
    source = ProofSource(bigger.head(HEIGHT))
    proof = source.prove("cell.node", "node7", bigger.bucket(bucket_number("cell.node", "node7")))
    what, text = flaw(altered(item=encode(proof)))
    assert what is ProofFault.PATH
    assert "trusted root" in text or "node" in text


def test_stale_rolled_back_or_future_checkpoint_is_rejected() -> None:
    server = make_server()
    late_ms = TIME_MS + HEIGHT + 1 + 60_001
    what, text = flaw(server, now_ms=late_ms)
    assert what is ProofFault.AGE
    assert "the limit is 60 s" in text
    assert read(server, now_ms=late_ms - 1).height == HEIGHT
    assert read(server, now_ms=late_ms, age_ms_max=None).height == HEIGHT
    assert flaw(server, height_min=HEIGHT + 1)[0] is ProofFault.ROLLBACK
    assert read(server, height_min=HEIGHT).height == HEIGHT
    assert flaw(server, now_ms=TIME_MS - cell_proof.AHEAD_MS_MAX)[0] is ProofFault.TIME


def test_malformed_response_or_request_is_rejected() -> None:
    for raw in (
        b"",
        b"\x80",
        encode([bytes(NETWORK_ID), [], b"c", b""]),
        encode([bytes(NETWORK_ID), [], b"", b""]),
        encode([bytes(31), [b"l"], b"", b""]),
        encode([bytes(NETWORK_ID), [b""] * (LINKS_COUNT_MAX + 1), b"", b""]),
    ):
        with pytest.raises(ProofError) as caught:
            parse_proof_response(raw)
        assert caught.value.flaw is ProofFault.FORM
    for raw in (
        b"\x80",
        encode([bytes(32), -1, "s", ""]),
        encode([bytes(32), 0, "s" * 33, ""]),
        encode([bytes(32), 0, "s", "i" * 513]),
    ):
        with pytest.raises(DecodeError):
            parse_proof_request(raw)


def test_links_may_span_responses_but_must_make_progress() -> None:
    asks: list[int] = []
    server = make_server()

    def stepwise(ask: ProofRequest) -> ProofResponse:
        asks.append(ask.epoch)
        whole = server(msgspec.structs.replace(ask, epoch=1))
        return whole if ask.epoch else ProofResponse(NETWORK_ID, (signed_values.link(),), b"", b"")

    assert read(stepwise).height == HEIGHT
    assert asks == [0, 1]

    def circles(_: ProofRequest) -> ProofResponse:
        return ProofResponse(NETWORK_ID, (signed_values.link(),), b"", b"")

    # The repeated link does not follow from the new committee.
    assert flaw(circles)[0] is ProofFault.LINK


def test_a_server_sends_as_many_links_as_fit() -> None:
    links = tuple(bytes([1]) * 500_000 for _ in range(5))
    checkpoint = make_server().checkpoint

    def at_epoch(epoch: int) -> ProofResponse:
        served = ServedCheckpoint(network_id=NETWORK_ID, links=links, checkpoint=checkpoint, head=make_tree().head(HEIGHT))
        return make_proof_response(ProofRequest(NETWORK_ID, epoch, "spine", ""), served, lambda *_: ItemProof(0, (), b"", ()))

    # The checkpoint is from epoch 1, so later links are never sent.
    assert at_epoch(0).links == links[:1]
    assert at_epoch(1).links == ()
    assert len(cell_proof._fitting(links)) == 2
    assert len(cell_proof._fitting((b"l",) * 1000)) == LINKS_COUNT_MAX
    assert cell_proof._fitting((bytes(2_000_000),)) == (bytes(2_000_000),)
    assert REQUEST_COUNT_MAX * LINKS_COUNT_MAX >= 4096


def test_server_reports_why_it_cannot_serve_a_proof() -> None:
    head = make_tree().head(HEIGHT)
    good = ServedCheckpoint(network_id=NETWORK_ID, links=(), checkpoint=make_server().checkpoint, head=head)
    ask = ProofRequest(NETWORK_ID, 1, "spine", "")
    for served, asked, text in (
        (replace(good, checkpoint=b""), ask, "not stored a checkpoint"),
        (replace(good, head=None), ask, "not stored a checkpoint"),
        (good, msgspec.structs.replace(ask, epoch=2), "older than the requested epoch 2"),
        (good, msgspec.structs.replace(ask, network_id=b"x" * 32), "belongs to cluster .*, not to"),
        (good, ask, "newer checkpoint"),
    ):
        with pytest.raises(UnavailableError, match=text):
            make_proof_response(asked, served, lambda *_: None)


SERVER = make_server()
GOOD = encode(SERVER(ProofRequest(NETWORK_ID, 0, "cell.node", "node7")))


@given(
    at=st.integers(0, len(GOOD) - 1),
    bits=st.integers(1, 255),
    cut=st.booleans(),
)
def test_no_corruption_changes_the_value_read(at: int, bits: int, cut: bool) -> None:
    """A modified or truncated response is rejected or yields the same value. Votes beyond a quorum are not needed."""
    raw = GOOD[:at] if cut else GOOD[:at] + bytes([GOOD[at] ^ bits]) + GOOD[at + 1 :]
    steps = read_item(
        "cell.node",
        "node7",
        network_id=NETWORK_ID,
        trusted=FOUNDERS,
        verify=verify_ed25519,
        now_ms=TIME_MS,
        age_ms_max=None,
    )
    next(steps)
    with pytest.raises((ProofError, StopIteration)) as end:
        steps.send(parse_proof_response(raw))
    if isinstance(end.value, StopIteration):
        assert end.value.value.value == SERVER.tree.get("cell.node", "node7")
        assert (end.value.value.root, end.value.value.height) == (SERVER.tree.root(), HEIGHT)


@given(
    keys=st.lists(st.tuples(st.sampled_from(["claim", "account", "cells"]), st.text(max_size=40)), max_size=40, unique=True),
    asked=st.tuples(st.sampled_from(["claim", "account", "cells"]), st.text(max_size=40)),
    size=st.integers(0, 9000),
)
@pytest.mark.slow
def test_proven_value_equals_the_stored_value(keys: list[tuple[str, str]], asked: tuple[str, str], size: int) -> None:
    """Covers absent items and buckets with several pieces."""
    tree = StateTree()
    tree.update({key: encode(["v" * size, *key]) for key in keys})
    server = make_server(tree)
    for section, object_id in [asked, *keys[:3]]:
        steps = read_item(
            section,
            object_id,
            network_id=NETWORK_ID,
            trusted=NEXT,
            verify=lambda *_: True,
            now_ms=TIME_MS,
            age_ms_max=None,
        )
        ask = next(steps)
        with pytest.raises(StopIteration) as end:
            steps.send(parse_proof_response(encode(server(ask))))
        assert end.value.value.value == tree.get(section, object_id)
