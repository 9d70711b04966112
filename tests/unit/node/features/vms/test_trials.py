"""A VM's node confirms or reverts a new definition, on complete nodes in virtual time."""

import pytest
import trio
from msgspec.structs import replace

from formation.core.errors import ConflictError, NotFoundError, UnavailableError
from formation.core.event import VmDesired, VmRecovered, VmRedefined, VmTrialEnded, VmTrialRequested, VmUpdated
from formation.core.health import HealthCheck
from formation.core.model.guest_exec import Frame, Kind
from formation.core.model.workload.trial import STABLE_S
from formation.core.spec import Desired, PortMap, Restart, definition_of
from formation.state.change_feed import Level
from formation.testing.host import FakeVm
from tests.sim.machines import cluster
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow

NEW_IMAGE = "sha256:" + "1" * 64
BROKEN = {"MODE": "broken"}
SILENT = {"MODE": "silent"}


@pytest.fixture(autouse=True)
def _guests(monkeypatch):
    """Guests fail to boot, or never become ready, if their environment says so."""
    report_ready = FakeVm.report_ready

    def boot(vm):
        if b"MODE=broken" in vm.request.config_cpio:
            vm.report_failed("the service ended with status 3")
        elif b"MODE=silent" not in vm.request.config_cpio:
            report_ready(vm)

    monkeypatch.setattr(FakeVm, "report_ready", boot)


async def redefine(nodes, vm_id, *, timeout_s=30, fresh=False, **changes):
    definition = replace(definition_of(nodes.record(vm_id).spec), **changes)
    await nodes.submit(VmRedefined(definition=definition, has_fresh_root=fresh, trial_timeout_s=timeout_s), vm_id)


async def verdict(nodes, vm_id):
    """Wait until the trial has ended and the VM runs. Returns why it was reverted, or an empty string."""
    await eventually(lambda: nodes.record(vm_id).spec.trial is None, 200)
    await nodes.settle(vm_id)
    revert = nodes.record(vm_id).spec.reverted
    return "" if revert is None else revert.reason


def guest(nodes, vm_id):
    if nodes.record(vm_id).placement is None:
        return None
    return nodes.worlds[nodes.holder(vm_id)].processes.get(vm_id)


async def next_guest(nodes, vm_id, old):
    await eventually(lambda: guest(nodes, vm_id) not in (None, old))
    return guest(nodes, vm_id)


