"""Identifiers: how each is derived, formatted and validated.

| id | format | derived from |
|---|---|---|
| NodeId | libp2p PeerId, `12D3KooW…` | the node's Ed25519 public key (identity multihash) |
| AccountId | `did:key:z6Mk…` | the account's Ed25519 public key (W3C did:key, multicodec 0xed) |
| VmId | `vm-` + 16 base32 characters | SHA-256 of the intent that created it, so a retry names the same VM |
| Digest | `sha256:` + 64 hex digits | content |
| TraceId | 16 hex digits | the intent; shared by all events that one command causes |
| NetworkId | 32 bytes | SHA-256 of the cluster manifest |
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NewType

import base58

from formation.core.errors import ConflictError, NotFoundError, UsageError

NodeId = NewType("NodeId", str)
AccountId = NewType("AccountId", str)
VmId = NewType("VmId", str)
Digest = NewType("Digest", str)
TraceId = NewType("TraceId", str)
NetworkId = NewType("NetworkId", bytes)

PUBLIC_KEY_SIZE_BYTES = 32
# multihash identity (0x00), 36 bytes (0x24), protobuf PublicKey{type=Ed25519 (08 01), data (12 20)}
_PEER_ID_PREFIX = bytes.fromhex("002408011220")
_DID_KEY_PREFIX = bytes.fromhex("ed01")
# Use `fullmatch` with these: `$` would accept a trailing newline.
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
_VM_ID = re.compile(r"vm-[a-z2-7]{16}")
# A PeerId has 52 characters and a did:key's key 47. Base58 decoding takes quadratic time, so longer input is rejected.
_BASE58_LENGTH_MAX = 64
# Shorter prefixes are often ambiguous: with 100 VMs, 4 base32 characters collide once in 200 lookups.
PREFIX_LENGTH_MIN = 4

# Base58 takes tens of microseconds, and a node converts the keys of the same members and accounts all the time.
_CACHED_ID_COUNT_MAX = 1024


@lru_cache(maxsize=_CACHED_ID_COUNT_MAX)
def node_id_of(public_key: bytes) -> NodeId:
    """The PeerId of a 32-byte Ed25519 public key."""
    assert len(public_key) == PUBLIC_KEY_SIZE_BYTES
    return NodeId(base58.b58encode(_PEER_ID_PREFIX + public_key).decode())


@lru_cache(maxsize=_CACHED_ID_COUNT_MAX)
def public_key_of_node(node_id: str) -> bytes:
    """Extract the 32-byte Ed25519 key from a PeerId, or raise UsageError."""
    raw = _base58(node_id)
    if len(raw) != len(_PEER_ID_PREFIX) + PUBLIC_KEY_SIZE_BYTES or not raw.startswith(_PEER_ID_PREFIX):
        raise UsageError(
            f"{node_id[:80]!r} is not a node id", hint="a node id looks like 12D3KooW… (formation status shows yours)"
        )
    return raw[len(_PEER_ID_PREFIX) :]


def peer_id_bytes(node_id: NodeId) -> bytes:
    """Return a PeerId's multihash, as libp2p messages carry it. Raises UsageError if the id is invalid."""
    return _PEER_ID_PREFIX + public_key_of_node(node_id)


def node_id_from_bytes(raw: bytes) -> NodeId:
    """Return the PeerId for a multihash, or raise UsageError if it does not hold an Ed25519 key."""
    if len(raw) != len(_PEER_ID_PREFIX) + PUBLIC_KEY_SIZE_BYTES or not raw.startswith(_PEER_ID_PREFIX):
        raise UsageError(f"invalid node id of {len(raw)} bytes", hint="a node id must contain an Ed25519 key")
    return NodeId(base58.b58encode(raw).decode())


@lru_cache(maxsize=_CACHED_ID_COUNT_MAX)
def account_id_of(public_key: bytes) -> AccountId:
    """The did:key of a 32-byte Ed25519 public key."""
    assert len(public_key) == PUBLIC_KEY_SIZE_BYTES
    return AccountId("did:key:z" + base58.b58encode(_DID_KEY_PREFIX + public_key).decode())


