"""Clones get only what other VMs do not need, on complete nodes in virtual time. A node offers 8 GiB and a disk of 100 GiB."""

import pytest
import trio

from formation.client.vm_request import request_like
from formation.core.event import VmDesired
from formation.core.model.workload.reasons import DISPLACED
from formation.core.model.workload.use import DiskFill, DiskLimit, VmUse
from formation.core.spec import Desired, Restart, VmPhase
from formation.core.spec.sealing import as_clone
from formation.core.units import MIB
from formation.node.queries.full_disks import full_disks
from formation.vmm.host.memory import HostMemory
from tests.sim.machines import cluster
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import play
from tests.sim.test_jobs import EACH_MINUTE, job_cluster
from tests.sim.test_sizing import process_of, unsized
from tests.unit.node.nodes import NO_IMAGE, eventually, requested

pytestmark = pytest.mark.slow


async def clone(nodes, name, **size):
    return await nodes.submit(request_like(requested(NO_IMAGE, name, restart=Restart.ALWAYS, **size).spec, clone_of="shop"))


@pytest.mark.parametrize(("size", "needed"), [({"memory_mib": 5000}, "memory"), ({"disk_gib": 60}, "disk space")])
async def test_a_clone_is_in_the_way_of_clones_only(tmp_path, autojump_clock, size, needed):
    async with cluster(tmp_path, voters=1) as nodes:
        await nodes.settle(first := await clone(nodes, "first", **size))
        second = await clone(nodes, "second", **size)
        await trio.sleep(10)
        assert (nodes.record(second).placement, nodes.record(first).status.phase) == (None, VmPhase.RUNNING)
        await nodes.settle(await nodes.submit(requested(NO_IMAGE, "live", **size)))
        await trio.sleep(10)
        status = nodes.record(first).status
        assert (status.phase, status.reason, nodes.record(second).placement) == (VmPhase.FAILED, DISPLACED + needed, None)


async def test_a_clone_leaves_disk_space_to_grow_into(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        large = await clone(nodes, "large", disk_gib=91)
        await trio.sleep(10)
        assert nodes.record(large).placement is None
        await nodes.settle(await clone(nodes, "fitting", disk_gib=90))


async def test_a_clone_within_its_reservation_pays_for_an_app_that_is_above_its_own(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        await nodes.settle(clone_id := await clone(nodes, "copy", memory_mib=1024))
        await nodes.settle(live_id := await unsized(nodes, "live"))
        await trio.sleep(2)
        copy, live = process_of(nodes, clone_id), process_of(nodes, live_id)
        assert copy.priority == (0, True), "it yields the CPU, and the host's kernel kills it first too"
        copy.memory_bytes, live.memory_bytes = 1000 * MIB, 3000 * MIB
        nodes.host_memory = lambda _: HostMemory(8192, 1050 if copy.has_ended else 50)
        await trio.sleep(30)
        assert [nodes.record(each).status.reason for each in (clone_id, live_id)] == [DISPLACED + "memory", ""]
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=1), clone_id)
        await eventually(lambda: nodes.runs_on(clone_id))


@pytest.mark.parametrize("clone_of", ["shop", ""])
async def test_the_schedule_of_a_clone_never_fires(tmp_path, autojump_clock, clone_of):
    async with job_cluster(tmp_path, EACH_MINUTE, clone_of=clone_of) as (_, boots, _):
        await trio.sleep(70)
        assert bool(boots.all) != bool(clone_of)


async def test_a_sealed_vm_stays_offline_when_it_moves(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        await nodes.settle(vm_id := await nodes.submit(request_like(as_clone(requested(NO_IMAGE, "copy").spec, of="shop"))))
        first = process_of(nodes, vm_id)
        await nodes[nodes.holder(vm_id)].vmm.move_vm(vm_id)
        await nodes.settle(vm_id)
        assert [each.request.nic.is_offline for each in {first, process_of(nodes, vm_id)}] == [True, True]


def test_the_services_of_a_displaced_clone_say_why_and_start_again():
    async def story(world, _, do):
        await do(lambda cloud: cloud.apps.clone(APP, "copy", timeout_s=40))
        live, (copy,) = world.processes("db"), world.processes("copy/db")
        # The checkers expect a stop only after a fault.
        copy.vm.model.has_failed = copy.model.has_failed = True
        live[0].vm.memory_bytes, copy.vm.memory_bytes = 2400 * MIB, 900 * MIB
        await trio.sleep(10)
        assert (world.processes("db"), world.processes("copy/db"), live[0].vm.model.oom_kill_count) == (live, [], 0)
        assert DISPLACED in str((await do(lambda cloud: cloud.apps.status("copy")))["services"])
        await do(lambda cloud: cloud.apps.start("copy"))
        assert world.processes("copy/db")

        full = VmUse(disks=(DiskFill(name="root", used_bytes=MIB, free_bytes=0, stored_bytes=MIB, limit=DiskLimit.NODE),))
        view = world[0].state.view
        (problem,) = full_disks(view.vm(live[0].vm.vm_id), full, node_name="n0", others=view.vms())
        assert problem.hint.endswith("formation down -p copy")

    play(story)
