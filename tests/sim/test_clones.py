"""Clones of apps, with the real client on whole nodes in virtual time."""

import json
from itertools import count

import pytest
import trio
from msgspec.structs import replace

from formation.api.disks import LIST_DISKS
from formation.apps.clones.removal import remove_clone
from formation.apps.clones.target import SLEEP_AFTER_S
from formation.apps.clones.trial import try_clone_from_client
from formation.apps.clones.verdict import Result
from formation.apps.engine.progress import Reporter
from formation.apps.planning.release import request_for
from formation.apps.planning.steps import Target
from formation.core.errors import ConflictError, FormationError, UsageError
from formation.core.event.apps import release_event
from formation.core.event.workflows import WorkflowSaved
from formation.core.model.workload.clone import rehearsal_name
from formation.core.model.workload.workflow import expiry_name
from tests.sim.nodes.app_backups import rows_of
from tests.sim.nodes.guest import PORT
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import DB, more_rows, play
from tests.unit.apps.interruption import Interrupted
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")
LAYOUTS = ["shared", pytest.param("own", marks=deep)]
REHEARSAL = rehearsal_name(APP)


def clone(name="copy", **options):
    return lambda cloud: cloud.apps.clone(APP, name, timeout_s=40, **options)


def rehearse(change=lambda services: services, **options):
    def command(cloud):
        target = Target(services=tuple(change(cloud.apps.history(APP)[-1].services)))
        return try_clone_from_client(cloud.apps._session(APP), Reporter(None), REHEARSAL, target, timeout_s=40, **options)

    return command


def holdings(cloud):
    """Everything that a clone could leave behind."""
    observed = cloud.apps._session(APP).observe()
    apps = [app.name for app in cloud.apps.list()]
    return apps, {*observed.vms}, {*observed.volumes}, observed.networks, observed.routes, cloud.api.fetch(LIST_DISKS)["disks"]


def backups_of_db(world):
    return world[0].state.view.backup_set(world.processes("db")[0].vm.vm_id)


async def expire(world, do, name="copy"):
    def expiry():
        return world[0].state.view.workflow(USER.account_id, expiry_name(name))

    event = WorkflowSaved(name=expiry().name, workflow_id=expiry().workflow_id, due_ms=1)
    await do(lambda cloud: cloud.apps._session(name).submit(event, USER.account_id))
    await eventually(lambda: expiry().is_ended)
    await trio.sleep(6)


@pytest.mark.parametrize("vm", LAYOUTS)
def test_a_clone_has_the_present_data_and_expires_without_a_trace(vm):
    async def story(world, user, do):
        user._services["db"]["x-formation"]["hostname"] = "shop.example.org"
        assert await user.up()
        saved, before, live = await more_rows(world), await do(holdings), world.processes("db")
        done = await do(clone(lifetime_s=10))
        assert saved <= rows_of(world, "copy/db")
        assert (len(done.urls), done.clone["original"], done.clone["is_sealed"]) == (1, APP, True)
        assert "example.org" not in done.urls[0].url
        assert (await do(lambda cloud: cloud.apps.status("copy")))["volumes"][0]["copy"] is None, "no point stays pinned"
        await trio.sleep(30)
        assert (await do(holdings), world.processes("db")) == (before, live)
        assert world.worlds[0].disks.keys() == {live[0].vm.vm_id}

    play(story, is_deployed=False, vm=vm)


