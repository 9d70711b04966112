"""Authentication on TCP. A request must be signed by a permitted account, for this node, recently, and is valid once."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse

from formation.core.crypto.http_signature import AHEAD_S_MAX, LIFETIME_S, NODE_HEADER, content_digest, sign_request
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError
from formation.core.ids import AccountId
from formation.node.http import auth
from formation.node.http.auth import RemoteAuth
from formation.node.http.caller import caller_of
from tests.unit.node.asgi import Answer, Client

NODE, USER, OPERATOR, OUTSIDER = (KeyPair(letter * 32) for letter in (b"n", b"u", b"o", b"s"))
START_S = 1_800_000_000
TOKEN = "t" * 43


async def show_caller(scope: Any, receive: Any, send: Any) -> None:
    """An application that responds with the caller and the request body."""
    request = Request(scope, receive)
    caller = caller_of(scope)
    shown = [caller.account_id, caller.is_local, caller.is_operator, (await request.body()).decode()]
    # As JSON, the client would check it against the type of the real route.
    await JSONResponse(shown, media_type="text/plain")(scope, receive, send)


class Harness:
    """`RemoteAuth` with a manual clock."""

    def __init__(self) -> None:
        self.now_s = START_S
        self.keys: dict[str, bytes] = {}
        self.keys_elsewhere: dict[str, bytes] = {}
        self.invited: set[str] = set()
        app = RemoteAuth(
            show_caller,
            node_id=NODE.node_id,
            token=TOKEN,
            operators=frozenset({OPERATOR.account_id}),
            users=frozenset({USER.account_id}),
            key_of=lambda account_id: self.keys.get(account_id, _first_key(account_id)),
            now_s=lambda: self.now_s,
            checked=self._checked,
            is_invited=lambda account_id: account_id in self.invited,
        )
        self.client = Client(app)

    async def _checked(self, check: Callable[[], None]) -> None:
        try:
            check()
        except DeniedError:
            self.keys |= self.keys_elsewhere
            check()

    async def send(self, sent: Sent) -> Answer:
        return await self.client.request(sent.method, sent.path, query=sent.query, body=sent.body, headers=sent.headers)


def _first_key(account_id: str) -> bytes:
    return {key.account_id: key.public_key for key in (USER, OPERATOR, OUTSIDER, NODE)}[AccountId(account_id)]


@dataclass(frozen=True)
class Sent:
    """An HTTP request."""

    headers: Mapping[str, str] = field(default_factory=dict)
    method: str = "POST"
    path: str = "/v1/vms/web/migrate"
    query: str = "a=1"
    body: bytes = b'{"to": "n2"}'


def signed(
    key: KeyPair = USER, *, as_: KeyPair | None = None, now_s: int = START_S, nonce: str = "n" * 22, **changes: Any
) -> Sent:
    """Sign a request as the client does. `as_` is the account that it claims to come from."""
    sent = Sent(**changes)
    headers = sign_request(
        key.sign,
        method=sent.method,
        target=f"{sent.path}?{sent.query}" if sent.query else sent.path,
        body=sent.body,
        node_id=NODE.node_id,
        account_id=(as_ or key).account_id,
        now_s=now_s,
        nonce=nonce,
    )
    return replace(sent, headers=headers)


def with_headers(sent: Sent, **headers: str) -> Sent:
    """Return a copy with these headers set. `_` in a name stands for `-`."""
    changed = {name.lower().replace("-", "_"): value for name, value in sent.headers.items()} | headers
    return replace(sent, headers=changed)


async def test_permitted_accounts_are_authenticated() -> None:
    harness = Harness()
    assert (await harness.send(signed())).json() == [USER.account_id, False, False, '{"to": "n2"}']
    plain = signed(OPERATOR, method="GET", query="", body=b"")
    assert (await harness.send(plain)).json() == [OPERATOR.account_id, False, True, ""]


async def test_key_that_was_just_rotated_through_another_node_is_accepted() -> None:
    harness = Harness()
    harness.keys_elsewhere[USER.account_id] = OUTSIDER.public_key
    assert (await harness.send(signed(OUTSIDER, as_=USER))).json()[0] == USER.account_id


LATER = LIFETIME_S + 1


@pytest.mark.parametrize(
    ("sent", "later_s", "why"),
    [
        (Sent(), 0, "is not signed"),
        (with_headers(Sent(), host="localhost", x_forwarded_for="127.0.0.1"), 0, "is not signed"),
        (replace(signed(), method="PUT"), 0, "invalid signature"),
        (replace(signed(), path="/v1/vms/db/migrate"), 0, "invalid signature"),
        (replace(signed(), query="a=2"), 0, "invalid signature"),
        (replace(signed(), query=""), 0, "invalid signature"),
        (replace(signed(), body=b'{"to": "n3"}'), 0, "does not match the signed digest"),
        (with_headers(replace(signed(), body=b"!"), content_digest=content_digest(b"!")), 0, "invalid signature"),
        (replace(signed(body=b""), body=b"!"), 0, "does not cover the request body"),
        (signed(), LATER, "has expired"),
        (signed(now_s=START_S + AHEAD_S_MAX + 1), 0, "clocks? .*differ|has expired"),
        (signed(now_s=START_S - 1), 0, "before this node started"),
        (signed(OUTSIDER), 0, "may not use this node's API"),
        (signed(OUTSIDER, as_=USER), 0, "invalid signature"),
        (with_headers(signed(), formation_node=OPERATOR.node_id), 0, "for another node"),
        (with_headers(signed(), signature="sig=:AAAA:"), 0, "invalid signature"),
        (with_headers(signed(), signature="sig=:ä:"), 0, "not base64"),
        (with_headers(Sent(), authorization=f"Bearer {TOKEN}"), 0, "is read-only"),
        (with_headers(Sent(method="GET", body=b""), authorization="Bearer wrong"), 0, "invalid API token"),
        (with_headers(signed(), authorization=""), 0, "invalid API token"),
    ],
)
async def test_all_other_requests_are_rejected(sent: Sent, later_s: int, why: str) -> None:
    """The problem gives the cause and how to authenticate. The application is not called."""
    harness = Harness()
    harness.now_s += later_s
    answer = await harness.send(sent)
    assert (answer.status, answer.headers["content-type"]) == (401, "application/problem+json")
    problem = answer.json()
    assert (problem["type"], problem["status"], problem["code"]) == ("about:blank", 401, "denied")
    assert re.search(why, problem["detail"])
    assert problem["hint"]
    assert answer.headers["www-authenticate"].startswith("Bearer")
    assert answer.headers[NODE_HEADER] == NODE.node_id


async def test_a_replayed_request_is_rejected() -> None:
    """A nonce is remembered until its request expires. After that, the request is rejected for its age."""
    harness = Harness()
    first = signed()
    assert (await harness.send(first)).status == 200
    for later_s in (0, LIFETIME_S):
        harness.now_s = START_S + later_s
        assert "is a replay" in (await harness.send(first)).json()["detail"]
    harness.now_s += 1
    assert "expired" in (await harness.send(first)).json()["detail"]


async def test_only_the_accounts_current_key_is_accepted() -> None:
    harness = Harness()
    harness.keys[USER.account_id] = OUTSIDER.public_key
    assert (await harness.send(signed())).status == 401
    assert (await harness.send(signed(OUTSIDER, as_=USER))).status == 200


async def test_requests_are_rate_limited_per_account(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nonces must not be forgotten early, so a full table rejects requests with Retry-After."""
    monkeypatch.setattr(auth, "REQUEST_COUNT_MAX", 3)
    harness = Harness()
    for index in range(3):
        assert (await harness.send(signed(nonce=f"{index:022}"))).status == 200
    answer = await harness.send(signed(nonce="x" * 22))
    assert (answer.status, answer.json()["code"]) == (429, "unavailable")
    assert (await harness.send(signed(OPERATOR))).status == 200
    harness.now_s += int(answer.headers["retry-after"])
    assert (await harness.send(signed(nonce="y" * 22, now_s=harness.now_s))).status == 200


