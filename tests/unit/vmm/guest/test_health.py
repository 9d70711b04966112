from __future__ import annotations

from formation.core.health import HealthCheck
from formation.core.spec.progress import BUSY_CPU_PERCENT
from formation.vmm.guest.health import FIRST_INTERVAL_S, REST_S_MAX, START_INTERVAL_S, Health, HealthTracker, check_program

CHECK = HealthCheck(port=80, interval_s=10, retries=3, start_period_s=60)


def test_failures_are_ignored_during_the_start_period() -> None:
    tracker = HealthTracker(CHECK, now_s=0)
    assert not any(tracker.note(is_healthy=False, now_s=now_s) for now_s in range(59))
    assert tracker.pause_s(30) == START_INTERVAL_S
    assert tracker.note(is_healthy=True, now_s=59)
    assert tracker.state is Health.HEALTHY
    assert tracker.pause_s(59) == 10


def test_service_that_never_passes_becomes_unhealthy() -> None:
    tracker = HealthTracker(CHECK, now_s=0)
    tracker.note(is_healthy=False, now_s=59)
    assert [tracker.note(is_healthy=False, now_s=now_s) for now_s in (60, 70, 80)] == [False, False, True]
    assert tracker.state is Health.UNHEALTHY


def test_frequent_checks_before_the_first_success_do_not_use_up_the_retries() -> None:
    tracker, now_s = HealthTracker(HealthCheck(port=80, interval_s=30, start_period_s=0), now_s=0), 0.0
    assert [tracker.pause_s(at_s) for at_s in (0, 1, 5, 50, 5000)] == [FIRST_INTERVAL_S, 0.5, START_INTERVAL_S, 5, 30]
    while not tracker.note(is_healthy=False, now_s=now_s):
        now_s += tracker.pause_s(now_s)
    assert 90 <= now_s < 110


def test_costly_checks_before_the_first_success_do_not_look_like_progress() -> None:
    tracker = HealthTracker(HealthCheck(port=80, interval_s=1), now_s=0)
    assert tracker.pause_s(2, took_s=0.5) == START_INTERVAL_S
    assert 100 * 0.5 / (0.5 + tracker.pause_s(20, took_s=0.5)) < BUSY_CPU_PERCENT
    assert tracker.pause_s(100, took_s=30) == REST_S_MAX
    tracker.note(is_healthy=True, now_s=101)
    assert tracker.pause_s(101, took_s=0.5) == 1


def test_only_consecutive_failures_count() -> None:
    tracker = HealthTracker(CHECK, now_s=0, state=Health.HEALTHY)
    for is_healthy in (False, False, True, False, False):
        assert not tracker.note(is_healthy=is_healthy, now_s=1)
    assert [tracker.note(is_healthy=is_healthy, now_s=2) for is_healthy in (False, True)] == [True, True]
    assert tracker.state is Health.HEALTHY


def test_check_is_run_as_an_argument_list() -> None:
    assert check_program(HealthCheck(command=("a", "b c"))) == ("a", "b c")
    assert check_program(CHECK)[1:] == ("connect", "80")
    assert check_program(HealthCheck(port=80, path="/x"))[1:] == ("connect", "80", "/x")