@pytest.mark.parametrize("source", ["usb", pytest.param(None, marks=deep)])
def test_a_clone_of_a_backup_has_its_data_and_is_not_backed_up(tmp_path, source):
    async def story(world, user, do):
        saved = rows_of(world)
        if source:
            await do(lambda cloud: cloud.backups.targets.add(source, str(tmp_path)))
        await do(lambda cloud: cloud.apps.backup(APP))
        at = (await do(lambda cloud: cloud.apps.list_backups(APP, source=source)))[-1]["at"]
        later = await more_rows(world)
        await user.update("db")
        before = await do(holdings)
        await do(clone(at=at, source=source))
        assert (saved <= rows_of(world, "copy/db"), later & rows_of(world, "copy/db")) == (True, set())
        assert world.processes("copy/db")[0].model.env["VERSION"] == "canary"
        with pytest.raises(ConflictError, match="cannot be backed up"):
            await do(lambda cloud: cloud.apps.backup("copy"))
        await trio.sleep(70)
        assert not list(tmp_path.glob("backups/copy*"))
        assert [each.name for each in world[0].state.view.backup_sets()] == [f"{APP}--vm"]
        await do(lambda cloud: cloud.apps.down("copy"))
        await trio.sleep(6)
        assert await do(holdings) == before

    play(story)


@deep
def test_the_disks_of_an_interrupted_fetch_expire(tmp_path):
    def interrupt(progress):
        if progress.text.startswith("fetched volume"):
            raise Interrupted

    async def story(world, _, do):
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        await do(lambda cloud: cloud.apps.backup(APP))
        before = await do(holdings)
        with pytest.raises(Interrupted):
            await do(clone(source="usb", on_progress=interrupt))
        assert await do(holdings) != before
        await expire(world, do)
        assert await do(holdings) == before

    play(story)


def test_a_clone_is_neither_unsealed_nor_mistaken_for_an_app():
    async def story(world, user, do):
        def up(cloud):
            return cloud.apps.up(user._directory, name="copy", environ={}, yes=True)

        def as_older_client(event, object_id=""):
            return do(lambda cloud: cloud.apps._session("copy").submit(event, object_id))

        await do(clone())
        for command, cause in ((up, "is a clone of"), (clone(), "a clone named copy"), (clone("Bad_"), "cannot be the name")):
            with pytest.raises(FormationError, match=cause):
                await do(command)
        services = (await do(lambda cloud: cloud.apps.history(APP)))[-1].services
        with pytest.raises(ConflictError, match="is a clone of"):
            await as_older_client(release_event(name="copy", after=1, services=services), USER.account_id)
        spec = services[0].spec
        one_off = replace(spec, name="copy-run", app=replace(spec.app, app="copy"), volumes=(), named_volumes=(), copies=None)
        with pytest.raises(ConflictError, match="is a clone of"):
            await as_older_client(request_for(one_off))

        assert (await do(lambda cloud: cloud.apps.keep("copy")))["is_kept"]
        with pytest.raises(UsageError, match="the kept clone"):
            await do(lambda cloud: cloud.apps.down("copy"))
        await do(lambda cloud: cloud.apps.keep("copy", lifetime_s=3600))
        await do(lambda cloud: cloud.apps.down("copy"))

        other = DB | {"environment": DB["environment"] | {"SERVICE": "other"}}
        (user._directory / "compose.yaml").write_text(json.dumps({"services": {"other": other}, "volumes": {"data": {}}}))
        await do(up)
        before = await do(holdings)
        await expire(world, do)
        assert await do(holdings) == before
        with pytest.raises(ConflictError, match="an app named copy"):
            await do(clone())

    play(story, vm="own")


@deep
@pytest.mark.parametrize("kills", [True, False])
def test_an_interruption_at_any_step_is_resumed_or_expires(kills):
    async def story(world, user, do):
        saved, before = rows_of(world), await do(holdings)
        for step_count in count(1):
            try:
                await user._terminal.run(clone(), 0, intent_count_max=step_count, kills=kills)
                break
            except Interrupted:
                pass
            if kills:
                await trio.sleep(20)
                assert (await do(lambda cloud: cloud.apps.status("copy")))["state"] == "running"
            elif step_count == 3:
                await do(clone())
            assert saved <= rows_of(world, "copy/db") or not (kills or step_count == 3)
            await expire(world, do)
            assert await do(holdings) == before, step_count
        assert step_count > 5

    play(story)


