"""Signalling for tunnel paths: two nodes exchange `PathInfo` directly, or through a node that both are connected to.

Nodes behind NAT often have no p2p connection, and opening one may take as long as finding the tunnel path. Any node, even one
without tunnels, forwards a `SignalMessage` for one hop. A message is authenticated with the two tunnel keys' shared secret and
carries an increasing number, so a forwarder can read or drop it but cannot modify or replay it. The numbers are timestamps, so
a node that has just started rejects old messages too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import InitVar, dataclass
from hashlib import blake2b
from hmac import compare_digest

import trio

from formation.core.clock import NS_PER_S
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.net.nat.wire import CALL_PROTOCOL, MESSAGE_SIZE_MAX_BYTES, SEAL_SIZE_BYTES, PathInfo, SignalMessage
from formation.p2p.limits.concurrency import Slots
from formation.p2p.service import P2pService

REQUEST_TIMEOUT_S = 10.0
REQUEST_COUNT_MAX = 16
# Concurrently forwarded messages. Each has at most 4 KiB and takes one round trip.
CARRIED_COUNT_MAX = 64
# One node must not lock out the others.
CARRIED_PER_NODE_MAX = 16
# The tolerated lag of a sender's clock, for its first message after this node starts.
BEHIND_NS_MAX = 60 * NS_PER_S
# If a few well-connected nodes cannot reach the peer, more are unlikely to.
HELPER_COUNT_MAX = 4
# Domain separation, so that a request cannot be replayed as a response.
_QUESTION, _ANSWER = b"formation-asks", b"formation-says"


@dataclass(eq=False, repr=False, kw_only=True)
class PathCalls:
    """Sends, serves and forwards one node's signalling messages."""

    node_id: NodeId
    p2p: P2pService
    key_of: Callable[[NodeId], bytes | None]
    """Returns the key shared with a peer, or None if the peer is not on the mesh."""
    next_number: Callable[[], int]
    """Returns an increasing number that is at least the Unix time in ns, so it increases across restarts."""
    hear: Callable[[NodeId, PathInfo], PathInfo]
    """Handles a peer's message and returns the reply."""
    is_member: InitVar[Callable[[NodeId], bool] | None] = None
    """Returns whether a node is on the mesh; with None, those that have a key are."""

    def __post_init__(self, is_member: Callable[[NodeId], bool] | None) -> None:
        self._is_member = is_member or (lambda other: self.key_of(other) is not None)
        self._latest: dict[NodeId, int] = {}
        """The number of each member's latest request."""
        self._oldest = self.next_number() - BEHIND_NS_MAX
        """The lowest acceptable number, because messages from before a restart are not remembered."""
        self._requesting = trio.CapacityLimiter(REQUEST_COUNT_MAX)
        self._carrying = Slots(count_max=CARRIED_COUNT_MAX, per_peer_max=CARRIED_PER_NODE_MAX)
        self.p2p.serve_requests(CALL_PROTOCOL, self._serve, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)

    async def request(self, node_id: NodeId, protocol: str, question: bytes) -> bytes:
        """Send a small request to a node.

        Raises:
          FormationError: the node is unreachable, timed out or rejected the request.
        """
        async with self._requesting:
            return await self._request(node_id, protocol, question)

    async def call(self, node_id: NodeId, told: PathInfo, *, helpers: Iterable[NodeId]) -> PathInfo:
        """Exchange path information with a peer.

        Args:
          helpers: nodes that may forward the message, best first.

        Raises:
          FormationError: the exchange failed.
        """
        connected = self.connected()
        others = [helper for helper in helpers if helper in connected and helper != node_id][:HELPER_COUNT_MAX]
        # A connection looks open for a while after either end has changed its address, so forwarders follow it.
        *first, last = (node_id, *others) if node_id in connected else (*others, node_id)
        for helper in first:
            try:
                return await self._send_request(helper, node_id, told)
            except FormationError:
                continue
        return await self._send_request(last, node_id, told)

    async def _send_request(self, helper: NodeId, node_id: NodeId, told: PathInfo) -> PathInfo:
        """Send a message directly or through a forwarder. Each attempt has a new number, because the last may arrive late."""
        number = self.next_number()
        answer = decode(
            await self.request(helper, CALL_PROTOCOL, encode(self._seal(_QUESTION, node_id, number, told))), SignalMessage
        )
        if answer.number != number:
            raise DeniedError("the signalling response does not match the request", hint="formation net check")
        return self._open(_ANSWER, answer, node_id)

    async def _request(self, node_id: NodeId, protocol: str, question: bytes) -> bytes:
        try:
            with trio.fail_after(REQUEST_TIMEOUT_S):
                return await self.p2p.request(node_id, protocol, question, response_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
        except trio.TooSlowError as exc:
            raise UnavailableError("the node did not respond in time", hint="formation peer list") from exc

    def connected(self) -> frozenset[NodeId]:
        """Return the connected peers."""
        return frozenset(state.node_id for state in self.p2p.peers() if state.connected)

    async def _serve(self, caller: NodeId, question: bytes) -> bytes:
        letter = decode(question, SignalMessage)
        sender, to = NodeId(letter.sender), NodeId(letter.to)
        if to == self.node_id:
            told = self._open(_QUESTION, letter, sender)
            self._note_number(sender, letter.number, is_carried=caller != sender)
            return encode(self._seal(_ANSWER, sender, letter.number, self.hear(sender, told)))
        # Forward for one hop only, and only between mesh members.
        if caller != sender or not self._is_member(caller) or not self._is_member(to):
            raise DeniedError("the node forwards signalling only between mesh members", hint="formation net mesh")
        if to not in self.connected():
            raise UnavailableError("the forwarding node is not connected to the target", hint="formation peer list")
        # Do not queue behind this node's own requests, which may be waiting for the caller.
        with self._carrying.take(caller):
            return await self._request(to, CALL_PROTOCOL, question)

    def _note_number(self, sender: NodeId, number: int, *, is_carried: bool) -> None:
        latest = self._latest.get(sender, self._oldest)
        # A direct message cannot be a replay, so it is accepted even if the sender's clock went back.
        if is_carried and number <= latest:
            raise DeniedError("the signalling message is a replay", hint="check whether that node's clock was set back")
        if sender not in self._latest:
            # Drop former members, so that the map stays bounded.
            self._latest = {node_id: each for node_id, each in self._latest.items() if self.key_of(node_id) is not None}
        self._latest[sender] = max(number, latest)

    def _seal(self, kind: bytes, to: NodeId, number: int, told: PathInfo) -> SignalMessage:
        words = encode(told)
        return SignalMessage(self.node_id, to, number, words, _sign(kind, self._key(to), self.node_id, number, words))

    def _open(self, kind: bytes, letter: SignalMessage, sender: NodeId) -> PathInfo:
        seal = _sign(kind, self._key(sender), sender, letter.number, letter.words)
        if letter.sender != sender or not compare_digest(letter.seal, seal):
            raise DeniedError(
                "the signalling message failed authentication", hint="a node's tunnel key may have just changed; try again"
            )
        return decode(letter.words, PathInfo)

    def _key(self, node_id: NodeId) -> bytes:
        key = self.key_of(node_id)
        if key is None:
            raise UnavailableError("the node does not know yet that its peer is on the mesh", hint="formation net mesh")
        return key


def _sign(kind: bytes, key: bytes, sender: NodeId, number: int, words: bytes) -> bytes:
    body = number.to_bytes(8, "big") + sender.encode() + words
    return blake2b(body, key=key, digest_size=SEAL_SIZE_BYTES, person=kind).digest()
