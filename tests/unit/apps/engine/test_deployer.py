"""`cloud.apps` on complete nodes in virtual time. Only registries and guests are fakes."""

import hashlib
import json
import os
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

import pytest
import trio

from formation.apps.deploy import sources
from formation.apps.engine import deployer
from formation.cli.main import run_command_line
from formation.client.backups.folders import choose_folder
from formation.core.app import volume_paths
from formation.core.crypto.keys import write_key_file
from formation.core.errors import ConflictError, FormationError, HostError, UsageError
from formation.core.event import ClaimReleased, ImageBuilt, ImageHeld, SnapshotWished, VmDeleted
from formation.core.share import folder_share_name
from formation.core.spec import Resources
from formation.core.spec.containers import enclosing_vm_id
from formation.node.http.caller import LOCAL, with_caller
from formation.testing.containers import FakeContainer
from formation.testing.host import FakeVm
from formation.vmm.copies.runner.staging import Stager
from tests.sim.machines import cluster
from tests.unit.apps.bridge import Bridge
from tests.unit.apps.interruption import Interrupted
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import USER, Nodes, eventually, now_ms

pytestmark = pytest.mark.slow

IMAGES = ("db:1", "db:2", "web:1", "web:2", "migrate:1", "migrate:2", "built")
PASSWORD = "correct-horse"


def digest_of(reference):
    return "sha256:" + hashlib.sha256(reference.encode()).hexdigest()


def shop(*, db=None, migrate=None, web=None):
    """A database, a migration and a web service. A guest does what its `working_dir` says."""
    return {
        "db": {"image": "db:1", "volumes": ["data:/data"], "environment": {"PASSWORD": PASSWORD}} | (db or {}),
        "migrate": {"image": "migrate:1", "depends_on": ["db"], "working_dir": "/exit-0"} | (migrate or {}),
        "web": {
            "image": "web:1",
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
            "x-formation": {"hostname": "shop.example.org", "port": 80},
        }
        | (web or {}),
    }


class User(Bridge):
    def __init__(self, nodes, monkeypatch, directory):
        super().__init__(nodes, monkeypatch)
        self.nodes, self.directory, self.apps = nodes, directory, self.cloud.apps
        self.pulled, self.boots = [], []
        self.extension = {}
        """The top-level `x-formation`."""
        self.sick = set()
        """The names of the VMs whose health checks fail."""

    def write(self, services, directory=None, *, data=None):
        directory = directory or self.directory
        directory.mkdir(parents=True, exist_ok=True)
        model = {"services": services, "volumes": {"data": data or {}}, "x-formation": self.extension}
        (directory / "compose.yaml").write_text(json.dumps(model))
        return directory

    async def up(self, services, directory=None, /, **options):
        return await self.call(self.apps.up, self.write(services, directory), **options)

    @property
    def vms(self):
        return {vm.spec.name: vm for vm in self.nodes[0].state.view.vms() if not vm.spec.is_app_vm}

    def holder_id(self, name):
        """Return the id of the VM that has a service's volumes."""
        return enclosing_vm_id(self.vms[name])

    async def outcomes(self):
        return [str(release.outcome) for release in await self.call(self.apps.history, "shop")]

    def images(self):
        return {name: vm.spec.image_name for name, vm in self.vms.items()}


