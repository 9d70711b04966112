"""The API, `doctor` and the metrics follow the copies of complete nodes in virtual time."""

import pytest
import trio

from formation.core.event import VmCopiesSet, VmDeleted, VmSubmitted
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.spec import VolumeSpec
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, eventually
from tests.unit.node.observability.test_metrics import parse

FIELDS = {"image": NO_IMAGE, "image_name": "hello", "vcpus": 1, "memory_mib": 256, "disk_gib": 1, "failover_s": 0}
DATA = VolumeSpec(name="data", size_gib=1, path="/data")
REQUEST = VmSubmitted(name="db", volumes=(DATA,), copies=CopyPolicy(every_s=5), **FIELDS)


@pytest.mark.slow
async def test_dead_holder_is_reported_until_it_returns(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=3) as nodes:
        await nodes.share_image()
        vm_id = await nodes.submit(REQUEST)
        await nodes.settle(vm_id)
        runner = nodes.holder(vm_id)
        node = nodes[runner]

        def shown():
            return node.vm_views.show(node.state.view.vm(vm_id))["copies"]

        await eventually(lambda: shown()["state"] == "current")
        await trio.sleep(30)
        (name,) = shown()["holders"]
        assert (shown()["state"], node.diagnostics.check()["copies"].mark) == ("current", "ok")
        metrics = parse((await nodes.client(runner).get("/metrics")).body.decode())
        age_s = metrics["formation_vm_copy_age_seconds"][
            f'formation_vm_copy_age_seconds{{holder="{name}",vm="db",vm_id="{vm_id}"}}'
        ]
        assert age_s >= 30
        assert metrics["formation_vm_copies"]['formation_vm_copies{state="current"}'] == 1

        holder = next(index for index, key in enumerate(nodes.keys) if node.local.node_name(key.node_id) == name)
        await nodes.kill(holder)
        await eventually(lambda: shown()["state"] == "missing")
        finding = node.diagnostics.check()["copies"]
        assert (finding.mark, name in finding.text, name in finding.fix) == ("fail", True, True)
        await nodes.boot_machines(holder)
        await eventually(lambda: shown()["state"] == "current", 120)


async def test_cluster_of_one_warns_until_the_owner_accepts_it(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.submit(REQUEST)
        await eventually(lambda: (backups := nodes[0].state.view.backup_set(vm_id)) and backups.points)
        finding = nodes[0].diagnostics.check()["copies"]
        assert (finding.mark, finding.text) == ("warn", "db: no copy (the cluster has no other node)")
        await nodes.submit(VmCopiesSet(policy=CopyPolicy(count=0)), vm_id)
        assert nodes[0].diagnostics.check()["copies"].mark == "ok"

        await nodes.submit(VmDeleted(), vm_id)
        intent = nodes.sign(VmSubmitted(name="again", from_point=PointRef(vm_id, 99), **FIELDS))
        answer = await nodes.client().post("/v1/intents", intent.signed.raw)
        assert (answer.status, b"no backup point 99" in answer.body) == (409, True)
