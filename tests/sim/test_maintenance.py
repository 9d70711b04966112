"""Maintenance on complete nodes in virtual time. Whether a guest has a service is read from the archive that it booted with."""

from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from formation.client.keystore import Signer
from formation.client.vm_request import request_like
from formation.client.vms.maintenance import close_event, is_open, open_event, open_failure, opened
from formation.core.errors import ConflictError, QuorumError, UsageError
from formation.core.event import VmRedefined
from formation.core.health import HealthCheck
from formation.core.model.workload.guest import GuestOptions, SharedMount
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.member import Dependency
from formation.core.model.workload.reasons import POWERED_OFF
from formation.core.spec import Desired, Restart, definition_of
from formation.net.dns.index import Presence
from formation.pack.fs.cpio import read_cpio
from formation.pack.guest import BUSYBOX_PROGRAM
from formation.vmm.lifecycle.maintenance import POLL_S, UNUSED_S_MAX
from tests.sim.machines import cluster
from tests.sim.nodes.client import Terminal
from tests.unit.node.nodes import NO_IMAGE, USER, eventually, requested

pytestmark = pytest.mark.slow


class Machine:
    """What a `Terminal` needs to know about the machine that it runs on."""

    def __init__(self, clock):
        self.clock, self.is_killed = clock, False


async def create(nodes, name="db", **fields):
    return await nodes.submit(request_like(requested(NO_IMAGE, name).spec, **fields))


async def request(nodes, event, vm_id):
    """Submit an event through the node's own checks."""
    await nodes[0].submitter.submit(nodes.sign(event, vm_id).signed.raw)


async def open_vm(nodes, vm_id):
    await request(nodes, open_event(nodes.record(vm_id)), vm_id)
    await eventually(lambda: is_open(nodes.record(vm_id)), 60)
    return guest(nodes, vm_id)


def guest(nodes, vm_id):
    return nodes.worlds[0].processes.get(vm_id)


def files_of(process):
    return {entry.name.removeprefix("formation/"): entry.data for entry in read_cpio(process.request.config_cpio)}