@pytest.fixture
def user(tmp_path, monkeypatch):
    monkeypatch.setattr(deployer, "POLL_INTERVAL_S", 1.0)
    report_ready = FakeVm.report_ready

    @asynccontextmanager
    async def start(voters=1):
        async with cluster(tmp_path, voters=voters) as nodes:
            made = User(nodes, monkeypatch, tmp_path / "shop")

            def begin(vm_id, programs):
                # A container can start before the other nodes know of it.
                spec = next(record.spec for node in nodes.running.values() if (record := node.state.view.vm(vm_id)))
                made.boots.extend([] if spec.is_app_vm else [spec.name])

                async def check(_run):
                    return int(spec.name in made.sick)

                programs["check"] = check
                return spec, spec.process.workdir if spec.process else ""

            def start_container(container):
                spec, behaviour = begin(container.vm_id, container.programs)
                container.memory.content = f"log of {spec.image_name}\n"
                container.say("failed the service ran out of memory" if behaviour == "/oom" else "ready")
                if behaviour.startswith("/exit-"):
                    container.say(f"exited {behaviour.removeprefix('/exit-')}")

            def greet(container):
                container.print(container.memory.content.encode())
                return container.memory.words

            def boot(vm):
                spec, behaviour = begin(vm.vm_id, vm.guest.programs)
                # The first node may not have seen another's claim yet.
                world = next(each for each in nodes.worlds if each.processes.get(vm.vm_id) is vm)
                world.logs[vm.vm_id].append(f"log of {spec.image_name}\n".encode(), now_ms())
                if behaviour == "/flaky" and made.boots.count(spec.name) < 3:
                    vm.crash("the kernel panicked")
                    return
                if behaviour == "/oom":
                    vm.report_failed("the service ran out of memory")
                    return
                report_ready(vm)
                if behaviour.startswith("/exit-"):
                    vm.report_exit(int(behaviour.removeprefix("/exit-")))

            def pull(_, reference, **__):
                made.pulled.append(reference)
                return {"digest": digest_of(reference)}

            monkeypatch.setattr(FakeVm, "report_ready", boot)
            monkeypatch.setattr(FakeContainer, "greeting", greet)
            monkeypatch.setattr(FakeContainer, "begin", start_container)
            monkeypatch.setattr(sources, "build_image", lambda *_, **__: {"digest": digest_of("built")})
            monkeypatch.setattr(sources, "pull_image", pull)
            monkeypatch.setattr(sources, "describe_image", lambda _, digest: {"digest": digest})
            resources = Resources(vcpus=1, memory_mib=256, disk_gib=1)
            built = ImageBuilt(name="other", size_bytes=1, built_by=nodes.keys[0].node_id, resources=resources, expose=())
            for reference in IMAGES:
                await nodes[0].state.append_event(built, digest_of(reference))
                await nodes[0].state.append_event(ImageHeld(), digest_of(reference))
            yield made

    return start


async def test_an_app_is_deployed_once_repaired_and_finds_its_data_after_down(user, autojump_clock):
    async with user() as me:
        plan = await me.call(me.apps.plan, me.write(shop()))
        assert (me.intent_count, me.pulled, plan.as_dict()["total"]["vm_count"]) == (0, [], 1)
        assert PASSWORD not in json.dumps(plan.as_dict()) + repr(plan)
        done = await me.call(me.apps.apply, plan)
        assert me.boots == ["shop-db", "shop-migrate", "shop-web"]
        assert (done.release, [each.url for each in done.urls]) == (1, ["http://shop.example.org/"])
        assert PASSWORD not in repr(me.vms) + repr(await me.call(me.apps.get, "shop"))

        count = me.intent_count
        assert not (await me.up(shop())).has_changed
        assert (me.intent_count, len(me.pulled)) == (count, 3)

        await me.nodes.submit(VmDeleted(), me.vms["shop-web"].vm_id)
        await me.nodes.submit(ClaimReleased(), "ingress/shop.example.org")
        await me.call(lambda: me.cloud.vms.get("shop-db").stop())
        done = await me.up(shop())
        assert (done.release, len(done.urls), me.boots.count("shop-migrate")) == (1, 1, 1)
        assert not (await me.call(me.apps.plan, me.directory)).has_changes

        volume = await me.call(me.cloud.volumes.get, "shop-data")
        assert (await me.call(me.apps.down, "shop")).kept_volumes == ("shop-data",)
        assert (me.vms, me.nodes[0].state.view.value(me.cloud.account_id, "net/shop")) == ({}, None)
        await me.up(shop())
        again = await me.call(me.cloud.volumes.get, "shop-data")
        assert (again.id, again.vm_id) == (volume.id, me.vms["shop-db"].vm_id)
        await me.call(me.apps.down, "shop", volumes=True)
        assert (await me.call(me.cloud.volumes.list), await me.call(me.apps.list)) == ((), ())


