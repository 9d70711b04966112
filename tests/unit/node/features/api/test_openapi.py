"""The OpenAPI document matches the routes and their responses, and no request crashes a node."""

from __future__ import annotations

import json
import os
import random
from pathlib import Path
from typing import Any

import pytest
import trio

from formation.node.features.dashboard.server import Dashboard
from tests.unit.node.asgi import Client
from tests.unit.node.features.api.declared import OPERATIONS, check_response
from tests.unit.node.nodes import eventually, running

SCHEMA = Path(__file__).parents[5] / "schemas" / "openapi.json"
Clock = trio.abc.Clock


async def test_the_stored_schema_matches_the_served_one(tmp_path: Path, autojump_clock: Clock) -> None:
    """After a change: FORMATION_REWRITE_SCHEMAS=1 pytest tests/unit/node/features/api/test_openapi.py."""
    async with running(tmp_path) as nodes:
        told = (await nodes.client().get("/v1/openapi.json")).json()
    assert "paths" in told, told
    text = json.dumps(told, indent=1, ensure_ascii=False) + "\n"
    if os.environ.get("FORMATION_REWRITE_SCHEMAS"):
        SCHEMA.write_text(text, encoding="utf-8")
    assert text == SCHEMA.read_text(encoding="utf-8")


def test_every_json_response_has_a_named_schema() -> None:
    """The exceptions are the document itself, and the responses of other nodes, whose own operations describe them."""
    unnamed = {
        path
        for path, methods in json.loads(SCHEMA.read_text(encoding="utf-8"))["paths"].items()
        for operation in methods.values()
        for status, response in operation["responses"].items()
        if status.startswith("2") and status != "204"
        for media_type, content in response["content"].items()
        if media_type.endswith("json") and "$ref" not in json.dumps(content)
    }
    assert unnamed == {"/v1/openapi.json", "/v1/nodes/{ref}/api/{path}", "/v1/nodes/{ref}/images/{verb}"}


async def test_responses_match_their_declared_types(tmp_path: Path, autojump_clock: Clock) -> None:
    """The tests' client checks every response. This requests each one that needs no arguments."""
    async with running(tmp_path) as nodes:
        await nodes.boot()
        plain = [each for each in OPERATIONS if each.method == "GET" and "{" not in each.path]
        statuses = [(await nodes.client().get(each.path)).status for each in plain]
        assert statuses.count(200) > len(plain) / 2


@pytest.mark.parametrize(
    "row", [{"account_id": "a"}, {"account_id": "a", "label": 1}, {"account_id": "a", "label": "", "x": 1}]
)
def test_the_check_of_responses_can_fail(row: dict[str, Any]) -> None:
    check_response("GET", "/v1/accounts", [{"account_id": "a", "label": ""}])
    with pytest.raises(AssertionError, match="does not match"):
        check_response("GET", "/v1/accounts", [row])


async def test_a_long_list_comes_in_pages(tmp_path: Path, autojump_clock: Clock) -> None:
    """Each page links to the next."""
    async with running(tmp_path, voters=4) as nodes:
        client = nodes.client()
        await eventually(lambda: len(nodes[0].state.view.nodes()) == 4)
        whole = [node["node_id"] for node in (await client.get("/v1/nodes")).json()]
        pages, query = [], "limit=3"
        while query:
            answer = await client.get("/v1/nodes", query)
            pages.append([node["node_id"] for node in answer.json()])
            link = answer.headers.get("link", "")
            assert link == "" or link.endswith('>; rel="next"')
            query = link.partition("?")[2].partition(">")[0]
        assert [len(page) for page in pages] == [3, 1]
        assert [node_id for page in pages for node_id in page] == sorted(whole)
        assert [node["node_id"] for node in (await client.get("/v1/nodes", f"after={pages[0][-1]}")).json()] == pages[1]
        for wrong in ("0", "1001", "x", "²", "9" * 5000):
            assert (await client.get("/v1/nodes", f"limit={wrong}")).error() == (400, "usage")


