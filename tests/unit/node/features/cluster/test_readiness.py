"""A new voter must be caught up and directly connected to enough voters."""

from __future__ import annotations

import pytest

from formation.core.event.state import Seat
from formation.core.ids import node_id_of
from formation.node.features.cluster.readiness import LAG_MS_MAX, Report, judge

SEATS = [Seat(name, name.encode() * 32, ("/a",)) for name in "abcd"]
A, B, C, D = (node_id_of(seat.public_key) for seat in SEATS)
NOW_MS = 100_000


@pytest.mark.parametrize(
    ("epoch", "lag_ms", "direct", "expected"),
    [
        (3, LAG_MS_MAX, (A, B), ""),
        (2, 0, (A, B, C), "d has not caught up yet"),
        (3, LAG_MS_MAX + 1, (A, B, C), "d has not caught up yet"),
        (3, 0, (A, A, D), "d has direct connections to 1 voter, and needs 2; it has none to b, c"),
    ],
)
def test_the_report_of_a_fourth_voter_is_judged(epoch: int, lag_ms: int, direct: tuple[str, ...], expected: str) -> None:
    report = Report(name="d", epoch=epoch, time_ms=NOW_MS - lag_ms, direct=direct)
    obstacle = judge(SEATS, online={A, B, C}, connected={D}, reports={D: report}, epoch=3, time_ms=NOW_MS)
    assert (obstacle.text if obstacle else "") == expected


def test_a_connected_node_without_a_report_is_asked_to_upgrade() -> None:
    obstacle = judge(SEATS, online={A, B, C}, connected={D}, reports={D: None}, epoch=3, time_ms=NOW_MS)
    assert obstacle is not None
    assert obstacle.hint.startswith("upgrade d")