async def test_a_failed_service_reverts_those_before_it_and_a_rollback_needs_no_file(user, autojump_clock):
    async with user() as me:
        await me.up(shop())
        before, web_id = me.images(), me.vms["shop-web"].vm_id
        with pytest.raises(FormationError) as failed:
            await me.up(shop(db={"image": "db:2"}, web={"image": "web:2", "working_dir": "/oom"}))
        assert "log of web:2" in failed.value.message
        assert "formation backup restore shop-db before-release-2" in failed.value.message
        assert "services.web.x-formation.memory" in failed.value.hint
        assert (me.images(), me.boots.count("shop-web")) == (before, 1)

        with pytest.raises(FormationError, match=r"(?s)job migrate .*status 3.*log of migrate:2"):
            await me.up(shop(migrate={"image": "migrate:2", "working_dir": "/exit-3"}, web={"image": "web:2"}))
        assert (me.images(), me.boots.count("shop-web")) == (before, 1)

        await me.up(shop(web={"image": "web:2"}))
        assert (me.boots[-2:], me.vms["shop-web"].vm_id) == (["shop-web-next", "shop-web"], web_id)
        (me.directory / "compose.yaml").unlink()
        await me.call(me.apps.rollback, "shop")
        assert me.images() == before
        assert await me.outcomes() == ["applied", "reverted", "reverted", "applied", "applied"]