async def test_a_first_boot_in_maintenance_is_no_start_for_anybody(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        failing = HealthCheck(command=("missing",), interval_s=1, retries=1)
        db = await create(nodes, desired=Desired.STOPPED, health=failing, sleep_after_s=10, depends_on=(Dependency(name="x"),))
        web = await create(nodes, "web", depends_on=(Dependency(name="db"),))
        first = await open_vm(nodes, db)
        assert (files_of(first)["image/entrypoint"], "vm/maintenance" in files_of(first)) == (b"", True)

        await nodes.kill(0)
        await nodes.boot_machines(0)
        await trio.sleep(60)
        assert (guest(nodes, db), is_open(nodes.record(db)), guest(nodes, web)) == (first, True, None)
        assert nodes[0].network.dns.zone.names.presence(nodes.record(db).placement.node_id, db) in (None, Presence.DOWN)
        assert not nodes[0].state.view.has_run(db)

        await request(nodes, close_event(nodes.record(db), Desired.RUNNING), db)
        await eventually(lambda: nodes.record(db).status.reason.startswith("waiting for x"), 60)
        assert (await first.wait_exit(), guest(nodes, db), guest(nodes, web)) == (POWERED_OFF, None, None)


async def test_maintenance_waits_for_the_file_server(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        options = GuestOptions(shared=(SharedMount(server="files", volume="data", path="/data"),))
        vm_id = await create(nodes, desired=Desired.STOPPED, guest=options, depends_on=(Dependency(name="files"),))
        await request(nodes, open_event(nodes.record(vm_id)), vm_id)
        await trio.sleep(20)
        assert guest(nodes, vm_id) is None
        await nodes.run_vm("files")
        await eventually(lambda: is_open(nodes.record(vm_id)), 60)


async def test_an_unused_guest_stops_and_a_start_brings_the_service_back(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(restart=Restart.ALWAYS)
        first = await open_vm(nodes, vm_id)
        with nodes[0].vmm.guests.keep_awake(vm_id):
            await trio.sleep(UNUSED_S_MAX + 2 * POLL_S)
        await trio.sleep(UNUSED_S_MAX - POLL_S)
        assert guest(nodes, vm_id) is first

        async def has_one_off(_):
            return 1

        idle, first.guest.programs[BUSYBOX_PROGRAM] = first.guest.programs[BUSYBOX_PROGRAM], has_one_off
        await trio.sleep(4 * POLL_S)
        assert guest(nodes, vm_id) is first
        first.guest.programs[BUSYBOX_PROGRAM] = idle
        await trio.sleep(4 * POLL_S)
        assert (nodes.record(vm_id).status.phase, await first.wait_exit()) == ("stopped", POWERED_OFF)
        assert (guest(nodes, vm_id), "unused" in open_failure(nodes.record(vm_id))) == (None, True)

        await request(nodes, close_event(nodes.record(vm_id), Desired.RUNNING), vm_id)
        await nodes.settle(vm_id)
        assert "vm/maintenance" not in files_of(guest(nodes, vm_id))


async def test_maintenance_is_no_run_of_a_job_and_keeps_its_root(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await create(nodes, desired=Desired.STOPPED, job=JobSpec(schedule="* * * * *", timeout_s=5))
        first = await open_vm(nodes, vm_id)
        await trio.sleep(130)
        assert (guest(nodes, vm_id), nodes.record(vm_id).status.job.runs) == (first, ())
        assert not {"vm/job", "vm/discard_root"} & set(files_of(first))
        await request(nodes, close_event(nodes.record(vm_id), Desired.RUNNING), vm_id)
        await eventually(lambda: nodes.record(vm_id).status.job.runs, 90)


async def test_an_interrupted_client_puts_the_schedule_and_the_file_server_back(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path, voters=1) as nodes:
        server = await create(nodes, "files", desired=Desired.STOPPED)
        options = GuestOptions(shared=(SharedMount(server="files", volume="data", path="/data"),))
        user = await create(nodes, desired=Desired.STOPPED, guest=options, depends_on=(Dependency(name="files"),))
        job = await create(nodes, "job", job=JobSpec(schedule="0 0 1 1 *"))
        await eventually(lambda: nodes.record(job).status.phase == "stopped", 60)
        world, running = (
            SimpleNamespace(hypervisors=[Machine(nodes[0].local.clock)], running=nodes.running, client=nodes.client),
            [],
        )

        def interrupt(cloud):
            for vm_id in (user, job):
                with pytest.raises(KeyboardInterrupt), opened(cloud.api, Signer(USER.account_id, USER), vm_id):  # noqa: PT012
                    running.append(set(nodes.worlds[0].processes))
                    raise KeyboardInterrupt

        await Terminal(world, monkeypatch).run(interrupt, 0)
        await eventually(lambda: not nodes.worlds[0].processes, 60)
        assert running == [{server, user}, {job}]
        specs = [nodes.record(vm_id).spec for vm_id in (server, user, job)]
        assert [(spec.desired, spec.is_in_maintenance) for spec in specs] == [("stopped", False)] * 2 + [("running", False)]


async def test_a_trial_waits_for_the_service(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        await request(nodes, close_event(nodes.record(vm_id)), vm_id)
        changed = replace(definition_of(nodes.record(vm_id).spec), env={"VERSION": "2"})
        await nodes.submit(VmRedefined(definition=changed, trial_timeout_s=30), vm_id)
        await open_vm(nodes, vm_id)
        await trio.sleep(60)
        assert nodes.record(vm_id).spec.trial is not None
        await request(nodes, close_event(nodes.record(vm_id), Desired.RUNNING), vm_id)
        await eventually(lambda: nodes.record(vm_id).spec.trial is None, 90)
        assert nodes.record(vm_id).spec.env == {"VERSION": "2"}


async def test_bad_requests_and_older_members_are_refused(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2, old=(1,)) as nodes:
        vm_id = await nodes.run_vm()
        event = open_event(nodes.record(vm_id))
        with pytest.raises(UsageError, match="maintenance_generation"):
            await request(nodes, replace(event, desired=Desired.STOPPED), vm_id)
        with pytest.raises(ConflictError, match=r"0\.3\.0"):
            await request(nodes, event, vm_id)


async def test_a_request_that_is_dated_before_the_last_one_leaves_no_maintenance_behind(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        stop = close_event(nodes.record(vm_id))
        following = stop.generation + 1
        early = nodes.sign(
            replace(open_event(nodes.record(vm_id)), generation=following, maintenance_generation=following), vm_id
        )
        await trio.sleep(1)
        await request(nodes, stop, vm_id)
        with pytest.raises(QuorumError, match=r"is dated .* after this one"):
            await nodes[0].submitter.submit(early.signed.raw)
        await request(nodes, close_event(nodes.record(vm_id), Desired.RUNNING), vm_id)
        spec = nodes.record(vm_id).spec
        assert (spec.generation, spec.is_in_maintenance) == (following, False)
