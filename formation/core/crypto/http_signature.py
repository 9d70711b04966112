"""Authentication of API requests by HTTP Message Signatures (RFC 9421) with an account's Ed25519 key.

The signature covers these components in any order, and any other headers that the client chooses:

    "@method" "@path" "@query"    the request
    "formation-node"              the target node's id, so that the request cannot be replayed to another node
    "content-digest"              SHA-256 of the body (RFC 9530)

Its parameters are `created`, `expires`, `nonce`, `keyid` (the account id) and `tag`. The tag is `formation`, or
`formation-stream` for a streamed body whose digest is not known in advance; only the connection protects such a body. The host
name is not signed, because a node has many and trusts none of them.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from formation.core.errors import DeniedError

TAG = "formation"
STREAM_TAG = "formation-stream"
NODE_HEADER = "formation-node"
# Allows for a slow connection and a clock that is a minute behind. The node remembers nonces for this long.
LIFETIME_S = 120
# How far a client's clock may be ahead of the node's; the same as for intents.
AHEAD_S_MAX = 60
NONCE_LENGTHS = range(16, 65)
# Our own Signature-Input headers have about 350 characters.
INPUT_LENGTH_MAX = 2048

_REQUIRED = ("@method", "@path", "@query", NODE_HEADER)
# The subset of structured fields (RFC 9651) that signature parameters need. Escapes in strings are not supported.
_STRING = r'"[ !#-\[\]-~]*"'
_INPUT = re.compile(rf"([a-z*][a-z0-9_.*-]*)=(\(((?:{_STRING} ?)*)\)((?:;[a-z][a-z0-9_.*-]*=(?:{_STRING}|[0-9]{{1,15}}))*))")
_PARAMETER = re.compile(rf";([a-z][a-z0-9_.*-]*)=({_STRING}|[0-9]{{1,15}})")
_HINT = "see docs/reference/api.md for how to sign requests"


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedRequest:
    """A parsed request signature. No field can be trusted before `check_signature`."""

    account_id: str
    nonce: str
    created_s: int
    expires_s: int
    covered: tuple[str, ...]
    is_stream: bool
    params: str
    """The parameters exactly as sent and signed."""
    signature: bytes

    @property
    def covers_body(self) -> bool:
        """Whether the body's digest is signed."""
        return "content-digest" in self.covered


def signature_base(components: Sequence[tuple[str, str]], params: str) -> bytes:
    """Return the bytes to sign (RFC 9421 section 2.5)."""
    lines = [f'"{name}": {value}' for name, value in components]
    return "\n".join([*lines, f'"@signature-params": {params}']).encode()


def content_digest(body: bytes) -> str:
    """Return the `Content-Digest` header for a body."""
    return f"sha-256=:{base64.b64encode(hashlib.sha256(body).digest()).decode()}:"


def sign_request(
    sign: Callable[[bytes], bytes],
    *,
    method: str,
    target: str,
    body: bytes | None,
    node_id: str,
    account_id: str,
    now_s: int,
    nonce: str,
) -> dict[str, str]:
    """Return the headers that sign a request to `node_id`.

    Args:
      target: the path and query exactly as sent.
      body: None for a streamed body.
    """
    headers = {"Formation-Node": node_id}
    if body:
        headers["Content-Digest"] = content_digest(body)
    path, _, query = target.partition("?")
    components = [("@method", method), ("@path", path), ("@query", f"?{query}"), (NODE_HEADER, node_id)]
    components += [("content-digest", headers["Content-Digest"])] if body else []
    names = " ".join(f'"{name}"' for name, _ in components)
    tag = STREAM_TAG if body is None else TAG
    params = f'({names});created={now_s};expires={now_s + LIFETIME_S};nonce="{nonce}";keyid="{account_id}";tag="{tag}"'
    signature = base64.b64encode(sign(signature_base(components, params))).decode()
    return headers | {"Signature-Input": f"sig={params}", "Signature": f"sig=:{signature}:"}


