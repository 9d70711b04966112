"""Backups of services that share an app VM, with the real client on whole nodes in virtual time."""

import dataclasses
import io
import itertools
import json
import math

import pytest
import trio
from msgspec import UNSET
from msgspec.structs import replace

from formation.client.backups.files import VerifiedFile
from formation.client.vm_request import desire_of, request_like
from formation.client.vms.updates import spec_of
from formation.core.errors import ConflictError, UnavailableError
from formation.core.event import SnapshotRemoved, SnapshotWished, VmFailoverSet, VmRecovered, VmRecoveredFromPoint, VolumeAdded
from formation.core.event.volumes import VolumeAttached, VolumeCreated
from formation.core.model.copies import PointRef
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX
from formation.core.spec import Desired, FailoverPolicy, VolumeSpec, WhenCutOff
from formation.core.spec.containers import as_own_vm
from formation.vmm.copies.runner.copier import Copier
from tests.sim import test_app_backups
from tests.sim.nodes.app_backups import rows_of
from tests.sim.nodes.plan import APP
from tests.sim.nodes.user import TIMEOUT_S
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")
DB, WEB, APP_VM = f"{APP}-db", f"{APP}-web", f"{APP}--vm"


class Shop:
    """An app that gets only the rows that a test writes: odd ones for the database, and even ones for the web service."""

    def __init__(self, world, user, do):
        self.world, self.user, self.do = world, user, do
        self._numbers = itertools.count(1)
        world.quiet |= {"db", "web", "worker"}

    async def up(self, vm="shared", *, intent_count_max=math.inf, **mounts):
        template, mounts = test_app_backups.DB, {"db": ["data"], "web": ["files"]} | mounts
        services = {
            service: template
            | {"environment": template["environment"] | {"SERVICE": service}, "volumes": [f"{name}:/{name}" for name in names]}
            for service, names in mounts.items()
        }
        volumes = {name: {} for names in mounts.values() for name in names}
        directory = self.world.folder / APP
        (directory / "compose.yaml").write_text(
            json.dumps({"services": services, "volumes": volumes, "x-formation": {"vm": vm}})
        )

        def command(cloud):
            cloud.apps.apply(cloud.apps.plan(directory, environ={}), yes=True, timeout_s=TIMEOUT_S)

        is_done = await self.user._run("up", command, at=0, intent_count_max=intent_count_max)
        assert is_done == (intent_count_max == math.inf), self.user.last_error

    def write(self):
        for service in ("db", "web"):
            (process,) = self.world.processes(service)
            process.write(row := next(self._numbers))
            self.world.worlds[0].volume_of[row] = next(iter(process.plugged))

    @property
    def rows(self):
        return rows_of(self.world, "db"), rows_of(self.world, "web")

    async def back_up(self, vm, at=0):
        return await self.do(lambda cloud: cloud.backups.create(cloud.vms.get(vm).id, name="nightly"), at)

    async def recover(self, vm, at=0, **options):
        await self.do(lambda cloud: cloud.vms.get(vm).recover(**options).wait_ready(), at)

    async def record(self, vm):
        return await self.do(lambda cloud: cloud.vms.get(vm).record)

    async def submit(self, event, vm):
        await self.do(lambda cloud: cloud.submit(event, cloud.vms.get(vm).id))

    async def move_to_second_node(self):
        if self.world.processes("db")[0].index == 0:
            await self.user.move("db")
        await eventually(lambda: [each.index for each in self.world.processes("db")] == [1])

    async def back_up_app(self, folder=None):
        if folder is not None:
            await self.do(lambda cloud: cloud.backups.targets.add("usb", str(folder)))
        (row,) = await self.do(lambda cloud: cloud.apps.backup(APP))
        assert not row["warnings"]

    async def restore_app(self, **options):
        await self.do(lambda cloud: cloud.apps.restore(APP, yes=True, timeout_s=TIMEOUT_S, **options))


