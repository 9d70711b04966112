"""App VMs and `cloud.apps.regroup` on complete nodes in virtual time."""

from contextlib import suppress

import pytest

from formation.apps.deploy import sources
from formation.cli.actions.plan_output import plan_lines
from formation.core.errors import FormationError, HostError
from formation.core.event.volumes import VolumeAttached, VolumeCreated
from formation.core.spec import VolumeSpec
from formation.core.units import MIB
from formation.vmm.copies.runner.staging import Stager
from tests.unit.apps.engine.test_deployer import digest_of, shop, user
from tests.unit.apps.interruption import Interrupted
from tests.unit.node.nodes import USER, eventually

__all__ = ["user"]

pytestmark = pytest.mark.slow


def containers(me):
    return {vm.spec.app.service for vm in me.vms.values() if vm.spec.runs_in}


async def has_changes(me):
    return (await me.call(me.apps.plan, me.directory)).has_changes


async def test_an_app_is_regrouped_both_ways_with_its_volume_and_without_its_job(user, autojump_clock):
    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up(shop())
        volume, old_id = await me.call(me.cloud.volumes.get, "shop-data"), me.holder_id("shop-db")
        await me.call(me.apps.regroup, "shop")
        assert (containers(me), await has_changes(me)) == ({"db", "migrate", "web"}, False)
        assert "before-release-2" in [each.name for each in me.nodes[0].state.view.backup_set(old_id).points]
        assert not (await me.call(me.apps.regroup, "shop")).has_changed
        await me.call(me.apps.regroup, "shop", separate=True)
        assert (containers(me), await has_changes(me)) == (set(), False)
        await me.call(me.apps.rollback, "shop")
        assert (len(containers(me)), me.boots.count("shop-migrate")) == (3, 1)
        again = await me.call(me.cloud.volumes.get, "shop-data")
        assert (again.id, again.vm_id) == (volume.id, me.vms["shop-db"].vm_id)


