"""Start order, stand-ins and app records on complete nodes, in virtual time."""

import pytest
import trio

from formation.core.app import Outcome
from formation.core.event import VmDeleted, VmDesired, VmSubmitted
from formation.core.event.apps import AppConcluded, AppReleased, release_event
from formation.core.health import HealthCheck
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.member import Condition, Dependency
from formation.core.spec import Desired, WhenCutOff
from formation.net.dns.zone import TTL_MESH_S
from formation.pack.guest import AGENT_PROGRAM
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.disks.catalog import DiskCatalog
from formation.vmm.leases import VERIFY_S_MAX
from formation.vmm.machine.start_order import BRIEF_WAIT_S_MAX
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, USER, eventually
from tests.unit.state.machine.test_apps import service

pytestmark = pytest.mark.slow

CHECK = HealthCheck(port=5432, start_period_s=3600)
RESTART = VmDesired(desired=Desired.RUNNING, generation=1, boot_generation=1)
# Virtual time in which a VM that is not held back boots.
SOON_S = 10


@pytest.fixture(autouse=True)
def sick(monkeypatch):
    """The ids of the VMs whose health checks fail, or `all`."""
    vm_ids, boot_vm = set(), FakeHypervisor.boot_vm

    async def boot_with_check(self, request):
        async def check(_run):
            return int(not vm_ids.isdisjoint({request.vm_id, "all"}))

        vm = await boot_vm(self, request)
        vm.guest.programs[AGENT_PROGRAM] = check
        return vm

    monkeypatch.setattr(FakeHypervisor, "boot_vm", boot_with_check)
    return vm_ids


def healthy(name):
    return Dependency(name=name, condition=Condition.HEALTHY)


async def request(nodes, name, *depends_on, on=None, **changes):
    fields = {"image": NO_IMAGE, "image_name": "hello", "vcpus": 1, "memory_mib": 256, "disk_gib": 1, "failover_s": 0}
    fields["require"] = {} if on is None else {"node": f"n{on}"}
    return await nodes.submit(VmSubmitted(name=name, depends_on=depends_on, **fields | changes))


async def run(nodes, name, *depends_on, **changes):
    vm_id = await request(nodes, name, *depends_on, **changes)
    await nodes.settle(vm_id)
    return vm_id


def reason(nodes, vm_id):
    return nodes.record(vm_id).status.reason


async def test_after_a_power_cut_vms_start_in_order_although_their_status_says_running(tmp_path, autojump_clock, sick):
    async with cluster(tmp_path, voters=3) as nodes:
        db = await run(nodes, "db", on=2, health=CHECK)
        api = await run(nodes, "api", healthy("db"), on=0)
        web = await run(nodes, "web", Dependency(name="api"), on=0)
        admin = await run(nodes, "admin", Dependency(name="db"), on=1)
        assert DiskCatalog(tmp_path / "n0" / "vms").dependents() == {api: {web}, web: set()}
        await nodes.cut_power(0, 1, 2)
        sick.add(db)

        await nodes.boot_machines(0)
        await trio.sleep(VERIFY_S_MAX + SOON_S)
        shown = nodes[0].vm_views.show(nodes.record(api))
        assert (shown["phase"], shown["reason"]) == ("booting", "waiting for db to become healthy (its node is unreachable)")

        await nodes.boot_machines(1)
        await trio.sleep(BRIEF_WAIT_S_MAX)
        assert nodes.record(db).status.phase == "running"
        assert not any(map(nodes.runs_on, (api, web, admin)))

        await nodes.boot_machines(2)
        await nodes.settle(admin)
        await trio.sleep(SOON_S)
        assert not any(map(nodes.runs_on, (api, web)))
        assert (reason(nodes, api), reason(nodes, web)) == ("waiting for db to become healthy", "waiting for api to start")

        # What nodes tell each other needs no quorum.
        await nodes.kill(1)
        sick.clear()
        await eventually(lambda: nodes.runs_on(web), SOON_S)
        assert nodes.runs_on(api)


async def test_a_slow_boot_does_not_say_that_it_waits_for_a_healthy_dependency(tmp_path, autojump_clock, sick, monkeypatch):
    boot_vm = FakeHypervisor.boot_vm

    async def boot_slowly(self, boot_request):
        await trio.sleep(60)
        return await boot_vm(self, boot_request)

    async with cluster(tmp_path, voters=1) as nodes:
        sick.add("all")
        db = await request(nodes, "db", health=CHECK)
        web = await request(nodes, "web", healthy("db"))
        await trio.sleep(SOON_S)
        assert reason(nodes, web) == "waiting for db to become healthy"
        monkeypatch.setattr(FakeHypervisor, "boot_vm", boot_slowly)
        sick.clear()
        await nodes.settle(db)
        await trio.sleep(SOON_S)
        assert (nodes.runs_on(web), nodes[0].vm_views.show(nodes.record(web))["reason"]) == ([], "")


