"""A client of version 0.2.0 cannot request growing disks, but a VM that it starts from some must have them."""

import msgspec
import pytest
from msgspec.structs import replace

from formation.core.event import GrowthInherited, VmRequested
from formation.core.model.copies import PointRef
from formation.core.model.workload.sizing import FIXED
from formation.core.spec import VolumeSpec
from formation.state.machine.copies.rules import NOT_THE_RUNNER
from tests.unit.state.machine.copied_vm import HOLDER, CopiedVm
from tests.unit.state.machine.test_apply import REQUEST

DATA = VolumeSpec(name="data", size_gib=1, path="/data")
LOGS = VolumeSpec(name="logs", size_gib=2, path="/logs")
FOUND = GrowthInherited(disks=("root", "data", "gone"))


def source_at(level):
    vm = CopiedVm(is_planned=False)
    vm.state.features.record(level)
    source = CopiedVm(vm.chain, name="source", is_root_growing=True, volumes=(replace(DATA, is_growing=True), LOGS))
    assert not source.record()
    return source


def restored(source, **changes):
    copy = CopiedVm(source.chain, name="copy", from_point=PointRef(source.vm_id, 1), volumes=(DATA, LOGS), **changes)
    assert not copy.created
    return copy


def cloned(vm):
    fields = {"name": "twin", "source": f"{vm.vm_id}/one", "volumes": (DATA, LOGS)}
    vm.vm_id = ""
    assert not vm.submit(VmRequested(**msgspec.structs.asdict(REQUEST) | fields))
    assert vm.spec.name == "twin"
    return vm.spec


def test_only_the_runner_says_which_disks_of_a_point_grow():
    copy = restored(source_at("0.4.0"))
    assert copy.write(FOUND, author=HOLDER) == NOT_THE_RUNNER
    assert copy.spec.growing_disks == ()
    assert not copy.write(FOUND)
    assert copy.spec.growing_disks == ("root", "data")


def test_a_clone_grows_where_its_source_does():
    assert cloned(source_at("0.4.0")).growing_disks == ("root", "data")


@pytest.mark.parametrize(("changes", "growing"), [({"is_root_growing": True}, ("root",)), ({"sizing": FIXED}, ())])
def test_a_later_client_gets_what_it_requests(changes, growing):
    copy = restored(source_at("0.4.0"), **changes)
    assert "its owner requested" in copy.write(FOUND)
    assert copy.spec.growing_disks == growing


def test_a_vm_that_started_empty_keeps_its_fixed_disks():
    vm = CopiedVm(source_at("0.4.0").chain, name="empty", volumes=(DATA,))
    assert "another VM's point" in vm.write(FOUND)


def test_below_the_feature_level_nothing_changes():
    assert cloned(source_at("0.3.0")).growing_disks == ()
    copy = restored(source_at("0.3.0"))
    assert copy.write(FOUND)
    assert copy.spec.growing_disks == ()
