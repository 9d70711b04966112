"""The rules of named volumes in the final order."""

from unittest.mock import ANY

import msgspec
import pytest

from formation.core.event import (
    BackupSetRemoved,
    ClaimTransferred,
    GrantGiven,
    OwnershipTransferred,
    PointNamed,
    PointRemoved,
    VmClaimed,
    VmDeleted,
    VmRecovered,
    VmRestricted,
    VmSubmitted,
    VolumeRemoved,
)
from formation.core.event.volumes import (
    VolumeAttached,
    VolumeCreated,
    VolumeDeleted,
    VolumeDetached,
    VolumeKept,
    VolumePurged,
    VolumeRecovered,
    VolumeReleased,
    VolumeResized,
    VolumeTaken,
)
from formation.core.grants import Role
from formation.core.ids import account_id_of
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.scaling import Scaling
from formation.core.spec import VolumeSpec
from formation.state.machine.volumes.records import Volumes
from tests.unit.state.machine.copied_vm import HOLDER, RUNNER, CopiedVm
from tests.unit.state.machine.test_apply import REQUEST
from tests.unit.state.replicas import USERS, node_id

OWNER, STRANGER = map(account_id_of, USERS[:2])
DATA = VolumeSpec(name="data", size_gib=2, path="/data")
CLAIM = VmClaimed(why="it fits", ttl_ms=60_000)


class Vms(CopiedVm):
    """Starts with one placed VM, whose volume `data` is named. `vm_id` is the VM that was requested last."""

    def __init__(self, **changes):
        super().__init__(volumes=(DATA,), **changes)
        assert not self.submit(VolumeKept(name="data"))
        self.volume_id = self.volume.volume_id

    @property
    def volume(self):
        return self.state.volumes.named(OWNER, "data")

    def request(self, *, user=0, **changes):
        fields = msgspec.structs.asdict(REQUEST) | {"name": "next", "volumes": (DATA,), "named_volumes": ("data",)}
        event, self.vm_id = VmSubmitted(**fields | changes), ""
        return self.submit(event, user=user)

    def release(self, *, author=RUNNER, written_ms=1):
        event = VolumeReleased(volume_id=self.volume_id, disk_id=self.volume.disk_id, used_mib=5, written_ms=written_ms)
        return self.write(event, author=author, object_id=OWNER)

    def take(self, *, author=RUNNER):
        return self.write(VolumeTaken(volume_id=self.volume_id, disk_id=self.volume.disk_id, taken_ms=1), author=author)


@pytest.fixture
def detached():
    vms = Vms()
    assert not vms.submit(VmDeleted())
    assert not vms.release()
    return vms


def test_a_cluster_without_named_volumes_has_no_such_items_or_fields():
    vm = CopiedVm(volumes=(DATA,))
    assert not vm.submit(VolumeRemoved(name="data"))
    assert not vm.submit(VmDeleted())
    vm.wait(1)
    assert "volume" not in {section for section, _ in vm.state.take_dirty()}


def test_only_the_first_of_two_vms_gets_the_volume(detached):
    assert not detached.request()
    first = detached.vm_id
    assert detached.request(name="other") == "volume data is attached to next"
    assert (detached.volume.vm_id, detached.state.accounts.owner_of(detached.vm_id)) == (first, "")


def test_only_the_node_with_the_data_gets_the_next_vm_and_only_after_the_release():
    vms = Vms()
    assert not vms.submit(VmDeleted())
    assert not vms.request()
    assert "has not released" in vms.write(CLAIM)
    assert "owes no such release" in vms.release(author=HOLDER)
    assert not vms.release()
    assert "volume data is on" in vms.write(CLAIM, author=HOLDER)
    assert not vms.write(CLAIM)
    move = ClaimTransferred(to=node_id(HOLDER))
    assert "volume data is on" in vms.write(move)
    assert "volume data is on" in vms.submit(VmRecovered(node_id=node_id(HOLDER)))
    assert "not the holder" in vms.take(author=HOLDER)
    assert not vms.take()
    assert not vms.write(move)
    assert not vms.submit(VolumeDetached(name="data"))
    assert (vms.volume.node_id, vms.spec.volumes, vms.spec.named_volumes) == (node_id(HOLDER), (), ())
    assert "has not released" in vms.write(ClaimTransferred(to=node_id(RUNNER)), author=HOLDER)


def test_an_attached_volume_cannot_be_deleted_or_given_away():
    vms = Vms()
    assert "is attached" in vms.submit(VolumeDeleted(volume_id=vms.volume_id), object_id=OWNER)
    assert "named volume" in vms.submit(VolumeRemoved(name="data"))
    assert "stays with its owner" in vms.submit(OwnershipTransferred(to=STRANGER))


def test_another_account_cannot_use_a_volume(detached):
    assert "no volume named" in detached.request(user=1)
    for object_id in (OWNER, STRANGER):
        assert detached.submit(VolumeDeleted(volume_id=detached.volume_id), user=1, object_id=object_id)
    assert not detached.request(volumes=(), named_volumes=())
    assert not detached.submit(GrantGiven(account=STRANGER, level=Role.MANAGER))
    assert detached.submit(VolumeAttached(volume=DATA), user=1)
    assert not detached.submit(VolumeAttached(volume=DATA))
    assert (detached.spec.failover_s, detached.spec.copies) == (0, CopyPolicy())


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"volumes": (VolumeSpec(name="data", size_gib=1, path="/data"),)}, "do not shrink"),
        ({"volumes": ()}, "not in volumes"),
        ({"named_volumes": ("data", "data")}, "repeated"),
        ({"replica": 1, "scaling": Scaling(service="web", replicas_min=1, replicas_max=1)}, "a replica cannot"),
        ({"only_on": (node_id(HOLDER),)}, "may not run"),
    ],
)
def test_a_request_that_cannot_have_the_volume_is_void(detached, changes, why):
    assert why in detached.request(**changes)
    assert detached.volume.vm_id == ""