async def test_a_first_boot_waits_and_a_later_one_gives_up_also_on_another_node(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        web = await request(nodes, "web", healthy("db"), failover_s=15, when_cut_off=WhenCutOff.STOP)
        await trio.sleep(BRIEF_WAIT_S_MAX + SOON_S)
        assert (nodes.runs_on(web), reason(nodes, web)) == ([], "waiting for db to become healthy (it does not exist)")
        db = await run(nodes, "db")
        await nodes.settle(web)

        nodes.protect(web)
        await nodes.delete(db)
        await trio.sleep(SOON_S)
        await nodes.cut_power(nodes.holder(web))
        await eventually(lambda: reason(nodes, web).startswith("waiting for db"))
        await nodes.settle(web)
        assert "in vain for db to become healthy (it does not exist)" in reason(nodes, web)


async def test_a_service_waits_for_its_migration_which_waits_for_the_database(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        web = await request(nodes, "web", Dependency(name="migrate", condition=Condition.COMPLETED))
        job = await request(nodes, "migrate", healthy("db"), job=JobSpec())
        await trio.sleep(SOON_S)
        assert not nodes.record(job).status.job.runs
        await run(nodes, "db")
        await eventually(lambda: nodes.runs_on(job))
        nodes.worlds[0].processes[job].report_exit(1)
        await trio.sleep(BRIEF_WAIT_S_MAX + SOON_S)
        assert (nodes.runs_on(web), reason(nodes, web)) == ([], "waiting for migrate to complete (it has failed)")

        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=1), job)
        await eventually(lambda: nodes.runs_on(job))
        nodes.worlds[0].processes[job].report_exit(0)
        await nodes.settle(web)
        await nodes.cut_power(0)
        await nodes.boot_machines(0)
        await eventually(lambda: nodes.runs_on(web), SOON_S)


async def test_a_waiting_vm_can_be_stopped_and_deleted_and_a_migration_does_not_wait(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        db = await run(nodes, "db")
        web = await run(nodes, "web", healthy("db"))
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), db)
        await eventually(lambda: not nodes.runs_on(db))
        source = nodes.holder(web)
        with trio.fail_after(SOON_S):
            await nodes[source].vmm.move_vm(web)
            await nodes.settle(web)
        assert nodes.runs_on(web) == [1 - source]

        await nodes.submit(RESTART, web)
        await eventually(lambda: reason(nodes, web) == "waiting for db to become healthy (it is not running)")
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=2, boot_generation=1), web)
        await eventually(lambda: nodes.record(web).status.phase == "stopped", SOON_S)
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=3, boot_generation=1), web)
        await eventually(lambda: reason(nodes, web).startswith("waiting"))
        await nodes.delete(web)
        await eventually(lambda: not nodes[0].state.view.vm_is_deleted(web), SOON_S)


async def test_both_sides_of_a_swap_outlive_their_dns_answers(tmp_path, autojump_clock, sick):
    async with cluster(tmp_path, voters=2) as nodes:

        async def routing(vm_id):
            return (await nodes.client(0).get(f"/v1/vms/{vm_id}/routing")).json()

        real = await run(nodes, "web", on=0)
        sick.add("all")
        stand_in = await request(nodes, "web-next", on=1, stands_in_for="web", health=CHECK)
        await trio.sleep(SOON_S)
        assert await routing(stand_in) == {"routed": [], "pending": ["n0", "n1"], "unreachable": []}
        sick.clear()
        for leaving, event, staying in ((real, RESTART, stand_in), (stand_in, VmDeleted(), real)):
            await trio.sleep(SOON_S)
            assert (await routing(staying))["routed"] == ["n0", "n1"]
            guest = nodes.worlds[nodes.holder(leaving)].processes[leaving]
            began_s = trio.current_time()
            await nodes.submit(event, leaving)
            await trio.sleep_until(began_s + TTL_MESH_S)
            assert not guest.has_ended
            for node in nodes.running.values():
                live = node.network.dns.zone.names.live_siblings(USER.account_id, ("web",), "")
                assert [each.identity for each in live] == [staying]
            await eventually(lambda guest=guest: guest.has_ended, SOON_S)
        await nodes.kill(1)
        await trio.sleep(SOON_S)
        assert await routing(real) == {"routed": ["n0"], "pending": [], "unreachable": ["n1"]}


async def test_the_api_records_releases_and_explains_refusals(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        client = nodes.client(0)

        async def post(event):
            return await client.post("/v1/intents", nodes.sign(event, USER.account_id).signed.raw)

        event = release_event(name="shop", after=0, services=[service(number) for number in range(40)])
        first = nodes.sign(event, USER.account_id).signed.raw
        assert [(await client.post("/v1/intents", first)).status for _ in range(2)] == [202, 202]
        assert ((await post(event)).status, (await client.get("/v1/apps/blog")).status) == (409, 404)
        assert (await post(AppReleased(name="shop", after=1, packed=b"rubbish", size_bytes=7))).status == 400
        assert (await post(AppConcluded(name="shop", number=1, outcome=Outcome.APPLIED))).status == 202
        (app,) = (await client.get("/v1/apps")).json()
        assert [(each["outcome"], len(each["services"])) for each in app["releases"]] == [("applied", 40)]
        assert (await client.get("/v1/apps/shop", f"owner={USER.account_id}")).json() == app
        assert (await client.get("/v1/apps", "owner=nobody")).json() == []


@pytest.mark.xfail(strict=True, reason="a node shows the old status while it waits for a quorum")
async def test_right_after_a_power_cut_a_vm_without_a_process_is_not_shown_as_running(tmp_path, autojump_clock, sick):
    async with cluster(tmp_path, voters=3) as nodes:
        await run(nodes, "db", on=2, health=CHECK)
        api = await run(nodes, "api", healthy("db"), on=0)
        await nodes.cut_power(0, 1, 2)
        await nodes.boot_machines(0)
        await trio.sleep(SOON_S)
        shown = nodes[0].vm_views.show(nodes.record(api))
    assert shown["phase"] != "running"
