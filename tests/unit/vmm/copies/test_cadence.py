"""The schedule of captures."""

import pytest

from formation.vmm.copies.runner.cadence import (
    PAUSE_SHARE_MAX,
    RETRY_PAUSE_S_MAX,
    SERVICES_PAUSE_BURST_S,
    SERVICES_PAUSE_SHARE_MAX,
    Cadence,
)
from formation.vmm.disks.mirrors.guest_programs import PAUSE_S_MAX

OF_SERVICES = {"share_max": SERVICES_PAUSE_SHARE_MAX, "burst_s": SERVICES_PAUSE_BURST_S}


def starts(pauses_s, every_s=10, **limits):
    cadence, now_s, times = Cadence(), 0.0, []
    for pause_s in pauses_s:
        now_s = max(now_s, cadence.due_s(every_s))
        times.append(now_s)
        cadence.note_start(now_s)
        cadence.note_pause(pause_s, **limits)
    return cadence, times


def test_short_pauses_and_one_slow_capture_keep_the_interval():
    cadence, times = starts([0.9, 0.05, 0.05, 0.05])
    assert times == [0, 10, 20, 30]
    assert not cadence.is_stretched(10)


def test_long_pauses_stretch_the_interval_even_for_hurried_points():
    cadence, times = starts([2.0] * 10)
    assert times[-1] - times[-2] == pytest.approx(2.0 / PAUSE_SHARE_MAX)
    assert cadence.is_stretched(10)
    cadence.hurry()
    assert cadence.due_s(10) > times[-1] + 10


@pytest.mark.parametrize("pause_s", [0.3, 1.0, 9.0])
def test_services_are_paused_for_less_than_a_hundredth_of_the_time(pause_s):
    _, times = starts([pause_s] * 1001, **OF_SERVICES)
    assert 1000 * pause_s / times[-1] < 0.01


def test_one_pause_of_services_that_runs_out_delays_no_copy():
    _, times = starts([0.4, 0.4, PAUSE_S_MAX, 0.4, 0.4], every_s=60, **OF_SERVICES)
    assert times == [0, 60, 120, 180, 240]


def test_a_hurried_point_is_due_once():
    cadence, _ = starts([0.0])
    cadence.hurry()
    assert cadence.due_s(10) <= 0
    cadence.note_start(3)
    assert cadence.due_s(10) == 13


def test_failures_back_off_up_to_a_limit():
    cadence = Cadence()
    for _ in range(2000):
        cadence.note_failure(0)
    assert cadence.retry_at_s == RETRY_PAUSE_S_MAX
    cadence.note_success()
    cadence.note_failure(0)
    assert cadence.retry_at_s == 1
