"""Kernel updates on complete nodes with fake guests, in virtual time."""

import os
from contextlib import asynccontextmanager

import pytest
import trio

from formation.core.clock import NS_PER_S
from formation.core.errors import DeniedError, HostError
from formation.core.event import VmDesired, VmSleepSet
from formation.core.linux.architecture import NATIVE
from formation.core.model.images.kernel import parse_banner
from formation.core.spec import Desired, Restart
from formation.node.features.images.kernel_check import age_finding, kernel_findings
from formation.node.features.images.kernels import BootKernel
from formation.node.features.images.relay import PERMIT_VERB, WorkRequest
from formation.node.identity import KEY_FILE_NAME
from formation.node.observability.doctor import Mark
from formation.pack.store.caches import DAY_S
from formation.testing.hypervisor import FakeHypervisor
from tests.sim.machines import NO_IMAGE, Cluster
from tests.sim.nodes.inbox import claim
from tests.unit.node.nodes import OTHER, eventually, requested
from tests.unit.pack.kernel.updates import add_update, banner, image_files
from tests.unit.vmm.fakes import FakeImage, FakePack

pytestmark = pytest.mark.usefixtures("autojump_clock")
variant = pytest.mark.deep("faults")
PANIC = "the guest's kernel panicked"


class Guests(FakeHypervisor):
    """Records the version of each boot's kernel, and fails as `faults` says for that version."""

    async def boot_vm(self, request):
        self.boots.append(version := parse_banner(request.kernel_path.read_bytes().rpartition(b"\0")[2]).version)
        if (fault := self.faults_of.get(version)) == "rejected":
            raise HostError("the hypervisor cannot load the kernel")
        self.is_ready_at_once = fault is None
        vm = await super().boot_vm(request)
        if fault == PANIC:
            vm.crash(fault)
        elif fault not in (None, "hangs"):
            vm.report_failed(fault)
        return vm


class Home(Cluster):
    def __init__(self, folder, nursery, voters):
        super().__init__(folder, nursery, voters=voters, observers=0)
        kernel, archives = image_files(folder / "image", 99)
        self.image, self.boots, self.faults = FakeImage(kernel_path=kernel, initrd_paths=archives), [], {}

    def make(self, index):
        node = super().make(index)
        node.pack.resolve_image = FakePack(self.image).resolve_image
        return node

    def make_hypervisor(self, index, clock):
        made = Guests(clock=clock, world=self.worlds[index])
        made.boots, made.faults_of = self.boots, self.faults
        return made

    def publish(self, index, number):
        """Make a node's next update bring this kernel."""
        store = self[index].kernel_store
        store.update = lambda *_: add_update(store, number, checked_s=self[index].local.clock.now_ns() / NS_PER_S)

    async def change(self, verb, index=0):
        (change,) = (await self.client(index).post(f"/v1/images/{verb}-kernel", b"")).lines()[-1]["result"]["changes"]
        return *((change[key] or {}).get("version") for key in ("old", "new")), [vm["name"] for vm in change["vms"]]

    async def restart(self, vm_id):
        for desired, phase in ((Desired.STOPPED, "stopped"), (Desired.RUNNING, "running")):
            await self.submit(VmDesired(desired=desired, generation=self.record(vm_id).spec.generation + 1), vm_id)
            await eventually(lambda phase=phase: self.shown(vm_id)["phase"] in (phase, "failed"), 600)
        await trio.sleep(5)

    def shown(self, vm_id, index=0):
        return self[index].vm_views.show(self.record(vm_id))


@asynccontextmanager
async def home(folder, voters=1):
    async with trio.open_nursery() as nursery:
        nodes = Home(folder, nursery, voters)
        await nodes.start(nursery, *range(voters))
        await trio.sleep(3)
        yield nodes
        nursery.cancel_scope.cancel()


async def test_a_vm_takes_the_update_at_its_next_start_and_a_rollback_undoes_that(tmp_path):
    async with home(tmp_path) as nodes:
        vm_id = await nodes.run_vm()
        nodes.publish(0, 100)
        assert await nodes.change("update") == ("6.1.99-1", "6.1.100-1", ["db"])
        assert [nodes.shown(vm_id)[key]["version"] for key in ("kernel", "next_kernel")] == ["6.1.99-1", "6.1.100-1"]
        assert (
            await kernel_findings(nodes[0].local, nodes[0].vmm.uses, nodes[0].vmm.kernels, nodes[0].kernel_store, runs_vms=True)
        )["running kernels"].fix == "formation vm restart db"
        await nodes.restart(vm_id)
        assert (
            await kernel_findings(nodes[0].local, nodes[0].vmm.uses, nodes[0].vmm.kernels, nodes[0].kernel_store, runs_vms=True)
        )["running kernels"].mark is Mark.OK
        assert await nodes.change("rollback") == ("6.1.100-1", None, ["db"])
        await nodes.restart(vm_id)
        assert nodes.boots == ["6.1.99-1", "6.1.100-1", "6.1.99-1"]


