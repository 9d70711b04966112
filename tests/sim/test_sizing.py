"""VMs that reserve less than they may use, on complete nodes in virtual time."""

import pytest
import trio

from formation.client.vm_request import request_like
from formation.core.errors import ConflictError
from formation.core.event import VmDesired, VmResized
from formation.core.model.sharing import OPEN_POLICY, Limits, SharingPolicy
from formation.core.model.workload.sizing import Sizing
from formation.core.spec import Desired, Restart
from formation.core.units import MIB
from formation.vmm.host.memory import HostMemory
from formation.vmm.hypervisor.hardware import Size
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, eventually, requested

pytestmark = pytest.mark.slow

UNLIMITED = Sizing(reserved_cpu_millis=20, reserved_memory_mib=128, is_cpu_unlimited=True, is_memory_unlimited=True)


async def unsized(nodes, name, **fields):
    return await nodes.submit(request_like(requested(NO_IMAGE, name, memory_mib=512, **fields).spec, sizing=UNLIMITED))


def process_of(nodes, vm_id):
    return nodes.worlds[nodes.holder(vm_id)].processes[vm_id]


async def test_placement_goes_by_reservations_and_measured_use(tmp_path, autojump_clock):
    """The node offers 8 vCPUs and 8 GiB."""
    async with cluster(tmp_path, voters=1) as nodes:
        vm_ids = [await unsized(nodes, f"s{number}") for number in range(20)]
        for vm_id in vm_ids:
            await nodes.settle(vm_id)
        await trio.sleep(2)
        first = process_of(nodes, vm_ids[0])
        assert (first.size, first.priority) == (Size(vcpus=4, memory_mib=4096), (20, False))

        first.memory_bytes = 3000 * MIB
        await trio.sleep(5)
        assert first.priority == (20, True)
        large = await nodes.submit(requested(NO_IMAGE, "large", memory_mib=4096))
        await trio.sleep(10)
        assert "4GiB memory requested" in nodes[0].vm_views.show(nodes.record(large))["reason"]
        first.memory_bytes = 100 * MIB
        await nodes.settle(large)
        assert (process_of(nodes, large).request.has_huge_pages, first.request.has_huge_pages) == (True, False)


async def test_a_host_that_is_low_on_memory_takes_no_new_vm(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        available = {0: 300, 1: 300}
        nodes.host_memory = lambda index: HostMemory(8192, available[index])
        await trio.sleep(5)
        vm_id = await unsized(nodes, "web")
        await trio.sleep(10)
        assert "it is low on memory" in nodes[0].vm_views.show(nodes.record(vm_id))["reason"]
        available[1] = 4000
        await nodes.settle(vm_id)
        assert nodes.holder(vm_id) == 1

        available[0] = 4000
        await nodes[0].vmm.update_policy(lambda _: SharingPolicy(others=Limits(vcpus=2)))
        await trio.sleep(10)
        with pytest.raises(ConflictError, match="stop it first"):
            await nodes[1].vmm.move_vm(vm_id)
        await nodes[0].vmm.update_policy(lambda _: OPEN_POLICY)
        await trio.sleep(10)
        await nodes[1].vmm.move_vm(vm_id)
        await nodes.settle(vm_id)
        await nodes.submit(VmResized(vcpus=2), vm_id)
        await eventually(lambda: nodes.record(vm_id).status.revision == nodes.record(vm_id).spec.revision)
        has = nodes.record(vm_id).status.has
        assert (nodes.holder(vm_id), has.vcpus, has.memory_mib) == (0, 2, 512)


async def test_a_boot_waits_for_memory_for_as_long_as_it_takes(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await unsized(nodes, "web", restart=Restart.NEVER)
        await nodes.settle(vm_id)
        nodes.host_memory = lambda _: HostMemory(8192, 300)
        await trio.sleep(5)
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=1, boot_generation=1), vm_id)
        await trio.sleep(10)
        # The reason stays after every attempt.
        for _ in range(19):
            await trio.sleep(10)
            assert (nodes.runs_on(vm_id), nodes.record(vm_id).status.reason) == ([], "its node is low on memory; retrying")
        nodes.host_memory = lambda _: HostMemory(8192, 4000)
        await nodes.settle(vm_id)


@pytest.mark.deep("faults")
async def test_a_guest_suits_an_older_member(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2, old=(1,)) as nodes:
        vm_id = await nodes.run_vm(require={"node": "n0"})
        assert process_of(nodes, vm_id).request.suits_older_nodes
