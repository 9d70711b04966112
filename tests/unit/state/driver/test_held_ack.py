"""Acks of a stream are held back only while no node needs them."""

import math

import pytest
import trio

from formation.core.event import ClaimMade, ValuePut
from formation.state.driver import held_ack
from formation.state.driver.held_ack import HOLD_S_MAX, HeldAck
from formation.state.log.chain import WINDOW_COUNT_MAX
from formation.state.log.op import delegated_op
from formation.state.service import Level
from formation.state.sync.service import Syncer
from tests.unit.state.test_service import USER, running

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def test_only_the_newest_frame_of_a_series_is_sent():
    sent = []
    held = HeldAck(lambda _, frame: sent.append(frame))
    for frame in (b"a1", b"a2", b"b1", b"b2"):
        held.hold(frame, frame[0], ["peer"])
    assert sent == [b"a2"]
    with trio.move_on_after(3 * HOLD_S_MAX):
        await held.run()
    held.release()
    assert sent == [b"a2", b"b2"]


async def write_values(service, count):
    op = delegated_op(ValuePut(value=b"v"), f"{USER.account_id}/key", account=USER.public_key)
    return [await service.append_op(ValuePut.topic, op, Level.CERTIFIED) for _ in range(count)][-1]


NEEDS = {
    "read barrier": lambda _, other: other.catch_up(),
    "second author": lambda _, other: write_values(other, 2),
    "height": lambda _, other: other.append_event(ClaimMade(ttl_ms=0), "address/10.0.0.1", level=Level.FINAL),
    "window": lambda author, _: write_values(author, WINDOW_COUNT_MAX),
}


@pytest.mark.slow
@pytest.mark.parametrize("need", NEEDS)
async def test_held_acks_are_released_without_the_timer_or_a_sync_round(monkeypatch, need):
    monkeypatch.setattr(held_ack, "HOLD_S_MAX", math.inf)
    monkeypatch.setattr(Syncer, "_pick", lambda _: None)
    async with running() as (cluster, _):
        cluster.network.delay_range_s = (0.001, 0.001)
        author, other = cluster.services[0], cluster.services[1]
        await trio.sleep(5)
        token = await write_values(author, 8)
        await trio.sleep(0.05)
        assert not other.is_certified(token)
        # This is shorter than the view timer, and than the time after which a height covers the blocks anyway.
        with trio.fail_after(0.25):
            await NEEDS[need](author, other)
        assert other.is_certified(token)