def test_volumes_on_two_nodes_cannot_go_to_one_vm(detached):
    logs = VolumeSpec(name="logs", size_gib=1, path="/logs")
    assert not detached.request(volumes=(logs,), named_volumes=())
    assert not detached.write(CLAIM, author=HOLDER)
    assert not detached.submit(VolumeKept(name="logs"))
    assert not detached.submit(VmDeleted())
    assert "but volume logs is on" in detached.request(volumes=(DATA, logs), named_volumes=("data", "logs"))


def test_the_restriction_of_the_last_vm_binds_the_next():
    vms, only_on = Vms(), (node_id(RUNNER),)
    assert not vms.submit(VmRestricted(only_on=only_on))
    assert not vms.submit(VmDeleted())
    assert "restricted VM" in vms.request()
    assert not vms.request(only_on=only_on)


def test_a_volume_that_leaves_its_vm_during_a_recovery_is_not_silently_empty():
    vms = Vms()
    assert not vms.submit(VmRecovered())
    assert not vms.submit(VmDeleted())
    assert "no node has the data" in vms.request()
    assert "has no copy" in vms.submit(VolumeRecovered(volume_id=vms.volume_id, node_id=node_id(HOLDER)), object_id=OWNER)
    assert not vms.submit(VolumeRecovered(volume_id=vms.volume_id), object_id=OWNER)
    assert not vms.request()


def test_a_volume_that_was_never_written_is_bound_to_no_node():
    vms = Vms()
    assert not vms.submit(VmDeleted())
    assert not vms.release(written_ms=0)
    assert not vms.request()
    assert not vms.write(CLAIM, author=HOLDER)


def test_the_last_point_with_a_volume_lasts_as_long_as_the_volume():
    vms = Vms(copies=CopyPolicy(hourly=0, daily=0, keep_deleted_s=0))
    assert not vms.record(disks=("root", "data"))
    assert not vms.submit(VolumeDetached(name="data"))
    assert not vms.release()
    for _ in range(10):
        assert not vms.record(disks=("root",), after_ms=600_000)
    assert not vms.submit(VmDeleted())
    vms.wait(3600)
    assert vms.numbers == [vms.volume.point.number] == [1]
    assert "a volume would start from point 1" in vms.submit(BackupSetRemoved())
    assert not vms.submit(VolumeDeleted(volume_id=vms.volume_id), object_id=OWNER)
    vms.wait(1)
    assert vms.state.backups.get(vms.vm_id) is None


def test_a_volume_that_returns_to_its_vm_keeps_its_point_until_a_newer_one_has_it():
    vms = Vms(copies=CopyPolicy(hourly=0, daily=0))
    assert not vms.record(disks=("root", "data"))
    assert not vms.submit(VolumeDetached(name="data"))
    assert not vms.release()
    assert not vms.record(disks=("root",), after_ms=600_000)
    assert not vms.submit(VolumeAttached(volume=DATA))
    for _ in range(10):
        assert not vms.record(disks=("root",), after_ms=600_000)
    assert vms.volume.point.number == vms.numbers[0] == 1
    assert not vms.take()
    for _ in range(2):
        assert not vms.record(disks=("root", "data"), after_ms=600_000)
    assert 1 not in vms.numbers


def test_a_second_name_for_the_newest_point_is_a_point_of_its_own():
    vms = Vms()
    assert not vms.record(disks=("root", "data"))
    for name in ("monday", "tuesday"):
        assert not vms.submit(PointNamed(number=1, name=name))
    first, second = vms.backups.points
    assert (first.name, second) == ("monday", msgspec.structs.replace(first, number=2, name="tuesday", recorded_ms=ANY))
    assert not vms.submit(PointRemoved(number=1))
    assert vms.volume.point == vms.backups.head == PointRef(vms.vm_id, 2)


def test_a_kept_volume_refers_to_the_point_that_already_has_it():
    vm = CopiedVm(volumes=(DATA,), copies=CopyPolicy(keep_deleted_s=0))
    assert not vm.record(disks=("root", "data"))
    assert not vm.submit(VolumeKept(name="data"))
    assert not vm.submit(VmDeleted())
    assert vm.numbers == [1]


def test_a_removed_volume_is_charged_until_its_own_node_has_deleted_the_file(detached):
    purged = VolumePurged(volume_id=detached.volume_id)
    assert "not removed" in detached.write(purged, object_id=OWNER)
    assert "do not shrink" in detached.submit(VolumeResized(volume_id=detached.volume_id, size_gib=1), object_id=OWNER)
    assert "already exists" in detached.submit(VolumeCreated(name="data", size_gib=1), object_id=OWNER)
    assert not detached.submit(VolumeDeleted(volume_id=detached.volume_id), object_id=OWNER)
    assert "not on this node" in detached.write(purged, author=HOLDER, object_id=OWNER)
    assert detached.state.quotas.used(OWNER)[0] == 1
    assert not detached.write(purged, object_id=OWNER)
    assert (detached.state.quotas.used(OWNER)[0], detached.state.volumes.records) == (0, {})


def test_a_record_survives_a_snapshot():
    vms = Vms()
    assert not vms.record(disks=("root", "data"))
    assert not vms.submit(VolumeDetached(name="data"))
    items = [(*item, raw) for item, raw in vms.state.take_dirty().items() if item[0] == Volumes.name]
    loaded = CopiedVm().state
    loaded.load_items(items)
    assert loaded.volumes.of_vm(vms.vm_id) == tuple(loaded.volumes.of_set(vms.vm_id)) == (vms.volume,)