@pytest.mark.parametrize("fault", [PANIC, *(pytest.param(one, marks=variant) for one in ("hangs", "rejected", "no disk"))])
async def test_a_vm_that_does_not_boot_with_an_update_gets_the_one_before(tmp_path, fault):
    async with home(tmp_path) as nodes:
        for number in (100, 101):
            add_update(nodes[0].kernel_store, number)
        nodes.faults["6.1.101-1"] = fault
        vm_id = await nodes.submit(requested_vm())
        await eventually(lambda: "did not boot with 6.1.101-1" in nodes.shown(vm_id)["reason"], 600)
        assert (nodes.boots, nodes.shown(vm_id)["phase"]) == (["6.1.101-1", "6.1.100-1"], "running")
        nodes.faults.clear()
        await nodes.restart(vm_id)
        assert (nodes.boots[2:], nodes.shown(vm_id)["reason"]) == (["6.1.101-1"], "")


def requested_vm():
    return requested(NO_IMAGE, "db", restart=Restart.NEVER)


@variant
@pytest.mark.parametrize(
    ("fault", "has_run", "boots"),
    [
        ("disk: full", False, ["6.1.100-1", "6.1.99-1"]),
        ("disk: full", True, ["6.1.100-1"] * 2),
        ("the service ended", False, ["6.1.100-1"]),
    ],
)
async def test_another_failure_is_not_blamed_on_the_kernel(tmp_path, fault, has_run, boots):
    async with home(tmp_path) as nodes:
        add_update(nodes[0].kernel_store, 100)
        faults = dict.fromkeys(("6.1.99-1", "6.1.100-1"), fault)
        nodes.faults.update({} if has_run else faults)
        vm_id = await nodes.submit(requested_vm())
        await trio.sleep(20)
        if has_run:
            nodes.faults.update(faults)
            await nodes.restart(vm_id)
        assert (nodes.boots, nodes.shown(vm_id)["phase"]) == (boots, "failed")


@variant
async def test_the_kernel_of_a_sleeping_vm_is_known_after_a_node_restart(tmp_path):
    async with home(tmp_path) as nodes:
        vm_id = await nodes.run_vm()
        await nodes.submit(VmSleepSet(sleep_after_s=3600), vm_id)
        await trio.sleep(5)
        await nodes[0].vmm.guests.sleep_vm(vm_id)
        await nodes.kill(0)
        await nodes.boot_machines(0)
        nodes.publish(0, 100)
        assert await nodes.change("update") == ("6.1.99-1", "6.1.100-1", ["db"])
        await nodes[0].vmm.guests.wake_vm(vm_id)
        assert nodes.boots == ["6.1.99-1"]


@variant
async def test_status_reports_a_kernel_that_was_not_checked_for_a_month(tmp_path):
    def warnings():
        return [one["hint"] for one in nodes[0].status.summary()["warnings"] if one.get("kind") == "kernel"]

    async with home(tmp_path) as nodes:
        vm_id = await nodes.run_vm()
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        await trio.sleep(5)
        assert not warnings(), "the node is new"
        (key_file := nodes[0].settings.data_dir / KEY_FILE_NAME).touch()
        os.utime(key_file, (0, nodes[0].local.clock.now_ns() / NS_PER_S - 32 * DAY_S))
        await nodes.kill(0)
        await nodes.boot_machines(0)
        await eventually(lambda: warnings() == ["formation kernel update"])
        nodes.publish(0, 99)
        await nodes.change("update")
        assert not warnings()


@pytest.mark.slow
async def test_an_owner_may_update_another_node_and_do_nothing_else_there(tmp_path):
    async def forward(verb, key):
        permit = nodes.sign(object_id=nodes.keys[1].node_id, key=key, verb=PERMIT_VERB).signed.raw
        lines = []

        async def body():
            yield b""

        async def keep(line):
            lines.append(line)

        await nodes[0].relay.request(nodes.keys[1].node_id, WorkRequest(verb, {}, permit), body(), keep)
        return lines[-1].get("error", {}).get("code")

    async with home(tmp_path, 2) as nodes:
        nodes.api(1)
        nodes.publish(1, 100)
        assert await forward("update-kernel", OTHER) == DeniedError.code
        await claim(nodes[1], OTHER)
        assert await forward("prune", OTHER) == DeniedError.code
        assert nodes[1].kernel_store.newest(NATIVE.name) is None
        assert await forward("update-kernel", OTHER) is None
        assert nodes[1].kernel_store.newest(NATIVE.name).kernel.version == "6.1.100-1"


@pytest.mark.parametrize(
    ("age_days", "unchecked_days", "mark", "text"),
    [
        (30, None, Mark.OK, "built 30 days ago, never checked"),
        (31, None, Mark.WARN, "the limit is 30 days"),
        (90, 1, Mark.OK, "checked for updates 1 day ago"),
        (90, 31, Mark.WARN, "the limit is 30 days"),
        (181, 0, Mark.WARN, "no newer one for over 180 days"),
    ],
)
def test_doctor_judges_by_the_build_date_and_the_last_check(age_days, unchecked_days, mark, text):
    now_s = 1_683_504_000 + age_days * DAY_S  # From the banner's date.
    found = BootKernel(parse_banner(banner(1)), None if unchecked_days is None else now_s - unchecked_days * DAY_S)
    finding = age_finding(found, now_s=now_s)
    assert (finding.mark, text in finding.text) == (mark, True)