def public_key_of_account(account_id: str) -> bytes:
    """Extract the 32-byte Ed25519 key from a did:key, or raise UsageError."""
    raw = _base58(account_id.removeprefix("did:key:z")) if account_id.startswith("did:key:z") else b""
    if len(raw) != len(_DID_KEY_PREFIX) + PUBLIC_KEY_SIZE_BYTES or not raw.startswith(_DID_KEY_PREFIX):
        raise UsageError(
            f"{account_id[:80]!r} is not an account id", hint="an account id looks like did:key:z6Mk… (formation key list)"
        )
    return raw[len(_DID_KEY_PREFIX) :]


def _base58(text: str) -> bytes:
    """Decode canonical base58. Any other input gives empty bytes."""
    if len(text) > _BASE58_LENGTH_MAX:
        return b""
    try:
        raw = bytes(base58.b58decode(text))
    except ValueError:
        return b""
    # The library ignores trailing whitespace, but an id must have only one spelling.
    return raw if base58.b58encode(raw).decode() == text else b""


def vm_id_of(intent_digest: bytes) -> VmId:
    """Derive a VM's id from the 32-byte digest of the intent that requests it."""
    return VmId("vm-" + base64.b32encode(intent_digest[:10]).decode().lower())


def trace_id_of(intent_digest: bytes) -> TraceId:
    """Derive the trace id shared by all events that an intent causes."""
    return TraceId(intent_digest[:8].hex())


def digest_of(data: bytes) -> Digest:
    """Return the `sha256:…` digest of `data`."""
    return Digest("sha256:" + hashlib.sha256(data).hexdigest())


def check_digest(text: str) -> Digest:
    """Return `text` as a Digest, or raise UsageError."""
    if not _DIGEST.fullmatch(text):
        raise UsageError(f"{text[:80]!r} is not a digest", hint="a digest is sha256: and 64 hex digits")
    return Digest(text)


def is_digest(text: str) -> bool:
    """Whether `text` is a complete digest."""
    return _DIGEST.fullmatch(text) is not None


def is_node_id(text: str) -> bool:
    """Whether `text` is a valid node id."""
    try:
        public_key_of_node(text)
    except UsageError:
        return False
    return True


def is_vm_id(text: str) -> bool:
    """Whether `text` has the format of a VM id."""
    return _VM_ID.fullmatch(text) is not None


def host_label(hostname: str) -> str:
    """Return a hostname as a DNS label, which is the default name of a node."""
    label = "".join(c if c.isascii() and c.isalnum() else "-" for c in hostname.split(".")[0].lower())
    return label.strip("-")[:63].strip("-") or "node"


def check_label(text: str, *, what: str) -> str:
    """Return `text`, or raise UsageError if it is not a lower-case DNS label (RFC 1123 section 2.1)."""
    if not _LABEL.fullmatch(text):
        raise UsageError(
            f"{what}: {text[:80]!r} is not a valid name",
            hint="use 1 to 63 of a-z, 0-9 and -, starting and ending with a letter or digit",
        )
    return text


def pick_by_name_or_prefix(wanted: str, *, candidates: Iterable[tuple[str, str]], what: str, hint: str = "") -> str:
    """Resolve `wanted` among (id, name) candidates by exact id, exact name, or unique id prefix.

    A prefix needs `PREFIX_LENGTH_MIN` characters and may omit `vm-` or `sha256:`.

    Raises:
      NotFoundError: no candidate matches. `hint` replaces its default hint.
      ConflictError: several match.
    """
    pairs = list(candidates)
    # Ids take precedence. Otherwise another account could make an id ambiguous by using it as a VM's name.
    if any(identity == wanted for identity, _ in pairs):
        return wanted
    exact = [identity for identity, name in pairs if name == wanted]
    if len(exact) == 1:
        return exact[0]
    found = exact or [
        identity
        for identity, _ in pairs
        if len(wanted) >= PREFIX_LENGTH_MIN
        and (identity.startswith(wanted) or re.sub(r"^(vm-|sha256:)", "", identity).startswith(wanted))
    ]
    if len(found) == 1:
        return found[0]
    if not found:
        raise NotFoundError(f"no {what} matches {wanted!r}", hint=hint or f"formation {what} list")
    names = ", ".join(sorted(found)[:5])
    raise ConflictError(f"{wanted!r} is ambiguous: it matches {len(found)} {what}s: {names}", hint="give the full id")
