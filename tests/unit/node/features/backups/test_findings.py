"""What an owner is told about a target's stored backups."""

import pytest

from formation.backup.target.location import Access
from formation.node.features.backups.targets.settings import AppResult, Health, StoredTarget, Upkeep
from formation.node.features.backups.targets.upkeep.findings import stored_problems
from tests.unit.backup.real_target import WRITER

NOW_MS = 1_800_000_000_000


@pytest.mark.parametrize(
    ("step", "backup_error", "is_reported"),
    [("verified", "", True), ("verified", "the disk is full", False), ("pruned", "the target is full", True)],
)
def test_a_failed_verification_is_no_second_problem_beside_a_failed_backup(step, backup_error, is_reported):
    health = Health(error=f"{step}: no space", failed_upkeep=Upkeep(step))
    state = {"apps": {"wiki": AppResult(error=backup_error)}, "health": {"wiki": health}}
    target = StoredTarget(access=Access(location="/mnt/usb"), key=WRITER, account="a", name="usb", marker="", **state)
    texts = [each.text for each in stored_problems(target, "wiki", NOW_MS)]
    assert texts == [f"the backups of wiki at usb could not be {step}: no space"] * is_reported
