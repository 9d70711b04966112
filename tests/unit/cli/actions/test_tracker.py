from __future__ import annotations

from typing import Any

from formation.cli.actions.tracker import CONFIRM_S, REMARK_COUNT_MAX, UNKNOWN_S, Goal, IntentTracker, port_texts, short_id
from formation.client.intents import ABSENCE_S_MAX
from formation.core.errors import FormationError, NotFoundError, QuorumError, UnavailableError
from tests.unit.cli.fake_node import DIGEST, NODE_1, NODE_2, vm_record

VM_ID = "vm-" + "a" * 16


def _watch(goal: Goal = Goal.RUNNING, **changes: Any) -> IntentTracker:
    wanted: dict[str, Any] = {"generation": 0, "node_names": {NODE_1: "n1", NODE_2: "n2"}} | changes
    return IntentTracker(goal=goal, vm_id=VM_ID, label="web", started_s=100.0, **wanted)


def _event(verb: str, *, node_id: str = NODE_2, generation: int = 0, **fields: Any) -> dict[str, Any]:
    return {"verb": verb, "node_id": node_id, "void": "", "fields": {"generation": generation, **fields}}


def _vm(phase: str, *, reason: str = "", generation: int = 0) -> dict[str, Any]:
    vm = vm_record(VM_ID, "web", phase=phase) | {"reason": reason}
    vm["status"] |= {"generation": generation}
    return vm


def test_each_step_reports_the_time_since_the_previous_step() -> None:
    watch = _watch()
    watch.on_accepted(100.5)
    watch.on_event(_event("vm.scheduled"), 101.0)
    watch.on_event(_event("image.ready", digest=DIGEST, cached=False, pulled_bytes=1 << 20, pulled_from=NODE_1), 103.0)
    assert [(step.text, step.elapsed_s) for step in watch.steps] == [
        ("accepted by the cluster", 0.5),
        ("placed on n2", 0.5),
        ("image pulled from n1 (1MiB)", 2.0),
    ]


def test_an_event_from_a_node_implies_acceptance() -> None:
    """An event may arrive before the response to the intent. `accepted` is still shown first, and only once."""
    watch = _watch()
    assert [step.name for step in watch.on_event(_event("vm.scheduled"), 101.0)] == ["accepted", "vm.scheduled"]
    assert watch.on_accepted(102.0) == ()


def test_the_same_event_is_shown_once() -> None:
    """An event arrives once per level, and again after a reconnect."""
    watch = _watch()
    watch.on_accepted(100.0)
    assert len(watch.on_event(_event("vm.booted"), 101.0)) == 1
    assert watch.on_event(_event("vm.booted"), 102.0) == ()


def test_a_remark_on_a_ready_guest_is_shown() -> None:
    steps = _watch().on_event(_event("vm.ready", reason="booted from the disks of snapshot a"), 101.0)
    assert steps[-1].text == "guest is ready: booted from the disks of snapshot a"


def test_a_retry_is_shown_once_per_reason() -> None:
    watch = _watch()
    watch.on_event(_event("vm.scheduled", reason=""), 101.0)
    for _ in range(2):
        watch.on_event(_event("vm.scheduled", reason="no node has the image; retrying"), 103.0)
    assert [step.text for step in watch.steps[1:]] == [
        "placed on n2",
        "waiting on n2: no node has the image; retrying",
    ]


def test_events_of_an_earlier_generation_do_not_count() -> None:
    """A ready event from before the stop does not complete a later start."""
    watch = _watch(generation=2)
    assert watch.on_event(_event("vm.ready", generation=1), 101.0) == ()
    assert not watch.needs_poll


def test_void_events_do_not_count() -> None:
    watch = _watch()
    assert watch.on_event(_event("vm.ready") | {"void": "not the owner"}, 101.0) == ()


def test_a_ready_event_completes_only_when_a_poll_confirms_it() -> None:
    watch = _watch()
    watch.on_event(_event("vm.ready") | {"level": "observed"}, 101.0)
    assert (watch.needs_poll, watch.must_poll) == (True, False)
    watch.on_event(_event("vm.ready") | {"level": "certified"}, 101.1)
    assert (watch.needs_poll, watch.must_poll) == (True, True)
    assert not watch.is_over
    watch.on_poll(_vm("running"), 101.1)
    assert watch.is_done


def test_a_ready_event_is_trusted_if_the_view_lags_too_long() -> None:
    watch = _watch()
    watch.on_event(_event("vm.ready"), 101.0)
    watch.on_poll(_vm("booting"), 101.1)
    assert not watch.is_over
    assert watch.needs_poll
    watch.on_poll(_vm("booting"), 101.0 + CONFIRM_S)
    assert watch.is_done


def test_failure_on_a_node_that_lost_the_placement_is_ignored() -> None:
    """Scheduling on another node cancels the failure event."""
    watch = _watch()
    watch.on_event(_event("vm.failed", reason="no disk", node_id=NODE_1), 101.0)
    watch.on_poll(_vm("booting"), 101.1)
    watch.on_event(_event("vm.scheduled"), 101.2)
    watch.on_poll(_vm("fetching"), 120.0)
    assert not watch.is_over


def test_a_failed_vm_gives_an_error_with_its_reason_and_a_hint() -> None:
    watch = _watch()
    watch.on_poll(_vm("failed", reason="qemu ended"), 101.0)
    assert watch.failure is not None
    assert watch.failure.message == "web failed: qemu ended"
    assert "formation vm logs web" in watch.failure.hint
    assert watch.failure.exit_status == 1


