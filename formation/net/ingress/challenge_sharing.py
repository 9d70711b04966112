"""Lets the other ingress nodes answer this node's ACME challenges, because the authority may reach any of them.

Each node keeps its own account and keys. Before it answers a challenge, it sends the response, which is no secret, to all
connected members. Serving that response gives the sender a certificate, and roles are self-declared. A node therefore does so
only for a member, only for a hostname whose TLS it would terminate itself, and only if one of these holds:

1. The sender belongs to the account that published the hostname, or to an owner of this node. Both can answer challenges here
   anyway, through the guest or through the machine.
2. One of the hostname's addresses in DNS already serves the response. The authority might have asked that address itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Annotated, Protocol

import msgspec
import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.crypto.ownership import Ownership
from formation.core.errors import DeniedError, FormationError
from formation.core.ids import NodeId
from formation.net.ingress.challenge_probe import Prober
from formation.net.ingress.haproxy.config import CHALLENGE_PREFIX
from formation.p2p.limits.rate import Rate
from formation.p2p.service import P2pService

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/challenge/1"
MESSAGE_SIZE_MAX_BYTES = 8 * 1024
# A lookup, a probe and a change of the proxy's routes.
SHARE_TIMEOUT_S = 15.0
# Longer than an order. A member orders one certificate at a time, so its next response replaces the last.
KEPT_S = 600.0
# Per minute. An order takes more than a second.
REQUEST_COUNT_MAX, REQUEST_PER_PEER_MAX = 1_200, 60


class SharedChallenge(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The request; an array of three. The response is empty."""

    hostname: Annotated[str, msgspec.Meta(max_length=253)]
    answer: Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_-]{16,512}\.[A-Za-z0-9_-]{43}\Z")]
    """The key authorization of RFC 8555 section 8.1: the token, and the thumbprint of the account's key."""
    ownerships: Annotated[tuple[Ownership, ...], msgspec.Meta(max_length=16)]
    """The proofs of the accounts that own the sender."""


class Owners(Protocol):
    """Knows which accounts own which nodes."""

    def accounts(self) -> list[str]:
        """Return the accounts that own this node."""

    def ownerships(self) -> tuple[Ownership, ...]:
        """Return their proofs."""

    def ownership(self, account: str) -> Ownership:
        """Return the proof of one of them."""

    def owners_of(self, peer: NodeId, proofs: Collection[Ownership]) -> set[str] | None:
        """Return the accounts that are proven to own a member, or None if it is no member."""


@dataclass(eq=False, repr=False, kw_only=True)
class ChallengeSharing:
    """Both sides of the protocol."""

    p2p: P2pService
    owners: Owners
    prober: Prober
    publisher_of: Callable[[str], str]
    """Returns the account of a hostname whose TLS this node would terminate, or ""."""
    wait_served: Callable[[Collection[str]], Awaitable[None]]
    """Returns once the proxy serves these keys of `shared`."""

    def __post_init__(self) -> None:
        self._held: dict[NodeId, tuple[str, str, float]] = {}
        """Each member's key, response and expiry."""
        self._rate = Rate(count_max=REQUEST_COUNT_MAX, per_key_max=REQUEST_PER_PEER_MAX)
        self.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)

    def shared(self) -> dict[str, str]:
        """Return the other nodes' responses, keyed by hostname and path."""
        self._held = {peer: held for peer, held in self._held.items() if held[2] > trio.current_time()}
        return {key: answer for key, answer, _ in self._held.values()}

    async def share(self, hostname: str, answer: str) -> None:
        """Ask the connected members to serve a response. This node's proxy must serve it already."""
        payload = encode(SharedChallenge(hostname, answer, self.owners.ownerships()))

        async def ask(peer: NodeId) -> None:
            try:
                await self.p2p.request(peer, PROTOCOL, payload, response_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
            except DeniedError as exc:
                log.info("ingress.challenge_declined", hostname=hostname, node_id=peer, reason=exc.message)
            except FormationError:
                # It is no ingress node, or has an older version.
                pass

        with trio.move_on_after(SHARE_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for peer in self.p2p.peers():
                    if peer.connected and self.owners.owners_of(peer.node_id, ()) is not None:
                        nursery.start_soon(ask, peer.node_id)

    async def _serve(self, caller: NodeId, payload: bytes) -> bytes:
        if self.owners.owners_of(caller, ()) is None or not self._rate.take(caller, now_s=trio.current_time()):
            raise DeniedError("only members may share challenges, and not this often", hint="formation node list")
        request = decode(payload, SharedChallenge)
        if not (publisher := self.publisher_of(request.hostname)):
            raise DeniedError("this node does not terminate TLS for the hostname", hint="formation net ingress")
        path = CHALLENGE_PREFIX + request.answer.partition(".")[0]
        is_owned = (self.owners.owners_of(caller, request.ownerships) or set()) & {publisher, *self.owners.accounts()}
        if not is_owned and not any((await self.prober.fetch(request.hostname, path, request.answer)).values()):
            raise DeniedError(
                "the hostname does not point to the sender, which belongs neither to its account nor to this node's owner",
                hint="add the sender's address to the hostname's DNS records",
            )
        key = request.hostname + path
        self._held[caller] = key, request.answer, trio.current_time() + KEPT_S
        log.info("ingress.challenge_shared", hostname=request.hostname, node_id=caller)
        with trio.move_on_after(SHARE_TIMEOUT_S):
            await self.wait_served([key])
        return b""