@deep
@pytest.mark.parametrize("vm", ["shared", "own"])
def test_a_restarted_node_completes_a_clone_with_replicas_and_a_schedule(vm):
    def service(name, **settings):
        return {
            "image": DB["image"],
            "environment": DB["environment"] | {"SERVICE": name},
            "x-formation": {"vm": vm, **settings},
        }

    async def story(world, user, do):
        web = service("web") | {"deploy": {"replicas": 2}, "depends_on": ["db"]}
        user._services |= {"web": web, "cron": service("cron", schedule="* * * * *"), "idle": service("idle")}
        assert await user.up()
        await do(lambda cloud: cloud.apps.stop(APP, ["idle"]))
        saved = await more_rows(world)
        with pytest.raises(Interrupted):
            await user._terminal.run(clone(sealed=False, lifetime_s=None), 0, intent_count_max=3, kills=True)
        await world.kill(0)
        await world.boot_machines(0)
        await trio.sleep(150)
        status = await do(lambda cloud: cloud.apps.status("copy"))
        assert (status["release"]["outcome"], status["clone"]["is_sealed"]) == ("applied", False)
        assert status["clone"]["is_kept"]
        await expire(world, do)
        assert (len(world.processes("copy/web")), world.processes("copy/idle")) == (2, [])
        assert saved <= rows_of(world, "copy/db")
        assert {"cron", "copy/cron"} & world.checks.served_s.keys() == {"cron"}

    play(story, is_deployed=False, vm=vm)


def test_a_crashing_clone_fails_long_before_its_timeout():
    async def story(world, _, do):
        world.crashing["copy/db"], started_s, lines = 1, trio.current_time(), []
        with pytest.raises(FormationError, match="does not stay up"):
            await do(lambda cloud: cloud.apps.clone(APP, "copy", timeout_s=600, on_progress=lines.append))
        assert trio.current_time() - started_s < 60
        assert "copy's VM runs on n0" in map(str, lines)

    play(story)


@deep
def test_a_clone_that_fails_stays_and_one_without_room_does_not():
    async def story(world, user, do):
        before = await do(holdings)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("formation.vmm.copies.restorer.headroom_bytes", lambda _: 0)
            with pytest.raises(FormationError, match="do not fit"):
                await do(clone())
        await trio.sleep(6)
        assert await do(holdings) == before

        web = {"image": DB["image"], "environment": DB["environment"] | {"SERVICE": "web"}}
        (user._directory / "compose.yaml").write_text(json.dumps({"services": {"web": web}}))
        await do(lambda cloud: cloud.apps.up(user._directory, name="stateless", environ={}, yes=True))
        await do(lambda cloud: cloud.apps.clone("stateless", "works"))
        world.crashing["fails/web"] = 1
        with pytest.raises(FormationError, match="fails stays for inspection"):
            await do(lambda cloud: cloud.apps.clone("stateless", "fails", lifetime_s=None, timeout_s=40))
        assert (await do(lambda cloud: cloud.apps.status("fails")))["clone"]["expires_ms"]

    play(story)


@deep
def test_an_app_without_copies_keeps_no_point_and_can_be_cloned_while_stopped():
    async def story(world, user, do):
        user._services["db"]["x-formation"]["copies"] = 0
        assert await user.up()
        saved, vm_id = await more_rows(world), world.processes("db")[0].vm_id
        for name in ("copy", "second"):
            await do(clone(name))
            assert (saved <= rows_of(world, f"{name}/db"), world[0].state.view.backup_set(vm_id).points) == (True, ())
            await do(lambda cloud: cloud.apps.stop(APP))
        await do(lambda cloud: cloud.apps.down(APP))
        with pytest.raises(ConflictError, match="cannot read the present data"):
            await do(clone("third"))

    play(story, is_deployed=False, vm="own")


