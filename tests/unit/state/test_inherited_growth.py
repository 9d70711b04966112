"""A client of version 0.2.0 cannot request growing disks, but a VM that it starts from some must have them."""

import msgspec
import pytest
from msgspec.structs import replace

from formation.core.codec import encode
from formation.core.event import VmDeleted, VmRequested
from formation.core.model.copies import PointRef
from formation.core.model.workload.sizing import FIXED
from formation.core.spec import VolumeSpec
from tests.unit.state.machine.copied_vm import CopiedVm
from tests.unit.state.machine.test_apply import REQUEST

DATA = VolumeSpec(name="data", size_gib=1, path="/data")
LOGS = VolumeSpec(name="logs", size_gib=2, path="/logs")


def source_at(level):
    vm = CopiedVm(is_planned=False)
    vm.state.features.record(level)
    source = CopiedVm(vm.chain, name="source", is_root_growing=True, volumes=(replace(DATA, is_growing=True), LOGS))
    assert not source.record()
    return source


def restored(source, **changes):
    copy = CopiedVm(source.chain, name="copy", from_point=PointRef(source.vm_id, 1), volumes=(DATA, LOGS), **changes)
    assert not copy.created
    return copy.spec


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_vm_from_a_point_grows_where_its_source_did(is_deleted):
    source = source_at("0.4.0")
    if is_deleted:
        assert not source.submit(VmDeleted())
        assert source.backups.growing_disks == ("root", "data")
    assert restored(source).growing_disks == ("root", "data")


def test_so_does_a_clone():
    vm = source_at("0.4.0")
    fields = {"name": "twin", "source": f"{vm.vm_id}/one", "volumes": (DATA, LOGS)}
    vm.vm_id = ""
    assert not vm.submit(VmRequested(**msgspec.structs.asdict(REQUEST) | fields))
    assert (vm.spec.name, vm.spec.growing_disks) == ("twin", ("root", "data"))


def test_a_later_client_gets_what_it_requests():
    assert restored(source_at("0.4.0"), is_root_growing=True).growing_disks == ("root",)
    assert restored(source_at("0.4.0"), sizing=FIXED).growing_disks == ()


def test_below_the_feature_level_nothing_changes():
    source = source_at("0.3.0")
    assert restored(source).growing_disks == ()
    assert not source.submit(VmDeleted())
    assert b"growing_disks" not in encode(source.backups)
