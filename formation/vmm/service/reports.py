"""Keeps the other members informed of one value of this node, outside the replicated state.

A report is sent when it changes and when a peer connects, so an idle node sends almost none. It holds for as long as its sender
stays connected, which the p2p layer verifies every few seconds. It has no timestamps, so a wrong clock cannot prolong it.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec
import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError
from formation.core.ids import NodeId
from formation.core.spec import NodeRecord
from formation.releases import Capability
from formation.vmm.dependencies import State, StateView, Streams

log = structlog.get_logger(__name__)

# Delivers the changes that were too small to be news.
REPEAT_S = 300.0
# One repetition may be lost.
EXPIRY_S = 2.5 * REPEAT_S
# A report outlasts its connection by this much, so that a reconnection changes nothing.
DISCONNECTED_S_MAX = 15.0
# Also the pause after a failure.
SEND_TIMEOUT_S = 10.0
RESPONSE_SIZE_MAX_BYTES = 1024

T = TypeVar("T", bound=msgspec.Struct)


@dataclass(slots=True)
class _Sent(Generic[T]):
    """The last report to a peer."""

    report: T | None = None
    """None if the peer may lack it."""
    at_s: float = -math.inf
    blocked_until_s: float = -math.inf
    """Only one request is open at a time, so that an older report cannot overtake a newer one."""


def exchanges_reports(view: StateView, node: NodeRecord) -> bool:
    """Whether a member knows reports. The feature level proves what every member runs, whatever version its record has."""
    return view.has_level(Capability.NODE_REPORTS.since) or Capability.NODE_REPORTS.is_in(node.version)


class Reports(Generic[T]):
    """Sends this node's report to the other members, and keeps theirs.

    Args:
      empty: the report that says nothing. It is not repeated.
      is_news: whether the second report differs enough from the first to be sent at once.
      on_due: called when a peer connects or a request ends, after which `share` may have something to send.
    """

    def __init__(
        self,
        protocol: str,
        *,
        empty: T,
        size_max_bytes: int,
        node_id: NodeId,
        state: State,
        streams: Streams,
        is_live: Callable[[NodeId], bool],
        is_news: Callable[[T, T], bool] = operator.ne,
        on_due: Callable[[], None] = lambda: None,
    ) -> None:
        self._protocol, self._empty, self._is_news, self._on_due = protocol, empty, is_news, on_due
        self._node_id, self._state, self._streams, self._is_live = node_id, state, streams, is_live
        self._received: dict[str, tuple[T, float]] = {}
        """Member -> its report, and when that expires."""
        self._lost_at_s: dict[str, float] = {}
        """Member with a report -> when it disconnected."""
        self._sent: dict[NodeId, _Sent[T]] = {}
        streams.serve_requests(protocol, self.receive, request_size_max_bytes=size_max_bytes)
        streams.on_peer(self._note_peer)

    def of(self, node_id: str) -> T:
        """Return another member's report; the empty one if there is none."""
        report, expires_s = self._received.get(node_id, (self._empty, math.inf))
        expires_s = min(expires_s, self._lost_at_s.get(node_id, math.inf) + DISCONNECTED_S_MAX)
        return report if trio.current_time() < expires_s else self._empty

    def share(self, report: T, nursery: trio.Nursery, *, peer_count_max: int | None = None) -> None:
        """Start sending the report to the members that need it, longest waiting first. Call this regularly."""
        for node_id in [one for one in self._received if self.of(one) is self._empty]:
            self._forget(node_id)
        nodes = (node for node in self._state.view.nodes() if exchanges_reports(self._state.view, node))
        members = (NodeId(node.node_id) for node in nodes if node.node_id != self._node_id)
        self._sent = {one: self._sent.get(one) or _Sent() for one in members}
        due = sorted((sent.at_s, one) for one, sent in self._sent.items() if self._is_live(one) and self._is_due(sent, report))
        for _, peer in due[:peer_count_max]:
            sent = self._sent[peer] = _Sent(report, trio.current_time(), math.inf)
            nursery.start_soon(self._send, peer, sent, encode(report))

    def next_retry_s(self) -> float:
        """Return when the first pause after a failed request ends, on trio's clock; infinity if there is none."""
        now_s = trio.current_time()
        return min((sent.blocked_until_s for sent in self._sent.values() if sent.blocked_until_s > now_s), default=math.inf)

    def _is_due(self, sent: _Sent[T], report: T) -> bool:
        now_s = trio.current_time()
        if now_s < sent.blocked_until_s:
            return False
        if sent.report is None or self._is_news(sent.report, report):
            return True
        return report != self._empty and now_s >= sent.at_s + REPEAT_S

    async def _send(self, peer: NodeId, sent: _Sent[T], payload: bytes) -> None:
        is_sent = False
        try:
            with trio.fail_after(SEND_TIMEOUT_S):
                await self._streams.request(peer, self._protocol, payload, response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
        except (FormationError, trio.TooSlowError) as exc:
            log.debug("node.report_not_sent", peer=peer, protocol=self._protocol, error=str(exc) or "timed out")
        else:
            is_sent, sent.blocked_until_s = True, -math.inf
        finally:
            if not is_sent:
                sent.report, sent.blocked_until_s = None, sent.at_s + SEND_TIMEOUT_S
            self._on_due()

    async def receive(self, peer: NodeId, payload: bytes) -> bytes:
        """Store a member's report. Raises `DeniedError` or `DecodeError`."""
        if not self._state.view.may_write(peer):
            raise DeniedError("it accepts reports only from members of its cluster")
        self._received[peer] = (decode(payload, type(self._empty)), trio.current_time() + EXPIRY_S)
        return b""

    def _note_peer(self, peer: NodeId, is_up: bool) -> None:
        if not is_up:
            if peer in self._received:
                self._lost_at_s.setdefault(peer, trio.current_time())
            return
        if self.of(peer) is self._empty:
            self._forget(peer)
        self._lost_at_s.pop(peer, None)
        if peer in self._sent:
            # It may have restarted.
            self._sent[peer].report = None
        self._on_due()

    def _forget(self, node_id: str) -> None:
        self._received.pop(node_id, None)
        self._lost_at_s.pop(node_id, None)
