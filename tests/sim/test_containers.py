"""Containers in an app VM, on complete nodes in virtual time."""

from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from formation.client.vm_request import request_like
from formation.client.vms.maintenance import close_event, is_open, open_event
from formation.core.errors import ConflictError, HostError
from formation.core.event import SnapshotWished, VmRedefined, VolumeAdded, VolumeRemoved
from formation.core.health import HealthCheck
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions, ServiceRestart, SharedMount
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.member import Condition, Dependency
from formation.core.spec import Desired, PortMap, Restart, VolumeSpec, definition_of
from formation.node.features.guest.attach import AttachRequest
from formation.vmm.hypervisor.hardware import layer_serial_of
from tests.sim import machines
from tests.unit.node.nodes import NO_IMAGE, eventually, requested
from tests.unit.vmm.fakes import MANIFEST, FakeImage

pytestmark = pytest.mark.slow

NAME = "shop--vm"
OTHER_IMAGE = "sha256:" + "7" * 64
DATA = VolumeSpec(name="data", size_gib=1, path=f"{EXPORTS_DIRECTORY}/data")


@pytest.fixture(autouse=True)
def _images_have_a_layer(monkeypatch, autojump_clock):
    async def resolve_image(digest, **_):
        return FakeImage(manifest=replace(MANIFEST, layers=(MANIFEST.kernel,)), layer_paths=(Path(digest),))

    monkeypatch.setattr(machines, "resolve_image", resolve_image)


def layers(*digests):
    return {layer_serial_of(Path(digest)) for digest in digests}


class App:
    """An app VM with a database, and a web service that depends on it. Neither has a restart policy."""

    def __init__(self, nodes, vm_id):
        self.nodes, self.vm_id, self.db, self.web = nodes, vm_id, "", ""

    @property
    def process(self):
        return self.nodes.worlds[self.nodes.holder(self.vm_id)].processes.get(self.vm_id)

    @property
    def guest(self):
        return self.process.containers

    @property
    def vmm(self):
        return self.nodes[self.nodes.holder(self.vm_id)].vmm

    def status(self, vm_id):
        return self.nodes.record(vm_id).status

    async def add(self, name, *needs, volume="", **fields):
        mounts = (SharedMount(server=NAME, volume=volume, path="/data"),) if volume else ()
        guest = GuestOptions(container=ContainerOptions(), shared=mounts, service_restart=ServiceRestart.NEVER)
        fields = {"failover_s": 0, "restart": Restart.NEVER, "depends_on": (Dependency(name=NAME), *needs)} | fields
        spec = replace(requested(NO_IMAGE, name).spec, runs_in=NAME, runs_in_id=self.vm_id, guest=guest, **fields)
        return await self.nodes.submit(request_like(spec, depends_on=spec.depends_on))

    async def desire(self, vm_id, desired, **fields):
        await self.nodes.submit(replace(close_event(self.nodes.record(vm_id)), desired=desired, **fields), vm_id)

    async def update(self, vm_id, **fields):
        definition = replace(definition_of(self.nodes.record(vm_id).spec), **fields)
        await self.nodes.submit(VmRedefined(definition=definition, trial_timeout_s=30), vm_id)
        await eventually(lambda: self.nodes.record(vm_id).spec.trial is None, 90)

    async def reach(self, phase, *vm_ids):
        await trio.sleep(1)
        await eventually(lambda: all(self.status(each).phase == phase for each in vm_ids or (self.db, self.web)), 120)

    async def restart_node(self):
        await self.nodes.kill(0)
        await self.nodes.boot_machines(0)
        await trio.sleep(10)


@asynccontextmanager
async def running_app(folder, *, voters=1, **fields):
    async with machines.cluster(folder, voters=voters) as nodes:
        await eventually(lambda: nodes[0].state.view.has_level("0.4.0"), 60)
        spec = replace(requested(NO_IMAGE, NAME).spec, is_app_vm=True, publish=(), restart=Restart.ALWAYS, **fields)
        app = App(nodes, await nodes.submit(request_like(spec)))
        on_db = Dependency(name="db", condition=Condition.HEALTHY)
        app.web = await app.add("web", on_db, publish=(PortMap(80, "tcp", 0),))
        app.db = await app.add("db", health=HealthCheck(command=("echo",), interval_s=2, retries=1))
        await app.reach("running")
        assert app.guest.history == [("start", app.db), ("start", app.web)]
        app.guest.history.clear()
        yield app


