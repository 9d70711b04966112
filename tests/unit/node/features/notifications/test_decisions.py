"""What counts as a problem, when it begins and ends, and how settings merge."""

from itertools import permutations
from types import SimpleNamespace

import pytest

from formation.core.clock import COUNTER_BITS
from formation.core.codec import encode
from formation.core.model.copies import CopyState
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.reasons import BLOCKED
from formation.core.model.workload.runs import JobRun, JobStatus, RunOutcome
from formation.core.spec import Placement, VmPhase, VmRecord, VmSpec, VmStatus
from formation.net.ingress.settings import IngressSettings
from formation.node.features.ingress.feature import ingress_feature
from formation.node.features.notifications.notices import Reporter, compose
from formation.node.owner.entries import REMOVAL_COUNT_MAX, Entry, merged, values_of, written
from formation.node.owner.problem import Problem, Problems
from formation.node.queries.problems import EVENT_MS, certificate_problem, vm_problems
from tests.unit.net.ingress.world import make_pem


@pytest.mark.parametrize(
    ("is_present", "expected"),
    [
        (lambda s: s % 600 < 40, ""),
        (lambda s: s < 300, "+-"),
        (lambda s: s % 30 < 5, "+"),
        (lambda s: s % 600 < 120, "+-+-+"),
    ],
    ids=["short", "once", "looping", "flapping"],
)
def test_samples_become_episodes(is_present, expected):
    problems, present, changes = Problems(), [], ""
    problems.add_source(lambda: present)
    for now_s in range(0, 7200, 5):
        present[:] = [Problem(kind="test", text=str(now_s), hint="")] * is_present(now_s)
        beginning, ending = problems.sample(now_s)
        changes += "+" * len(beginning) + "-" * len(ending)
    assert changes == expected


def shown(phase, reason="", *, schedule=None, copies=CopyState.OFF, **status):
    job = None if schedule is None else JobSpec(schedule=schedule)
    spec = VmSpec(name="db", image="", image_name="", vcpus=1, memory_mib=128, disk_gib=1, job=job)
    status = VmStatus(phase=VmPhase(phase), **status)
    vm = VmRecord(vm_id="vm", owner="me", trace_id="", created_ms=0, spec=spec, placement=None, status=status)
    summary, problems = SimpleNamespace(state=copies, cause="why", fix=""), Problems()
    problems.add_source(lambda: vm_problems(vm, status.phase, reason, summary, node_name="n0", now_ms=0))
    return [problem.kind for problem in problems.shown()]


def test_a_service_is_a_problem_only_when_it_fails():
    assert shown("running") == shown("booting") == shown("standby") == shown("stopped", exit_status=0) == []
    assert shown("failed") == shown("unknown") == shown("stopped", exit_status=1) == ["service"]
    assert shown("running", "crash loop: x") == shown("booting", "x; restarting in 4s, for the 3rd time") == ["service"]


def test_a_service_that_waits_for_its_vpn_is_a_problem():
    spec = VmSpec(name="db", image="", image_name="", vcpus=1, memory_mib=128, disk_gib=1)
    status, copies = VmStatus(phase=VmPhase.RUNNING), SimpleNamespace(state=CopyState.OFF)
    vm = VmRecord(vm_id="vm", owner="me", trace_id="", created_ms=0, spec=spec, placement=None, status=status)
    for reason in (BLOCKED, f"the service does not listen on port 80; {BLOCKED}"):
        assert [each.kind for each in vm_problems(vm, status.phase, reason, copies, node_name="n0", now_ms=0)] == ["vpn"]


