"""The rules of growing disks."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from formation.apps.engine.placement import _candidate
from formation.backup.attachment import Attachment, decode_attachment, encode_attachment
from formation.backup.ext4.space import FileSystemSpace
from formation.core.codec import decode
from formation.core.model.workload.sizing import Sizing
from formation.core.spec import VmSpec, VolumeSpec
from formation.core.units import GIB, MIB
from formation.vmm.disks import growth
from formation.vmm.hypervisor.hardware import DiskSpace

VOLUMES = (VolumeSpec(name="fixed", size_gib=5, path="/a"), VolumeSpec(name="data", size_gib=4, path="/b", is_growing=True))
SPEC = VmSpec(name="db", image="", image_name="", vcpus=1, memory_mib=128, disk_gib=1, is_root_growing=True, volumes=VOLUMES)


def disk(used_gib, *, stored_gib=0, inode_count=0):
    used_bytes = int(used_gib * GIB)
    inside = FileSystemSpace(
        used_bytes=used_bytes, free_bytes=63 * GIB - used_bytes, used_inode_count=inode_count, free_inode_count=1
    )
    return DiskSpace(size_bytes=64 * GIB, stored_bytes=int(stored_gib * GIB), inside=inside)


def test_growing_disks_count_together_by_their_data():
    sizes = {"root": 64, "fixed": 5, "data": 128}
    assert SPEC.resources.disk_gib == growth.charged_gib(SPEC, sizes, {}) == 6
    assert growth.charged_gib(SPEC, sizes, {"root": 100 * MIB, "fixed": GIB, "data": 70 * GIB}) == 75


@pytest.mark.parametrize(
    ("space", "size_gib"),
    [(disk(31), 64), (disk(33), 128), (disk(0, stored_gib=33), 128), (disk(1, inode_count=2_200_000), 128)],
    ids=["half", "fallocate", "written", "inodes"],
)
def test_a_device_grows_long_before_it_is_full(space, size_gib):
    assert growth.device_gib(SPEC, "data", space) == size_gib


@pytest.mark.parametrize(
    ("free_gib", "unheld_gib", "account_gib", "budget"),
    [(500, 50, None, (49, "node")), (30, 50, None, (28, "node")), (500, 50, 4, (7, "account")), (5, 0, -9, (3, "account"))],
    ids=["capacity", "reserve", "limit", "never below what it holds"],
)
def test_the_tightest_limit_sets_the_budget(free_gib, unheld_gib, account_gib, budget):
    account_mib = account_gib and account_gib * 1024
    host_bytes = growth.usable_bytes(free_bytes=free_gib * GIB, total_bytes=1000 * GIB, grown_bytes=2 * GIB)
    capacity = (unheld_gib, 900)
    assert (
        growth.budget_of(
            held_gib=3, stored_bytes=2 * GIB, host_bytes=host_bytes, capacity=capacity, account_free_mib=account_mib
        )
        == budget
    )


@pytest.mark.parametrize(
    ("free_gib", "grown_gib", "total_gib", "reserve_gib"),
    [(500, 0, 1000, 10), (11, 0, 100, 1.1), (2, 9, 100, 1.1), (3, 0, 100, 1), (3, 0, 5, 0.5)],
    ids=["large", "little free", "the same, filled", "minimum", "tiny"],
)
def test_the_reserve_follows_the_usable_space(free_gib, grown_gib, total_gib, reserve_gib):
    usable = growth.usable_bytes(free_bytes=free_gib * GIB, total_bytes=total_gib * GIB, grown_bytes=grown_gib * GIB)
    assert free_gib - usable / GIB == pytest.approx(reserve_gib)


def test_a_point_keeps_new_fields_where_older_versions_ignore_them():
    attachment = Attachment(replace(SPEC, sizing=Sizing()), b"")
    stored = decode(encode_attachment(attachment), dict)["spec"]
    assert not {"sizing", "is_root_growing", "is_growing"} & {*stored, *stored["volumes"][1]}
    assert decode_attachment(encode_attachment(attachment)) == attachment


def test_the_preflight_gains_no_space_from_a_growing_volume():
    session = Mock()
    session.api.ask_placement.return_value = {"nodes": [], "next_why": ""}
    observed = Mock(volumes={"data": Mock(node_id="n0")})
    spec = replace(SPEC, image="sha256:" + "0" * 64, image_name="db", named_volumes=("data",))
    assert _candidate(session, spec, observed, ()).needs[2] == 5


def test_only_a_guest_that_writes_is_told_of_less_space():
    applied = (growth.reserved_bytes(disk(1), room_bytes=40 * GIB), GIB)

    def is_outdated(space, room_gib):
        wanted_bytes = growth.reserved_bytes(space, room_bytes=room_gib * GIB)
        return growth.is_cap_outdated(space, applied=applied, wanted_bytes=wanted_bytes)

    assert [is_outdated(disk(1), room_gib) for room_gib in (1, 42, 60)] == [False, False, True]
    assert [is_outdated(disk(2), room_gib) for room_gib in (1, 39)] == [True, False]


def test_a_disk_does_not_grow_just_before_its_budget_ends():
    assert growth.device_gib(SPEC, "data", disk(33), room_bytes=GIB) == 64
    assert growth.device_gib(SPEC, "data", disk(33), room_bytes=20 * GIB) == 128
