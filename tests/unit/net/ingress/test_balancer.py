"""How long a relayed connection waits for its guest."""

from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace
from trio.testing import memory_stream_pair

from formation.core.errors import UnavailableError
from formation.core.model.workload.gate import HOLD_S_MAX
from formation.net.ingress.balancer import HOLD_S, Balancer
from formation.net.ingress.control import Backend

WEB = Backend("vm-web", 80, "", None, is_well=False)


@pytest.mark.parametrize(
    ("gated_s", "listens_after_s", "expected"),
    [(0, 60, (False, HOLD_S)), (60, 65, (True, 65)), (60, 999, (False, 60 + HOLD_S)), (9999, 0, (False, HOLD_S_MAX))],
)
async def test_the_time_behind_a_gate_does_not_count(gated_s, listens_after_s, expected, nursery, autojump_clock):
    (client, connection), (guest, stream) = memory_stream_pair(), memory_stream_pair()
    for end in (client, guest):
        await end.send_stream.aclose()

    @asynccontextmanager
    async def connect(_backend):
        if trio.current_time() < listens_after_s:
            raise UnavailableError("nothing listens")
        yield stream

    is_relayed = await Balancer(nursery).relay(
        connection, lambda: [replace(WEB, is_gated=trio.current_time() < gated_s)], connect
    )
    assert (is_relayed, trio.current_time()) == (expected[0], pytest.approx(expected[1], abs=0.5))