def play(story, **options):
    test_app_backups.play(lambda *arguments: story(Shop(*arguments)), is_deployed=False, **options)


def test_a_service_returns_to_its_point_with_the_users_of_its_volumes_only(caplog):
    async def story(shop):
        await shop.up(worker=["data"])
        shop.write()
        for vm in (DB, WEB):
            assert (await shop.back_up(vm))["name"] == "nightly"
        shop.write()
        web = shop.world.processes("web")
        await shop.recover(DB, point="nightly")
        assert (shop.rows, shop.world.processes("web"), shop.world.retained_rows()) == (({1}, {2, 4}), web, {1, 3})
        await eventually(lambda: rows_of(shop.world, "worker") == {1})
        assert f"also used by {APP}-worker" in caplog.text
        rows = {each.name: each.record for each in await shop.do(lambda cloud: cloud.volumes.list())}
        assert (rows[f"{APP}-files"]["vm"], rows[f"{APP}-files"]["path"]) == (WEB, "/files")
        assert [each["vm"] for each in rows[f"{APP}-data"]["services"]] == [DB, f"{APP}-worker"]

    play(story)


def test_a_service_keeps_its_points_after_down_and_can_become_a_vm():
    async def story(shop):
        await shop.up()
        shop.write()
        first = await shop.back_up(DB)
        shop.write()
        await shop.do(lambda cloud: cloud.apps.down(APP))
        for name in (DB, first["set_id"]):
            assert (await shop.do(lambda cloud, name=name: cloud.backups.point(name, "nightly")))[1]["root"] == first["root"]
        alone = await shop.do(lambda cloud: cloud.vms.get(cloud.backups.restore_as(DB, "alone")).wait_ready())
        assert (shop.rows, shop.world.processes("db")[0].model.env["VERSION"]) == (({1, 3}, set()), "canary")
        await shop.do(lambda _: alone.delete())
        await eventually(lambda: not shop.world.processes())
        await shop.up()
        await shop.recover(DB, point="nightly")
        assert shop.rows == ({1}, {2, 4})

    play(story)


@deep
def test_an_older_client_restores_a_service_through_another_node():
    async def story(shop):
        await shop.up()
        shop.write()
        world, (db,) = shop.world, shop.world.processes("db")
        home, other = world.node_ids[db.index], 1 - db.index
        point = PointRef(db.vm_id, (await shop.back_up(DB, other))["number"])
        shop.write()
        for event in (VmRecovered(), VmRecoveredFromPoint(node_id=world.node_ids[other], point=point)):
            with pytest.raises(ConflictError, match="all services"):
                await shop.do(lambda cloud, event=event: cloud.submit(event, db.vm_id), other)
        await shop.do(lambda cloud: cloud.backups.export(DB, lambda _: None, has_image=False), db.index)
        await shop.do(lambda cloud: cloud.submit(VmRecoveredFromPoint(node_id=home, point=point), db.vm_id), other)
        await eventually(lambda: shop.rows == ({1}, {2, 4}))

    play(story, node_count=2)


@deep
@pytest.mark.parametrize("delay_s", [0, 0.1, 0.3, 0.6, 1.2])
@pytest.mark.parametrize("fault", ["kill", "cut_power"])
def test_the_restore_of_a_service_outlives_its_node(fault, delay_s):
    async def story(shop):
        await shop.up()
        shop.write()
        await shop.back_up(DB)
        shop.write()
        await shop.do(lambda cloud: cloud.vms.get(DB).recover(point="nightly"))
        await trio.sleep(delay_s)
        await getattr(shop.world, fault)(0)
        await shop.world.boot_machines(0)
        await eventually(lambda: shop.rows == ({1}, {2, 4}), 120)
        assert shop.world.retained_rows() == {1, 3}

    play(story)


