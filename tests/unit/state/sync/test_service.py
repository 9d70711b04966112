from __future__ import annotations

import random
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from formation.core.ids import NetworkId, NodeId
from formation.state.log.block import LaneId
from formation.state.log.committee import Committee
from formation.state.replica.effects import SpineReceived
from formation.state.replica.sync_wire import Range
from formation.state.sync.catchup import Outcome
from formation.state.sync.service import PAUSE_S, STALLED_S, Syncer


@dataclass
class FakeState:
    height: int = 7


@dataclass
class FakeReplica:
    """The part of a replica that shows whether blocks are missing."""

    state: FakeState = field(default_factory=FakeState)
    missing: tuple[Range, ...] = ()
    lanes: dict[LaneId, SimpleNamespace] = field(default_factory=dict)

    def missing_ranges(self) -> tuple[Range, ...]:
        return self.missing


@dataclass
class FakeOwner:
    replica: FakeReplica = field(default_factory=FakeReplica)


def make_syncer(owner: FakeOwner) -> Syncer:
    return Syncer(
        owner=cast("Any", owner),
        store=cast("Any", None),
        limiter=trio.CapacityLimiter(1),
        p2p=cast("Any", None),
        founders=Committee(0, (b"k" * 32,)),
        network_id=NetworkId(b"n" * 32),
        voters=frozenset,
        followers=frozenset,
        rng=random.Random(1),
    )


async def test_height_whose_blocks_do_not_arrive_is_reported_as_stalled(autojump_clock: trio.abc.Clock) -> None:
    """A stall triggers a snapshot. It is not reported while heights advance, or twice for one wait."""
    owner = FakeOwner()
    syncer = make_syncer(owner)
    assert not syncer._has_stalled()
    owner.replica.missing = (Range(b"l" * 42, 1, 2, 0, False),)
    assert not syncer._has_stalled()
    await trio.sleep(STALLED_S * 0.9)
    assert not syncer._has_stalled()
    owner.replica.state.height += 1
    assert not syncer._has_stalled()
    await trio.sleep(STALLED_S * 0.9)
    assert not syncer._has_stalled()
    await trio.sleep(STALLED_S * 0.2)
    assert syncer._has_stalled()
    assert not syncer._has_stalled()
    owner.replica.missing = ()
    await trio.sleep(STALLED_S * 2)
    assert not syncer._has_stalled()


@pytest.mark.parametrize(("head_seq", "is_wanted"), [(4, True), (5, False)])
async def test_awaited_block_starts_a_round_only_if_it_does_not_arrive(
    autojump_clock: trio.abc.Clock, head_seq: int, is_wanted: bool
) -> None:
    owner, lane = FakeOwner(), LaneId(b"l" * 42)
    syncer = make_syncer(owner)
    syncer.want_block_nowait(lane, 5)
    syncer.want_block_nowait(lane, 4)
    owner.replica.lanes[lane] = SimpleNamespace(head_seq=head_seq)
    with trio.move_on_after(2 * PAUSE_S) as scope:
        await syncer._wait_until_wanted()
    assert scope.cancelled_caught is not is_wanted


@pytest.mark.parametrize(("has_fetched", "outcome"), [(False, Outcome.LEVEL), (True, Outcome.MOVED)])
async def test_busy_replica_is_level_unless_the_round_fetched_something(monkeypatch, has_fetched, outcome) -> None:
    def busy_round(*_, **__):
        yield SpineReceived(NodeId("peer"), ())
        return Outcome.KEPT_UP

    owner, taken = FakeOwner(), []
    owner.take = taken.append
    monkeypatch.setattr("formation.state.sync.service.sync_round", busy_round)
    monkeypatch.setattr("formation.state.sync.service.history_of", lambda _: (has_fetched * len(taken),))
    assert await make_syncer(owner)._round(NodeId("peer")) is outcome