def test_a_new_lease_on_the_same_node_is_not_another_failover():
    spec = VmSpec(name="db", image="", image_name="", vcpus=1, memory_mib=128, disk_gib=1)
    status, problems, present, counts = VmStatus(phase=VmPhase.RUNNING), Problems(), [], []
    problems.add_source(lambda: present)
    for claimed_ms, now_ms in ((0, 0), (0, 2 * EVENT_MS), (3 * EVENT_MS, 3 * EVENT_MS)):
        placed = Placement(
            node_id="b", why="failover from a;", hlc=claimed_ms << COUNTER_BITS, fence=(claimed_ms, 0), expires_ms=0
        )
        vm = VmRecord(vm_id="vm", owner="me", trace_id="", created_ms=0, spec=spec, placement=placed, status=status)
        present[:] = vm_problems(vm, status.phase, "", SimpleNamespace(state=CopyState.OFF), node_name="b", now_ms=now_ms)
        counts.append((len(problems.sample(now_ms / 1000)[0]), len(problems.shown()), len(problems.recent())))
    assert counts == [(1, 1, 1), (0, 0, 1), (0, 1, 1)]


def test_only_copies_that_were_requested_can_be_a_problem():
    assert {state for state in CopyState if shown("running", copies=state)} == {"late", "missing", "degraded"}


@pytest.mark.parametrize(("statuses", "expected"), [((), []), ((0, 1), ["job"]), ((1, None), ["job"]), ((1, 0), [])])
def test_a_job_is_a_problem_until_it_succeeds(statuses, expected):
    fields = {"number": 1, "generation": 0, "tick_ms": 0, "node_id": "", "started_ms": 0}
    runs = [JobRun(**fields, exit_status=one, outcome=RunOutcome("running" if one is None else "exited")) for one in statuses]
    assert shown("stopped", schedule="0 * * * *", job=JobStatus(runs=tuple(runs))) == expected


@pytest.mark.parametrize(("days", "age", "is_problem"), [(90, 61, False), (90, 77, True), (6, 4, False), (6, 7, True)])
def test_a_certificate_is_a_problem_well_after_its_renewal_was_due(days, age, is_problem):
    assert bool(certificate_problem(["a.test"], begins_s=0, ends_s=days * 86400, now_s=age * 86400)) is is_problem


@pytest.mark.parametrize(("second", "account"), [("friend", "friend"), ("owner", "")])
def test_another_accounts_hostname_does_not_hide_the_expiry_of_a_shared_certificate(second, account):
    publishers = {"a.home.test": "friend", "b.home.test": second}
    certificate = SimpleNamespace(pem=make_pem("*.home.test"), hosts=tuple(publishers))
    ingress = SimpleNamespace(served_certificates=[certificate], publisher_of=publishers.get, problems=dict)
    ingress.settings, owners = IngressSettings(), SimpleNamespace(accounts=list)
    local = SimpleNamespace(clock=SimpleNamespace(now_ns=lambda: 2**63))
    (source,) = ingress_feature(local, ingress, SimpleNamespace(routes=tuple), None, owners).problems
    assert [problem.account for problem in source()] == [account]


def test_many_long_problems_fit_the_settings_and_one_message():
    reporter = Reporter(node_id="n" * 52, name="n0", nodes=["n" * 52], reachable=["n" * 52])
    problems = [Problem(kind="service", subject=str(i), text="\x1bü\n" * 999, hint="ü" * 999, account="me") for i in range(300)]
    notices = reporter.opened({}, [*problems, Problem(kind="quorum", text="no quorum", hint="", is_shared=True)])
    assert "quorum/" in values_of(written((), "notice", {key: encode(one) for key, one in notices.items()}), "notice")
    _, body, _ = compose(list(notices.values()), origin="here")
    assert len(body.encode()) < 4096
    assert "\x1b" not in body


def test_settings_merge_in_any_order_and_forget_old_removals():
    entries = [Entry("k", "a", 1, b"x"), Entry("k", "a", 1, None), Entry("k", "b", 1, None), Entry("k", "b", 2, b"y")]
    assert {merged(order) for order in permutations(entries)} == {(entries[1], entries[3])}
    result = merged([*entries, *(Entry("other", str(i), i, None) for i in range(999))] * 2)
    assert (len(result), result[0]) == (2 + REMOVAL_COUNT_MAX, entries[1])
