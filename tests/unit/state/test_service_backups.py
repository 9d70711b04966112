"""The replicated rules for the backups of containers."""

import pytest
from msgspec.structs import replace

from formation.core.codec import sha256
from formation.core.event import (
    BackupSetRemoved,
    CopiesPlanned,
    DiskReturned,
    PointNamed,
    PointRecorded,
    PointRemoved,
    SnapshotRemoved,
    SnapshotSaved,
    SnapshotWished,
    VmCopiesSet,
    VmDeleted,
    VmDesired,
    VmRecoveredFromPoint,
)
from formation.core.event.volumes import VolumeAttached, VolumeCreated, VolumeDetached, VolumeTaken
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.spec import Desired, VolumeSpec
from formation.core.spec.legacy import from_older_form, to_older_form
from tests.unit.state.machine.copied_vm import HOLDER, box, receipt_of
from tests.unit.state.machine.test_apply import REQUEST
from tests.unit.state.replicas import node_id, verify
from tests.unit.state.test_containers import OWNER, Shop

NEW_IMAGE = "sha256:" + "7" * 64


class CopiedShop(Shop):
    """Each service has a volume of its own, and both mount a third. There are two points."""

    def __init__(self):
        super().__init__()
        self.state.copy_rules.verify = verify
        for name, users in {"data": [self.db], "files": [self.web], "both": [self.db, self.web]}.items():
            self.add_volume(name, users)
        self.fence = self[self.vm].placement.fence
        assert not self.write(CopiesPlanned(fence=self.fence, holders=(node_id(HOLDER),), sealed_keys=(box(),)), self.vm)
        self.record()
        self.record()

    def add_volume(self, name, users):
        assert not self.submit(VolumeCreated(name=name, size_gib=1), OWNER)
        for vm_id in users:
            assert not self.submit(VolumeAttached(volume=VolumeSpec(name=name, size_gib=1, path=f"/{name}")), vm_id)
        assert not self.write(VolumeTaken(volume_id=self.view.volume(OWNER, name).volume_id, disk_id="", taken_ms=1), self.vm)

    def record(self):
        root = sha256(b"%d" % self.state.height)
        fields = {"fence": self.fence, "root": root, "taken_ms": self.state.time_ms, "size_bytes": 1, "image": REQUEST.image}
        event = PointRecorded(receipts=(receipt_of(HOLDER, self.vm, root),), **fields)
        assert not self.write(event.with_disks(tuple(self[self.vm].spec.disk_sizes_gib)), self.vm)

    def take_snapshot(self, vm_id):
        assert not self.submit(SnapshotWished(name="one"), vm_id)
        assert not self.write(SnapshotSaved(revision=self[vm_id].spec.revision, number=2), vm_id)

    def restore(self, vm_id, number, *, node=0, user=0, **fields):
        return self.submit(
            VmRecoveredFromPoint(node_id=node_id(node), point=PointRef(vm_id, number), **fields), vm_id, user=user
        )

    @property
    def backups(self):
        return self.view.backup_set(self.vm)

    @property
    def returning(self):
        return {each.name: each.point for each in self.view.volumes() if not each.taken_ms}


@pytest.fixture
def shop():
    return CopiedShop()


def test_a_point_keeps_the_images_of_its_containers(shop):
    assert not shop.redefine(shop.db, image=NEW_IMAGE)
    shop.record()
    assert [NEW_IMAGE in shop.backups.images_of(each) for each in shop.backups.points] == [False, False, True]
    assert len(shop.backups.containers) == 3


def test_a_deleted_container_is_in_the_points_that_have_its_volumes(shop):
    assert not shop.submit(VmDeleted(keeps_volumes=True), shop.db)
    shop.record()
    assert not shop.submit(VolumeDetached(name="data"), shop.vm)
    shop.record()
    assert not shop.submit(VmDeleted(), shop.vm)
    service = shop.view.service_backups(shop.db)
    assert (service.name, service.in_point(3).volumes, service.in_point(4)) == ("shop-db", ("both", "data"), None)


def test_services_have_their_own_names_and_cannot_remove_each_others_points(shop):
    for vm_id in (shop.db, shop.web):
        assert not shop.submit(PointNamed(number=2, name="nightly"), vm_id)
    assert [each.name for each in shop.backups.points] == ["", "shop-db/nightly", "shop-web/nightly"]
    assert shop.view.service_backups(shop.web).in_point(3)
    assert "a backup of shop-db" in shop.submit(PointRemoved(number=2), shop.web)
    assert not shop.submit(BackupSetRemoved(), shop.web)
    assert [each.name for each in shop.backups.points] == ["", "shop-db/nightly", ""]
    assert {each.name for each in shop.backups.containers} == {"shop-db"}
    assert "another account" in shop.submit(PointNamed(number=1, name="mine"), shop.db, user=1)
    assert not shop.submit(PointRemoved(number=2), shop.db)