async def test_one_container_changes_while_the_other_runs(tmp_path):
    async with running_app(tmp_path) as app:
        web, guest = app.web, app.guest
        guest.running[web].print(b"first\n")
        guest.running[app.db].memory_bytes = 5
        await app.update(web, image=OTHER_IMAGE)
        assert (guest.layers, app.nodes.record(web).spec.image) == (layers(NO_IMAGE, OTHER_IMAGE), OTHER_IMAGE)

        await app.desire(web, Desired.PAUSED)
        await app.reach("paused", web)
        await app.restart_node()
        assert guest.running[web].memory.is_frozen
        await app.desire(web, Desired.STOPPED)
        await app.reach("stopped", web)
        assert (app.status(web).exit_status, await app.vmm.guests.read_log(web, 5)) == (143, b"first\n")

        changed = replace(definition_of(app.nodes.record(web).spec), env={"VERSION": "3"})
        await app.nodes.submit(VmRedefined(definition=changed, trial_timeout_s=30), web)
        await eventually(lambda: app.status(web).revision == app.nodes.record(web).spec.revision)

        await app.nodes.delete(web)
        await trio.sleep(10)
        assert (guest.stored, guest.layers, app.process.forwards) == ({app.db}, layers(NO_IMAGE), set())
        assert guest.history == [("end", web), ("start", web), ("end", web)]
        assert app.vmm.uses.of(app.nodes.record(app.db)).memory_bytes == 5
        assert not app.vmm.context.observer.is_held(web)


async def test_containers_follow_their_vm_in_order_and_a_finished_job_stays_so(tmp_path):
    async with running_app(tmp_path) as app:
        job, once, gone = await app.add("job", job=JobSpec()), await app.add("once"), await app.add("gone")
        await app.reach("running", job, once, gone)
        for each in (job, once, gone):
            app.guest.running[each].say("exited 0")
        await app.reach("stopped", job, once, gone)
        await app.desire(app.vm_id, Desired.PAUSED)
        await app.reach("paused")
        await app.desire(app.vm_id, Desired.RUNNING)
        await app.reach("running")

        first, in_order = app.guest, [("start", app.db), ("start", app.web)]
        await app.desire(app.vm_id, Desired.STOPPED)
        await app.nodes.delete(gone)
        await trio.sleep(30)
        assert first.history[-2:] == [("end", app.web), ("end", app.db)]
        assert app.status(app.db).reason == f"waiting for {NAME} to start (it is not running)"
        await app.desire(app.vm_id, Desired.RUNNING)
        await app.reach("running")
        await eventually(lambda: gone not in app.guest.stored)
        assert app.guest.history == in_order

        app.process.crash("the guest's kernel panicked")
        await app.reach("running")
        assert app.guest.history == in_order
        await app.nodes.cut_power(0)
        await app.restart_node()
        await app.reach("running")
        assert app.guest.history == in_order


@pytest.mark.parametrize("kind", ["exec", "use"])
async def test_a_request_right_after_a_node_restart_finds_the_container(tmp_path, kind):
    async with running_app(tmp_path) as app:
        await app.nodes.kill(0)
        await app.nodes.boot_machines(0)
        assert app.vmm.guests.find(app.db) is None
        async with app.nodes[0].attach.open_program(app.nodes.record(app.db), AttachRequest(kind, 0, False, b""), ""):
            assert app.vmm.guests.guest_agent(app.db)


async def test_a_new_container_does_not_wait_for_a_sweep(tmp_path):
    async with running_app(tmp_path) as app:
        for name in ("first", "second"):
            added = await app.add(name)
            await trio.sleep(0.2)
            assert added in app.guest.running


async def test_a_silent_container_gets_one_boot_deadline_for_each_container(tmp_path):
    async with running_app(tmp_path) as app:
        app.guest.is_ready_at_once, deadline_s = False, app.process.capabilities.ready_deadline_s
        slow = await app.add("slow")
        await trio.sleep(2.5 * deadline_s)
        assert app.status(slow).phase == "booting"
        await eventually(lambda: app.status(slow).phase == "failed", deadline_s)


async def test_overlapping_starts_restart_nothing(tmp_path):
    async with running_app(tmp_path) as app:
        app.guest.start_s = 4
        first = await app.add("first")
        await trio.sleep(2)
        second = await app.add("second")
        await app.reach("running", first, second)
        assert app.guest.history == [("start", first), ("start", second)]


async def test_a_container_that_ends_before_it_is_listed_shows_why(tmp_path):
    async with running_app(tmp_path) as app:
        app.guest.start_failure = "cannot mount /data: Not a directory"
        broken = await app.add("broken")
        await app.reach("failed", broken)
        assert app.status(broken).reason == app.guest.start_failure


async def test_a_move_that_cannot_begin_returns_its_error(tmp_path):
    async def fail(_):
        raise HostError("cannot unplug a layer")

    async with running_app(tmp_path, voters=2) as app:
        app.process.keep_layers = fail
        await app.update(app.web, image=OTHER_IMAGE)
        await app.nodes.delete(app.web)
        await trio.sleep(5)
        with trio.fail_after(30), pytest.raises(HostError, match="cannot unplug"):
            await app.vmm.move_vm(app.db)