async def test_an_up_that_is_interrupted_after_every_step_still_gets_there(user, autojump_clock):
    async with user() as me:
        changed = shop(db={"volumes": ["data:/srv"]}, web={"image": "web:2"})
        for services in (shop(), changed, shop(web={"image": "web:2", "deploy": {"replicas": 2}})):
            for attempt in range(40):
                with suppress(Interrupted):
                    await me.up(services, interrupted_after=3 + attempt // 4)
                    break
            assert not (await me.call(me.apps.plan, me.directory)).has_changes
            assert (await me.outcomes())[-1] == "applied"
        assert sorted(me.vms) == ["shop-db", "shop-migrate", "shop-web-1", "shop-web-2"]
        assert me.boots.count("shop-migrate") == 1
        points = me.nodes[0].state.view.backup_set(me.holder_id("shop-db")).points
        assert 0 < sum(bool(point.name) for point in points) <= 4


async def test_the_commands_ask_only_before_a_loss(user, autojump_clock, home, monkeypatch, capsys):
    async def formation(*arguments):
        status = await me.call(run_command_line, arguments)
        return status, "".join(capsys.readouterr())

    (home / "config" / "formation" / "account.key").unlink()
    write_key_file(home / "config" / "formation" / "account.key", USER)
    async with user() as me:
        monkeypatch.chdir(me.write({"db": shop()["db"] | {"ports": ["5432:5432"]}}))
        status, text = await formation("up", "-d", "--wait", "--timeout", "60")
        assert (status, "+ create   volume shop-data" in text, PASSWORD in text) == (0, True, False)
        assert "db  tcp://127.0.0.1:5432" in text
        assert "nothing has changed" in (await formation("up"))[1]
        assert (await formation("down", "--volumes"))[0] == 2
        monkeypatch.chdir(me.write({"other": {"image": "web:1"}}, home / "other" / "shop"))
        assert [(await formation(verb))[0] for verb in ("plan", "up", "down")] == [0, 2, 2]
        assert sorted(me.vms) == ["shop-db"]
        monkeypatch.chdir(home)
        assert "Its data stays in shop-data" in (await formation("down", "-p", "shop"))[1]


async def test_a_renamed_directory_does_not_silently_become_an_empty_app(user, autojump_clock):
    async def questions(services, name):
        return (await me.call(me.apps.plan, me.write(services, me.directory.with_name(name)))).questions

    async with user() as me:
        await me.up(services := {"db": shop()["db"]})
        assert await questions(services, "second") == ()
        me.directory.rename(me.directory.with_name("store"))
        assert "was deployed as the app shop" in (await questions(services, "store"))[0]
        assert await questions({"other": {"image": "web:1"}}, "unrelated") == ()


async def test_a_later_up_takes_over_and_a_stale_plan_is_rejected(user, autojump_clock):
    async with user() as me:
        await me.up({"web": {"image": "web:1"}})
        stale = await me.call(me.apps.plan, me.write({"web": {"image": "db:1"}}))

        async def first():
            with pytest.raises(ConflictError, match="release 3 of shop was started elsewhere"):
                await me.up({"web": {"image": "web:2"}})

        async with trio.open_nursery() as nursery:
            nursery.start_soon(first)
            await eventually(lambda: "shop-web-next" in me.vms)
            await me.up({"web": {"image": "db:2"}})
        with pytest.raises(ConflictError, match="since this plan was made"):
            await me.call(me.apps.apply, stale)
        assert me.images() == {"shop-web": "db:2"}


async def test_nothing_changes_for_an_app_that_does_not_fit_or_comes_from_another_directory(user, autojump_clock, tmp_path):
    async with user() as me:
        me.extension = {"vm": "own"}
        large = {"image": "web:1", "mem_limit": "5g"}
        with pytest.raises(ConflictError, match=r"need 10.*GiB of memory, and 8GiB is free"):
            await me.up({"a": large, "b": large})
        assert (me.intent_count, me.pulled) == (0, [])
        await me.up({"a": large})
        plan = await me.call(me.apps.plan, me.write({"a": large | {"image": "web:2"}}))
        assert plan.as_dict()["services"][0]["why"] == "no node has capacity for a second VM"
        count = me.intent_count
        with pytest.raises(UsageError, match="another directory"):
            await me.up({"a": {"image": "db:1"}}, tmp_path / "other" / "shop")
        with pytest.raises(ConflictError, match="no node can take service b"):
            await me.up({"b": large | {"mem_limit": "9g"}}, remove_orphans=True)
        assert me.intent_count == count
        await me.up({"b": large}, remove_orphans=True)
        assert sorted(me.vms) == ["shop-b"]


async def test_up_asks_before_a_service_loses_the_volume_that_its_image_declares(user, autojump_clock, monkeypatch):
    def describe(_, digest):
        return {"digest": digest, "volumes": ["/data" if digest == digest_of("db:1") else "/srv"]}

    async with user() as me:
        monkeypatch.setattr(sources, "describe_image", describe)
        monkeypatch.setattr(sources, "pull_image", lambda _, reference, **__: describe(None, digest_of(reference)))
        await me.up({"db": {"image": "db:1"}})
        (volume,), count = volume_paths(me.vms["shop-db"].spec), me.intent_count
        loss = f"without the data that db has at /data, which stays in the volume db:/data .*volume: {volume}"
        for edited in ({"db": {"image": "db:2"}}, {"pg": {"image": "db:1"}}, {"db": shop()["db"]}):
            with pytest.raises(UsageError, match=loss):
                await me.up(edited, remove_orphans=True)
        assert me.intent_count == count
        mounted = {"volumes": ["/data"], "x-formation": {"mounts": {"/data": {"volume": volume}}}}
        await me.up({"pg": {"image": "db:1"} | mounted}, remove_orphans=True)
        assert volume_paths(me.vms["shop-pg"].spec) == {volume: "/data"}


async def test_down_keeps_a_volume_that_another_app_expects_and_remembers_a_failure(user, autojump_clock, monkeypatch):
    async with user() as me:
        services = {"db": shop()["db"]}
        await me.up(services)
        monkeypatch.setattr(sources, "pull_image", lambda *_, **__: {"digest": digest_of("db:2")})
        with pytest.raises(FormationError, match="was reverted"):
            await me.up({"db": services["db"] | {"working_dir": "/oom"}}, pull="always")
        await me.call(me.apps.down, "shop")
        await me.up(services)
        assert me.vms["shop-db"].spec.image == digest_of("db:1")
        await me.call(me.apps.down, "shop")

        blog = me.write(services, me.directory.with_name("blog"), data={"external": True, "name": "shop_data"})
        await me.call(me.apps.up, blog)
        await me.call(me.apps.down, "blog")
        assert (await me.call(me.apps.down, "shop", volumes=True)).kept_volumes == ("shop-data",)


async def test_up_of_one_service_keeps_orphans_links_and_an_image_that_another_one_builds(user, autojump_clock, monkeypatch):
    async with user() as me:
        monkeypatch.setattr(sources, "build_image", lambda *_, **__: {"digest": digest_of("web:2")})
        me.extension = {"vm": "own"}
        web = {"image": "web:1", "build": {"dockerfile_inline": "FROM scratch"}, "links": ["worker:queue"]}
        services = {"web": web, "worker": {"image": "web:1"}}
        plan = await me.call(me.apps.plan, me.write(services | {"old": {"image": "db:1"}}))
        assert any("is not on the mesh" in note for note in plan.as_dict()["notes"])
        await me.call(me.apps.apply, plan)
        assert not (await me.call(me.apps.plan, me.write(services), services=["worker"])).has_changes
        await me.up(services, services=["worker"], remove_orphans=True)
        assert (sorted(me.vms), me.pulled) == (["shop-web", "shop-worker"], ["db:1"])


async def test_a_revert_does_not_delete_a_snapshot_that_was_added_by_hand(user, autojump_clock):
    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up(shop())
        larger = shop() | {"cache": {"image": "web:1"}}
        while "shop-cache" not in me.vms:
            with suppress(Interrupted):
                await me.up(larger, interrupted_after=3)
        await me.nodes.submit(SnapshotWished(name="mine"), me.vms["shop-cache"].vm_id)

        with pytest.raises(FormationError) as failure:
            await me.up(larger | {"web": larger["web"] | {"image": "web:2", "working_dir": "/oom"}})

        assert [snapshot.name for snapshot in me.vms["shop-cache"].spec.snapshots] == ["mine"]
        assert "would now also delete snapshot mine of shop-cache" in failure.value.message
        assert (me.images()["shop-web"], (await me.outcomes())[-1]) == ("web:1", "failed")


async def test_a_left_over_stand_in_is_not_deleted_with_a_snapshot_that_was_added_by_hand(user, autojump_clock):
    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up({"web": {"image": "web:1"}})
        while "shop-web-next" not in me.vms:
            with suppress(Interrupted):
                await me.up({"web": {"image": "web:2"}}, interrupted_after=3)
        await me.nodes.submit(SnapshotWished(name="mine"), me.vms["shop-web-next"].vm_id)

        with pytest.raises(UsageError, match="would delete snapshot mine of shop-web-next"):
            await me.up({"web": {"image": "web:2"}})
        await me.up({"web": {"image": "web:2"}}, yes=True)

        assert me.images() == {"shop-web": "web:2"}


CHECKED = {"healthcheck": {"test": ["CMD", "check"], "interval": "2s", "start_period": "1s"}}


def after_db(condition, **more):
    return {"image": "web:1", "depends_on": {"db": {"condition": condition, **more}}}


async def test_a_failed_backup_stops_an_update_a_job_and_a_rollback(user, autojump_clock, monkeypatch):
    async def no_space(*_, **__):
        raise HostError("no space left")

    async with user() as me:
        await me.up(shop())
        monkeypatch.setattr(Stager, "stage", no_space)
        for changed in (shop(db={"image": "db:2"}), shop(migrate={"image": "migrate:2"})):
            with pytest.raises(FormationError, match="the backup of shop's VM failed: no space left") as failed:
                await me.up(changed)
            assert ("--ignore-backup-failure" in failed.value.hint, len(me.boots)) == (True, 3)
        await me.up(shop(db={"image": "db:2"}), ignore_backup_failure=True)
        with pytest.raises(FormationError, match="the backup of shop's VM failed"):
            await me.call(me.apps.rollback, "shop")
        assert me.images()["shop-db"] == "db:2"


@pytest.mark.parametrize("trouble", [CHECKED, {"working_dir": "/oom"}, {"working_dir": "/exit-1", "restart": "no"}])
async def test_a_service_that_is_down_is_backed_up_and_updated(trouble, user, autojump_clock):
    async with user() as me:
        me.sick.add("shop-db")
        with pytest.raises(FormationError):
            await me.up({"db": shop(db=trouble)["db"]}, timeout_s=20)
        await me.up({"db": shop()["db"]})
        assert "before-release-2" in [each.name for each in me.nodes[0].state.view.backup_set(me.holder_id("shop-db")).points]


async def test_a_release_shows_as_interrupted_only_once_its_client_is_gone(user, autojump_clock):
    states = set()

    def watch(ending, report):
        if report.kind == "waiting":
            states.add(me.apps.status("shop")["state"])
            if report.elapsed_s > (40 if ending is Interrupted else 0):
                raise ending

    async with user() as me:
        await me.up({"web": {"image": "web:1"}})
        me.sick.add("shop-web-next")
        changed = {"web": {"image": "web:2", "healthcheck": {"test": ["CMD", "check"], "start_period": "10m"}}}
        for ending, delay_s in ((Interrupted, 30), (KeyboardInterrupt, 0)):
            with pytest.raises(ending):
                await me.up(changed, on_progress=partial(watch, ending))
            await trio.sleep(delay_s)
            status = await me.call(me.apps.status, "shop")
            assert (states, status["state"]) == ({"deploying"}, "interrupted")
            assert status["interruption"] == {
                "resume": "formation up -p shop",
                "stopped_vms": [],
                "stand_ins": ["shop-web-next"],
            }
        me.sick.clear()
        await me.up(changed)
        assert (await me.call(me.apps.status, "shop"))["state"] == "running"


async def test_a_first_up_that_times_out_leaves_an_app_that_comes_up_by_itself(user, autojump_clock):
    async with user() as me:
        me.sick.add("shop-db")
        services = {"db": shop(db=CHECKED)["db"], "web": after_db("service_healthy"), "cron": after_db("service_started")}
        for _ in range(2):
            with pytest.raises(FormationError, match=r"(?s)db is not ready after 20.*timed out.*left running"):
                await me.up(services, timeout_s=20)
            assert me.boots == ["shop-db", "shop-cron"]
        me.sick.clear()
        await eventually(lambda: me.vms["shop-web"].status.phase == "running", 120)
        assert (await me.call(me.apps.status, "shop"))["state"] == "running"
        with pytest.raises(FormationError, match="release 2 runs again"):
            await me.up(services | {"db": services["db"] | {"working_dir": "/oom"}})


async def test_a_first_up_outlasts_a_few_early_exits(user, autojump_clock):
    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up({"web": {"image": "web:1", "restart": "always", "working_dir": "/flaky"}})
        assert me.boots == ["shop-web"] * 3


async def test_an_optional_dependency_that_is_unhealthy_is_only_reported(user, autojump_clock):
    async with user() as me:
        me.sick.add("shop-db")
        reports = []
        await me.up(
            {"db": {"image": "db:1"} | CHECKED, "web": after_db("service_healthy", required=False)}, on_progress=reports.append
        )
        assert (me.boots, [each.service for each in reports if each.kind == "warning"]) == (["shop-db", "shop-web"], ["db"])


async def test_a_service_restarts_after_the_update_of_a_dependency_only_on_request(user, autojump_clock):
    async with user() as me:
        users = {"web": after_db("service_started", restart=True), "cron": after_db("service_started")}
        for image in ("db:1", "db:2", "db:2"):
            await me.up({"db": shop(db={"image": image})["db"]} | users)
        assert me.boots[3:] == ["shop-db", "shop-web"]


async def test_a_killed_rolling_update_leaves_the_minimum_and_its_second_replica_goes(user, autojump_clock, home, monkeypatch):
    (home / "config" / "formation" / "account.key").unlink()
    write_key_file(home / "config" / "formation" / "account.key", USER)
    async with user() as me:
        await me.up({"web": {"image": "web:1", "x-formation": {"replicas": "1..2"}}})
        handle = me.handle_request

        def until_two_run(request):
            if "shop-web-2" in me.boots:
                raise Interrupted
            return handle(request)

        monkeypatch.setattr(me, "handle_request", until_two_run)
        with pytest.raises(Interrupted):
            await me.call(run_command_line, ("vm", "restart", "shop-web", "--timeout", "30s"))
        assert me.vms["shop-web-1"].spec.scaling.replicas_min == 1
        await trio.sleep(400)
        assert me.vms["shop-web-2"].placement is None


async def test_a_service_that_has_ended_does_not_boot_in_the_middle_of_its_update(user, autojump_clock):
    async with user() as me:
        me.extension = {"vm": "own"}
        await me.up({"task": {"image": "migrate:1", "working_dir": "/exit-0"}})
        changed = {"task": {"image": "migrate:2", "working_dir": "/exit-0", "volumes": ["data:/data"]}}
        for intent_count in range(1, 10):
            with suppress(Interrupted):
                await me.up(changed, interrupted_after=intent_count)
            if me.images() == {"shop-task": "migrate:2"}:
                break
        # Here its files would be sent.
        await trio.sleep(60)
        assert (me.images(), me.boots) == ({"shop-task": "migrate:2"}, ["shop-task"])
        await me.up(changed)
        assert me.boots == ["shop-task"] * 2


async def test_an_empty_directory_is_a_host_folder_only_if_that_is_confirmed(user, tmp_path, autojump_clock, monkeypatch):
    def kinds(plan):
        return [each["kind"] for each in plan.as_dict()["services"][0]["bind_mounts"]]

    (tmp_path / "srv").mkdir()
    monkeypatch.setattr(Nodes, "has_host_folders", True)
    async with user() as me:
        api, operator = me.nodes.api(0), replace(LOCAL, uid=os.geteuid())
        me._client = Client(lambda scope, receive, send: api(with_caller(scope, operator), receive, send))
        # Without this choice, a real process would measure the folder, which virtual time does not wait for.
        await me.call(choose_folder, me.apps._session("shop"), folder_share_name(tmp_path / "srv"), is_included=False)
        service = {"image": "db:1", "volumes": [f"{tmp_path}/srv:/data"]}
        plan = await me.call(me.apps.plan, me.write({"db": service}))
        unconfirmed = await me.call(plan.unconfirmed)
        assert (kinds(plan), kinds(unconfirmed), unconfirmed.questions) == (["host"], ["data"], ())
        chosen = await me.call(me.apps.plan, me.write({"db": service | {"x-formation": {"mounts": {"/data": "host"}}}}))
        assert chosen.unconfirmed() is chosen


async def test_an_empty_directory_that_cannot_be_offered_is_a_volume(user, tmp_path, autojump_clock):
    (tmp_path / "srv").mkdir()
    async with user() as me:
        directory = me.write({"db": {"image": "db:1", "volumes": [f"{tmp_path}/srv:/data"]}})
        plan = (await me.call(me.apps.plan, directory)).as_dict()
        assert (plan["problems"], plan["questions"]) == ([], [])
        assert [each["kind"] for each in plan["services"][0]["bind_mounts"]] == ["data"]
        (tmp_path / "srv/file").touch()
        assert (await me.call(me.apps.plan, directory)).plan.problems
