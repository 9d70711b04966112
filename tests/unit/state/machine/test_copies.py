"""The rules of backup sets: who may add and remove what, and how a set follows and outlives its VM."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from formation.core.codec import encode, sha256
from formation.core.event import (
    AccountKeyRotated,
    BackupImported,
    BackupSetRemoved,
    ClaimReleased,
    CopiesPlanned,
    CopyReported,
    GrantGiven,
    HoldersChosen,
    KeysSealed,
    OwnershipTransferred,
    PointNamed,
    PointRemoved,
    PointsHeld,
    PointsLost,
    PointsNeeded,
    RecordKind,
    VmCopiesSet,
    VmDeleted,
    VmFailed,
    VmGone,
    VmRecovered,
    VmRecoveredFromPoint,
    VmRenamed,
    VmRestricted,
    VolumeAdded,
    VolumeRemoved,
)
from formation.core.event.copies import box_id, import_set_id
from formation.core.grants import Role
from formation.core.model.copies import CopyPolicy, CopyStatus, PointRef
from formation.core.spec import VolumeSpec
from formation.state.machine.copies import rules, sets
from formation.state.machine.quota import SIZE_BYTES_MAX
from tests.unit.state.machine.copied_vm import CLAIM, DAY_S, HOLDER, OTHER, RUNNER, CopiedVm, box, receipt_of
from tests.unit.state.machine.test_apply import ADA, BOB, REQUEST, Chain
from tests.unit.state.replicas import USERS, node_id

STRANGER = 6
ROOT = sha256(b"root")
DATA = VolumeSpec(name="data", size_gib=1, path="/data")


@pytest.fixture
def vm() -> CopiedVm:
    """A VM with one point at HOLDER."""
    made = CopiedVm()
    assert not made.record(root=ROOT)
    return made


def test_cluster_without_copies_has_no_items_of_them() -> None:
    vm = CopiedVm(is_planned=False, copies=None)
    assert not vm.submit(VmRenamed(name="db"))
    assert not vm.submit(VmRecovered())
    assert not vm.submit(VmDeleted())
    vm.wait(60)
    assert not [item for item in vm.state.take_dirty() if item[0] == sets.BackupSets.name]


def test_point_is_numbered_and_becomes_the_head(vm: CopiedVm) -> None:
    assert not vm.record(taken_ms=1 << 60)
    assert (vm.numbers, vm.backups.head) == ([1, 2], PointRef(vm.vm_id, 2))
    point = vm.backups.points[-1]
    assert (point.holders, point.runner, point.taken_ms) == ((node_id(HOLDER),), node_id(RUNNER), vm.state.time_ms)


def test_same_point_again_only_adds_its_holders(vm: CopiedVm) -> None:
    assert not vm.record(OTHER, root=ROOT, is_verified=True)
    (point,) = vm.backups.points
    assert (point.holders, point.is_verified) == ((node_id(HOLDER), node_id(OTHER)), True)


def test_only_the_runner_writes_and_only_under_its_current_fence(vm: CopiedVm) -> None:
    old = vm.fence
    assert vm.record(author=OTHER) == rules.NOT_THE_RUNNER
    assert not vm.write(ClaimReleased())
    assert vm.record(fence=old) == rules.NOT_THE_RUNNER
    assert not vm.write(CLAIM)
    assert vm.record(fence=old) == vm.write(CopiesPlanned(fence=old, holders=())) == rules.NOT_THE_RUNNER
    assert not vm.record()
    assert vm.record(after_ms=DAY_S * 1000) == rules.NOT_THE_RUNNER
    assert vm.numbers == [1, 2]


def test_receipt_counts_only_for_its_member_set_root_and_verdict(vm: CopiedVm) -> None:
    root = sha256(b"new")
    good = vm.receipt(root)
    for receipt in (
        vm.receipt(ROOT),
        vm.receipt(root, STRANGER),
        receipt_of(HOLDER, "vm-" + "a" * 16, root),
        replace(good, node_id=node_id(OTHER)),
        replace(good, node_id=ADA),
        replace(good, node_id="rubbish"),
        replace(good, is_verified=True),
    ):
        assert "receipt" in vm.record(root=root, receipts=(receipt,))
    assert "receipt" in vm.record(root=root, receipts=())
    assert not vm.record(root=root, receipts=(vm.receipt(ROOT, OTHER), good))
    assert vm.backups.points[-1].holders == (node_id(HOLDER),)


def test_runner_and_unnamed_nodes_cannot_vouch_for_a_point() -> None:
    vm = CopiedVm(only_on=(node_id(RUNNER), node_id(HOLDER)))
    for holder in (RUNNER, OTHER, HOLDER):
        assert not vm.record(holder, is_verified=True)
    assert [point.is_verified for point in vm.backups.points] == [False, False, True]


def test_point_needs_keys_that_are_sealed_to_the_owner() -> None:
    vm = CopiedVm(is_planned=False)
    assert vm.record() == "no such backup set"
    assert "not the owner's" in vm.write(CopiesPlanned(fence=vm.fence, holders=(), sealed_keys=(box(user=1),)))
    assert not vm.write(CopiesPlanned(fence=vm.fence, holders=()))
    assert "not sealed" in vm.record()


def test_node_changes_only_its_own_entry_among_the_holders(vm: CopiedVm) -> None:
    assert vm.write(PointsHeld(numbers=(1,)), author=OTHER) == rules.NOT_A_HOLDER
    assert not vm.write(PointsLost(numbers=(1,)))
    assert not vm.write(CopiesPlanned(fence=vm.fence, holders=(node_id(OTHER), node_id(STRANGER), "rubbish")))
    assert vm.backups.holders == (node_id(OTHER),)
    assert not vm.write(PointsHeld(numbers=(1, 99)), author=OTHER)
    assert vm.backups.points[0].holders == (node_id(HOLDER), node_id(OTHER))
    assert not vm.write(PointsLost(numbers=(1,)), author=HOLDER)
    assert vm.backups.points[0].holders == (node_id(OTHER),)


def test_holders_choose_their_successors_only_without_a_runner(vm: CopiedVm) -> None:
    chosen = HoldersChosen(holders=(node_id(OTHER),))
    assert "runner" in vm.write(chosen, author=HOLDER)
    assert not vm.submit(VmDeleted())
    assert vm.write(chosen, author=OTHER) == rules.NOT_A_HOLDER
    assert not vm.write(chosen, author=HOLDER)
    assert vm.backups.holders == chosen.holders


def test_flood_of_boxes_removes_none_and_blocks_nobody_else(vm: CopiedVm) -> None:
    floods = [vm.write(KeysSealed(sealed_keys=(box(bytes([n]) * 2048),))) for n in range(20)]
    assert floods[0] == ""
    assert floods[-1] == rules.KEYS_FULL
    assert "only the owner" in vm.write(KeysSealed(sealed_keys=(), replaces=(box_id(box()),)))
    assert vm.write(KeysSealed(sealed_keys=(box(b"stranger"),)), author=OTHER) == rules.NOT_A_HOLDER
    assert not vm.write(KeysSealed(sealed_keys=(box(b"holder"),)), author=HOLDER)
    assert not vm.write(CopiesPlanned(fence=vm.fence, holders=(), sealed_keys=(box(),)))
    assert vm.backups.sealed_keys.count(box()) == 1


def test_owner_replaces_only_the_boxes_that_it_has_seen(vm: CopiedVm) -> None:
    seen = tuple(map(box_id, vm.backups.sealed_keys))
    assert not vm.write(KeysSealed(sealed_keys=(box(b"rotated"),)))
    assert "signing key" in vm.submit(KeysSealed(sealed_keys=(), replaces=seen))
    assert not vm.submit(KeysSealed(sealed_keys=(box(b"merged"),), replaces=seen))
    assert (vm.backups.sealed_keys, vm.backups.sealed_by) == ((box(b"rotated"), box(b"merged")), (node_id(RUNNER), ""))


def test_holder_seals_to_a_rotated_key_and_the_old_box_stays(vm: CopiedVm) -> None:
    assert not vm.submit(AccountKeyRotated(new_key=USERS[1]), object_id=ADA)
    assert not vm.write(KeysSealed(sealed_keys=(box(user=1),)), author=HOLDER)
    assert vm.backups.sealed_keys == (box(), box(user=1))


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize(
    "event",
    [
        PointNamed(number=1, name="mine"),
        PointRemoved(number=1),
        BackupSetRemoved(),
        KeysSealed(sealed_keys=(box(b"other"),)),
        VmCopiesSet(policy=CopyPolicy(keep_deleted_s=0)),
    ],
)
def test_not_even_a_manager_changes_the_owners_backups(vm: CopiedVm, event: Any, is_deleted: bool) -> None:
    assert not vm.record()
    assert not vm.submit(GrantGiven(account=BOB, level=Role.MANAGER))
    if is_deleted:
        assert not vm.submit(VmDeleted(), user=1)
    before = vm.backups
    assert vm.submit(event, user=1)
    assert vm.backups == before


def test_names_are_unique_and_limited(vm: CopiedVm) -> None:
    for number in range(1, rules.NAMED_COUNT_MAX + 1):
        assert not vm.submit(PointNamed(number=number, name=f"p{number}"))
        assert not vm.record()
    last = vm.numbers[-1]
    assert "already named" in vm.submit(PointNamed(number=last, name="p1"))
    assert "at most 16" in vm.submit(PointNamed(number=last, name="more"))
    assert vm.submit(PointNamed(number=1, name="No Label"))
    assert not vm.submit(PointNamed(number=1, name=""))
    assert not vm.submit(PointNamed(number=last, name="p1"))


def test_head_goes_only_with_all_points_and_numbers_are_not_reused(vm: CopiedVm) -> None:
    assert not vm.record()
    assert "would restart" in vm.submit(PointRemoved(number=2))
    assert not vm.submit(PointRemoved(number=1))
    assert not vm.submit(BackupSetRemoved())
    assert (vm.numbers, vm.backups.head) == ([], None)
    assert not vm.record()
    assert vm.numbers == [3]


def test_recovery_sets_or_clears_the_head_and_keeps_the_later_points(vm: CopiedVm) -> None:
    assert not vm.record()
    assert "no backup point" in vm.submit(VmRecoveredFromPoint(point=PointRef(vm.vm_id, 9)))
    old = vm.fence
    assert not vm.submit(VmRecoveredFromPoint(node_id=node_id(OTHER), point=PointRef(vm.vm_id, 1)))
    assert vm.record(fence=old) == rules.NOT_THE_RUNNER
    assert (vm.numbers, vm.backups.head) == ([1, 2], PointRef(vm.vm_id, 1))
    assert vm.write(CLAIM)
    assert not vm.write(CLAIM, author=OTHER)
    assert not vm.submit(VmRecovered())
    assert (vm.numbers, vm.backups.head) == ([1, 2], None)


def test_vm_from_a_point_keeps_that_point_until_it_has_its_own(vm: CopiedVm) -> None:
    source = PointRef(vm.vm_id, 1)
    copy = CopiedVm(vm.chain, name="copy", from_point=source)
    assert copy.backups.head == source
    assert "another vm" in vm.submit(BackupSetRemoved())
    assert not vm.submit(VmCopiesSet(policy=CopyPolicy(keep_deleted_s=0)))
    assert not vm.submit(VmDeleted())
    vm.wait(60)
    assert vm.numbers == [1]
    assert not copy.record()
    vm.wait(60)
    assert vm.state.backups.is_removed(vm.vm_id)


def test_point_goes_only_to_vms_of_its_owner_within_its_restriction() -> None:
    named = (node_id(RUNNER), node_id(HOLDER))
    vm = CopiedVm(only_on=named)
    assert not vm.record()
    point, free = PointRef(vm.vm_id, 1), CopiedVm(vm.chain, name="free")
    assert "restricted" in CopiedVm(vm.chain, name="a", from_point=point).created
    assert "restricted" in free.submit(VmRecoveredFromPoint(point=point))
    narrow = CopiedVm(vm.chain, name="b", from_point=point, only_on=named[:1])
    assert not narrow.created
    assert not narrow.submit(GrantGiven(account=BOB, level=Role.MANAGER))
    assert "only the owner" in narrow.submit(VmRecoveredFromPoint(point=point), user=1)
    assert not vm.submit(OwnershipTransferred(to=BOB))
    assert not vm.submit(OwnershipTransferred(to=BOB), user=1)
    assert "no backup point" in CopiedVm(vm.chain, name="c", from_point=point, only_on=named).created


def test_set_follows_its_vm_and_its_charge_follows_the_owner(vm: CopiedVm) -> None:
    only_on, policy = (node_id(RUNNER),), CopyPolicy(count=2)
    for event in (
        VmRenamed(name="db"),
        VmRestricted(only_on=only_on),
        VmCopiesSet(policy=policy),
        OwnershipTransferred(to=BOB),
    ):
        assert not vm.submit(event)
    used = vm.state.quotas.used(ADA)
    assert not vm.submit(OwnershipTransferred(to=BOB), user=1)
    assert (vm.backups.name, vm.backups.only_on, vm.backups.policy, vm.backups.owner) == ("db", only_on, policy, BOB)
    assert (vm.state.quotas.used(ADA), vm.state.quotas.used(BOB)) == ((0, 0), used)


def test_full_quota_stops_new_points_but_not_repairs_or_deletion(vm: CopiedVm) -> None:
    assert not vm.write(CopiesPlanned(fence=vm.fence, holders=(node_id(OTHER),)))
    vm.state.quotas.set(ADA, 1, SIZE_BYTES_MAX)
    assert "quota" in vm.record()
    assert not vm.write(PointsHeld(numbers=(1,)), author=OTHER)
    assert not vm.submit(VmDeleted())
    assert vm.numbers == [1]


def test_charge_covers_the_stored_size(vm: CopiedVm) -> None:
    for _ in range(30):
        assert not vm.record(after_ms=1_800_000, size_bytes=1 << 60)
    assert len(encode(vm.backups)) <= sets.charge_of(vm.backups)


def test_set_outlives_its_vm_for_the_stated_time_and_named_points_for_longer(vm: CopiedVm) -> None:
    assert not vm.record()
    assert not vm.submit(PointNamed(number=1, name="kept"))
    assert not vm.submit(VmDeleted())
    assert not vm.write(VmGone(trace_id="", name="web"))
    assert vm.state.final_cell(RecordKind.VM, vm.vm_id) is None
    vm.wait(7 * DAY_S - 1)
    assert vm.numbers == [1, 2]
    vm.wait(1)
    assert (vm.numbers, vm.backups.head, vm.state.backups.is_removed(vm.vm_id)) == ([1], None, False)
    assert not vm.submit(PointRemoved(number=1))
    assert (vm.state.backups.is_removed(vm.vm_id), vm.state.quotas.used(ADA)) == (True, (0, 0))


def test_a_point_outlasts_its_retention_and_its_vm_while_a_node_restores_from_it() -> None:
    vm = CopiedVm(copies=CopyPolicy(keep_deleted_s=0))
    vm.state.features.record("0.4.0")
    assert not any(vm.record() for _ in range(2))
    assert "has no disk" in vm.write(PointsNeeded(numbers=(2,)), author=OTHER)
    assert not vm.write(PointsNeeded(numbers=(2, 3)))
    assert not any(vm.record() for _ in range(5))
    assert vm.numbers == [1, 2, 5, 6, 7]
    assert "still restoring" in vm.submit(PointRemoved(number=2))
    assert not vm.submit(VmDeleted())
    vm.wait(1)
    assert vm.numbers == [2]
    assert not vm.write(PointsNeeded(numbers=()))
    assert b"needed" not in encode(vm.backups)
    vm.wait(1)
    assert vm.state.backups.is_removed(vm.vm_id)


@pytest.mark.parametrize("needed", [(), (1,)])
def test_a_clones_point_is_discarded_unless_the_original_is_being_restored_from_it(needed: tuple[int, ...]) -> None:
    vm = CopiedVm(copies=CopyPolicy(count=0))
    vm.state.features.record("0.4.0")
    assert not vm.record(RUNNER)
    assert not vm.write(PointsNeeded(numbers=needed))
    vm.state.copy_rules.discard(PointRef(vm.vm_id, 1))
    assert vm.numbers == list(needed)


def test_only_the_newest_removals_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sets, "REMOVED_COUNT_MAX", 2)
    vms = [CopiedVm()]
    vms += [CopiedVm(vms[0].chain, name=name) for name in "ab"]
    assert not any(vm.submit(VmDeleted()) for vm in vms)
    vms[0].wait(1)
    assert [vm.state.backups.is_removed(vm.vm_id) for vm in vms] == [False, True, True]


def test_import_cannot_take_another_id_and_stays_until_it_is_removed(vm: CopiedVm) -> None:
    def imported(set_id: str, holder: int) -> str:
        receipt = receipt_of(holder, set_id, ROOT)
        event = BackupImported(
            name="old", sealed_keys=(box(),), root=ROOT, taken_ms=1, size_bytes=1, image=REQUEST.image, receipt=receipt
        )
        return vm.submit(event, object_id=set_id)

    assert "derived" in imported(vm.vm_id, HOLDER)
    assert "derived" in imported(import_set_id(BOB, ROOT), HOLDER)
    vm.vm_id = import_set_id(ADA, ROOT)
    assert "receipt" in imported(vm.vm_id, STRANGER)
    assert not imported(vm.vm_id, HOLDER)
    assert not imported(vm.vm_id, OTHER)
    vm.wait(400 * DAY_S)
    assert [point.holders for point in vm.backups.points] == [(node_id(HOLDER), node_id(OTHER))]
    assert not vm.submit(BackupSetRemoved())
    assert not imported(vm.vm_id, OTHER)
    assert not vm.state.backups.is_removed(vm.vm_id)


@pytest.mark.parametrize(("before", "after"), [(None, CopyPolicy()), (CopyPolicy(count=0), CopyPolicy(count=0))])
def test_first_volume_turns_copies_on_unless_the_owner_chose(before: CopyPolicy | None, after: CopyPolicy) -> None:
    vm = CopiedVm(copies=before)
    assert not vm.submit(VolumeAdded(volume=DATA))
    assert vm.spec.copies == vm.backups.policy == after


def test_volume_that_is_added_again_is_marked_as_a_new_one() -> None:
    vm = CopiedVm(volumes=(DATA,))
    assert vm.backups.volumes_added == {"data": 0}
    assert not vm.submit(VolumeRemoved(name="data"))
    assert not vm.submit(VolumeAdded(volume=DATA))
    assert vm.backups.volumes_added == {"data": vm.spec.revision} != {"data": 0}


def test_report_leaves_the_phase_and_its_reason_alone(vm: CopiedVm) -> None:
    status = CopyStatus(problem="n2 has no space")
    assert not vm.write(VmFailed(trace_id="", generation=3, reason="it crashed"))
    assert not vm.write(CopyReported(status=status))
    assert vm.write(CopyReported(status=CopyStatus()), author=OTHER)
    cell = vm.state.final_cell(RecordKind.VM, vm.vm_id)
    assert cell is not None
    fields = cell.fields[node_id(RUNNER)].read()
    assert (fields["phase"], fields["reason"], fields["generation"]) == ("failed", "it crashed", 3)
    assert msgspec.convert(fields["copy"], CopyStatus) == status


def test_snapshot_restores_sets_references_and_removals(vm: CopiedVm) -> None:
    CopiedVm(vm.chain, name="copy", from_point=PointRef(vm.vm_id, 1))
    gone = CopiedVm(vm.chain, name="gone")
    assert not gone.submit(VmDeleted())
    loaded = Chain()
    items = vm.chain.items()
    loaded.tree.update(items)
    loaded.state.load_items((*item, value) for item, value in items.items())
    assert loaded.state.backups.all() == vm.state.backups.all()
    assert loaded.state.backups.borrowed(vm.backups) == {1}
    assert loaded.state.backups.is_removed(gone.vm_id)
    assert loaded.state.quotas.used(ADA) == vm.state.quotas.used(ADA)
