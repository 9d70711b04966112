"""Decides in each round whether this node holds the home address. No I/O.

The LAN is the arbiter, and not the cluster, because the home needs its DNS most when a machine and the quorum are lost.

1. A node takes the address only after nothing has answered ARP requests for it. The holder's kernel answers them, so a holder
   whose process has died or hangs is still heard, until its kernel ends the lease and removes the address.
2. A node that hears neither the router nor all other nodes is cut off. It gives the address up sooner than another takes it.
3. Of the nodes that probe at the same time, the lowest MAC address wins.
4. A holder that hears another device use the address defends it once, and then gives it up.
5. Ranks only decide who tries first, and when a holder steps back. A wrong rank therefore makes no second holder.

Sources: RFC 5227 sections 2.1.1 and 2.4; RFC 5798 section 6.4, for the skew and the farewell.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Annotated

import msgspec

ROUND_S = 1.0
REPORT_AGE_S_MAX = 3.0
# The counts are of rounds, so a process that was stalled does not mistake the pause for silence.
CUT_OFF_COUNT = 3
# The holder needs `CUT_OFF_COUNT` rounds or `REPORT_AGE_S_MAX`, and one more round, to notice that it is cut off.
SILENT_COUNT = 6
# A node waits so much longer for each better one.
SKEW_COUNT = 2
PROBE_COUNT, PROBE_S = 3, 0.2
# A move resets connections, so a better node must stay better for longer than a restart or an update takes.
OUTRANKED_COUNT = 60
# A device that has missed an announcement would keep the former holder's MAC address. Each of these also renews the lease.
FIRST_ANNOUNCEMENT_COUNT, ANNOUNCEMENT_INTERVAL_COUNT = 3, 10
# At least 30 seconds remain for a restart of the node's process.
LEASE_S = 40
# If no other node could take over, an early end would only close the ports of guests that still run.
SOLE_LEASE_S = 24 * 3600


class Rank(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, order=True):
    """How well a node would serve the address. The first field counts most."""

    is_at_home: bool = True
    """It is behind the router where the address was set. Another home may have the same subnet."""
    is_staying: bool = True
    """It is not drained."""
    open_port_count: int = 0
    is_wired: bool = True
    local_port_count: int = 0
    """The ports whose services it runs."""


class Report(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a node tells its owner's other nodes."""

    mac: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f:]{0,17}\Z")] = ""
    rank: Rank | None = None
    """None: it cannot hold the address."""
    obstacle: Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,200}\Z")] = ""
    """Why not."""
    is_holding: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Heard:
    """What other machines have sent on the LAN in one round. Each is named by its MAC address."""

    has_router: bool = False
    user: str = ""
    """A device that has the address."""
    probers: frozenset[str] = frozenset()
    """Those that are about to take it."""
    leaver: str = ""
    """A node that has given it up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """All that a node knows at the end of a round."""

    mac: str
    rank: Rank
    has_address: bool
    heard: Heard
    reports: Sequence[Report]
    """The recent ones of the other nodes."""
    hears_all_nodes: bool
    was_stalled: bool = False


class Action(Enum):
    """What a node does at the start of its next round."""

    WATCH = auto()
    """Ask who has the address."""
    PROBE = auto()
    """Ask as a node that is about to take it. The round lasts only `PROBE_S`."""
    ANNOUNCE = auto()
    """Add the address or renew its lease, announce it, and probe for a second user."""
    HOLD = auto()
    DROP = auto()
    """Remove the address."""
    HAND_OVER = auto()
    """Remove the address, and tell the LAN, so that the best node need not wait."""


def successors(rank: Rank, reports: Sequence[Report]) -> list[Rank]:
    """Return the ranks of the other nodes that could hold the address on this node's LAN."""
    return [each.rank for each in reports if each.rank is not None and each.rank.is_at_home >= rank.is_at_home]


def lease_s(rank: Rank, reports: Sequence[Report]) -> int:
    """Return how long the kernel keeps the address without a renewal."""
    return LEASE_S if successors(rank, reports) else SOLE_LEASE_S


class Election:
    """One node's part. The kernel knows whether it has the address, so a new process continues where the last one ended."""

    def __init__(self) -> None:
        self.is_cut_off = False
        self._routerless_count = 0
        self._silent_count = 0
        self._probe_count = 0
        self._held_count = 0
        self._outranked_count = 0
        self._has_defended = False
        self._was_holding = False

    def step(self, seen: Round) -> Action:
        """Take in a round, and return the next action."""
        action = self._decide(seen)
        self._was_holding = action in (Action.ANNOUNCE, Action.HOLD)
        return action

    def _decide(self, seen: Round) -> Action:
        self._routerless_count = 0 if seen.heard.has_router else self._routerless_count + 1
        self.is_cut_off = self._routerless_count >= CUT_OFF_COUNT and not seen.hears_all_nodes
        if seen.has_address:
            self._silent_count = self._probe_count = 0
            return self._hold(seen)
        self._held_count, self._outranked_count, self._has_defended = 0, 0, False
        return self._probe(seen) if self._probe_count else self._watch(seen)

    def _hold(self, seen: Round) -> Action:
        if self.is_cut_off or (seen.heard.user and self._has_defended):
            return Action.DROP
        self._has_defended = bool(seen.heard.user)
        best = max(successors(seen.rank, seen.reports), default=seen.rank)
        self._outranked_count = self._outranked_count + 1 if best > seen.rank else 0
        is_urgent = (best.is_at_home, best.is_staying) > (seen.rank.is_at_home, seen.rank.is_staying)
        if is_urgent or self._outranked_count >= OUTRANKED_COUNT:
            return Action.HAND_OVER
        self._held_count += 1
        is_due = self._held_count < FIRST_ANNOUNCEMENT_COUNT or self._held_count % ANNOUNCEMENT_INTERVAL_COUNT == 0
        return Action.ANNOUNCE if is_due or self._has_defended else Action.HOLD

    def _watch(self, seen: Round) -> Action:
        heard = seen.heard
        reports = [each for each in seen.reports if each.mac != heard.leaver]
        is_elsewhere = any(each.is_at_home > seen.rank.is_at_home for each in successors(seen.rank, reports))
        if heard.user or heard.probers or self.is_cut_off or is_elsewhere:
            self._silent_count = 0
            return Action.WATCH
        self._silent_count += 1
        better_count = sum(each > seen.rank for each in successors(seen.rank, reports))
        # NetworkManager and systemd-networkd remove the addresses of other programs whenever they configure an interface.
        is_next = self._was_holding or (bool(heard.leaver) and not better_count)
        # Wi-Fi loses many broadcasts, but a holder's reports still arrive.
        is_held = bool(successors(seen.rank, [each for each in reports if each.is_holding]))
        if is_held or not (is_next or self._silent_count >= SILENT_COUNT + SKEW_COUNT * better_count):
            return Action.WATCH
        self._silent_count, self._probe_count = 0, 1
        return Action.PROBE

    def _probe(self, seen: Round) -> Action:
        heard = seen.heard
        if heard.user or any(each < seen.mac for each in heard.probers) or seen.was_stalled or self.is_cut_off:
            self._probe_count = 0
            return Action.WATCH
        self._probe_count = (self._probe_count + 1) % (PROBE_COUNT + 1)
        return Action.PROBE if self._probe_count else Action.ANNOUNCE
