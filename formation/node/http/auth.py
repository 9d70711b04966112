"""Authenticates and authorises API requests on TCP.

An account signs each request (RFC 9421). Accounts in `node.operators` may use operator routes, and those in `node.users` all
others. An invitation key may only join or remove its device. Clients that cannot sign, such as Prometheus or curl, send the API
token as `Authorization: Bearer …`; it allows reading everything except guest output. The source address (even loopback), `Host`
and `X-Forwarded-For` grant nothing.

Replay protection: each nonce is remembered until its request expires, and the limit on nonces doubles as a rate limit. Nonces
do not survive a restart, so requests signed before the start are rejected. A request from a client whose clock is ahead could
still be replayed across a restart; TLS keeps others from capturing it.
"""

from __future__ import annotations

import heapq
import hmac
import json
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

import structlog

from formation.core.codec import verify_ed25519
from formation.core.crypto.http_signature import (
    LIFETIME_S,
    NODE_HEADER,
    SignedRequest,
    check_signature,
    content_digest,
    parse_signature,
)
from formation.core.errors import DeniedError, FormationError, UnavailableError, UsageError
from formation.core.ids import AccountId, NodeId
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES
from formation.core.units import format_size
from formation.node.http.caller import Application, Caller, Receive, Scope, Send, with_caller
from formation.node.http.problem import MEDIA_TYPE, problem_json

log = structlog.get_logger(__name__)

# Per account within LIFETIME_S, which allows a sustained 136 requests per second. A nonce takes about 150 bytes.
REQUEST_COUNT_MAX = 16_384
# The largest non-streaming body is a VM's secrets, which may be encrypted.
BODY_SIZE_MAX_BYTES = SECRETS_SIZE_MAX_BYTES + 1024

JOIN_PATH, LEAVE_PATH = "/v1/net/devices", "/v1/net/devices/leave"
"""The only routes open to an invitation key."""

_CHALLENGE = (
    (b"www-authenticate", b'Bearer realm="formation"'),
    (
        b"accept-signature",
        b'sig=("@method" "@path" "@query" "formation-node" "content-digest");created;expires;nonce;keyid;tag="formation"',
    ),
)


class TooManyRequestsError(UnavailableError):
    """The account has reached its limit of unexpired nonces."""

    def __init__(self, wait_s: int) -> None:
        message = f"rate limit exceeded: this account sent {REQUEST_COUNT_MAX} requests within {LIFETIME_S} s"
        super().__init__(message, hint=f"retry in {wait_s} s, and reduce the request rate")
        self.wait_s = wait_s


class RecentNonces:
    """The nonces of one account's unexpired requests."""

    def __init__(self) -> None:
        self._known: set[str] = set()
        self._by_expiry: list[tuple[int, str]] = []

    def take(self, nonce: str, *, expires_s: int, now_s: int) -> None:
        """Remember a nonce until it expires.

        Raises:
          DeniedError: the nonce was already used.
          TooManyRequestsError: the table is full.
        """
        while self._by_expiry and self._by_expiry[0][0] < now_s:
            self._known.discard(heapq.heappop(self._by_expiry)[1])
        if nonce in self._known:
            raise DeniedError(
                "the request is a replay: its nonce was already used", hint="sign the request again with a new nonce"
            )
        if len(self._known) >= REQUEST_COUNT_MAX:
            raise TooManyRequestsError(self._by_expiry[0][0] - now_s + 1)
        self._known.add(nonce)
        heapq.heappush(self._by_expiry, (expires_s, nonce))


