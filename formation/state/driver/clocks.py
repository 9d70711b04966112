"""Compares this node's clock with the voters', and asks for a height when spine time has to follow them.

A peer's reading is unverified. It serves to name a wrong clock, and never sets a time.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

import trio

from formation.core.clock import NS_PER_MS, NS_PER_S, STEP_MS_MIN, Clock
from formation.core.codec import decode, encode
from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.core.intent import TIME_MS_MAX
from formation.core.units import format_duration
from formation.p2p.service import P2pService
from formation.state.machine.time_steps import GAP_MS_MAX
from formation.state.replica.replica import Replica

PROTOCOL = "/formation/clock/1"
MESSAGE_SIZE_MAX_BYTES = 16
POLL_S = 5.0
# The pause between comparisons while the clocks agree and consensus makes progress.
COMPARE_EVERY_S = 600.0
# The same while a connected voter's clock is unknown.
COMPARE_UNKNOWN_EVERY_S = 60.0
# The request of a node that sees a difference. Its clock may have stepped, so the receiver compares too.
_DIFFERS = b"\x01"
ASK_TIMEOUT_S = 2.0
# Leases and proposals allow for this difference.
SKEW_S_MAX = 0.5
HEIGHT_TIMEOUT_S = 3.0
# The longest gap between heights while backups wait to expire.
HEARTBEAT_MS = GAP_MS_MAX // 3
CLOCK_HINT = "set the wrong clock, for example with `timedatectl set-ntp true`; the cluster then recovers by itself"


@dataclass(frozen=True, slots=True)
class ClockProblem:
    """What is wrong with the time, and how to fix it."""

    text: str
    hint: str = CLOCK_HINT


@dataclass(eq=False, kw_only=True)
class ClockWatch:
    """Serves and collects clock readings."""

    node_id: NodeId
    p2p: P2pService
    clock: Clock
    replica: Callable[[], Replica]
    make_height: Callable[[], Awaitable[object]]
    """Writes an operation, and waits until it is final."""
    tick: Callable[[], None]
    """Has another task retry the blocks that the replica holds, so that an error here cannot leave it half changed."""

    def __post_init__(self) -> None:
        self._readings: dict[NodeId, tuple[float, float]] = {}
        """Peer → (its wall clock minus this node's trio clock, the uncertainty), in seconds."""
        self._compared_s = -math.inf
        self.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)

    async def run(self) -> None:
        """Run until cancelled. Start it once the state is loaded."""
        while True:
            await self.follow_step()
            if self._is_heartbeat_due():
                await self._request_height()
            replica = self.replica()
            waiting_at = replica.state.height if replica.lanes.table.uncovered else None
            await trio.sleep(POLL_S)
            is_stalled = waiting_at == self.replica().state.height
            if is_stalled or self.problem() or self._is_comparison_due():
                self._compared_s = trio.current_time()
                await self.compare()
            if self.replica().lanes.gate.held:
                self.tick()

    def _is_comparison_due(self) -> bool:
        voters = map(NodeId, self.replica().view.voter_ids())
        is_unknown = any(self.p2p.is_connected(voter) and voter not in self._readings for voter in voters)
        return trio.current_time() >= self._compared_s + (COMPARE_UNKNOWN_EVERY_S if is_unknown else COMPARE_EVERY_S)

    async def compare(self) -> None:
        """Read the clocks of the connected voters, and of all members while a wrong clock may block an upgrade."""
        replica = self.replica()
        view, gate = replica.view, replica.lanes.gate
        is_blocked = not replica.state.follows_clocks and (bool(gate.held) or self._spine_lead_ms() > STEP_MS_MIN)
        asked = filter(view.may_write, view.member_ids()) if is_blocked else view.voter_ids()
        peers = set(map(NodeId, asked)) - {self.node_id}
        readings: dict[NodeId, tuple[float, float]] = {}
        request = _DIFFERS if self._leads_s() else b""

        async def ask(peer: NodeId) -> None:
            began_s = trio.current_time()
            with suppress(FormationError), trio.move_on_after(ASK_TIMEOUT_S):
                raw = await self.p2p.request(peer, PROTOCOL, request, response_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
                error_s = (trio.current_time() - began_s) / 2
                if 0 <= (at_ms := decode(raw, int)) <= TIME_MS_MAX:
                    readings[peer] = at_ms / 1000 - began_s - error_s, error_s

        async with trio.open_nursery() as nursery:
            for peer in sorted(filter(self.p2p.is_connected, peers)):
                nursery.start_soon(ask, peer)
        self._readings = readings
        # Only nodes from 0.3.0 on respond. The blocks in which they advertise that version may be dated in the future.
        gate.are_members_upgraded |= is_blocked and readings.keys() == peers

    async def follow_step(self) -> None:
        """If the quorum's clocks were set back, wait briefly until spine time has followed."""
        if self._spine_lead_ms() > STEP_MS_MIN:
            await self._request_height()

    def problem(self) -> ClockProblem | None:
        """Describe a disagreement between this node's clock and a voter's, or the replicated state."""
        replica = self.replica()
        if leads_s := self._leads_s():
            parts = (
                f"{format_duration(abs(lead_s))} {'ahead of' if lead_s > 0 else 'behind'} that of {name}"
                for name, lead_s in leads_s.items()
            )
            return ClockProblem(f"this host's clock is {', and '.join(parts)}")
        hint = CLOCK_HINT
        if not replica.state.follows_clocks:
            hint += ", once all members run 0.3.0 (formation node list shows versions; formation voter dismiss removes one)"
        if (lead_ms := self._spine_lead_ms()) > STEP_MS_MIN:
            return ClockProblem(f"the cluster's time is {format_duration(lead_ms / 1000)} ahead of this host's clock", hint)
        if (held_ms := replica.lanes.gate.clock_ahead_ms(self.clock.now_ns())) > SKEW_S_MAX * 1000:
            text = f"a block is dated {format_duration(held_ms / 1000)} in the future"
            return ClockProblem(f"{text}: this host's clock or its author's is wrong", hint)
        return None

    def behind_ms(self) -> int:
        """Return how far the fastest voter's clock is ahead of this one; 0 if it is within the tolerance."""
        return round(-1000 * min([0.0, *self._leads_s().values()]))

    def _leads_s(self) -> dict[str, float]:
        """Return this clock's lead over each voter that disagrees with it, by name."""
        own_s, committee = self.clock.now_ns() / NS_PER_S - trio.current_time(), self.replica().state.committee
        leads_s = {}
        for seat, node_id in zip(committee.seats, committee.committee.node_ids, strict=True):
            their_s, error_s = self._readings.get(node_id, (own_s, 0.0))
            if abs(own_s - their_s) > SKEW_S_MAX + error_s:
                leads_s[seat.name] = own_s - their_s
        return leads_s

    def _spine_lead_ms(self) -> int:
        return self.replica().state.time_ms - self.clock.now_ns() // NS_PER_MS

    def _is_heartbeat_due(self) -> bool:
        if -self._spine_lead_ms() < HEARTBEAT_MS:
            return False
        deleted = (each for each in self.replica().state.backups.all() if each.deleted_ms)
        return any(not point.name for backups in deleted for point in backups.points)

    async def _request_height(self) -> None:
        replica = self.replica()
        committee = replica.state.committee.committee
        online_count = sum(each == self.node_id or self.p2p.is_connected(each) for each in committee.node_ids)
        is_agreed = online_count - len(self._leads_s()) >= committee.quorum_size
        if replica.voter is not None and replica.state.follows_clocks and is_agreed:
            with suppress(FormationError), trio.move_on_after(HEIGHT_TIMEOUT_S):
                await self.make_height()

    async def _serve(self, _caller: NodeId, request: bytes) -> bytes:
        if request == _DIFFERS:
            self._compared_s = -math.inf
        return encode(max(0, self.clock.now_ns() // NS_PER_MS))
