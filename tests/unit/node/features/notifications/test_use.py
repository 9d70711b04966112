"""What VMs use, and full disks, as another node shows and reports them."""

import pytest
import trio

from formation.core.codec import encode
from formation.core.errors import DeniedError
from formation.core.event import VmDesired
from formation.core.model.workload.use import VmUse
from formation.core.spec import Desired, VolumeSpec
from formation.core.units import GIB, MIB
from formation.vmm.service.use import UseReport
from tests.unit.node.features.notifications.test_notifier import home
from tests.unit.node.nodes import OTHER

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


async def test_a_full_volume_warns_on_every_node_until_it_has_space(tmp_path):
    async def get(path):
        return (await nodes.client(other).get(path)).json()

    async with home(tmp_path, 3) as nodes:
        vm_id = await nodes.run_vm(volumes=(VolumeSpec(name="data", size_gib=1, path="/data"),), failover_s=0)
        holder = nodes.holder(vm_id)
        other, third = (holder + 1) % 3, (holder + 2) % 3
        world, process = nodes.worlds[holder], nodes.worlds[holder].processes[vm_id]
        world.used_bytes[vm_id, "data"], process.memory_bytes = GIB - 50 * MIB, 90 * MIB
        for _ in range(25):
            process.cpu_s += 0.5
            await trio.sleep(1)
        vm, (volume,) = await get(f"/v1/vms/{vm_id}"), await get("/v1/volumes")
        assert (vm["use"]["cpu_percent"], vm["use"]["memory_bytes"], volume["use"]["free_bytes"]) == (50, 90 * MIB, 50 * MIB)
        (warning,) = vm["warnings"]
        assert (warning["text"], volume["warnings"]) == ("volume data of db is 95% full (50MiB free)", [warning])
        assert warning["hint"].startswith("formation vm volume grow db data ")
        (message,) = await nodes.messages(90)
        assert warning["text"] in message
        assert warning["hint"] in message
        metrics = (await nodes.client(holder).get("/metrics")).body.decode()
        assert f'formation_vm_disk_free_bytes{{disk="data",vm="db",vm_id="{vm_id}"}}' in metrics

        uses, report = nodes[other].vmm.uses, encode(UseReport({vm_id: VmUse()}))
        await uses._reports.receive(nodes.keys[third].node_id, report)
        assert uses.of(nodes.record(vm_id)).disks
        with pytest.raises(DeniedError):
            await uses._reports.receive(OTHER.node_id, report)

        world.used_bytes[vm_id, "data"] = MIB
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        (message,) = await nodes.messages(90)
        assert message.startswith("Ended: volume data of db")
        vm = await get(f"/v1/vms/{vm_id}")
        assert (vm["warnings"], vm["use"]["memory_bytes"], len(vm["use"]["disks"])) == ([], 0, 2)

        await nodes.kill(holder)
        await trio.sleep(30)
        assert (await get(f"/v1/vms/{vm_id}"))["use"] is None