def parse_signature(headers: Mapping[str, str]) -> SignedRequest:
    """Parse a request's signature. `headers` has lower-case names, with repeated headers joined by ", ".

    Raises:
      DeniedError: the signature is missing or malformed, or omits a required component.
    """
    given = headers.get("signature-input", "")
    if not given:
        raise DeniedError("the request is not signed", hint=_HINT)
    found = _INPUT.fullmatch(given) if len(given) <= INPUT_LENGTH_MAX else None
    if found is None:
        raise DeniedError("Signature-Input must hold the parameters of exactly one signature (RFC 9421)", hint=_HINT)
    label, params, names, rest = found.groups()
    covered = tuple(re.findall(r'"([^"]*)"', names))
    values = {name: value.strip('"') for name, value in _PARAMETER.findall(rest)}
    lacks = [name for name in _REQUIRED if name not in covered]
    lacks += [name for name in ("created", "expires", "nonce", "keyid", "tag") if name not in values]
    if lacks or len(set(covered)) != len(covered):
        raise DeniedError(f"the signature omits {', '.join(lacks) or 'nothing, but lists a component twice'}", hint=_HINT)
    if values["tag"] not in (TAG, STREAM_TAG) or values.get("alg", "ed25519") != "ed25519":
        raise DeniedError(f'the signature must have the tag "{TAG}" and the algorithm ed25519', hint=_HINT)
    if not (values["created"].isdigit() and values["expires"].isdigit() and len(values["nonce"]) in NONCE_LENGTHS):
        raise DeniedError(
            f"created and expires must be in seconds, and nonce must have {NONCE_LENGTHS.start} to "
            f"{NONCE_LENGTHS.stop - 1} characters",
            hint=_HINT,
        )
    return SignedRequest(
        account_id=values["keyid"],
        nonce=values["nonce"],
        created_s=int(values["created"]),
        expires_s=int(values["expires"]),
        covered=covered,
        is_stream=values["tag"] == STREAM_TAG,
        params=params,
        signature=_bytes_of(headers.get("signature", ""), label),
    )


def check_signature(
    verify: Callable[[bytes, bytes, bytes], bool],
    request: SignedRequest,
    *,
    key: bytes,
    method: str,
    target: str,
    headers: Mapping[str, str],
    node_id: str,
    now_s: int,
) -> None:
    """Verify that the account's current `key` signed this request for this node, and that it has not expired.

    `method`, `target` and `headers` must be exactly as received.

    Raises:
      DeniedError: the message names the check that failed.
    """
    if headers.get(NODE_HEADER, "") != node_id:
        raise DeniedError(
            f"the request was signed for another node; this node is {node_id}",
            hint="update the node id with formation context add",
        )
    path, _, query = target.partition("?")
    derived = {"@method": method, "@path": path, "@query": f"?{query}"}
    components = []
    for name in request.covered:
        value = derived.get(name) if name.startswith("@") else headers.get(name)
        if value is None:
            raise DeniedError(f"the signature covers {name[:40]!r}, which is missing from the request", hint=_HINT)
        components.append((name, value))
    if not verify(key, signature_base(components, request.params), request.signature):
        raise DeniedError(
            f"invalid signature: the request was altered or was not signed with the key of {request.account_id}",
            hint="formation account show prints the account's current key",
        )
    if not 0 < request.expires_s - request.created_s <= LIFETIME_S:
        raise DeniedError(f"the signature's lifetime must be at most {LIFETIME_S} s", hint=_HINT)
    if not request.created_s - AHEAD_S_MAX <= now_s <= request.expires_s:
        raise DeniedError(
            "the request has expired, or the client's clock differs from the node's", hint="check both clocks, then try again"
        )


def _bytes_of(text: str, label: str) -> bytes:
    """Decode the signature with this label from a `Signature` header."""
    encoded = text.removeprefix(f"{label}=:").removesuffix(":")
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError as exc:
        raise DeniedError("the Signature header is not base64 between colons (RFC 9421)", hint=_HINT) from exc