async def test_a_container_runs_only_while_its_volume_is_mounted(tmp_path):
    async with running_app(tmp_path) as app:
        app.guest.unmounted.add("data")
        user = await app.add("user", volume="data")
        await eventually(lambda: app.status(user).reason == f"waiting for volume data to be attached to {NAME}")
        await app.nodes.submit(VolumeAdded(volume=DATA), app.vm_id)
        await eventually(lambda: app.status(user).reason == f"waiting for volume data to be mounted in {NAME}")
        assert app.guest.history == []
        app.guest.unmounted.clear()
        await app.reach("running", user)
        await app.nodes.submit(VolumeRemoved(name="data"), app.vm_id)
        await eventually(lambda: not app.process.plugged)
        assert app.guest.history == [("start", user), ("end", user)]


async def test_a_volume_that_could_not_be_attached_is_tried_again(tmp_path):
    async def fail(_):
        raise HostError("no space")

    async with running_app(tmp_path) as app:
        app.process.add_disk = fail
        await app.nodes.submit(VolumeAdded(volume=DATA), app.vm_id)
        user = await app.add("user", volume="data")
        await eventually(lambda: "no space" in app.status(user).reason)
        del app.process.add_disk
        await app.reach("running", user)
        assert app.guest.history == [("start", user)]


async def test_maintenance_of_a_container_and_of_its_vm(tmp_path):
    async with running_app(tmp_path) as app:
        await app.nodes.submit(open_event(app.nodes.record(app.web)), app.web)
        await eventually(lambda: is_open(app.nodes.record(app.web)), 60)
        assert "vm/maintenance" in app.guest.running[app.web].memory.files
        assert app.guest.history == [("end", app.web), ("start", app.web)]
        await app.nodes.submit(open_event(app.nodes.record(app.vm_id)), app.vm_id)
        await trio.sleep(20)
        assert (app.guest.history, app.status(app.db).reason) == ([], f"waiting for the maintenance of {NAME} to end")


async def test_the_app_sleeps_as_a_whole_and_wakes_for_a_command_a_change_or_a_job(tmp_path):
    async with running_app(tmp_path, sleep_after_s=10) as app:
        await eventually(lambda: app.status(app.web).is_asleep, 60)
        await app.restart_node()
        assert (app.process, app.nodes[0].vm_views.show(app.nodes.record(app.db))["serving"]) == (None, True)
        await app.vmm.guests.wake_vm(app.vm_id)
        assert await app.vmm.guests.guest_agent(app.db).run(("echo", "hi"), timeout_s=1) == (0, b"hi\n")
        assert app.guest.history == []

        await eventually(lambda: app.process is None, 60)
        await app.update(app.web, env={"VERSION": "2"})
        assert app.guest.history == [("end", app.web), ("start", app.web)]

        job = await app.add("job", job=JobSpec(schedule="* * * * *"))
        await app.reach("running", job)
        with pytest.raises(ConflictError, match="job is running"):
            await app.vmm.guests.sleep_vm(app.db)
        app.guest.running[job].say("exited 0")
        await eventually(lambda: app.process is None, 40)
        await app.reach("running", job)


async def test_a_restored_snapshot_keeps_only_the_current_containers(tmp_path):
    async with running_app(tmp_path) as app:
        job, gone = await app.add("job", job=JobSpec()), await app.add("gone")
        await app.reach("running", job, gone)
        await app.nodes.submit(SnapshotWished(name="before"), app.vm_id)
        await eventually(lambda: app.status(app.vm_id).snapshots)
        app.guest.running[job].say("exited 0")
        await app.nodes.delete(gone)
        await app.update(app.web, image=OTHER_IMAGE)
        await app.desire(app.vm_id, Desired.RUNNING, boot_generation=1, restore="before")
        await trio.sleep(30)
        await app.restart_node()
        await app.reach("running")
        assert sorted(app.guest.history) == sorted([("end", job), ("end", gone), ("end", app.web), ("start", app.web)])
        assert (app.status(job).phase, app.status(job).exit_status) == ("stopped", 0)


async def test_a_move_restarts_nothing_and_a_failover_starts_all(tmp_path):
    async with running_app(tmp_path, voters=3, failover_s=20) as app:
        source = app.vmm
        await source.move_vm(app.web)
        await trio.sleep(5)
        await app.reach("running")
        assert (set(app.guest.running), app.guest.history, len(app.process.forwards)) == ({app.db, app.web}, [], 1)
        assert app.process.request.plugged_layers == (Path(NO_IMAGE),)
        assert app.status(app.web).ports == app.vmm.context.net.lease(app.web).ports
        assert not source.context.observer.is_held(app.web)

        await app.nodes.cut_power(app.nodes.holder(app.vm_id))
        await eventually(lambda: app.process is not None, 120)
        await app.reach("running")
        assert app.guest.history == [("start", app.db), ("start", app.web)]


async def test_the_containers_of_a_deleted_app_vm_leave_nothing(tmp_path):
    async with running_app(tmp_path) as app:
        await app.nodes.delete(app.vm_id)
        await trio.sleep(10)
        assert not list(tmp_path.glob("*/vms/containers/*"))
        assert app.status(app.db).phase != "running"
