"""A VM's sizing in the final state."""

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.event import VmRedefined, VmResized
from formation.core.model.workload.sizing import Sizing
from formation.core.spec import definition_of
from tests.unit.state.machine.test_apply import wish
from tests.unit.state.machine.test_size_gate import cluster_of

SIZING = Sizing(reserved_cpu_millis=20, reserved_memory_mib=128, is_cpu_unlimited=True, is_memory_unlimited=True)


def redefine(cluster, vm_id, sizing, nonce):
    definition = replace(definition_of(cluster.reads.vm(vm_id).spec), sizing=sizing)
    return cluster.apply(wish(VmRedefined(definition=definition), vm_id, nonce=nonce))[0]


def test_it_is_void_until_all_members_can_decode_it():
    cluster = cluster_of("0.3.0", "0.3.0", "0.3.0", "0.2.0")
    vm_id = cluster.create()
    assert redefine(cluster, vm_id, SIZING, 1).endswith("older: n3")
    assert (redefine(cluster, vm_id, UNSET, 2), cluster.state.features.recorded) == ("", "")
    cluster.advertise(3, "0.3.0")
    assert (redefine(cluster, vm_id, SIZING, 3), cluster.state.features.recorded) == ("", "0.3.0")
    assert cluster.reads.vm(vm_id).spec.sizing == SIZING


def test_a_resize_fixes_what_it_states_and_a_rollback_removes_the_sizing():
    cluster = cluster_of(*["0.3.0"] * 4)
    vm_id = cluster.create()
    assert redefine(cluster, vm_id, SIZING, 1) == ""
    assert cluster.apply(wish(VmResized(memory_mib=1024), vm_id, nonce=2)) == [""]
    spec = cluster.reads.vm(vm_id).spec
    assert (spec.has_cpu_ceiling, spec.has_memory_ceiling, spec.reserved().memory_mib) == (True, False, 1024)
    assert redefine(cluster, vm_id, UNSET, 3) == ""
    spec = cluster.reads.vm(vm_id).spec
    assert (spec.sizing, spec.previous.sizing.is_cpu_unlimited) == (UNSET, True)