# --- fuzzing ---------------------------------------------------------------------------------------------------------

ATTEMPT_COUNT = 12
TEXTS = (
    *("web", "hello", "n0", "vm-", "", ".", "..", "a/b", "%00", "\u2028", "²", "-1", "0", "1", "9" * 400, "x" * 3000, "NaN"),
    *("did:key:z6Mk", "12D3KooW", "sha256:" + "0" * 64, "2026-01-31T12:00:00Z", "99999999999d", "00-1-1", "@root", "ü=&;"),
)
BODIES = (
    *(b"", b"{}", b"[]", b"null", b'"x"', b"1e999", b"\xff\xfe", b"[" * 20_000, b'{"a":' * 5_000, b"x" * 70_000, b"\xa0"),
    *(b"\xd2\x84\x43\xa1\x01\x27\xa0\x40\x40", b'{"cordon": 1}', b'{"action": [], "add": [1]}'),
    *(b'{"to": 1, "permit": "\\u0000"}', b'{"manifest_base64": "oA==", "servers": [], "name": "x"}'),
    b'{"cell": "x", "kind": "value", "id": "\\ud800"}',
)


@pytest.mark.slow
async def test_no_request_breaks_a_node(tmp_path: Path, autojump_clock: Clock) -> None:
    """Every route gets valid and invalid input. Each response must be a documented one, and never an internal error."""
    rng = random.Random(11)
    async with running(tmp_path) as nodes:
        await nodes.boot()
        dashboard = nodes[0].dashboard
        dashboard.listen_with(_listen)
        client = Client(nodes.api())
        told = (await client.get("/v1/openapi.json")).json()
        parameters = {f"#/components/parameters/{name}": each for name, each in told["components"]["parameters"].items()}
        operations = [(path, method, each) for path, methods in told["paths"].items() for method, each in methods.items()]
        broken = [
            await _attempt(client, method.upper(), path, operation, parameters, rng)
            for path, method, operation in operations
            for _ in range(ATTEMPT_COUNT)
        ]
        assert not list(filter(None, broken))
        assert (await client.get("/v1/status")).status == 200


async def _listen(_: Dashboard, bind: str) -> str:
    await trio.lowlevel.checkpoint()
    return f"http://{bind}"


async def _attempt(
    client: Client, method: str, path: str, operation: dict[str, Any], parameters: dict[str, Any], rng: random.Random
) -> str:
    """Send one random request. Return a description of the failure, or "" if there was none."""
    query = []
    for parameter in (parameters.get(each.get("$ref"), each) for each in operation["parameters"]):
        if parameter["in"] == "path":
            path = path.replace(f"{{{parameter['name']}}}", rng.choice(TEXTS) or "-")
        elif rng.random() < 0.5:
            query.append(f"{parameter['name']}={rng.choice((*TEXTS, *parameter['schema'].get('enum', ())))}")
    if rng.random() < 0.1:
        query.append("nobody=knows")
    body = rng.choice(BODIES) if method == "POST" else b""
    asked = f"{method} {path[:100]}?{'&'.join(query)[:200]} {body[:60]!r}"
    async with client.open(method, path, "&".join(query), chunks=[body]) as call:
        status = await call.started()
        if status < 400:
            told = operation["responses"].get(str(status), {}).get("content", {})
            media_type = call.answer.headers.get("content-type", "").partition(";")[0]
            return "" if media_type in (told or ("",)) else f"{asked}: {status} {media_type!r} is not documented"
        await call.is_done.wait()
        assert call.answer.error()[0] == status
        # 503 means a missing quorum or peer. Any other 5xx status is a bug.
        is_well = call.answer.raised is None and (status < 500 or status == 503)
        return "" if is_well else f"{asked}: {call.answer.raised or call.answer.body.decode()}"
