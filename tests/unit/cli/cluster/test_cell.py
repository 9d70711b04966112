"""The `formation cell` commands: their requests, signed intents and output."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError, UnavailableError
from formation.core.event import CellRecorded, CellRemoved, parse_event
from formation.core.event.state import Seat
from formation.core.intent import parse_intent
from formation.core.manifest import found_network, parse_manifest
from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode

KEY = KeyPair(b"\x07" * 32)
MANIFEST = found_network("berlin", voters=[("b", KEY, ("/ip4/192.0.2.7/tcp/4700",))], founded_ms=1)
NODE_ID = str(KEY.node_id)
PROOF: dict[str, Any] = {
    "height": 42,
    "root": "aa" * 32,
    "time_ms": 1_700_000_000_000,
    "age_ms": 65_000,
    "epoch": 1,
    "signers": [NODE_ID],
    "quorum_size": 1,
    "link_count": 1,
    "server": "b",
    "server_node_id": NODE_ID,
}
CELL: dict[str, Any] = {
    "name": "berlin",
    "network_id": MANIFEST.network_id.hex(),
    "network": "berlin",
    "owner": "did:key:z6Mk",
    "fence": [7, 0],
    "epoch": 1,
    "voters": [NODE_ID],
    "quorum_size": 1,
    "servers": [f"b={NODE_ID}@/ip4/192.0.2.7/tcp/4700"],
    "manifest_base64": "",
    "proof": None,
}
READ: dict[str, Any] = {
    "cell": "berlin",
    "network_id": MANIFEST.network_id.hex(),
    "kind": "value",
    "section": "cell.value",
    "id": "did:key:z6Mk/color",
    "is_there": True,
    "value": {"value_base64": "Ymx1ZQ==", "text": "blue", "count": 0},
    "value_base64": "gA==",
    "proof": PROOF,
    "record_proof": None,
}


@pytest.fixture
def manifest_file(tmp_path: Path) -> str:
    path = tmp_path / "berlin.toml"
    path.write_text(MANIFEST.to_toml())
    return str(path)


def test_a_cell_is_recorded_with_its_chain(run: Run, node: FakeNode, manifest_file: str) -> None:
    """Each group of links is one intent, which carries the given servers and the unchanged manifest."""
    node.answers |= {
        "cells/berlin": CELL,
        "POST cells/links": {"epoch": 2, "groups": [["bDE=", "bDI="], ["bDM="]], "proof": PROOF},
    }
    result = run("cell", "add", "berlin", manifest_file, "--server", f"b={NODE_ID}@/ip4/192.0.2.7/tcp/4700")
    assert result.status == 0, result.err
    intents = [parse_intent(raw).intent for raw in node.intents]
    assert [intent.object_id for intent in intents] == ["cell/berlin"] * 2
    events = [parse_event(intent.verb, intent.body) for intent in intents]
    assert all(isinstance(event, CellRecorded) for event in events)
    first, second = (event for event in events if isinstance(event, CellRecorded))
    assert (first.links, second.links) == ((b"l1", b"l2"), (b"l3",))
    assert first.servers == (Seat("b", KEY.public_key, ("/ip4/192.0.2.7/tcp/4700",)),)
    assert parse_manifest(first.manifest).network_id == MANIFEST.network_id
    assert "epoch 1: 1 voters, quorum 1" in result.out
    assert "formation cell read berlin" in result.err


def test_an_unreachable_cell_is_still_recorded(run: Run, node: FakeNode, manifest_file: str) -> None:
    """It is recorded with its founding voters and a warning. Any other error ends the command."""
    node.answers |= {"cells/berlin": CELL, "POST cells/links": UnavailableError("nobody there")}
    result = run("cell", "add", "berlin", manifest_file)
    assert result.status == 0, result.err
    assert "nobody there" in result.err
    intent = parse_intent(node.intents[-1]).intent
    event = parse_event(intent.verb, intent.body)
    assert isinstance(event, CellRecorded)
    assert event.links == ()
    node.answers |= {"POST cells/links": DeniedError("no")}
    assert run("cell", "add", "berlin", manifest_file).status == 4
    assert len(node.intents) == 1


def test_a_cell_is_removed(run: Run, node: FakeNode) -> None:
    assert json.loads(run("cell", "remove", "berlin", "-o", "json").out) == {"name": "berlin", "removed": True}
    intent = parse_intent(node.intents[-1]).intent
    assert (intent.verb, intent.object_id) == (CellRemoved.verb, "cell/berlin")


def test_cells_are_listed_and_shown(run: Run, node: FakeNode) -> None:
    node.answers |= {"cells": [CELL], "cells/berlin": CELL | {"proof": PROOF}}
    assert "berlin" in run("cell", "list").out
    assert json.loads(run("cell", "list", "-o", "json").out) == [CELL]
    shown = run("cell", "show", "berlin").out
    assert "by a proof from the root cell" in shown
    assert "1 min" in shown or "65 s" in shown or "1m" in shown
    node.answers |= {"cells": []}
    assert "No cells are registered" in run("cell", "list").err


def test_a_record_is_read(run: Run, node: FakeNode, manifest_file: str) -> None:
    """Text output shows the value, and JSON the whole response. --max-age and --root are passed to the node."""
    node.answers |= {"POST cells/read": READ}
    result = run("cell", "read", "berlin", "value", "did:key:z6Mk/color", "--max-age", "5m", "--root", manifest_file)
    assert result.status == 0, result.err
    assert "blue" in result.out
    assert "signed by 1 voters of epoch 1" in result.out
    path, asked = node.posts[-1]
    assert path == "cells/read"
    assert asked["max_age_ms"] == 300_000
    assert parse_manifest(base64.b64decode(asked["root_base64"])).network_id == MANIFEST.network_id
    assert json.loads(run("cell", "read", "berlin", "value", "x", "-o", "json").out) == READ
    assert "max_age_ms" not in node.posts[-1][1]
    assert run("cell", "read", "berlin", "value", "x", "--max-age", "0").status == 0
    assert node.posts[-1][1]["max_age_ms"] == 0


def test_a_missing_record_is_reported_with_its_proof(run: Run, node: FakeNode) -> None:
    node.answers |= {"POST cells/read": READ | {"is_there": False, "value": None, "value_base64": None}}
    result = run("cell", "read", "berlin", "value", "x")
    assert result.status == 5
    assert "proven for height 42" in result.err
    result = run("cell", "read", "berlin", "value", "x", "-o", "json")
    assert result.status == 5
    assert json.loads(result.out)["is_there"] is False


def test_the_root_is_named_and_shown(run: Run, node: FakeNode, manifest_file: str) -> None:
    """While more voters must agree, the exit status is 8 and the hint gives the command that they must run."""
    root: dict[str, Any] = {"network_id": "", "network": "", "epoch": None, "voters": [], "servers": []}
    node.answers |= {
        "POST cells/links": {"epoch": 0, "groups": [], "proof": PROOF},
        "POST root": root | {"agreed": ["n1"], "agreed_count": 1, "needed_count": 3},
    }
    result = run("cell", "root", manifest_file)
    assert result.status == 8
    assert f"Run the same command on 2 more voters: formation cell root {manifest_file}" in result.err
    assert node.posts[-1][1]["links_base64"] == []
    done = {"network_id": "ab" * 32, "network": "r", "epoch": 0, "voters": [NODE_ID], "servers": ["s"]}
    node.answers |= {"root": done | {"agreed": [], "agreed_count": 0, "needed_count": 3}}
    assert "epoch 0: 1 voters" in run("cell", "root").out


def test_an_account_is_imported(run: Run, node: FakeNode) -> None:
    account = KeyPair(b"\x01" * 32).account_id
    done = {"account_id": account, "key": "aa" * 32, "recovery_key": "", "root_height": 9}
    node.answers |= {f"POST accounts/{account}/import": done}
    assert "height 9 of the root" in run("account", "import").out


def test_a_checkpoint_is_made(run: Run, node: FakeNode) -> None:
    node.answers |= {"POST state/checkpoint": {"height": 9, "root": "aa" * 32, "time_ms": 1_700_000_000_000, "age_ms": 5}}
    assert "aa" * 32 in run("state", "checkpoint").out


@pytest.mark.parametrize(
    "arguments",
    [
        ("cell", "read", "Berlin!", "value", "x"),
        ("cell", "show", "a/b"),
        ("cell", "read", "berlin", "value", "x", "--max-age", "soon"),
    ],
)
def test_invalid_arguments_are_rejected_before_any_request(run: Run, node: FakeNode, arguments: tuple[str, ...]) -> None:
    result = run(*arguments)
    assert result.status == 2
    assert "Hint" in result.err or "hint" in result.err or "Usage" in result.err
    assert node.posts == []


def test_an_invalid_server_is_rejected(run: Run, node: FakeNode, manifest_file: str) -> None:
    assert run("cell", "add", "berlin", manifest_file, "--server", "nonsense").status == 2
    assert node.intents == []


def test_unsigned_addresses_are_recorded_as_servers(run: Run, node: FakeNode, tmp_path: Path) -> None:
    """The signed manifest, which is all that the state keeps, has no addresses."""
    hinted = found_network("r", voters=[("b", KEY, ("/ip4/192.0.2.7/tcp/4700",))], founded_ms=1, signs_addresses=False)
    (tmp_path / "r.toml").write_text(hinted.to_toml())
    root = {"network_id": "", "network": "", "epoch": None, "voters": [], "servers": []}
    node.answers |= {
        "POST cells/links": {"epoch": 0, "groups": [], "proof": PROOF},
        "POST root": root | {"agreed": [], "agreed_count": 0, "needed_count": 1},
    }
    assert run("cell", "root", str(tmp_path / "r.toml")).status == 0
    assert node.posts[-1][1]["servers"] == [f"b={NODE_ID}@/ip4/192.0.2.7/tcp/4700"]