async def test_a_working_definition_is_confirmed_and_can_be_rolled_back(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        first = definition_of(nodes.record(vm_id).spec)
        await nodes.submit(VmTrialRequested(trial_timeout_s=30), vm_id)
        await nodes.submit(VmUpdated(env={"A": "b"}), vm_id)
        assert nodes.record(vm_id).spec.trial is not None
        assert await verdict(nodes, vm_id) == ""
        assert b"A=b" in guest(nodes, vm_id).request.config_cpio
        assert nodes.record(vm_id).spec.previous == first


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"env": BROKEN}, "the service ended with status 3"),
        ({"env": SILENT}, "not ready and healthy within 30"),
        ({"health": HealthCheck(command=("missing",), interval_s=1, start_period_s=0)}, "the health check failed"),
    ],
)
async def test_a_definition_that_does_not_start_is_reverted(changes, reason, tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        before = nodes.record(vm_id).spec
        await redefine(nodes, vm_id, fresh=True, **changes)
        assert reason in await verdict(nodes, vm_id)
        after = nodes.record(vm_id).spec
        assert (definition_of(after), after.root_revision, after.previous) == (definition_of(before), 0, None)
        assert after.reverted.booted_ms


async def test_a_crash_after_readiness_reverts_only_during_the_trial(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        for crash_after_s, reason in ((STABLE_S / 2, "the guest's kernel panicked"), (STABLE_S * 2, "")):
            old = guest(nodes, vm_id)
            await redefine(nodes, vm_id, env={"A": "b"})
            new = await next_guest(nodes, vm_id, old)
            await trio.sleep(crash_after_s)
            new.crash("the guest's kernel panicked")
            assert await verdict(nodes, vm_id) == reason


@pytest.mark.parametrize(
    ("changes", "error", "reason"),
    [
        ({"image": NEW_IMAGE}, NotFoundError("no such image"), "no such image"),
        ({"image": NEW_IMAGE}, UnavailableError("no provider responds"), "s: no provider responds"),
        ({"secrets": NEW_IMAGE}, None, "no reachable node has the VM's secrets"),
        ({"memory_mib": 100_000}, None, "lacks the capacity"),
    ],
)
async def test_the_old_guest_keeps_running_if_the_new_one_cannot_be_prepared(changes, error, reason, tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        nodes.protect(vm_id)

        async def fail(*_, **__):
            raise error

        if error is not None:
            nodes[0].pack.resolve_image = fail
        await redefine(nodes, vm_id, **changes)
        assert reason in await verdict(nodes, vm_id)


async def test_a_second_redefinition_keeps_the_last_good_one(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(env={"A": "good"})
        old = guest(nodes, vm_id)
        await redefine(nodes, vm_id, env=SILENT, fresh=True)
        await next_guest(nodes, vm_id, old)
        record = nodes.record(vm_id)
        await redefine(nodes, vm_id, env=SILENT | {"B": "2"}, fresh=True)
        fence, revision = record.placement.fence, record.spec.revision
        for stale in (VmTrialEnded(fence=fence, revision=revision), VmTrialEnded(fence=(0, 0), revision=revision + 1)):
            with pytest.raises(ConflictError):
                await nodes[0].state.append_event(stale, vm_id, level=Level.FINAL)
        assert await verdict(nodes, vm_id)
        assert (nodes.record(vm_id).spec.env, nodes.record(vm_id).spec.root_revision) == ({"A": "good"}, 0)


async def test_a_trial_waits_for_a_start_and_survives_a_node_restart(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        await nodes.phase(vm_id, "stopped")
        await redefine(nodes, vm_id, env=SILENT, timeout_s=10)
        await trio.sleep(20)
        assert nodes.record(vm_id).spec.trial is not None
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=2), vm_id)
        await next_guest(nodes, vm_id, None)
        await nodes.kill(0)
        await nodes.boot_machines(0)
        assert "not ready and healthy" in await verdict(nodes, vm_id)


async def report(vm, problem):
    await vm.agent.wait_handshake()
    await vm.guest.send_frame(Frame(Kind.WORD, f"problem {problem}".encode()))


async def test_a_killed_worker_process_fails_the_trial(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        old = guest(nodes, vm_id)
        await redefine(nodes, vm_id, env={"A": "b"})
        await report(await next_guest(nodes, vm_id, old), "out of memory: the kernel killed the process worker")
        assert "out of memory" in await verdict(nodes, vm_id)


@pytest.mark.parametrize("was_listening", [True, False])
async def test_a_node_restart_does_not_forget_whether_the_old_service_listened(was_listening, tmp_path, autojump_clock):
    closed = "the service does not listen on its exposed port 80"
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(publish=(PortMap(80, "tcp", 0),))
        old = guest(nodes, vm_id)
        await report(old, "" if was_listening else closed)
        await trio.sleep(1)
        await redefine(nodes, vm_id, env={"A": "b"})
        await report(await next_guest(nodes, vm_id, old), closed)
        await trio.sleep(1)
        await nodes.kill(0)
        await nodes.boot_machines(0)
        assert (closed in await verdict(nodes, vm_id)) == was_listening


async def test_a_slow_migration_gets_the_whole_trial(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        old = guest(nodes, vm_id)
        await redefine(nodes, vm_id, health=HealthCheck(command=("check",), interval_s=1, start_period_s=0))
        new = await next_guest(nodes, vm_id, old)
        await trio.sleep(20)
        new.guest.programs["check"] = new.guest.programs["echo"]
        assert await verdict(nodes, vm_id) == ""


@pytest.mark.parametrize(("restart", "phase"), [(Restart.NEVER, "failed"), (Restart.ON_FAILURE, "booting")])
async def test_a_failed_vm_starts_with_its_new_definition(restart, phase, tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(restart=restart)
        await redefine(nodes, vm_id, env=BROKEN, timeout_s=0)
        await eventually(lambda: "status 3" in nodes.record(vm_id).status.reason)
        assert nodes.record(vm_id).status.phase == phase
        await redefine(nodes, vm_id, env={})
        assert await verdict(nodes, vm_id) == ""


async def test_disks_that_the_owner_chooses_get_neither_a_fresh_root_nor_an_older_one(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        await redefine(nodes, vm_id, fresh=True)
        await verdict(nodes, vm_id)
        node_id, old = nodes.record(vm_id).placement.node_id, guest(nodes, vm_id)
        assert b"keep_root" not in old.request.config_cpio
        await nodes.submit(VmRecovered(), vm_id)
        old = await next_guest(nodes, vm_id, old)
        (disk_id,) = nodes[0].vmm.context.observer.retention.origins
        await nodes.submit(VmRecovered(node_id=node_id, disk_id=disk_id), vm_id)
        old = await next_guest(nodes, vm_id, old)
        assert b"keep_root" in old.request.config_cpio
        assert nodes.record(vm_id).spec.root_revision == 1
        await redefine(nodes, vm_id, fresh=True)
        assert b"keep_root" not in (await next_guest(nodes, vm_id, old)).request.config_cpio


async def test_a_trial_survives_a_lost_quorum_and_a_failover(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=15)
        first, old = nodes.holder(vm_id), guest(nodes, vm_id)
        await redefine(nodes, vm_id, env=SILENT, timeout_s=15)
        await next_guest(nodes, vm_id, old)
        nodes.partition(first, (first + 1) % 4)
        await trio.sleep(20)
        assert nodes.record(vm_id).spec.trial is not None
        await nodes.cut_power(first)
        nodes.partition()
        assert "not ready and healthy" in await verdict(nodes, vm_id)
        assert nodes.holder(vm_id) != first


async def test_local_ports_listen_on_loopback_and_are_not_announced(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        await redefine(nodes, vm_id, local_ports=(PortMap(80, "tcp", 0),), timeout_s=0)
        await verdict(nodes, vm_id)
        status, nic = nodes.record(vm_id).status, guest(nodes, vm_id).request.nic
        assert (status.ports, nic.ports) == ((), ())
        assert f"hostfwd=tcp:127.0.0.1:{status.local_ports[0].host_port}-" in replace(nic, bind_address="192.0.2.1").netdev