@pytest.mark.deep("apps")
async def test_a_regrouping_that_is_killed_again_and_again_still_gets_there(user, autojump_clock):
    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up(shop())
        for separate in (False, True):
            for attempt in range(40):
                with suppress(Interrupted):
                    await me.call(me.apps.regroup, "shop", separate=separate, interrupted_after=3 + attempt // 2)
                    break
            assert (len(containers(me)), await has_changes(me)) == (0 if separate else 3, False)
        assert me.boots.count("shop-migrate") == 1


@pytest.mark.deep("apps")
async def test_a_stopped_service_stays_stopped_through_interrupted_and_reverted_regroupings(user, autojump_clock):
    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up({"db": {"image": "db:1", "healthcheck": {"test": ["CMD", "check"]}}, "web": {"image": "web:1"}})
        await me.call(me.apps.stop, "shop", ["web"])
        for attempt in range(20):
            with suppress(Interrupted):
                await me.call(me.apps.regroup, "shop", interrupted_after=3 + attempt)
                break
        assert (containers(me), me.boots.count("shop-web"), me.vms["shop-db"].status.phase) == ({"db", "web"}, 1, "running")

        def recover(report):
            if report.kind == "failed":
                me.sick.clear()

        me.sick.add("shop-db")
        with pytest.raises(FormationError, match="was reverted"):
            await me.call(me.apps.regroup, "shop", separate=True, timeout_s=10, on_progress=recover)
        assert (containers(me), me.boots.count("shop-web")) == ({"db", "web"}, 1)


@pytest.mark.deep("apps")
async def test_regrouping_asks_before_it_drops_a_volume_that_was_attached_by_hand(user, autojump_clock):
    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up({"db": {"image": "db:1"}})
        await me.nodes.submit(VolumeCreated(name="mine", size_gib=1), USER.account_id)
        await me.nodes.submit(VolumeAttached(volume=VolumeSpec(name="mine", size_gib=1, path="/m")), me.holder_id("shop-db"))
        with pytest.raises(FormationError, match="shop-db would start without volume mine"):
            await me.call(me.apps.regroup, "shop")


@pytest.mark.deep("apps")
async def test_replicas_that_share_a_volume_are_containers_unless_they_need_several_nodes(user, autojump_clock):
    async with user() as me:
        web = {"image": "web:1", "volumes": ["data:/data"]}
        apart = {"web": web, "worker": web | {"scale": 2, "ports": ["8080:80"]}}
        plan = (await me.call(me.apps.plan, me.write(apart))).as_dict()
        assert plan["services"][-1]["grouping_reason"] == "each of its replicas needs its own node"
        assert any("SQLite" in note for note in plan["notes"])
        for image, count in (("web:1", 3), ("web:2", 2)):
            await me.up({"web": web, "worker": web | {"image": image, "scale": count}})
            assert me.images() == {"shop-web": "web:1"} | {f"shop-worker-{n + 1}": image for n in range(count)}
            assert all(vm.spec.runs_in and vm.status.phase == "running" for vm in me.vms.values())
        assert (me.boots.count("shop-web"), await has_changes(me)) == (1, False)


async def test_nothing_stops_if_the_backup_before_a_regrouping_fails(user, autojump_clock, monkeypatch):
    async def no_space(*_, **__):
        raise HostError("no space left")

    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up({"db": shop()["db"]})
        monkeypatch.setattr(Stager, "stage", no_space)
        with pytest.raises(FormationError, match="the backup of shop-db failed"):
            await me.call(me.apps.regroup, "shop")
        assert (me.boots, containers(me), await has_changes(me)) == (["shop-db"], set(), False)


async def test_an_image_with_an_init_system_gets_its_own_vm_and_the_app_vm_keeps_its_image(user, autojump_clock, monkeypatch):
    def describe(_, digest):
        return {
            "digest": digest,
            "config": {"env": [], "entrypoint": ["/sbin/init" if digest == digest_of("db:1") else "serve"]},
        }

    async with user() as me:
        me.extension = {"vm": "shared"}
        monkeypatch.setattr(sources, "describe_image", describe)
        await me.up(services := {"db": shop()["db"], "web": {"image": "web:1", "ports": ["8080:80"]}})
        assert (containers(me), me.pulled, await has_changes(me)) == ({"web"}, ["db:1", "web:1"], False)
        monkeypatch.setattr(sources, "build_image", lambda *_, **__: {"digest": digest_of("web:2")})
        monkeypatch.setattr(sources, "__version__", "99.0.0")
        before = me.nodes.record(me.holder_id("shop-web")).spec
        await me.up(services, build=True, force_recreate=True)
        assert me.nodes.record(me.holder_id("shop-web")).spec == before
        await me.call(me.apps.down, "shop")
        assert (await me.call(me.apps.plan, me.directory)).as_dict()["app_vm"]["image_action"] == "build"


@pytest.mark.deep("apps")
async def test_an_app_that_fits_on_no_single_node_gets_separate_vms(user, autojump_clock):
    async with user(voters=2) as me:
        large = {"image": "web:1", "mem_limit": "5g"}
        plan = (await me.call(me.apps.plan, me.write({"a": large, "b": large}))).as_dict()
        assert (plan["problems"], plan["app_vm"]) == ([], None)
        assert "no node can take it together" in plan["services"][0]["grouping_reason"]
        sharing = large | {"volumes": ["data:/data"]}
        plan = (await me.call(me.apps.plan, me.write({"a": sharing, "b": sharing}))).as_dict()
        assert (plan["problems"], plan["services"][0]["name"]) == ([], "shared-files")


@pytest.mark.deep("apps")
async def test_an_app_vm_avoids_a_node_on_which_a_port_of_its_containers_is_taken(user, autojump_clock):
    async with user(voters=2) as me:
        services = {"web": {"image": "web:1", "ports": ["127.0.0.1:8080:80"]}}
        await me.up(services, me.directory.with_name("blog"))
        plan = (await me.call(me.apps.plan, me.write(services))).as_dict()
        assert len(plan["app_vm"]["vms"][0]["nodes"]) == 1
        await me.up(services)
        assert len({vm.placement.node_id for vm in me.vms.values()}) == 2
        assert not await has_changes(me)


@pytest.mark.deep("apps")
async def test_an_app_vm_gets_more_memory_before_its_services_fill_it(user, autojump_clock):
    async with user() as me:
        await me.up({"web": {"image": "web:1"}})
        process = me.nodes.worlds[0].processes[me.holder_id("shop-web")]
        assert process.size.memory_mib == 4096
        process.memory_bytes = 2100 * MIB
        await eventually(lambda: process.size.memory_mib > 4096, 5)
        assert (me.boots, await has_changes(me)) == (["shop-web"], False)


@pytest.mark.deep("apps")
@pytest.mark.parametrize(("settings", "node_count"), [({}, 1), ({"spread": "pool"}, 2)])
async def test_replicas_prefer_the_node_of_their_app_vm(user, autojump_clock, settings, node_count):
    async with user(voters=2) as me:
        await me.up({"db": shop()["db"], "web": {"image": "web:1", "scale": 2, "x-formation": settings}})
        assert len({vm.placement.node_id for vm in me.vms.values()}) == node_count


async def test_a_plan_shows_local_ports_each_services_part_of_the_data_and_one_transfer(user, autojump_clock):
    async with user() as me:
        (me.directory / "data/index").mkdir(parents=True)
        (me.directory / "data/index/words").write_text("a")
        web = {"image": "web:1", "volumes": ["./data:/data"], "ports": ["127.0.0.1:8080:80"]}
        search = {"image": "db:1", "volumes": ["./data/index:/index"], "scale": 2}
        plan = await me.call(me.apps.plan, me.write({"web": web, "search": search}))
        lines = [line.strip() for line in plan_lines(plan.as_dict(), color=False, origins=plan.origins)]
        assert {"publishes 127.0.0.1:8080:80/tcp", "data: ./data", "data: ./data/index"} <= set(lines)
        assert sum(line.startswith("receives") for line in lines) == 1
        assert "+ create   service search: 2 replicas of CPU and memory as needed, in the app VM" in lines
