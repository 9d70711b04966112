"""State machine that finds and maintains the tunnel path to one peer. No I/O: it takes events and returns actions.

A path is *direct* if a PING between the tunnel ports is answered. The endpoint in the peer's record is tried first, which
suffices for public nodes. Otherwise both nodes exchange their observed addresses over libp2p and probe all of them at once,
which punches a hole through most NATs (RFC 5128, section 3.3). In parallel they *meet* at a relay, so that packets flow during
hole punching, and permanently if it fails. The relay must be left once a direct path works: WireGuard replies to the latest
source, so two peers on different paths would keep switching each other back.

Rules: (1) the node with the smaller id, the *caller*, chooses the relay; (2) a path is dropped only for another, because a
tunnel outlives the node process that answers probes; (3) an unreachable peer is retried with backoff; (4) loss is counted in
probes and not in time, so a suspended machine misses nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from math import inf

from formation.core.ids import NodeId
from formation.net.wireguard.device import Endpoint

# Home routers keep a UDP mapping for at least 30 s. A broken path is detected a few seconds after this interval.
KEEP_S = 5.0
RETRY_S = 1.0
MISSED_COUNT_MAX = 4
# The two sides' probes cross within a round trip or two.
KNOCK_PAUSE_S = 0.2
KNOCK_S = 3.0
PLACE_COUNT_MAX = 8
# The delay before signalling, because the recorded endpoint usually works. The non-caller waits longer, as a fallback.
CALL_AFTER_S, CALLED_AFTER_S = 0.5, 3.0
# Relays appear a little later in a starting cluster. The delay doubles, but stays short: the peer is alive and has no path.
SEEK_AGAIN_S, SEEK_AGAIN_S_MAX = 5.0, 30.0
# By then, both nodes know the session and have tried both UDP and a stream.
MEET_S = 10.0
STREAM_AFTER_S = 1.5
# Kept short, because there may be no other relay.
RELAY_SHUNNED_S = 20.0
# The retry interval for a direct path while relayed. NATs rarely change, and a local change is detected anyway.
SEARCH_AGAIN_S = 300.0
SEARCH_FIRST_S = 5.0
# How long a relay that loses full-size packets is reached over a stream, before UDP gets another try.
NARROW_S = 1800.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RelaySession:
    """A relay session: a port at a relay for one pair of nodes."""

    relay: NodeId
    place: Endpoint
    key: bytes
    """This node's key for the session."""
    peer_key: bytes = b""
    """The peer's key, to be sent to it; empty if this node is not the caller."""


@dataclass(frozen=True, slots=True)
class Ping:
    """Probe the peer at an endpoint."""

    place: Endpoint


@dataclass(frozen=True, slots=True)
class Call:
    """Exchange addresses, relays and any relay session with the peer."""

    meeting: RelaySession | None


@dataclass(frozen=True, slots=True)
class RequestRelay:
    """Request a session at a relay that is not in `shunned`."""

    shunned: frozenset[NodeId]


@dataclass(frozen=True, slots=True)
class Bind:
    """Register at the relay, or leave it."""

    meeting: RelaySession
    is_streamed: bool
    is_leaving: bool = False


Action = Ping | Call | RequestRelay | Bind


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelPath:
    """The path that the tunnel's packets should take."""

    place: Endpoint
    meeting: RelaySession | None = None
    """None for a direct path."""
    is_streamed: bool = False
    """Whether the relay is reached over a stream, because UDP is blocked or loses full-size packets."""


@dataclass(slots=True)
class _Liveness:
    """Tracks unanswered probes on one path."""

    asked_s: float = -inf
    missed_count: int = 0

    def is_due(self, now_s: float, *, every_s: float) -> bool:
        return now_s - self.asked_s >= (RETRY_S if self.missed_count else every_s)

    def is_lost(self, now_s: float) -> bool:
        return self.missed_count >= MISSED_COUNT_MAX and now_s - self.asked_s >= RETRY_S

    def note_probe(self, now_s: float) -> None:
        self.asked_s = now_s
        self.missed_count += 1

    def doubt(self) -> None:
        """Make the next probe due immediately."""
        self.asked_s = -inf


@dataclass(slots=True)
class _Direct:
    place: Endpoint
    rtt_s: float
    liveness: _Liveness = field(default_factory=_Liveness)


