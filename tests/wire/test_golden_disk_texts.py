"""Texts that carry a fact about disks or placement between releases. They never change."""

import pytest

from formation.core.failover import EMPTY_DISKS, failover_source, failover_why, is_handed_over, reports_empty_disks
from formation.core.model.sharing import GROWTH_REJECTED, is_growth_rejected
from formation.core.model.workload.reasons import RESTORED
from formation.core.spec import Placement
from formation.vmm.disks.retained import Origin
from formation.vmm.migration.wire import MOVING_TO


@pytest.mark.parametrize(
    ("why", "expected"),
    [
        ("handed over by its holder", (True, "")),
        ("failover from n1; most free memory; has the image", (False, "n1")),
        ("most free memory", (False, "")),
    ],
)
def test_a_placement_says_how_the_vm_arrived(why: str, expected: tuple[bool, str]) -> None:
    placement = Placement(node_id="n2", why=why, hlc=0, fence=(1, 0), expires_ms=0)
    assert (is_handed_over(placement), failover_source(placement)) == expected


def test_rejected_growth_is_found_among_other_pending_changes() -> None:
    assert is_growth_rejected("volume data will be removed (busy); the node lacks capacity: 2 vCPUs")
    assert not is_growth_rejected("volume data will be removed (busy)")


def test_the_notice_of_empty_disks_is_found_after_another_report() -> None:
    assert reports_empty_disks("crash loop: exit 1; started with empty disks: failover from n1")
    assert not reports_empty_disks("restored from point 3, which was 5s old: failover from n1")


def test_a_stored_origin_says_whether_the_state_lacked_its_vm() -> None:
    assert Origin(reason="the cluster's state has no such VM").is_of_unknown_vm
    assert not Origin(reason="the VM lost its placement").is_of_unknown_vm


def test_older_nodes_can_read_what_this_version_writes() -> None:
    assert failover_why(source="n1", why="most free memory") == "failover from n1; most free memory"
    assert GROWTH_REJECTED == "the node lacks capacity: "
    # A source that runs 0.2.0 deletes the originals of a move by these.
    assert (MOVING_TO, RESTORED, EMPTY_DISKS) == ("it moves to ", "restored from point", "started with empty disks")
