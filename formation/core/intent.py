"""Intents: requests that an account signs and any node can submit.

Every node validates an intent in the same way: its signature, the account's role on the target, and its expiry against the time
of the block that carries it. Its effect is ordered by the intent's own `stamp`, so applying it twice is the same as applying it
once. A client can therefore safely resend an intent to another node.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.clock import COUNTER_BITS
from formation.core.codec import (
    Context,
    Hash,
    Sign,
    Signed,
    Verify,
    decode,
    encode,
    is_signature_valid,
    parse_signed,
    sha256,
    sign_value,
)
from formation.core.errors import DeniedError
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES, AccountId, NetworkId, account_id_of

NONCE_SIZE_BYTES = 16
# Long enough for a manual retry on another node; short enough that an intent found in a log has expired.
LIFETIME_MS = 10 * 60 * 1000
# How far a client's clock may be ahead of the nodes' clocks.
FUTURE_MS_MAX = 60 * 1000
# An HLC timestamp has 48 bits of milliseconds.
TIME_MS_MAX = (1 << 48) - 1

TimeMs = Annotated[int, msgspec.Meta(ge=0, le=TIME_MS_MAX)]
"""Milliseconds since the Unix epoch."""


class Intent(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """One request by one account."""

    account: Annotated[bytes, msgspec.Meta(min_length=PUBLIC_KEY_SIZE_BYTES, max_length=PUBLIC_KEY_SIZE_BYTES)]
    """32-byte Ed25519 key."""
    verb: str
    """The requested event, such as `vm.requested`."""
    object_id: str
    """The target object. Empty if the intent creates the object, whose id is then derived from the intent's digest."""
    body: bytes
    """CBOR map of the event's fields."""
    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_SIZE_BYTES, max_length=NONCE_SIZE_BYTES)]
    """16 random bytes."""
    created_ms: TimeMs
    """According to the client's clock."""
    expires_ms: TimeMs
    key: Annotated[bytes, msgspec.Meta(min_length=PUBLIC_KEY_SIZE_BYTES, max_length=PUBLIC_KEY_SIZE_BYTES)]
    """The 32-byte signing key. It equals `account` until the account's key is rotated."""


class SignedIntent(msgspec.Struct, frozen=True, gc=False):
    """A parsed intent with its signed bytes."""

    intent: Intent
    signed: Signed
    digest: Hash
    """SHA-256 of the payload, which identifies the intent."""

    @property
    def account_id(self) -> AccountId:
        """The requesting account."""
        return account_id_of(self.intent.account)

    @property
    def stamp(self) -> tuple[int, bytes]:
        """The intent's position among concurrent writes: (HLC of its creation, digest)."""
        return (self.intent.created_ms << COUNTER_BITS, self.digest)


def sign_intent(sign: Sign, intent: Intent, *, network_id: NetworkId) -> SignedIntent:
    """Sign an intent with its account's key."""
    signed = sign_value(sign, Context.INTENT, network_id=network_id, payload=encode(intent))
    return SignedIntent(intent, signed, sha256(signed.payload))


def parse_intent(raw: bytes) -> SignedIntent:
    """Parse an intent without verifying its signature, or raise DecodeError."""
    signed = parse_signed(raw)
    return SignedIntent(decode(signed.payload, Intent), signed, sha256(signed.payload))


def is_intent_signature_valid(verify: Verify, request: SignedIntent, *, network_id: NetworkId) -> bool:
    """Whether the intent's key signed it for this cluster. The caller must check that the key belongs to the account."""
    return is_signature_valid(verify, request.intent.key, request.signed, Context.INTENT, network_id=network_id)


def is_timely(intent: Intent, *, at_ms: int) -> bool:
    """Whether the intent is valid in a block with this time (milliseconds since the Unix epoch)."""
    lifetime_ms = intent.expires_ms - intent.created_ms
    return 0 < lifetime_ms <= LIFETIME_MS and intent.created_ms - FUTURE_MS_MAX <= at_ms <= intent.expires_ms


def check_intent(verify: Verify, request: SignedIntent, *, network_id: NetworkId, now_ms: int) -> None:
    """Raise DeniedError if the signature is invalid or the intent is expired or from the future.

    The API calls this to report at once what would otherwise make the intent void.
    """
    check_verified_intent(request, is_genuine=is_intent_signature_valid(verify, request, network_id=network_id), now_ms=now_ms)


def check_verified_intent(request: SignedIntent, *, is_genuine: bool, now_ms: int) -> None:
    """Like `check_intent`, for a caller that has the result of the signature check."""
    if not is_genuine:
        raise DeniedError(
            "the intent's signature is not valid for this cluster",
            hint="check with formation status that your context points to the right cluster",
        )
    if not is_timely(request.intent, at_ms=now_ms):
        raise DeniedError(
            "the intent has expired, or the client's clock differs from the node's", hint="check both clocks, then try again"
        )