class RemoteAuth:
    """ASGI middleware for TCP that attaches the authenticated caller to a request, or rejects the request."""

    def __init__(
        self,
        app: Application,
        *,
        node_id: NodeId,
        token: str,
        operators: frozenset[AccountId],
        users: frozenset[AccountId],
        key_of: Callable[[str], bytes],
        now_s: Callable[[], int],
        checked: Callable[[Callable[[], None]], Awaitable[None]],
        admins: frozenset[AccountId] = frozenset(),
        is_invited: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """Wrap an application.

        Args:
          token: the read-only API token.
          operators, users: accounts that may use the API.
          key_of: returns an account's current 32-byte key.
          now_s: returns the Unix time.
          checked: runs a check, and repeats it on the cluster's current state if it fails.
          admins: the operators that may also decide for the node.
          is_invited: returns whether an account id is the key of a device invitation.
        """
        self._app = app
        self._node_id = node_id
        self._expected = f"Bearer {token}".encode()
        self._operators = operators
        self._admins = admins
        self._nonces = {account_id: RecentNonces() for account_id in operators | users}
        self._invited: dict[AccountId, RecentNonces] = {}
        self._is_invited = is_invited
        self._key_of = key_of
        self._now_s = now_s
        self._checked = checked
        self._started_s = now_s()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Authenticate a request, and pass it on or reject it."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers = _headers_of(scope)
        try:
            if "authorization" in headers:
                caller = self._check_token(scope, headers["authorization"])
            else:
                request = parse_signature(headers)
                caller = await self._check_signed(scope, headers, request)
                if not request.is_stream:
                    receive = await _whole_body(receive, headers, request)
        except FormationError as exc:
            log.info("api.refused", path=scope["path"], reason=exc.message)
            await self._reject(exc, send)
            return
        await self._app(with_caller(scope, caller), receive, send)

    def _check_token(self, scope: Scope, given: str) -> Caller:
        if not hmac.compare_digest(given.encode("latin-1"), self._expected):
            raise DeniedError("invalid API token", hint="use the token in api.token in the node's data directory")
        if scope["method"] not in ("GET", "HEAD"):
            raise DeniedError(
                "the API token is read-only", hint="sign the request with an account key; see docs/reference/api.md"
            )
        return Caller(is_operator=True, is_token=True)

    async def _check_signed(self, scope: Scope, headers: Mapping[str, str], request: SignedRequest) -> Caller:
        account_id = AccountId(request.account_id)
        nonces = self._nonces.get(account_id)
        if nonces is None and scope["path"] in (JOIN_PATH, LEAVE_PATH) and self._is_invited(account_id):
            nonces = self._nonces_of_invited(account_id)
        if nonces is None:
            # Reject unknown accounts before the expensive signature check.
            raise DeniedError(
                f"account {account_id[:80]} may not use this node's API",
                hint="ask the node's operator to add the account to node.users",
            )
        now_s = self._now_s()
        path, query = bytes(scope["raw_path"]).decode("latin-1"), bytes(scope["query_string"]).decode("latin-1")
        check = partial(
            check_signature,
            verify_ed25519,
            request,
            method=scope["method"],
            target=f"{path}?{query}",
            headers=headers,
            node_id=self._node_id,
            now_s=now_s,
        )
        # The account's key may have just been rotated through another node.
        await self._checked(lambda: check(key=self._key_of(account_id)))
        if now_s < self._started_s:
            # The clock was set back. The request that shows this was signed a moment ago.
            self._started_s = min(now_s, request.created_s)
        if request.created_s < self._started_s:
            raise DeniedError(
                "the request was signed before this node started",
                hint="try again, and check that the client's clock is not behind",
            )
        # Other requests may have expired nonces during the wait, so a replay must not pass on the earlier time.
        if (now_s := self._now_s()) > request.expires_s:
            raise DeniedError("the request expired while the node was catching up", hint="try again")
        nonces.take(request.nonce, expires_s=request.expires_s, now_s=now_s)
        return Caller(account_id=account_id, is_operator=account_id in self._operators, is_admin=account_id in self._admins)

    def _nonces_of_invited(self, account_id: AccountId) -> RecentNonces:
        if account_id not in self._invited:
            # Forget the nonces of invitations that are no longer valid.
            self._invited = {known: nonces for known, nonces in self._invited.items() if self._is_invited(known)}
            self._invited[account_id] = RecentNonces()
        return self._invited[account_id]

    async def _reject(self, error: FormationError, send: Send) -> None:
        status: int | None = None
        more: tuple[tuple[bytes, bytes], ...] = ()
        if isinstance(error, TooManyRequestsError):
            status, more = 429, ((b"retry-after", b"%d" % error.wait_s),)
        elif isinstance(error, DeniedError):
            status, more = 401, _CHALLENGE
        problem = problem_json(error, status=status)
        body = json.dumps(problem).encode()
        headers = [
            (b"content-type", MEDIA_TYPE.encode()),
            (b"content-length", b"%d" % len(body)),
            (NODE_HEADER.encode(), self._node_id.encode()),
            *more,
        ]
        await send({"type": "http.response.start", "status": problem["status"], "headers": headers})
        await send({"type": "http.response.body", "body": body, "more_body": False})


def _headers_of(scope: Scope) -> dict[str, str]:
    """Return the headers by lower-case name, joining repeated ones as in RFC 9421 section 2.1."""
    found: dict[str, str] = {}
    for name, value in scope["headers"]:
        text = value.decode("latin-1").strip(" \t")
        key = name.decode("latin-1").lower()
        found[key] = f"{found[key]}, {text}" if key in found else text
    return found


async def _whole_body(receive: Receive, headers: Mapping[str, str], request: SignedRequest) -> Receive:
    """Read the body and verify its digest. Return a `receive` function that replays the body.

    Raises:
      DeniedError: the body is not the one that was signed.
      UsageError: the body is too large.
    """
    body = bytearray()
    is_whole = False
    while not is_whole:
        message = await receive()
        body += message.get("body", b"")
        is_whole = message["type"] == "http.disconnect" or not message.get("more_body", False)
        if len(body) > BODY_SIZE_MAX_BYTES:
            raise UsageError(
                f"the signed request body is larger than {format_size(BODY_SIZE_MAX_BYTES)}", hint="send a smaller request"
            )
    if body and not request.covers_body:
        raise DeniedError(
            "the signature does not cover the request body", hint="docs/reference/api.md explains how to sign requests"
        )
    if request.covers_body and headers["content-digest"] != content_digest(bytes(body)):
        raise DeniedError(
            "the request body does not match the signed digest", hint="set Content-Digest to the SHA-256 of the body (RFC 9530)"
        )
    is_given = False

    async def give() -> Any:
        nonlocal is_given
        if is_given:
            return await receive()
        is_given = True
        return {"type": "http.request", "body": bytes(body), "more_body": False}

    return give