def test_an_unreachable_holder_is_an_error_only_after_a_grace_period() -> None:
    watch = _watch()
    watch.on_poll(_vm("unknown", reason="n2 has been unreachable for 5s"), 101.0)
    watch.on_poll(_vm("booting"), 102.0)
    watch.on_poll(_vm("unknown", reason="n2 has been unreachable for 5s"), 103.0)
    watch.on_poll(_vm("unknown", reason="n2 has been unreachable for 9s"), 102.0 + UNKNOWN_S)
    assert not watch.is_over
    watch.on_poll(_vm("unknown", reason="n2 has been unreachable for 25s"), 103.0 + UNKNOWN_S)
    assert watch.failure is not None
    assert "n2 has been unreachable for 25s" in watch.failure.message


def test_a_timeout_reports_the_pending_reason() -> None:
    watch = _watch()
    watch.on_accepted(100.0)
    watch.on_poll(_vm("pending", reason="no node has 64 vCPUs"), 101.0)
    watch.on_timeout(300.0)
    assert isinstance(watch.failure, QuorumError)
    assert "no node has 64 vCPUs" in watch.failure.message
    assert watch.failure.exit_status == 7


def test_a_pending_reason_is_shown_once_it_persists() -> None:
    """Transient and repeated reasons are skipped, and the count is limited so that a busy cluster cannot flood the output."""
    watch = _watch()
    for reason, said in (
        ("waiting for n2", ""),
        ("no capacity", ""),
        ("no capacity", "not placed yet: no capacity"),
        ("no capacity", ""),
    ):
        watch.on_poll(_vm("pending", reason=reason), 101.0)
        assert watch.pending_remark() == said
    said_count = 1
    for number in range(REMARK_COUNT_MAX * 2):
        for _ in range(2):
            watch.on_poll(_vm("pending", reason=f"{number} vCPUs free"), 102.0)
            said_count += bool(watch.pending_remark())
    assert said_count == REMARK_COUNT_MAX
    watch.on_poll(_vm("booting"), 103.0)
    assert watch.pending_remark() == ""


def test_tracking_survives_a_node_restart_but_not_a_long_outage() -> None:
    """The outage ends the command but does not cancel the intent."""
    watch = _watch()
    watch.on_accepted(100.0)
    gone = UnavailableError("no node is running", hint="start it")
    assert watch.on_disconnect(gone, 101.0) == "the node is not responding, retrying"
    assert watch.on_disconnect(gone, 102.0) == ""
    assert watch.on_reconnect() == "reconnected to the node"
    watch.on_disconnect(gone, 200.0)
    watch.on_disconnect(gone, 200.0 + ABSENCE_S_MAX)
    assert not watch.is_over
    watch.on_disconnect(gone, 200.5 + ABSENCE_S_MAX)
    assert isinstance(watch.failure, UnavailableError)
    assert watch.failure.exit_status == 3
    assert f"formation vm show {VM_ID}" in watch.failure.hint


def test_a_lost_response_reports_that_acceptance_is_unknown() -> None:
    watch = _watch()
    watch.on_rejected(UnavailableError("no node is running", hint="start it"))
    assert watch.failure is not None
    assert "not known whether web was accepted" in watch.failure.message
    on_rejected = FormationError("no", hint="ask")
    watch.on_rejected(on_rejected)
    assert watch.failure is on_rejected


def test_vm_that_vanishes_was_deleted() -> None:
    """A brief absence only means that the node is catching up."""
    watch = _watch()
    watch.on_poll(None, 101.0)
    watch.on_poll(_vm("booting"), 102.0)
    watch.on_poll(None, 103.0)
    assert not watch.is_over
    watch.on_poll(None, 103.0 + CONFIRM_S)
    assert isinstance(watch.failure, NotFoundError)


def test_delete_waits_for_the_holder() -> None:
    """A placed VM is gone when its holder reports it, not when it leaves the view. An unplaced VM is gone at once."""
    watch = _watch(Goal.GONE)
    watch.on_accepted(101.0)
    watch.on_poll(None, 150.0)
    assert not watch.is_over
    watch.on_event(_event("vm.gone"), 151.0)
    assert watch.is_done
    unplaced = _watch(Goal.GONE, is_placed=False)
    unplaced.on_accepted(101.0)
    assert unplaced.is_done


def test_stop_ends_with_the_right_generation() -> None:
    """An earlier stop does not complete a new one."""
    watch = _watch(Goal.STOPPED, generation=3)
    watch.on_poll(_vm("stopped", generation=2), 101.0)
    assert not watch.is_over
    watch.on_poll(_vm("stopped", generation=3), 102.0)
    assert watch.is_done


def test_ids_and_ports_are_shortened_for_tables() -> None:
    """Malformed ports are skipped."""
    assert short_id(NODE_1) == "…" + NODE_1[-8:]
    assert short_id(DIGEST) == "abababababab"
    assert port_texts({"status": {"address": "h", "ports": [[80, "tcp", 1], "x"]}}) == ["h:1->80/tcp"]


def test_a_start_waits_for_the_node_that_holds_the_vm() -> None:
    """Only an unplaced VM waits for a node to claim it."""
    for is_placed, waits_for in ((True, "its node to fetch the image and start it"), (False, "a node to take it")):
        watch = _watch()
        watch.is_placed = is_placed
        watch.on_accepted(101.0)
        assert watch.waiting_for == waits_for


def test_a_start_fails_once_the_vm_is_unhealthy_although_its_node_keeps_trying() -> None:
    watch = _watch(generation=1)
    watch.on_poll(_vm("booting", reason="the health check failed 3 times: old"), 101.0)
    watch.on_poll(_vm("booting", reason="the service is not healthy yet: refused", generation=1), 102.0)
    assert not watch.is_over
    watch.on_poll(_vm("booting", reason="the health check failed 3 times: refused", generation=1), 103.0)
    assert "refused; the VM was left running" in str(watch.failure)