@deep
def test_a_lost_app_vm_with_the_most_volumes_is_recovered_by_the_name_of_a_service():
    async def story(shop):
        await shop.up(worker=[f"a{number}" for number in range(APP_VM_VOLUME_COUNT_MAX - 2)])
        await shop.move_to_second_node()
        shop.write()
        await shop.back_up(DB)
        assert all(each.record["copy"] for each in await shop.do(lambda cloud: cloud.volumes.list()))
        await shop.world.cut_power(1)
        await trio.sleep(60)
        with pytest.raises(ConflictError, match="not on a reachable node"):
            await shop.recover(DB, point="nightly")
        await shop.recover(DB)
        await eventually(lambda: shop.rows == ({1}, {2}))

    play(story, node_count=2)


@pytest.mark.parametrize("has_target", [True, pytest.param(False, marks=deep)])
def test_one_volume_and_then_the_app_are_restored(tmp_path, has_target):
    async def story(shop):
        await shop.up()
        shop.write()
        await shop.back_up_app(tmp_path if has_target else None)
        shop.write()
        web = shop.world.processes("web")
        await shop.restore_app(volumes=["data"])
        assert (shop.rows, shop.world.processes("web")) == (({1}, {2, 4}), web)
        await shop.restore_app()
        assert (shop.rows, {3, 4} <= shop.world.retained_rows()) == (({1}, {2}), True)

    play(story)


@deep
@pytest.mark.parametrize("intent_count", range(2, 9))
def test_an_interrupted_restore_of_a_volume_can_be_repeated(tmp_path, intent_count):
    async def story(shop):
        await shop.up()
        shop.write()
        await shop.back_up_app(tmp_path)
        shop.write()
        await shop.user._run(
            "restore", lambda c: c.apps.restore(APP, volumes=["data"], yes=True), intent_count_max=intent_count
        )
        await shop.restore_app(volumes=["data"])
        assert (shop.rows, 3 in shop.world.retained_rows()) == (({1}, {2, 4}), True)

    play(story)


@deep
@pytest.mark.parametrize("unfinished", ["nothing", "update", "regroup", "separation"])
def test_a_new_cluster_gets_all_services_from_the_target(tmp_path, unfinished):
    async def old(shop):
        await shop.up("own" if unfinished == "regroup" else "shared")
        shop.write()
        if unfinished == "update":
            await shop.up(web=["other"], intent_count_max=1)
        elif unfinished != "nothing":
            options = {"separate": unfinished == "separation", "yes": True}
            assert not await shop.user._run("regroup", lambda cloud: cloud.apps.regroup(APP, **options), intent_count_max=1)
        assert len(await shop.do(lambda cloud: cloud.apps.history(APP))) == 1 + (unfinished != "nothing")
        await shop.back_up_app(tmp_path)

    async def new(shop):
        shop.world.worlds[0].volume_of.update({1: f"{APP}-data", 2: f"{APP}-files"})
        await shop.restore_app(source=str(tmp_path))
        assert (shop.rows, shop.world.processes("db")[0].model.env["VERSION"]) == (({1}, {2}), "canary")

    play(old)
    play(new, seed=2)


@deep
@pytest.mark.parametrize("has_target", [True, False])
@pytest.mark.parametrize("vm", ["own", "shared"])
def test_backups_from_before_a_regroup_are_restored(tmp_path, vm, has_target):
    async def story(shop):
        await shop.up(vm)
        shop.write()
        await shop.back_up(DB)
        await shop.back_up_app(tmp_path if has_target else None)
        await shop.do(lambda cloud: cloud.apps.regroup(APP, separate=vm == "shared", yes=True))
        shop.write()
        shop.world.checks.allow_recovery("db", shop.world.processes("db")[0].vm_id, is_empty=False)
        await shop.recover(DB, point="nightly")
        assert shop.rows == ({1}, {2, 4})
        shop.write()
        await shop.restore_app(volumes=["files"])
        assert shop.rows == ({1, 5}, {2})
        await shop.restore_app()
        assert (shop.rows, len({each.vm for each in shop.world.processes()})) == (({1}, {2}), 1 if vm == "shared" else 2)

    play(story)


