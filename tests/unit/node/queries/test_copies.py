"""The summary of a VM's copies, and what `doctor` makes of it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from formation.core.model.copies import STRETCHED, BackupSet, CopyPolicy, CopyState, CopyStatus, CopySummary, Point, PointRef
from formation.core.spec import Placement, Resources, VmPhase, VmStatus, VolumeSpec
from formation.node.features.copies import copies_finding
from formation.node.queries.copies import summarise_copies
from tests.unit.vmm.fakes import VM, record

NOW_MS = 1_800_000_000_000
DATA = (VolumeSpec(name="data", size_gib=1, path="/data"),)
FRESH, OLD = 30, 86_400


def summary(
    *points: tuple[int, str],
    away: str = "",
    unfetched: str = "",
    head: int | None = None,
    is_alone: bool = False,
    has_disks: bool = True,
    is_confirmed: bool = True,
    has_quorum: bool = True,
    fence: tuple[int, int] = (1, 0),
    **more: Any,
) -> CopySummary:
    """Summarise a VM on n1. Each point is its age in seconds and its holders; `more` has fields of the spec or the report."""
    report = CopyStatus(**{name: more.pop(name) for name in CopyStatus.__struct_fields__ if name in more})
    has = Resources(vcpus=1, memory_mib=256, disk_gib=2) if has_disks else None
    vm = record(**{"volumes": DATA, "copies": CopyPolicy()} | more)
    same = {"fence": (1, 0), "root": bytes(32), "recorded_ms": 0, "size_bytes": 1}
    kept = tuple(
        Point(number=number, image=str(number), taken_ms=NOW_MS - age_s * 1000, holders=tuple(holders.split()), **same)
        for number, (age_s, holders) in enumerate(points, start=1)
    )
    head = len(kept) if head is None else head
    return summarise_copies(
        replace(
            vm,
            placement=Placement(node_id="n1", why="", hlc=0, fence=fence, expires_ms=1),
            status=VmStatus(phase=VmPhase.RUNNING, has=has, copy=report),
        ),
        BackupSet(set_id=VM, owner="", name="web", points=kept, head=PointRef(VM, head) if head else None),
        runner="n1",
        has_other_node=not is_alone,
        is_live=lambda node_id: node_id not in away.split(),
        providers_of=lambda image: ("n1",) if image in unfetched else ("n1", "n2", "n3"),
        name_of=str,
        now_ms=NOW_MS,
        is_confirmed=is_confirmed,
        has_quorum=has_quorum,
    )


CASES = {
    "fresh": (summary((FRESH, "n2")), "current", 1, ""),
    "idle": (summary((OLD, "n2")), "current", 1, ""),
    "fresh, runner silent": (summary((FRESH, "n2"), is_confirmed=False), "current", 1, ""),
    "old, runner silent": (summary((OLD, "n2"), is_confirmed=False), "late", 1, "has not compared"),
    "from the future": (summary((-OLD, "n2"), is_confirmed=False), "late", 1, "has not compared"),
    "no quorum": (summary((OLD, "n2"), has_quorum=False), "late", 1, "no quorum"),
    "outdated report": (summary((FRESH, "n2"), behind_since_ms=1), "current", 1, ""),
    "runner behind": (summary((OLD, "n2"), behind_since_ms=1), "late", 1, "does not keep up"),
    "runner away": (summary((OLD, "n2"), away="n1"), "late", 1, "its node n1 cannot be reached"),
    "holder away": (summary((FRESH, "n2"), away="n2"), "missing", 0, "n2 cannot be reached"),
    "newest at a dead holder": (summary((OLD, "n3"), (FRESH, "n2"), away="n2"), "late", 1, "n2 cannot be reached"),
    "newest only at the runner": (summary((OLD, "n2"), (FRESH, "n1")), "late", 1, "newest point"),
    "one of two": (summary((OLD, "n2 n3"), away="n3", copies=CopyPolicy(count=2)), "degraded", 1, "n3 cannot be reached"),
    "no space": (summary((FRESH, "n1"), problem="n2 has no space"), "missing", 0, "n2 has no space"),
    "without its image": (summary((FRESH, "n2"), unfetched="1"), "starting", 0, "its image"),
    "without its new image": (summary((OLD, "n2"), (FRESH, "n2"), unfetched="2"), "late", 1, "its image"),
    "image lost with the runner": (summary((FRESH, "n2"), unfetched="1", away="n1"), "missing", 0, "n1 cannot be reached"),
    "all lost": (summary((OLD, "")), "missing", 0, "no other node"),
    "first copy": (summary(activity="sending", behind_since_ms=1), "starting", 0, "first copy"),
    "first copy, runner away": (summary(activity="sending", away="n1"), "missing", 0, "its node n1"),
    "restored to an older point": (summary((OLD, "n2"), (FRESH, "n3"), head=1), "current", 1, ""),
    "started early": (summary((FRESH, "n2"), activity="restoring", fence=(2, 0)), "starting", 1, "new writes"),
    "copied since an early start": (summary((FRESH, "n2"), activity="restoring"), "current", 1, ""),
    "behind since an early start": (summary((OLD, "n2"), activity="restoring", behind_since_ms=1), "starting", 1, "new writes"),
    "recovered with empty disks": (summary((FRESH, "n2"), head=0), "starting", 0, "first copy"),
    "never started": (summary(has_disks=False, behind_since_ms=1), "empty", 0, "no disks"),
    "from 0.1.0": (summary(copies=None), "unset", 0, "never turned on"),
    "no data": (summary(copies=None, volumes=()), "off", 0, ""),
    "declined": (summary((OLD, "n2"), copies=CopyPolicy(count=0)), "off", 1, ""),
    "one node": (summary((FRESH, "n1"), is_alone=True, behind_since_ms=1), "alone", 0, "no other node"),
}


@pytest.mark.parametrize("case", CASES)
def test_state_names_the_newest_good_copy_and_the_cause(case: str) -> None:
    found, state, point, cause = CASES[case]
    assert (found.state, found.point, bool(found.holders)) == (state, point, bool(point))
    assert cause in found.cause
    assert bool(found.fix) == (state in ("late", "missing", "degraded", "unset", "alone"))


def test_long_pauses_are_not_blamed_on_a_lack_of_nodes() -> None:
    assert "n1 or its disk is too busy" in summary((OLD, "n2"), problem=STRETCHED, behind_since_ms=1).fix


def test_every_state_has_a_case() -> None:
    assert {found.state for found, *_ in CASES.values()} == set(CopyState)


def test_progress_from_a_faulty_runner_stays_within_its_total() -> None:
    assert summary(activity="sending", done_bytes=9, total_bytes=4).done_bytes == 4
    assert summary(activity="sending", done_bytes=-9, total_bytes=-4).total_bytes == 0


@pytest.mark.parametrize(
    ("case", "mark"),
    [
        ("idle", "ok"),
        ("declined", "ok"),
        ("one node", "warn"),
        ("from 0.1.0", "warn"),
        ("no space", "fail"),
        ("runner away", "fail"),
    ],
)
def test_doctor_fails_only_for_copies_that_were_possible_and_requested(case: str, mark: str) -> None:
    assert copies_finding([("db", CASES[case][0])]).mark == mark


def test_doctor_groups_vms_by_cause_and_starts_with_the_worst() -> None:
    finding = copies_finding([("old", CASES["from 0.1.0"][0]), ("a", CASES["holder away"][0]), ("b", CASES["holder away"][0])])
    assert finding.text == "a, b: no copy (n2 cannot be reached); old: no copy (copies were never turned on)"
    assert finding.fix.startswith("bring n2 back, or add a node; formation vm update web --copies 1")
