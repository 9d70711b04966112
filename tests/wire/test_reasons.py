"""The texts that released nodes and guests send keep their meaning."""

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.core.model.workload.reasons import Reason, describe_restart, parse_reason, reports_arrival
from formation.core.units import format_duration
from formation.pack import guest

GOLDEN = {
    "": Reason.OTHER,
    "live-migrated from alpha": Reason.OTHER,
    "migration failed: crash loop: ": Reason.OTHER,
    "the service ended with status 3": Reason.SERVICE_ENDED,
    "the service ran out of memory and was restarted": Reason.SERVICE_ENDED,
    "the service could not be started: no memory or too many processes": Reason.SERVICE_ENDED,
    "crash loop: the service ended with status 3": Reason.CRASH_LOOP,
    "out of memory: the kernel killed the process worker": Reason.WORKER_KILLED,
    "a post_start hook ended with status 1": Reason.HOOK_FAILED,
    "the service does not listen on its exposed port 80": Reason.NOT_LISTENING,
    "no internet until its VPN's tunnel is up; see the VPN's log": Reason.BLOCKED,
    "the service is not healthy yet: status 1": Reason.STARTING,
    "the health check failed 3 times: status 1": Reason.UNHEALTHY,
    "the health check failed 3 times: status 1; restarting in 1.0s, for the 1st time": Reason.RESTARTING,
    "the guest is paused: its node's disk is full": Reason.STALLED,
    "the guest powered itself off": Reason.POWERED_OFF,
    "waiting for db to become healthy": Reason.WAITING,
    "cannot restore point 3; retrying": Reason.CANNOT_RESTORE,
    "evicted by the operator of alpha": Reason.BARRED,
    "its new owner has no room for it on this node: no memory": Reason.BARRED,
    "its lease could not be renewed: no quorum": Reason.LAPSED,
    "its service does not need it now": Reason.SPARE,
    "in maintenance: the service is not running": Reason.MAINTENANCE,
}


@pytest.mark.parametrize(("text", "reason"), GOLDEN.items())
def test_released_text_keeps_its_meaning(text, reason):
    assert parse_reason(text) is reason


def test_every_reason_has_a_golden_text():
    assert set(GOLDEN.values()) == set(Reason)


def test_every_problem_in_the_guests_source_is_understood():
    source = "".join(path.read_text() for path in Path(guest.__file__).parent.rglob("*.c"))
    texts = re.findall(r'report\("problem ([^"]+)"', source)
    assert texts
    assert all(parse_reason(text.replace("%s", "ended")).is_guest_report for text in texts)


@given(st.text(), st.floats(0, 3600), st.integers(1, 10**6))
def test_a_restart_is_recognised_whatever_its_cause(cause, pause_s, count):
    assert parse_reason(describe_restart(cause, pause=format_duration(pause_s), count=count)) is Reason.RESTARTING


def test_the_reports_of_an_arrival() -> None:
    texts = ("live-migrated from n2", "it came from n2 while it ran", "restored from point 3", "cannot restore point 3")
    assert all(map(reports_arrival, texts))
    assert not reports_arrival("migration failed")