@pytest.mark.parametrize("stopped", ["", pytest.param(DB, marks=deep), pytest.param(APP_VM, marks=deep)])
def test_each_service_has_its_own_snapshots(stopped):
    async def story(shop):
        await shop.up(worker=[])
        shop.write()
        expected = {f"{APP}-worker": ({1, 3}, {2, 4}), DB: ({1}, {2, 4}), WEB: ({1}, {2})}
        if stopped:
            await shop.do(lambda cloud: cloud.vms.get(stopped).stop().wait("stopped"))
        for vm in expected:
            await shop.submit(SnapshotWished(name="before"), vm)
            await trio.sleep(3)
            assert [each["name"] for each in (await shop.record(vm))["status"]["snapshots"]] == ["before"]
        await shop.up(worker=[])
        shop.write()
        for vm, rows in expected.items():
            await shop.submit(desire_of(await shop.record(vm), "running", is_restart=True, restore="before"), vm)
            await shop.do(lambda cloud, vm=vm: cloud.vms.get(vm).wait_ready())
            assert shop.rows == rows
        assert {3, 4} <= shop.world.retained_rows()

    play(story)


@deep
@pytest.mark.parametrize("delay_s", [None, 0.2, 0.6])
def test_a_failover_completes_the_restore_of_a_service(delay_s):
    async def story(shop):
        await shop.up()
        await shop.move_to_second_node()
        await shop.submit(VmFailoverSet(policy=FailoverPolicy(failover_s=30, when_cut_off=WhenCutOff.STOP)), APP_VM)
        await trio.sleep(5)
        shop.write()
        point = await shop.back_up(DB)
        shop.write()
        await shop.back_up(WEB)
        shop.world.checks.allow_recovery("db", shop.world.processes("db")[0].vm.vm_id, is_empty=False)
        if delay_s is None:
            await shop.world.cut_power(1)
        await shop.submit(VmRecoveredFromPoint(point=PointRef(point["set_id"], point["number"])), DB)
        if delay_s is not None:
            await trio.sleep(delay_s)
            await shop.world.cut_power(1)
        await eventually(lambda: shop.rows == ({1}, {2, 4}), 120)
        await shop.world.boot_machines(1)
        await eventually(lambda: not any(each.releases for each in shop.world[0].state.view.volumes()), 60)
        await eventually(lambda: 3 in shop.world.retained_rows(), 60)
        assert shop.rows == ({1}, {2, 4})

    play(story, node_count=2)


@pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=deep)])
def test_the_restore_of_a_volume_keeps_what_was_mounted_by_hand(vm):
    async def story(shop):
        await shop.up(vm)
        shop.write()
        await shop.back_up_app()
        shop.write()
        for name, user in (("x-photos", DB), ("x-music", WEB)):
            await shop.do(lambda cloud, name=name: cloud.submit(VolumeCreated(name=name, size_gib=1), cloud.signer.account_id))
            await shop.submit(VolumeAttached(volume=VolumeSpec(name=name, size_gib=1, path=f"/{name}")), user)
        if vm == "shared":
            await shop.submit(VolumeAdded(volume=VolumeSpec(name="x-own", size_gib=1, path="/x-own")), DB)
        await trio.sleep(10)
        before = [set(shop.world.processes(service)[0].plugged) for service in ("db", "web")]
        assert "x-photos" in before[0]
        await shop.restore_app(volumes=["data"])
        assert [set(shop.world.processes(service)[0].plugged) for service in ("db", "web")] == before
        assert shop.rows == ({1}, {2, 4})

    play(story)


