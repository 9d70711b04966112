"""Rules that hold in every reachable state of a guest."""

from typing import get_args

from formation.core.spec import VmPhase
from formation.vmm.guest.health import Health
from formation.vmm.machine.states import Absent, Ended, Failing, Guest, Running, Stopping
from formation.vmm.machine.status import Notice, derive_status
from formation.vmm.machine.transition import GuestEvent, HealthChanged
from tests.unit.vmm.machine.guest_graph import transitions


def test_every_state_and_event_is_used():
    assert {type(after) for _, _, after in transitions()} == set(get_args(Guest))
    assert {type(event) for _, event, _ in transitions()} == set(get_args(GuestEvent))


def test_no_state_is_a_dead_end():
    free = {Absent()}
    while more := {before for before, _, after in transitions() if after in free} - free:
        free |= more
    assert {after for _, _, after in transitions()} == free


def test_a_check_stops_only_a_running_guest_that_has_passed_it_and_may_restart():
    stops = [
        (before, event) for before, event, after in transitions() if (type(event), type(after)) == (HealthChanged, Failing)
    ]
    assert {(type(before), before.service.has_passed, event.may_restart) for before, event in stops} == {(Running, True, True)}


def test_a_guest_that_must_end_keeps_its_cause_and_never_runs_again():
    ending = [(before, after) for before, _, after in transitions() if isinstance(before, (Failing, Stopping))]
    assert {(type(after), after.end == before.end) for before, after in ending} == {(Stopping, True), (Ended, True)}


def test_a_service_that_has_only_failed_its_check_is_not_reported_as_running_and_does_not_sleep():
    running = [after for _, _, after in transitions() if isinstance(after, Running)]
    unproven = [each for each in running if each.service.health is not Health.HEALTHY and not each.service.has_passed]
    assert {(derive_status(each, {}).phase, each.must_sleep) for each in unproven} == {(VmPhase.BOOTING, False)}


def test_a_notice_does_not_hide_a_problem():
    troubled = [after for _, _, after in transitions() if isinstance(after, Running) and after.service.problem]
    assert {derive_status(each, {Notice.MEMORY: "notice"}).reason.split("; ")[0] for each in troubled} == {"error", "problem"}