async def test_the_token_allows_reads() -> None:
    """It is for clients that cannot sign."""
    answer = await Harness().send(with_headers(Sent(method="GET", body=b""), authorization=f"Bearer {TOKEN}"))
    assert answer.json() == ["", False, True, ""]


async def test_a_streaming_body_is_not_buffered() -> None:
    """Its digest is not known in advance, and the signature declares that."""
    harness = Harness()
    sent = replace(signed(body=None), body=b"")
    async with harness.client.open("POST", sent.path, sent.query, chunks=[b"a"], cut=True, headers=sent.headers) as call:
        call.push(b"b")
        call.leave()
        assert await call.started() in (0, 200)


async def test_an_invited_key_can_only_join_and_leave(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replays are rejected, each key has its own rate limit, and access ends with the invitation."""
    monkeypatch.setattr(auth, "REQUEST_COUNT_MAX", 2)
    harness = Harness()
    harness.invited = {OUTSIDER.account_id, NODE.account_id}
    joining = signed(OUTSIDER, path=auth.JOIN_PATH)
    assert (await harness.send(joining)).json() == [OUTSIDER.account_id, False, False, '{"to": "n2"}']
    assert "is a replay" in (await harness.send(joining)).json()["detail"]
    assert (await harness.send(signed(OUTSIDER, path=auth.LEAVE_PATH, nonce="2" * 22))).status == 200
    assert (await harness.send(signed(OUTSIDER, path=auth.LEAVE_PATH, nonce="3" * 22))).status == 429
    assert (await harness.send(signed(NODE, path=auth.LEAVE_PATH))).status == 200
    for key in (OUTSIDER, NODE):
        assert "may not use" in (await harness.send(signed(key, path="/v1/status", nonce="5" * 22))).json()["detail"]
    harness.invited.clear()
    assert (await harness.send(signed(OUTSIDER, path=auth.JOIN_PATH, nonce="4" * 22))).status == 401
