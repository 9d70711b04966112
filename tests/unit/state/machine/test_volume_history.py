"""The points of a named volume keep their retention when its VM is replaced."""

import pytest

from formation.core.codec import decode, encode
from formation.core.event import CopiesPlanned, VmDeleted, VmRecoveredFromPoint
from formation.core.event.volumes import VolumeDeleted, VolumeDetached
from formation.core.model.copies import CopyPolicy, PointRef
from formation.state.machine.copies.retention import DAY_MS
from formation.state.machine.time_steps import GAP_MS_MAX
from tests.unit.state.machine.copied_vm import CLAIM, DAY_S, HOLDER, box
from tests.unit.state.machine.test_volumes import OWNER, Vms
from tests.unit.state.replicas import node_id

pytestmark = pytest.mark.slow
POLICY = CopyPolicy(hourly=2, daily=10, keep_deleted_s=DAY_S)


class Service(Vms):
    def __init__(self, level="0.4.0", policy=POLICY):
        super().__init__(name="db", copies=policy)
        self.state.features.record(level)

    def rest(self, day_count):
        """A longer gap between two heights would count as a step of the clock."""
        for _ in range(day_count * DAY_MS // GAP_MS_MAX):
            self.write(CLAIM, after_ms=GAP_MS_MAX)
        self.state.note_checkpoint()

    def work(self, day_count):
        for _ in range(day_count):
            self.rest(1)
            assert not self.record(disks=("root", "data"))

    def down(self):
        assert not self.submit(VmDeleted())
        assert not self.release()

    def up(self, name="db", policy=POLICY):
        assert not self.request(name=name, copies=policy, failover_s=DAY_S)
        assert not self.write(CLAIM)
        assert not self.take()
        assert not self.write(CopiesPlanned(fence=self.fence, holders=(node_id(HOLDER),), sealed_keys=(box(),)))

    @property
    def points(self):
        return [point for each in self.state.backups.all() for point in each.points]

    @property
    def ages(self):
        return sorted((self.state.time_ms - point.recorded_ms) // DAY_MS for point in self.points)


@pytest.mark.parametrize("name", ["db", "renamed"])
def test_earlier_points_last_as_long_as_in_one_vm(name):
    service = Service()
    for day_count in (6, 3, 4, 8):
        service.work(day_count)
        service.down()
        service.up(name)
    service.rest(2)
    # Ten daily points, and the one that was the newest during the idle day before them.
    assert service.ages == list(range(2, 13))
    assert sorted(point.number for point in service.points) == list(range(11, 22))
    service.work(11)
    assert len(service.state.backups.all()) == 1


def test_below_the_feature_level_they_expire_and_nothing_new_is_stored():
    service = Service("0.3.0")
    service.work(6)
    service.down()
    assert b"former_volumes" not in encode(service.backups)
    service.up()
    service.work(3)
    assert (service.ages, service.numbers) == ([0, 1, 2], [1, 2, 3])


def test_they_stay_while_the_app_is_down_and_go_with_the_volume():
    service = Service()
    service.work(5)
    service.down()
    stored = service.backups
    service.state.backups.load(service.vm_id, decode(encode(stored), dict))
    assert service.backups == stored
    service.rest(20)
    assert len(service.points) == 5
    service.up()
    service.work(1)
    service.down()
    assert not service.submit(VolumeDeleted(volume_id=service.volume_id), object_id=OWNER)
    service.wait(60)
    assert len(service.points) == 6
    service.rest(2)
    assert not service.state.backups.all()


@pytest.mark.parametrize(("name", "count"), [("db", 4), ("inspector", 8)])
def test_only_the_service_itself_shortens_its_history(name, count):
    service = Service()
    service.work(6)
    service.down()
    service.up(name, CopyPolicy(hourly=0, daily=3))
    service.work(2)
    service.wait(1)
    assert len(service.points) == count


def test_many_replacements_add_no_history():
    service = Service()
    for _ in range(30):
        assert not service.record(disks=("root", "data"))
        service.down()
        service.up()
    service.rest(2)
    assert sorted(point.number for point in service.points) == [1, 30]


def test_points_from_after_a_detachment_are_not_the_volumes():
    service = Service()
    service.work(3)
    assert not service.submit(VolumeDetached(name="data"))
    assert not service.release()
    service.work(3)
    assert not service.submit(VmDeleted())
    service.rest(2)
    assert service.numbers == [1, 2, 3]


@pytest.mark.parametrize(("level", "expected"), [("0.4.0", (False, 1)), ("0.3.0", (True, 2))])
def test_a_volume_keeps_the_point_chosen_for_its_vm_from_the_feature_level_on(level, expected):
    service = Service(level)
    service.work(2)
    assert not service.submit(VmRecoveredFromPoint(node_id=node_id(HOLDER), point=PointRef(service.vm_id, 1)))
    assert not service.submit(VmDeleted())
    assert (service.volume.is_lost, service.volume.point.number) == expected