@dataclass(slots=True)
class _Relayed:
    meeting: RelaySession
    since_s: float
    told_s: float = inf
    """When both nodes knew about the session."""
    liveness: _Liveness = field(default_factory=_Liveness)
    is_streamed: bool = False
    narrow_until_s: float = -inf
    """Until then, UDP is known to lose full-size packets."""
    is_bound: bool = False
    is_met: bool = False
    """Whether both nodes have registered at the relay."""
    rtt_s: float = 0.0


class PathFinder:
    """Finds and maintains the path to one peer.

    Args:
      is_caller: whether this node chooses the relay.
      place: the endpoint in the peer's record.
    """

    def __init__(self, *, is_caller: bool, place: Endpoint | None) -> None:
        self.is_caller = is_caller
        self.place = place
        self.wake_s = -inf
        """When `look` must be called next. Events may move it to now."""
        self.faults: dict[str, str] = {}
        """The reasons for failures, keyed by `direct`, `call` and `relay`."""
        self._told: tuple[Endpoint, ...] = ()
        self._came_from: tuple[Endpoint, ...] = ()
        """The source endpoints of the peer's probes, newest first."""
        self._direct: _Direct | None = None
        self._relayed: _Relayed | None = None
        self._shunned: dict[NodeId, float] = {}
        self._next_round_s = -inf
        self._failed_count = 0
        self._knock_until_s = self._knock_s = -inf
        self._call_s = inf
        self._seek_s = inf
        self._sought_count = 0
        self._to_tell: RelaySession | None = None
        self.lost_relay: NodeId | None = None
        """The relay at which this node failed to meet the peer, to be reported to the caller."""

    @property
    def path(self) -> TunnelPath | None:
        """The working path; None if none is known."""
        met = self._relayed if self._is_met() else None
        # Tolerate one late or lost response.
        if self._direct is not None and not (met is not None and self._direct.liveness.missed_count > 1):
            return TunnelPath(place=self._direct.place)
        if met is None:
            return None
        return TunnelPath(place=met.meeting.place, meeting=met.meeting, is_streamed=met.is_streamed)

    @property
    def rtt_s(self) -> float | None:
        """The round-trip time to the peer, or to the relay if the path is relayed."""
        way = self.path
        found = self._direct if way is not None and way.meeting is None else self._relayed
        return found.rtt_s if found is not None and way is not None else None

    def due_actions(self, now_s: float, *, keep_s: float = KEEP_S) -> list[Action]:
        """Return the actions that are due.

        Args:
          keep_s: the probe interval for a working path.
        """
        if self._direct is not None and self._direct.liveness.is_lost(now_s):
            self.faults["direct"] = f"{self._direct.place} stopped responding"
            self._direct = None
            self.search_nowait()
        actions = list(self._keep_direct(now_s, keep_s) if self._direct is not None else self._search(now_s, keep_s))
        is_busy = (self._direct is None and now_s < self._knock_until_s) or (self._relayed is not None and not self._is_met())
        self.wake_s = now_s + (KNOCK_PAUSE_S if is_busy else RETRY_S)
        return actions

    def search_nowait(self) -> None:
        """Restart the search, because the peer has returned or an address has changed."""
        self._next_round_s = self.wake_s = -inf
        self._failed_count = 0
        self.seek_nowait()
        for each in (self._direct, self._relayed):
            if each is not None:
                each.liveness.doubt()

    def seek_nowait(self, relay: NodeId | None = None) -> None:
        """Retry the relay search now, because a relay may be available, such as `relay` after it has reconnected."""
        if relay is not None:
            self._shunned.pop(relay, None)
        if self._seek_s != inf:
            self._seek_s = self.wake_s = -inf
            self._sought_count = 0

    # --- events ---

    def pinged(self, source: Endpoint, now_s: float) -> None:
        """Handle a PING from the peer."""
        is_new = source not in self._came_from[:1]
        self._came_from = (source, *(each for each in self._came_from if each != source))[:2]
        if self._direct is None:
            # The peer's NAT mapping is open, so probe it at once.
            self._knock_until_s = max(self._knock_until_s, now_s + RETRY_S)
            if is_new:
                self._knock_s = self.wake_s = -inf
        elif source != self._direct.place and is_new:
            self._direct.liveness.doubt()
            self.wake_s = -inf

    def answered(self, source: Endpoint, *, rtt_s: float) -> None:
        """Handle a PONG from the peer."""
        if self._direct is None:
            self._direct = _Direct(source, rtt_s)
            self.faults.clear()
            self.wake_s = -inf
        elif source == self._direct.place:
            self._direct.rtt_s = rtt_s
            self._direct.liveness.missed_count = 0
            if self._relayed is not None:
                self.wake_s = -inf

    def on_signal(
        self,
        places: Collection[Endpoint],
        *,
        now_s: float,
        meeting: RelaySession | None = None,
        lost_relay: NodeId | None = None,
    ) -> None:
        """Handle the peer's signalling request or response.

        Args:
          places: the peer's candidate endpoints.
          meeting: the relay session that the peer proposes.
          lost_relay: a relay at which the peer failed to meet this node.
        """
        self.faults.pop("call", None)
        self._told = tuple(places)[:PLACE_COUNT_MAX]
        self._failed_count = 0
        self._call_s = inf
        self._knock_until_s, self._knock_s = now_s + KNOCK_S, -inf
        self._next_round_s = now_s + SEARCH_AGAIN_S
        self.wake_s = -inf
        if self._direct is not None:
            self._direct.liveness.doubt()
        if not self.is_caller:
            if meeting is not None and (self._relayed is None or self._relayed.meeting != meeting):
                self._relayed, self.lost_relay = _Relayed(meeting, now_s, now_s), None
        elif self._relayed is None:
            self._seek_s = min(self._seek_s, now_s)
        elif self._relayed.meeting.relay == lost_relay:
            self._lose_relay(now_s, why="the peer cannot reach the relay")
        else:
            self._relayed.told_s = min(self._relayed.told_s, now_s)

    def called(self) -> None:
        """Handle a request without a relay session. If one exists, the peer has restarted and must be sent it again."""
        if self.is_caller and self._relayed is not None and self._relayed.is_met:
            self._to_tell = self._relayed.meeting

    def call_failed(self, why: str, *, now_s: float) -> None:
        """Handle a failed signalling exchange."""
        self.faults["call"] = why
        wait_s = min(SEARCH_FIRST_S * 2**self._failed_count, SEARCH_AGAIN_S)
        self._failed_count = min(self._failed_count + 1, 10)
        self._next_round_s = now_s + wait_s
        if not self._is_met():
            self._relayed = self._to_tell = None
            self._seek_s = inf

    def granted(self, meeting: RelaySession, *, now_s: float) -> None:
        """Handle a granted relay session."""
        self._relayed = _Relayed(meeting, now_s)
        self._to_tell = meeting
        self._sought_count = 0
        self._seek_s, self.wake_s = inf, -inf

    def refused(self, relay: NodeId | None, why: str, *, now_s: float) -> None:
        """Handle a failed relay request. `relay` is None if no relay was available."""
        self.faults["relay"] = why
        if relay is not None:
            self._shunned[relay] = now_s + RELAY_SHUNNED_S
            self._seek_s, self.wake_s = now_s, -inf

    def bound(self, meeting: RelaySession, *, is_met: bool, is_streamed: bool, rtt_s: float) -> None:
        """Handle the relay's BOUND response.

        Args:
          is_met: whether the peer has registered too.
          is_streamed: whether the BIND was sent over a stream.
        """
        met = self._relayed
        if met is None or met.meeting != meeting:
            return
        if met.is_streamed and not is_streamed:
            # UDP works and was only slow.
            met.is_streamed, met.narrow_until_s = False, -inf
            self.faults.pop("relay", None)
            met.liveness.doubt()
            self.wake_s = -inf
        met.liveness.missed_count = 0
        met.is_bound, met.rtt_s = True, rtt_s
        if is_met and not met.is_met:
            met.is_met = True
            self.faults.pop("relay", None)
            self.wake_s = -inf

    def narrowed(self, meeting: RelaySession, *, now_s: float) -> None:
        """Handle the loss of full-size packets at a relay, by switching to a stream."""
        met = self._relayed
        if met is not None and met.meeting == meeting:
            self.faults["relay"] = f"{meeting.relay}: full-size UDP packets are lost, so the tunnel uses TCP"
            met.is_streamed, met.narrow_until_s = True, now_s + NARROW_S
            met.liveness.doubt()
            self.wake_s = -inf

    # --- actions ---

    def _keep_direct(self, now_s: float, keep_s: float) -> Iterator[Action]:
        assert self._direct is not None
        if self._direct.liveness.is_due(now_s, every_s=keep_s):
            self._direct.liveness.note_probe(now_s)
            yield Ping(self._direct.place)
        if self._relayed is None:
            return
        if self._direct.liveness.missed_count:
            # The peer proposed a relay, so the direct path may be broken.
            yield from self._keep_meeting(now_s, keep_s)
        else:
            yield Bind(self._relayed.meeting, self._relayed.is_streamed, is_leaving=True)
            self._relayed = self._to_tell = None

    def _search(self, now_s: float, keep_s: float) -> Iterator[Action]:
        if now_s >= self._next_round_s:
            self._next_round_s = now_s + SEARCH_AGAIN_S
            self._knock_until_s, self._knock_s = now_s + KNOCK_S, -inf
            self._call_s = now_s + (CALL_AFTER_S if self.is_caller else CALLED_AFTER_S)
        places = tuple(dict.fromkeys((*self._came_from, *self._told, *((self.place,) if self.place is not None else ()))))
        if now_s < self._knock_until_s:
            if now_s >= self._knock_s:
                self._knock_s = now_s + KNOCK_PAUSE_S
                yield from map(Ping, places[:PLACE_COUNT_MAX])
        elif places:
            # Loopback addresses matter only to nodes on the same machine.
            far = [place for place in places if not place.address.is_loopback]
            self.faults["direct"] = (
                f"no response from {', '.join(map(str, far))}" if far else "the peer's public address is not known yet"
            )
        if now_s >= self._call_s:
            self._call_s = inf
            yield Call(None)
        yield from self._keep_meeting(now_s, keep_s)

    def _keep_meeting(self, now_s: float, keep_s: float) -> Iterator[Action]:
        met = self._relayed
        if met is not None and (why := self._why_lost(met, now_s)):
            self._lose_relay(now_s, why=why)
            met = None
        if met is None:
            if self.is_caller and now_s >= self._seek_s:
                self._seek_s = now_s + min(SEEK_AGAIN_S * 2**self._sought_count, SEEK_AGAIN_S_MAX)
                self._sought_count = min(self._sought_count + 1, 10)
                self._shunned = {relay: until_s for relay, until_s in self._shunned.items() if now_s < until_s}
                yield RequestRelay(frozenset(self._shunned))
            return
        if self._to_tell is not None:
            self._to_tell = None
            yield Call(met.meeting)
        if not met.is_bound and now_s - met.since_s >= STREAM_AFTER_S:
            met.is_streamed = True
        if met.liveness.is_due(now_s, every_s=keep_s) or (not met.is_met and now_s - met.liveness.asked_s >= KNOCK_PAUSE_S):
            met.liveness.note_probe(now_s)
            if now_s >= met.narrow_until_s:
                yield Bind(met.meeting, False)
            if met.is_streamed:
                # Bind over the stream last, so that the relay uses it for packets.
                yield Bind(met.meeting, True)

    def _why_lost(self, met: _Relayed, now_s: float) -> str:
        if met.is_met:
            return "the relay stopped responding" if met.liveness.is_lost(now_s) else ""
        if now_s - met.told_s < MEET_S:
            return ""
        return "the peer did not register at the relay" if met.is_bound else "this node cannot reach the relay's port"

    def _lose_relay(self, now_s: float, *, why: str) -> None:
        assert self._relayed is not None
        relay = self._relayed.meeting.relay
        self.faults["relay"] = f"{relay}: {why}"
        self._shunned[relay] = now_s + RELAY_SHUNNED_S
        self._relayed = self._to_tell = None
        if self.is_caller:
            self._seek_s = now_s
        else:
            self.lost_relay = relay
            # The caller should notice the loss too. If it does not, signal it.
            self._call_s = now_s + CALLED_AFTER_S

    def _is_met(self) -> bool:
        return self._relayed is not None and self._relayed.is_met
