"""Whether a service has been healthy in its boot is still known after a migration and an upgrade."""

import json
from types import SimpleNamespace

import pytest
import trio

from formation.core.health import HealthCheck
from formation.core.spec import Restart
from formation.testing.guest_agent import FakeGuestAgent
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_trials import redefine
from tests.unit.node.nodes import NO_IMAGE, eventually, requested

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

HEALTH = HealthCheck(command=("check",), interval_s=2, timeout_s=30)


@pytest.fixture
def check(monkeypatch):
    """The result of the health check in all guests."""
    result, create = SimpleNamespace(status=0, delay_s=0), FakeGuestAgent.__init__

    async def program(_request):
        await trio.sleep(result.delay_s)
        return result.status

    def create_with_check(agent):
        create(agent)
        agent.programs["check"] = program

    monkeypatch.setattr(FakeGuestAgent, "__init__", create_with_check)
    return result


async def test_a_starting_service_is_still_starting_after_migrations(tmp_path, check):
    check.status = 1
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await nodes.submit(requested(NO_IMAGE, "db", restart=Restart.ALWAYS, health=HEALTH))
        await trio.sleep(10)
        for _ in range(2):
            await nodes[nodes.holder(vm_id)].vmm.move_vm(vm_id)
            await trio.sleep(1.5)
            assert nodes.record(vm_id).status.phase == "booting"
        process = nodes.worlds[nodes.holder(vm_id)].processes[vm_id]
        await trio.sleep(90)
        check.status = 0
        await nodes.settle(vm_id)
        assert not process.has_ended


async def test_a_migration_does_not_confirm_a_broken_update(tmp_path, check):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await nodes.run_vm(health=HEALTH)
        check.delay_s = 100
        await redefine(nodes, vm_id, env={"VERSION": "broken"}, timeout_s=40)
        await trio.sleep(8)
        await nodes[nodes.holder(vm_id)].vmm.move_vm(vm_id)
        await trio.sleep(60)
        assert nodes.record(vm_id).spec.reverted is not None


async def test_a_service_that_hangs_during_an_upgrade_is_restarted(tmp_path, check):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(restart=Restart.ALWAYS, health=HEALTH)
        await nodes.kill(0)
        path = tmp_path / "n0/vms/disks.json"
        catalog = json.loads(path.read_text())
        del catalog["vms"][vm_id]["passed_boot_ms"]
        path.write_text(json.dumps(catalog))
        process, check.status = nodes.worlds[0].processes[vm_id], 1
        await nodes.boot_machines(0)
        await eventually(lambda: process.has_ended)