@pytest.mark.parametrize("node_count", [1, pytest.param(2, marks=deep)])
def test_an_export_has_one_service_and_up_adopts_what_is_restored_from_it(node_count):
    files, mounts = {}, {"db": ["data", "shared"], "web": ["files", "shared"]}

    async def old(shop):
        await shop.up(worker=[], **mounts)
        shop.write()
        await shop.back_up(DB)
        # Only the node that runs the app has the keys.
        at = node_count - 1 - shop.world.processes("db")[0].index
        for service in ("db", "web", "worker"):
            vm, pieces = f"{APP}-{service}", files.setdefault(f"{APP}-{service}", [])
            await shop.do(lambda cloud, vm=vm, pieces=pieces: cloud.backups.export(vm, pieces.append, has_image=False), at)
            file = VerifiedFile(pieces, await shop.do(lambda cloud: cloud.signer.key), what=vm)
            assert [each.name for each in file.manifest.disks] == [
                "root",
                *(f"{APP}-{name}" for name in mounts.get(service, ())),
            ]
            assert (file.attachment.spec.name, file.attachment.containers) == (vm, ())

    def restore(cloud):
        for vm, pieces in files.items():
            cloud.backups.import_file(io.BytesIO(b"".join(pieces)))
            cloud.vms.get(cloud.backups.restore_as(vm, vm)).wait_ready()
        cloud.vms.get(f"{APP}-worker").delete()

    async def new(shop):
        shop.world.worlds[0].volume_of.update({1: f"{APP}-data", 2: f"{APP}-files"})
        await shop.do(restore)
        await shop.up(**mounts)
        assert (shop.rows, len({each.vm for each in shop.world.processes()})) == (({1}, {2}), 1)
        assert any(path.name.endswith("-shared.raw") for path in shop.world.folder.rglob("retained/*/*"))

    play(old, node_count=node_count)
    play(new, seed=2)


def test_an_import_keeps_its_growing_disks_if_the_client_cannot_request_them():
    def restore_like_0_2(cloud):
        pieces = []
        cloud.backups.export(DB, pieces.append, has_image=False)
        cloud.backups.import_file(io.BytesIO(b"".join(pieces)), name="saved")
        backups, point = cloud.backups.point("saved", None)
        plan = cloud.backups.plan(backups, point, name="copy")
        volumes = tuple(replace(each, is_growing=UNSET) for each in plan.request.volumes)
        request = replace(plan.request, sizing=UNSET, is_root_growing=UNSET, volumes=volumes)
        return cloud.vms.get(cloud.backups.create_vm(dataclasses.replace(plan, request=request), backups)).start().wait_ready()

    async def story(shop):
        await shop.up(vm="own")
        shop.write()
        await shop.back_up(DB)
        await shop.do(restore_like_0_2)
        assert spec_of(await shop.record("copy")).growing_disks == ("root", f"{APP}-data")

    play(story)


def test_the_clone_of_a_service_is_a_vm_with_its_volumes():
    async def story(shop):
        await shop.up()
        shop.write()
        await shop.submit(SnapshotWished(name="one"), DB)
        await trio.sleep(3)
        shop.write()
        db = await shop.do(lambda cloud: cloud.vms.get(DB).stop().wait("stopped"))
        request = request_like(as_own_vm(spec_of(db.record)), name="twin", source=f"{db.id}/one", desired=Desired.RUNNING)
        await shop.do(lambda cloud: cloud.vms.get(cloud.submit(request)).wait_ready())
        assert shop.rows == ({1}, {2, 4})

    play(story)


def test_a_service_stays_down_if_its_snapshot_is_removed_after_the_check_of_the_restore():
    async def story(shop):
        await shop.up()
        await shop.submit(SnapshotWished(name="one"), DB)
        await trio.sleep(3)
        restore = desire_of(await shop.record(DB), "running", restore="one")
        # The API does not check a generation that it has seen.
        await shop.do(lambda cloud: cloud.vms.get(DB).stop().wait("stopped"))
        await shop.submit(SnapshotRemoved(name="one"), DB)
        await shop.submit(restore, DB)
        await trio.sleep(30)
        assert "cannot restore snapshot one" in (await shop.record(DB))["status"]["reason"]
        assert not shop.world.processes("db")
        await shop.do(lambda cloud: cloud.vms.get(DB).start().wait_ready())

    play(story)


