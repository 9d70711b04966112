"""Signs intents for an account and submits them to a node.

Submitting a signed intent is idempotent, so it is safe to retry while the node is down, or to send it to another node.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from formation.core.errors import NotFoundError, UnavailableError

if TYPE_CHECKING:
    from formation.client.keystore import Signer
    from formation.client.node import Client
    from formation.core.event import Event
    from formation.core.ids import NetworkId
    from formation.core.intent import SignedIntent

_NETWORK_ID_SIZE_BYTES = 32
_MS_PER_S = 1000
# The limit of `ValueRemoved.seen`.
_SEEN_COUNT_MAX = 64
# How long to retry while a node is unreachable. A restart takes two or three seconds.
ABSENCE_S_MAX = 10.0
_RETRY_DELAY_S = (0.1, 0.2, 0.5, 1.0)


def now_ms() -> int:
    """Return this client's time, in milliseconds since the Unix epoch."""
    return int(time.time() * _MS_PER_S)


def sign_permit(signer: Signer, network_id: NetworkId, verb: str, object_id: str) -> bytes:
    """Sign a permit that has no body, for a request to another node."""
    return build_signed_intent(signer, network_id, verb=verb, body=b"\xa0", object_id=object_id).signed.raw


def build_signed_intent(signer: Signer, network_id: NetworkId, *, verb: str, body: bytes, object_id: str = "") -> SignedIntent:
    """Build and sign an intent, timestamped now.

    Args:
      signer: the account and its key.
      network_id: the cluster in which the intent is valid.
      verb: the verb of the requested event, or of a permit.
      body: CBOR map of the event's fields.
      object_id: the target object; empty for an intent that creates a VM.
    """
    import secrets

    from formation.core.intent import LIFETIME_MS, NONCE_SIZE_BYTES, Intent, sign_intent

    created_ms = now_ms()
    intent = Intent(
        account=signer.account_key,
        verb=verb,
        object_id=object_id,
        body=body,
        nonce=secrets.token_bytes(NONCE_SIZE_BYTES),
        created_ms=created_ms,
        expires_ms=created_ms + LIFETIME_MS,
        key=signer.key.public_key,
    )
    return sign_intent(signer.key.sign, intent, network_id=network_id)


def submit_with_retry(client: Client, intent: SignedIntent) -> dict[str, Any]:
    """Submit an intent and wait until it takes effect, retrying while the node is unreachable.

    Raises:
      FormationError: the intent was rejected, there is no quorum, or the node stayed unreachable.
    """
    deadline_s = time.monotonic() + ABSENCE_S_MAX
    for delay_s in retry_delays():
        try:
            return client.post_intent(intent.signed.raw)
        except UnavailableError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(delay_s)
    raise AssertionError("delays never end")


def sign_and_submit(client: Client, signer: Signer, network_id: NetworkId, event: Event, object_id: str = "") -> str:
    """Sign an event as an intent, submit it as `submit_with_retry` does, and return its object's id."""
    from formation.core.event import event_body

    intent = build_signed_intent(signer, network_id, verb=event.verb, body=event_body(event), object_id=object_id)
    return str(submit_with_retry(client, intent)["object_id"])


def put_value(client: Client, signer: Signer, network_id: NetworkId, key: str, value: bytes | None) -> None:
    """Write one of the account's values, or remove it."""
    from formation.core.event import ValuePut, ValueRemoved

    object_id = f"{signer.account_id}/{key}"
    if value is not None:
        sign_and_submit(client, signer, network_id, ValuePut(value=value), object_id)
        return
    with suppress(NotFoundError):
        found = client.get("/v1/values", {"account": signer.account_id, "key": key, "level": "certified"})
        seen = tuple(bytes.fromhex(dot) for dot in found["seen"])
        for first in range(0, len(seen), _SEEN_COUNT_MAX):
            sign_and_submit(client, signer, network_id, ValueRemoved(seen=seen[first : first + _SEEN_COUNT_MAX]), object_id)


def retry_delays() -> Iterator[float]:
    """Yield the delay in seconds before each retry, forever."""
    yield from _RETRY_DELAY_S
    while True:
        yield _RETRY_DELAY_S[-1]


def network_id_of(client: Client) -> NetworkId:
    """Fetch the id of the node's cluster.

    Raises:
      FormationError: the node is unreachable, or did not return a valid id.
    """
    from formation.core.ids import NetworkId

    status = client.get("/v1/status")
    try:
        network_id = bytes.fromhex(status["network"]["id"])
    except (TypeError, KeyError, ValueError):
        network_id = b""
    if len(network_id) != _NETWORK_ID_SIZE_BYTES:
        raise UnavailableError(
            f"{client.host} did not return a valid cluster id", hint="check that the address belongs to a Formation node"
        )
    return NetworkId(network_id)