@deep
def test_a_clone_of_an_app_that_is_down_raises_no_problem_and_sleeps():
    async def story(world, _, do):
        saved = rows_of(world)
        await do(lambda cloud: cloud.apps.down(APP))
        await trio.sleep(6)
        await do(clone())
        assert saved <= rows_of(world, "copy/db")
        world.crashing["copy/db"] = 1
        await trio.sleep(120)
        assert not [each.text for each in world[0].diagnostics.problems.shown() if "copy" in each.text]
        world.crashing.clear()
        await trio.sleep(SLEEP_AFTER_S + 120)
        assert (await do(lambda cloud: cloud.apps.status("copy")))["services"][0]["state"] == "sleeping"

    play(story)


@deep
@pytest.mark.parametrize("vm", ["shared", "own"])
def test_a_verdict_tells_a_bad_version_from_a_lack_of_room(vm):
    def changed(name, **fields):
        return lambda services: (
            replace(each, spec=replace(each.spec, **fields)) if each.name == name else each for each in services
        )

    async def story(world, user, do):
        environment = DB["environment"] | {"SERVICE": "migrate"}
        user._services["migrate"] = {"image": DB["image"], "environment": environment, "x-formation": {"vm": vm}}
        user._services["db"] |= {
            "ports": [f"8080:{PORT}"],
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        }
        assert await user.up()
        before = await do(holdings)
        world.crashing[f"{REHEARSAL}/migrate"] = 1
        verdict = await do(rehearse())
        assert (verdict.result, verdict.statuses) == (Result.HEALTHY, {f"db:{PORT}": 200}), verdict
        for name, env in (("migrate", {"NEW": "1"}), ("db", {"DEFECT": "exits"})):
            verdict = await do(rehearse(changed(name, env=env)))
            assert (verdict.result, name in verdict.cause) == (Result.FAILED, True), verdict
        holder = world.records[world.processes("db")[0].vm.vm_id].spec.app.service
        verdict = await do(rehearse(changed(holder, disk_gib=60_000, is_root_growing=False)))
        assert (verdict.result, "no room" in verdict.cause) == (Result.NOT_RUN, True), verdict
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("formation.vmm.copies.restorer.headroom_bytes", lambda _: 0)
            verdict = await do(rehearse())
        assert (verdict.result, "do not fit" in verdict.cause) == (Result.NOT_RUN, True), verdict
        await do(lambda cloud: remove_clone(cloud.apps._session(REHEARSAL), Reporter(None)))
        await trio.sleep(6)
        assert await do(holdings) == before

    play(story, is_deployed=False, vm=vm)


@deep
@pytest.mark.parametrize(
    ("settings", "is_vouched_for", "is_elsewhere"),
    [({"failover": "5m"}, False, True), ({}, False, False), ({}, True, True), ({"only_on": ["n0"]}, True, False)],
)
def test_only_a_trusted_node_gets_the_keys_for_a_rehearsal(settings, is_vouched_for, is_elsewhere):
    async def story(world, user, do):
        user._services["db"]["x-formation"] |= settings
        assert await user.up()
        saved, other = await more_rows(world), 1 - world.processes("db")[0].index
        await do(lambda cloud: cloud.apps.backup(APP))
        before = backups_of_db(world)
        verdict = await do(rehearse(nodes=[world.node_ids[other]] if is_vouched_for else []))
        assert (verdict.result, saved <= rows_of(world, f"{REHEARSAL}/db")) == (Result.HEALTHY, True), verdict
        has_keys = any(world.folder.glob(f"n{other}/**/copy-keys/{before.set_id}.json"))
        assert (world.processes(f"{REHEARSAL}/db")[0].index == other, has_keys) == (is_elsewhere, is_elsewhere)
        await more_rows(world)
        await do(lambda cloud: cloud.apps.backup(APP))
        assert backups_of_db(world).sealed_keys == before.sealed_keys

    play(story, node_count=2, is_deployed=False, vm="own")