@pytest.mark.parametrize("is_stopped", [False, pytest.param(True, marks=deep)])
def test_an_unnamed_volume_is_restored_and_all_points_are_removed_by_the_name_of_a_service(is_stopped):
    async def story(shop):
        await shop.up(db=[])
        await shop.submit(VolumeAdded(volume=VolumeSpec(name="own", size_gib=1, path="/own")), DB)
        await trio.sleep(10)
        shop.write()
        await shop.back_up(DB)
        await shop.do(lambda cloud: cloud.backups.remove(DB))
        assert DB not in [each["name"] for each in await shop.do(lambda cloud: cloud.backups.list())]
        await shop.back_up(DB)
        shop.write()
        if is_stopped:
            await shop.do(lambda cloud: cloud.vms.get(APP_VM).stop().wait("stopped"))
        await shop.recover(DB, point="nightly")
        assert (shop.rows, shop.world.retained_rows()) == (({1}, {2, 4}), {1, 3})

    play(story)


@deep
def test_an_older_client_sees_one_service_through_a_node_without_the_keys(monkeypatch):
    async def story(shop):
        await shop.up()
        await shop.back_up(DB)
        monkeypatch.setattr("formation.client.transport.__version__", "0.3.0")

        def read(cloud):
            backups = cloud.backups.get(DB)
            del backups["app_vm"]
            source = backups, backups["points"][-1]
            file = cloud.backups.read_point(*source, has_image=False, key=None, on_progress=None)
            return cloud.backups.contents(*source)[1].spec.name, file.attachment.spec.name

        assert await shop.do(read, 1 - shop.world.processes("db")[0].index) == (DB, DB)

    play(story, node_count=2)


NOT_COPIED = pytest.mark.xfail(strict=True, raises=AssertionError, reason="the service would stay down until a point succeeds")


@pytest.mark.parametrize("has_point", [True, pytest.param(False, marks=NOT_COPIED)])
def test_a_failover_right_after_a_restore_keeps_the_restored_unnamed_volume(monkeypatch, has_point):
    rows = []

    async def fail(*_):
        raise UnavailableError("no holder responds", hint="")

    async def story(shop):
        await shop.up(db=[])
        await shop.submit(VolumeAdded(volume=VolumeSpec(name="own", size_gib=1, path="/own")), DB)
        await trio.sleep(10)
        await shop.move_to_second_node()
        shop.write()
        await shop.back_up(DB)
        shop.write()
        await shop.do(lambda cloud: cloud.backups.take_point(cloud.vms.get(APP_VM).id))
        if not has_point:
            monkeypatch.setattr(Copier, "copy_now", fail)
        await shop.recover(DB, point="nightly")
        await shop.world.cut_power(1)
        await trio.sleep(60)
        await shop.recover(APP_VM, to="n0")
        await eventually(lambda: shop.world.processes("db"))
        rows.append(rows_of(shop.world, "db"))

    play(story, node_count=2)
    assert rows == [{1}]


def test_the_restore_of_a_root_ends_with_a_point_before_its_service_starts(monkeypatch):
    async def story(shop):
        running_at_points = []

        async def copy_now(copier, vm_id, copy_now=Copier.copy_now, **options):
            point = await copy_now(copier, vm_id, **options)
            running_at_points.append(shop.world.processes("db"))
            return point

        await shop.up()
        await shop.back_up(DB)
        monkeypatch.setattr(Copier, "copy_now", copy_now)
        await shop.recover(DB, point="nightly")
        assert running_at_points == [[]]

    play(story, node_count=2)
