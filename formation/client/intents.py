"""Signs intents for an account and submits them to a node.

Submitting a signed intent is idempotent, so it is safe to retry while the node is down, or to send it to another node.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import chain, repeat
from typing import TYPE_CHECKING

from formation.api.accounts import GET_VALUE, LIST_VALUES
from formation.api.node import GET_STATUS, Accepted
from formation.core.errors import NotFoundError, QuorumError, UnavailableError, UsageError
from formation.core.units import format_duration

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
# How far an intent may be dated ahead of this machine's clock. Nodes accept twice as much.
LEAD_MS_MAX = 30_000
# How long to retry while a node is unreachable. A restart takes two or three seconds.
ABSENCE_S_MAX = 10.0
_RETRY_DELAY_S = (0.1, 0.2, 0.5, 1.0)


def claim_node(api: Client, signer: Signer) -> list[str]:
    """Make the connected node the account's own, and return all that are. Raises DeniedError for someone else's remote node."""
    import msgspec

    from formation.api.host import CLAIM_NODE
    from formation.core.crypto.ownership import sign_ownership

    ownership = sign_ownership(signer.key, account=signer.account_id, node_id=api.fetch(GET_STATUS)["node"]["id"])
    return api.post(CLAIM_NODE, body=msgspec.to_builtins(ownership))["nodes"]


class Account:
    """One account's connection to a node."""

    def __init__(self, api: Client, find_signer: Callable[[], Signer]) -> None:
        self.api = api
        """The low-level client, for endpoints that have no method here."""
        self._find_signer = find_signer

    @property
    def signer(self) -> Signer:
        """The account's key, which may have to be unlocked first."""
        return self._find_signer()

    @cached_property
    def account_id(self) -> str:
        """The id of the account that signs intents."""
        return self.signer.account_id

    @cached_property
    def network_id(self) -> NetworkId:
        """The id of the cluster that intents are signed for."""
        return network_id_of(self.api)

    def sign(self, event: Event, object_id: str = "") -> SignedIntent:
        """Sign an event as an intent of this account, without submitting it. `object_id` is empty for a new VM."""
        return _sign_event(self.api, self.signer, self.network_id, event, object_id)

    def submit(self, event: Event, object_id: str = "") -> str:
        """Sign an event as an intent of this account, wait until it takes effect, and return its object's id.

        Raises:
          FormationError: the intent was rejected, or no quorum was reached in time.
        """
        return sign_and_submit(self.api, self.signer, self.network_id, event, object_id)

    def put(self, key: str, value: bytes | None) -> None:
        """Write one of the account's values, or remove it."""
        put_value(self.api, self.signer, self.network_id, key, value)

    def value_keys(self) -> set[str]:
        """Return the keys of the account's values."""
        rows = self.api.fetch(LIST_VALUES, query={"account": self.account_id})
        return {row["key"] for row in rows if row["value_base64"] is not None}

    def permit(self, verb: str, object_id: str) -> bytes:
        """Sign a permit to read a VM's console (`vm.attach`) or run commands in it (`vm.exec`), on any node."""
        return sign_permit(self.signer, self.network_id, verb, object_id)


def now_ms() -> int:
    """Return this client's time, in milliseconds since the Unix epoch."""
    return int(time.time() * _MS_PER_S)


def sign_permit(signer: Signer, network_id: NetworkId, verb: str, object_id: str, **fields: str) -> bytes:
    """Sign a permit for a request to another node: an intent that changes nothing."""
    from formation.core.codec import encode

    return build_signed_intent(signer, network_id, verb=verb, body=encode(fields), object_id=object_id).signed.raw


def optional_permit(client: Client, find_signer: Callable[[], Signer], verb: str, object_id: str, **fields: str) -> bytes:
    """Like `sign_permit`, but empty without a usable key. The connected node needs none, and another gives the error."""
    try:
        signer = find_signer()
    except (NotFoundError, UsageError):
        return b""
    return sign_permit(signer, network_id_of(client), verb, object_id, **fields)


def build_signed_intent(
    signer: Signer, network_id: NetworkId, *, verb: str, body: bytes, object_id: str = "", after_ms: int = 0
) -> SignedIntent:
    """Build and sign an intent, timestamped now. `body` is a CBOR map, and `object_id` is empty for a new VM.

    Args:
      after_ms: the time of an intent that this one must follow, even if this machine's clock is slightly behind.
    """
    import secrets

    from formation.core.intent import LIFETIME_MS, NONCE_SIZE_BYTES, Intent, sign_intent

    created_ms = now_ms()
    if created_ms <= after_ms < created_ms + LEAD_MS_MAX:
        created_ms = after_ms + 1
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


def submit_with_retry(client: Client, intent: SignedIntent) -> Accepted:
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
    """Sign an event as an intent, submit it as `submit_with_retry` does, and return its object's id.

    A value that loses to a write with a later date is written once more, dated after it. That covers every write which was
    acknowledged before this call, and either order is right for the others.
    """
    accepted = submit_with_retry(client, _sign_event(client, signer, network_id, event, object_id))
    if later_ms := accepted.get("overridden_at_ms", 0):
        if (lead_ms := later_ms - now_ms()) >= LEAD_MS_MAX:
            raise QuorumError(
                f"nothing was written: an earlier write is dated {format_duration(lead_ms / _MS_PER_S)} ahead of this "
                "machine's clock",
                hint="set the wrong clock, for example with `timedatectl set-ntp true`, and try again",
            )
        submit_with_retry(client, _sign_event(client, signer, network_id, event, object_id, after_ms=later_ms))
    return accepted["object_id"]


def _sign_event(
    client: Client, signer: Signer, network_id: NetworkId, event: Event, object_id: str, *, after_ms: int = 0
) -> SignedIntent:
    from formation.core.event import event_body

    body, after_ms = event_body(event), after_ms or client.latest_intent_ms.get(signer.account_id, 0)
    return build_signed_intent(signer, network_id, verb=event.verb, body=body, object_id=object_id, after_ms=after_ms)


def put_value(client: Client, signer: Signer, network_id: NetworkId, key: str, value: bytes | None) -> None:
    """Write one of the account's values, or remove it."""
    from formation.core.event import ValuePut, ValueRemoved

    object_id = f"{signer.account_id}/{key}"
    if value is not None:
        sign_and_submit(client, signer, network_id, ValuePut(value=value), object_id)
        return
    with suppress(NotFoundError):
        found = client.fetch(GET_VALUE, query={"account": signer.account_id, "key": key, "level": "certified"})
        seen = tuple(bytes.fromhex(dot) for dot in found["seen"])
        for first in range(0, len(seen), _SEEN_COUNT_MAX):
            sign_and_submit(client, signer, network_id, ValueRemoved(seen=seen[first : first + _SEEN_COUNT_MAX]), object_id)


def retry_delays() -> Iterator[float]:
    """Return the delay in seconds before each retry, forever."""
    return chain(_RETRY_DELAY_S, repeat(_RETRY_DELAY_S[-1]))


def network_id_of(client: Client) -> NetworkId:
    """Fetch the id of the node's cluster.

    Raises:
      FormationError: the node is unreachable, or did not return a valid id.
    """
    from formation.core.ids import NetworkId

    status = client.fetch(GET_STATUS)
    try:
        network_id = bytes.fromhex(status["network"]["id"])
    except (TypeError, KeyError, ValueError):
        network_id = b""
    if len(network_id) != _NETWORK_ID_SIZE_BYTES:
        raise UnavailableError(
            f"{client.host} did not return a valid cluster id", hint="check that the address belongs to a Formation node"
        )
    return NetworkId(network_id)