def test_an_older_client_restores_only_what_no_other_service_mounts(shop):
    placement, web = shop[shop.vm].placement, shop[shop.web].spec
    returning = {"data": PointRef(shop.vm, 1)}
    assert shop.restore(shop.db, 1, user=1)
    assert not shop.restore(shop.db, 1)
    assert (shop.returning, shop[shop.vm].placement, shop[shop.web].spec) == (returning, placement, web)
    for _ in range(4):
        shop.record()
    assert shop.returning == returning


def test_a_restore_lists_only_volumes_that_its_container_mounts(shop):
    assert "no volume 'files'" in shop.restore(shop.db, 1, only_volumes=("files",))
    assert not shop.restore(shop.db, 1, only_volumes=())
    assert (shop.returning, shop[shop.vm].placement.fence) == ({}, shop.fence)
    assert "present node" in shop.restore(shop.db, 1, only_volumes=("data",), node=1)
    assert not shop.restore(shop.db, 1, only_volumes=("both", "data"))
    assert shop.returning.keys() == {"both", "data"}


def test_a_container_takes_its_app_vm_to_another_node_only_with_the_newest_copy(shop):
    assert "would also restore" in shop.restore(shop.db, 1, node=1)
    assert not shop.restore(shop.db, 2, node=1)
    assert (shop[shop.web].placement, shop.backups.head) == (None, PointRef(shop.vm, 2))


def test_a_snapshot_keeps_its_point_and_cannot_be_given_another(shop):
    assert not shop.submit(SnapshotWished(name="one"), shop.db)
    revision = shop[shop.db].spec.revision
    assert not shop.write(SnapshotSaved(revision=revision, number=2), shop.db)
    assert "does not wait" in shop.write(SnapshotSaved(revision=revision, number=1), shop.db)
    assert not shop.redefine(shop.db, image=NEW_IMAGE)
    for _ in range(5):
        shop.record()
    assert "snapshot" in shop.submit(PointRemoved(number=2), shop.vm)
    assert not shop.submit(SnapshotRemoved(name="one"), shop.db)
    shop.record()
    assert shop.backups.point(2) is None


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_a_delayed_restore_of_a_snapshot_loses_to_a_later_request(shop, is_overtaken):
    shop.take_snapshot(shop.db)
    restore = shop.signed(VmDesired(desired=Desired.RUNNING, generation=9, boot_generation=9, restore="one"), shop.db)
    shop.chain.height(after_ms=100)
    if is_overtaken:
        assert not shop.submit(VmDesired(desired=Desired.STOPPED, generation=9), shop.db)
    assert shop.chain.height(restore) == [""]
    assert bool(shop.returning) is not is_overtaken


def test_an_app_vm_keeps_as_much_as_any_service_asks_for(shop):
    def keep(vm_id, daily):
        assert not shop.submit(VmCopiesSet(policy=CopyPolicy(daily=daily)), vm_id)
        return shop.backups.policy.daily

    assert [keep(shop.vm, 7), keep(shop.db, 2), keep(shop.web, 3), keep(shop.db, 30), keep(shop.db, 1)] == [7, 7, 3, 30, 3]
    assert shop.view.own_copy_policy(shop[shop.db]).daily == 1
    assert [keep(shop.vm, 5), keep(shop.web, 1)] == [5, 5]


def test_backups_of_several_services_at_once_all_get_their_names(shop):
    for vm_id in (shop.db, shop.web, shop.vm):
        assert not shop.submit(PointNamed(number=2, name="nightly"), vm_id)
        assert not shop.submit(PointNamed(number=2, name="app-backup-1"), vm_id)
    assert [each.name for each in shop.backups.points[1:]] == ["shop-db/nightly", "app-backup-1", "shop-web/nightly", "nightly"]


def test_the_layout_outlives_the_labels_that_an_older_restore_drops(shop):
    for spec in (shop[shop.vm].spec, shop[shop.db].spec):
        restored = from_older_form(replace(to_older_form(spec), require={}))
        assert replace(restored, runs_in_id=spec.runs_in_id) == spec


@pytest.mark.parametrize("is_point", [False, True])
def test_a_snapshot_leaves_shared_volumes_alone(shop, is_point):
    shop.take_snapshot(shop.db)
    restore = VmDesired(desired=Desired.RUNNING, generation=9, boot_generation=9, restore="one")
    assert not (shop.restore(shop.db, 2) if is_point else shop.submit(restore, shop.db))
    assert shop.returning.keys() == {"data"}


def test_a_point_is_kept_until_the_root_has_returned_from_it(shop):
    assert not shop.restore(shop.db, 1, only_volumes=())
    assert not shop.write(DiskReturned(name="root", point=PointRef(shop.vm, 2)), shop.db)
    assert "would start from" in shop.submit(PointRemoved(number=1), shop.vm)
    assert not shop.write(DiskReturned(name="root", point=PointRef(shop.vm, 1)), shop.db)
    assert not shop.submit(PointRemoved(number=1), shop.vm)


def test_the_points_go_with_the_last_service_that_has_them(shop):
    shop.take_snapshot(shop.db)
    for vm_id in (shop.db, shop.web):
        assert not shop.submit(BackupSetRemoved(), vm_id)
    assert [each.number for each in shop.backups.points] == [2]
    assert not shop.restore(shop.db, 2)
