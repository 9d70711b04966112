"""Golden bytes of the state layer. A change here is a protocol change."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import cbor2
import pytest

from formation.core.codec import Context, encode, parse_signed, sign_value, verify_ed25519
from formation.core.errors import DecodeError
from formation.core.event import EVENT_TYPES, parse_event
from formation.core.ids import NetworkId, node_id_of
from formation.state.consensus.equivocation import equivocation_holds, parse_equivocation
from formation.state.consensus.finality_proof import final_chain_holds, parse_final_chain
from formation.state.consensus.handover import freeze_signature_holds, parse_freeze, parse_handover
from formation.state.consensus.links import parse_link
from formation.state.consensus.messages import Kind, parse_final, parse_proposal, parse_votes, proposal_signature_holds
from formation.state.log.ack import ack_signature_holds, parse_ack
from formation.state.log.block import block_signature_holds, parse_block, parse_evidence
from formation.state.replica import sync_wire
from tests.unit.state.replicas import KEYS as KEYS_OF_OTHERS
from tests.unit.state.replicas import make_manifest, make_replica, make_signed_intent, submit
from tests.wire import state_values
from tests.wire.cddl import is_valid_for
from tests.wire.state_values import COMMITTEE, EVENTS, GOLDEN_PATH, KEYS, NETWORK_ID, VALUES

SCHEMAS = Path(__file__).parents[2] / "schemas"
TEXT = (SCHEMAS / "core.cddl").read_text() + (SCHEMAS / "state.cddl").read_text() + (SCHEMAS / "items.cddl").read_text()
GOLDEN: dict[str, dict[str, str]] = json.loads(GOLDEN_PATH.read_text())


def is_valid(rule: str, data: bytes) -> bool:
    return is_valid_for(TEXT, rule, data)


def test_every_kind_and_event_has_a_golden_value() -> None:
    assert list(GOLDEN) == list(VALUES)
    assert [type(event) for event in EVENTS] == list(EVENT_TYPES)


@pytest.mark.parametrize("name", VALUES)
def test_encoding_matches_the_golden_bytes_and_the_schema(name: str) -> None:
    rule, data = VALUES[name]
    assert GOLDEN[name] == {"rule": rule, "cbor": data.hex()}, "the wire format changed: see state_values.py"
    assert is_valid(rule, data)


def wrong_values(data: bytes) -> Iterable[bytes]:
    """Yield the value with an item added, an item removed, and each top-level item replaced by another type."""
    value = cbor2.loads(data)
    value = list(value.value) if isinstance(value, cbor2.CBORTag) else value

    def again(changed: Any) -> bytes:
        tagged = data[:1] == b"\xd2"
        return cbor2.dumps(cbor2.CBORTag(18, changed) if tagged else changed)

    if isinstance(value, dict):
        yield again({**value, "more": 1})
        for name in value:
            yield again({k: v for k, v in value.items() if k != name})
            yield again({**value, name: cbor2.CBORSimpleValue(99)})
        return
    assert isinstance(value, list)
    # The decoders, not the schema, check the length of homogeneous lists.
    if not all(type(item) is type(value[0]) for item in value) or len(value) == 1:
        yield again([*value, "more"])
        yield again(value[:-1])
    for index in range(len(value)):
        yield again([*value[:index], cbor2.CBORSimpleValue(99), *value[index + 1 :]])


@pytest.mark.parametrize(
    "name", [n for n in VALUES if not n.startswith("op ") and n not in ("gossip", "state piece", "file links")]
)
def test_schema_rejects_an_added_missing_or_mistyped_item(name: str) -> None:
    rule, data = VALUES[name]
    if data == b"\xa0":
        # pycddl accepts any map for an empty one. The decoder does not.
        assert not is_valid(rule, b"\x80")
        with pytest.raises(DecodeError):
            parse_event(name, cbor2.dumps({"more": 1}))
        return
    for wrong in wrong_values(data):
        assert not is_valid(rule, wrong), cbor2.loads(wrong)


@pytest.mark.parametrize(
    ("name", "index", "wrong"),
    [
        ("block", 0, bytes(41)),
        ("block", 2, bytes(31)),
        ("block", 6, "weather"),
        ("ack", 1, 31),
        ("ack", 0, 1 << 32),
        ("ack", 2, 0),
        ("ack", 3, []),
        ("proposal", 1, 0),
        ("proposal", 2, 0),
        ("proposal", 3, bytes(33)),
        ("proposal", 7, [1, bytes(31)]),
        ("proposal of handover", 8, b""),
        ("vote", 3, bytes(31)),
        ("proposal", 9, [b""]),
        ("proposal led", 1, bytes(161)),
        ("proposal header", 2, bytes(31)),
        ("equivocation", 0, bytes(31)),
        ("equivocation", 1, 9),
        ("equivocation", 4, bytes(161)),
        ("votes", 0, 8),
        ("votes", 1, []),
        ("final", 1, [bytes(161)]),
        ("freeze", 2, 0),
        ("handover", 0, [bytes(31)]),
        ("handover", 3, [0, [bytes(32)]]),
        ("intent", 4, bytes(15)),
        ("intent", 7, bytes(31)),
        ("intent", 5, 1 << 48),
        ("hello", 1, bytes(31)),
        ("spine pull", 1, -1),
        ("pieces", 3, 129),
        ("item proof", 3, [bytes(512)] * 2),
        ("proof ask", 0, bytes(31)),
        ("proof ask", 1, 1 << 32),
        ("proof ask", 2, ""),
        ("proof answer", 1, [b""] * 257),
        ("snapshot head", 1, [b""] * 4095),
    ],
)
def test_schema_rejects_wrong_sizes_and_numbers(name: str, index: int, wrong: object) -> None:
    rule, data = VALUES[name]
    value = cbor2.loads(data)
    value[index] = wrong
    assert not is_valid(rule, cbor2.dumps(value))


def test_schema_allows_only_node_delegated_and_intent_operations() -> None:
    for name in ("op by node", "op delegated", "op of intent"):
        plain = cbor2.loads(VALUES[name][1])
        for index in (0, 1, 2, 4, 5):
            assert not is_valid("op", cbor2.dumps([*plain[:index], 7, *plain[index + 1 :]]))
    plain = cbor2.loads(VALUES["op by node"][1])
    assert not is_valid("op", cbor2.dumps([*plain[:5], b"intent"]))


@pytest.mark.parametrize("event", EVENTS, ids=lambda event: str(event.verb))
def test_every_event_matches_the_event_body_rule_and_round_trips(event: Any) -> None:
    data = VALUES[event.verb][1]
    assert is_valid("event_body", data)
    assert parse_event(event.verb, data) == event


def test_golden_values_parse_and_their_signatures_verify() -> None:
    data = {name: bytes.fromhex(row["cbor"]) for name, row in GOLDEN.items()}
    block = parse_block(data["block signed"], network_id=NETWORK_ID)
    assert block_signature_holds(verify_ed25519, block, network_id=NETWORK_ID)
    parse_evidence(verify_ed25519, data["evidence"], network_id=NETWORK_ID)
    ack = parse_ack(data["ack signed"])
    assert ack_signature_holds(verify_ed25519, KEYS[2].public_key, ack, network_id=NETWORK_ID)
    proposal = parse_proposal(data["proposal led"])
    assert proposal_signature_holds(verify_ed25519, COMMITTEE, proposal, network_id=NETWORK_ID)
    assert {vote.kind for vote in parse_votes(data["votes"])} == {Kind.NOTARIZE}
    assert parse_final(data["final"]).proposal.proposal.handover == encode(parse_handover(data["handover"]))
    assert freeze_signature_holds(verify_ed25519, COMMITTEE, parse_freeze(data["freeze signed"]), network_id=NETWORK_ID)
    for name in ("final chain", "link"):
        assert final_chain_holds(verify_ed25519, COMMITTEE, parse_final_chain(data[name]), network_id=NETWORK_ID)
    parse_link(data["link"])
    for name in ("equivocation", "equivocation of a leader"):
        assert equivocation_holds(verify_ed25519, parse_equivocation(data[name]), network_id=NETWORK_ID)
    for name in ("hello", "spine pull", "frontier", "pull", "snapshot", "pieces"):
        assert encode(sync_wire.decode_request(data[name])) == data[name]


def test_signatures_are_bound_to_cluster_and_context() -> None:
    raw = VALUES["block signed"][1]
    block = parse_block(raw, network_id=NETWORK_ID)
    assert not block_signature_holds(verify_ed25519, block, network_id=NetworkId(b"x" * 32))
    signed = sign_value(KEYS[2].sign, Context.BLOCK, network_id=NETWORK_ID, payload=VALUES["ack"][1])
    assert not ack_signature_holds(verify_ed25519, KEYS[2].public_key, parse_ack(signed.raw), network_id=NETWORK_ID)
    assert parse_signed(raw).payload == VALUES["block"][1]


# ── the final state's items ─────────────────────────────────────────────────────────────────────────────────────────


def test_every_state_item_matches_its_schema() -> None:
    replica = make_replica(0, voter_count=1)
    for kind, ops in state_values.life_of_one_voter(make_signed_intent, make_manifest(*KEYS_OF_OTHERS)):
        submit(replica, kind, ops)
    replica.state.dismissed[KEYS[0].public_key] = 1
    replica.state._dirty.add(("dismissed", node_id_of(KEYS[0].public_key)))
    replica.state.ban(next(iter(replica.state.admitted)), VALUES["equivocation"][1])
    replica.tree.update(replica.state.take_dirty())
    sections = set()
    for item in replica.tree.items():
        sections.add(item.section)
        rule = "item_" + re.sub(
            r"[^a-z0-9]", "_", f"{item.section}_{item.id.split('/')[0]}" if item.section in SPLIT else item.section
        )
        assert is_valid(rule, item.value), (item.section, item.id, cbor2.loads(item.value))
        value = cbor2.loads(item.value)
        assert not is_valid(rule, cbor2.dumps([*value, 1] if isinstance(value, list) else [value]))
    assert sections >= {
        "spine",
        "lane",
        "committee",
        "claim",
        "account",
        "intent",
        "quota",
        "admitted",
        "banned",
        "dismissed",
        "cell.vm",
        "cell.value",
        "cells",
        "root",
        "ipv4",
        "invitation",
        "approval",
    }


SPLIT = ("account", "committee", "root", "ipv4", "approval")


# ── the bulk socket ───────────────────────────────────────────────────────────────────────────────────────────────────

BULK = (SCHEMAS / "bulk.cddl").read_text() + (SCHEMAS / "core.cddl").read_text()
BULK_VALUES: dict[str, tuple[str, list[Any], str]] = {
    "write": ("bulk_write", [7, "write", 1, [["image.held", "sha256:0", b"\xa0"]]], "8407657772697465018183"),
    "write delegated": ("bulk_write", [7, "write", 1, [["value.put", "a/k", b"\xa0", b"a" * 32]]], "8407657772697465018184"),
    "write intent": ("bulk_write", [7, "write", 2, [VALUES["intent signed"][1]]], "8407657772697465028159"),
    "read": ("bulk_read", [8, "read", "value", 2, "a/k"], "8508647265616465"),
    "written": ("bulk_written", [7, "ok", ["ab" * 42, 1]], "8307626f6b827854"),
    "value": ("bulk_value", [8, "ok", b"v"], "8308626f6b4176"),
    "no value": ("bulk_value", [8, "ok", None], "8308626f6bf6"),
    "claim": ("bulk_claim", [8, "ok", ["12D3", [3, 0], 1]], "8308626f6b8364313244338203000"),
    "failure": ("bulk_failure", [0, "usage", "no", "do"], "8400657573616765626e6f62646f"),
}


@pytest.mark.parametrize("name", BULK_VALUES)
def test_bulk_messages_match_their_golden_prefix_and_schema(name: str) -> None:
    rule, value, prefix = BULK_VALUES[name]
    data = encode(value)
    assert data.hex().startswith(prefix)
    assert is_valid_for(BULK, rule, data)
    for wrong in ([*value, 1], value[:-1], [-1, *value[1:]], [*value[:1], 9, *value[2:]]):
        assert not is_valid_for(BULK, rule, encode(wrong))
