"""`formation recover` for an app with host folders that no copy has."""

import json
from functools import partial
from pathlib import PurePath

import pytest
import trio
from msgspec.structs import replace

from formation.backup.folders.messages import FolderResult
from formation.backup.target.record import FolderRepository, FolderSnapshot
from formation.cli.dashboard.recovery import recover
from formation.client.backups.folders import choose_folder
from formation.core.share import folder_share_name
from formation.node.features.backups import folder_tasks
from formation.node.features.backups.folders import local, saving
from formation.node.features.backups.folders.upkeep import FolderHealth
from formation.node.features.backups.targets.upkeep import inspection
from tests.sim.backups.folder_hosts import real_path
from tests.sim.backups.folder_owner import FolderOwner
from tests.sim.backups.run import FIRST_FOLDER_SEED, play
from tests.sim.command_line import CommandLine
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import DB
from tests.sim.test_recover_machines import Browser, damage_packs
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow
MEDIA, DROP = "/disk/media", "/disk/drop"


class LibraryOwner(FolderOwner):
    """The app runs on the second machine, and is recovered on the first."""

    def __init__(self, world, user, patch):
        super().__init__(world, user, patch)
        self.copy_count = 1
        read_files = self.history.read_files
        self.history.read_files = lambda: {path: data for path, data in read_files().items() if not path.startswith("/disk/")}
        self.command = CommandLine(user._terminal, patch).run
        self.mount_disk(1)

    def _volumes_of(self, service):
        return [*super()._volumes_of(service), *([f"{MEDIA}:/media:ro", f"{DROP}:/watch:ro"] if service == "db" else [])]

    def _options(self, number):
        options = super()._options(number)
        return options | ({} if number else {"mounts": options["mounts"] | {"/media": "host", "/watch": "host"}})

    def mount_disk(self, index, *, has_files=True):
        for path in (MEDIA, DROP):
            real_path(self.world, index, path).mkdir(parents=True, exist_ok=True)
        if has_files:
            real_path(self.world, index, f"{MEDIA}/song").write_text("music")

    async def destroy_machine(self, last_step=None):
        await self.await_copy()
        await trio.sleep(60)
        if last_step is not None:
            await last_step()
        self.world.destroyed.add(1)
        await self.world.cut_power(1)
        if 0 not in self.world.running:
            await self.world.boot_machines(0)
            await eventually(lambda: 0 in self.world.running)
        self.history.home, self.history.is_writing, self.folders.may_go_back = 0, False, True
        self.folders.contents = self.history.read_folders()
        await eventually(lambda: self.world[0].status.summary()["stranded_vms"], 300)


def check(story, **options):
    result = play(story, seed=FIRST_FOLDER_SEED, node_count=2, owner_type=LibraryOwner, **options)
    assert not result.check, result.describe()


def test_a_library_on_a_moved_disk_is_part_of_the_question_but_an_unmounted_one_is_a_problem():
    async def story(owner):
        world = owner.world
        await owner.set_up([])
        await owner.run("stop web", lambda cloud: cloud.apps.stop(APP, ["web"]))
        await owner.destroy_machine()
        status, _, messages = await owner.command("recover --yes")
        assert (status, "this machine does not have it" in messages, world.processes("db")) == (1, True, []), messages
        owner.mount_disk(0, has_files=False)
        status, _, messages = await owner.command("recover --yes")
        assert (status, f"{MEDIA}: it is not in this backup, and it has no files" in messages) == (1, True), messages
        assert (world.processes("db"), DROP in messages) == ([], False)

        owner.mount_disk(0)
        status, _, plan = await owner.command("recover")
        assert (status, (await owner.command("folder list -q"))[1]) == (2, ""), plan
        assert all(f"this gives the app read access to {path}" in plan for path in (MEDIA, DROP)), plan
        status, _, messages = await owner.command("recover --yes")
        assert (status, len(world.processes("db")), world.processes("web")) == (0, 1, []), messages
        assert f"web of {APP} was stopped, and stays so" in messages

    check(story)


def test_the_plan_has_the_libraries_before_the_cluster_is_taken_over():
    async def story(owner):
        await owner.set_up([])
        await owner.destroy_machine()
        owner.mount_disk(0)
        status, _, plan = await owner.command("recover")
        assert (status, "takes the cluster over" in plan, f"read access to {MEDIA}" in plan) == (2, True, True), plan

    check(story, voter_count=2)


def test_a_browser_grants_no_folder_and_names_the_command():
    async def story(owner):
        await owner.set_up([])
        await owner.destroy_machine()
        owner.mount_disk(0)
        browser = Browser()
        assert not await owner.run("tap", lambda cloud: recover(cloud, browser, None))
        assert all("which a browser cannot grant" in "".join(lines) for lines in (*browser.plans, browser.warnings))
        assert (owner.world.processes("db"), (await owner.command("folder list -q"))[1]) == ([], "")

    check(story)


def fake_restic(owner):
    """A snapshot has the song, whatever its folder had."""
    measure = local._run_worker

    async def save(_local, _offers, _connection, _target, _account, previous, _report):
        snapshot = FolderSnapshot(id="0" * 64, started_ms=1, ended_ms=1, size_bytes=5, file_count=1)
        return replace(previous, repository=FolderRepository(name=f"{'0' * 16}.{'0' * 16}"), snapshots=(snapshot,))

    async def run_worker(job, respond):
        if job.task.action == "place":
            real_path(owner.world, 0, f"{job.path}/song").write_text("from the target")
        return await measure(job, respond) if job.task.action == "measure" else FolderResult(missing_count=1)

    async def open_target(*_):
        return None

    async def verify(*_, **__):
        return FolderHealth(damaged=frozenset(), read_bytes=0, size_bytes=5)

    owner.patch.setattr(saving, "_save", save)
    owner.patch.setattr(inspection, "verify_folders", verify)
    owner.patch.setattr(local, "find_restic", str)
    owner.patch.setattr(local, "_run_worker", run_worker)
    owner.patch.setattr(folder_tasks.FolderTasks, "_open", open_target)


@pytest.mark.parametrize("is_own_target", [True, False])
def test_a_library_comes_from_a_target_while_the_volumes_come_from_the_newer_copy(is_own_target):
    async def story(owner):
        world, usb = owner.world, owner.world.folder / "usb"
        fake_restic(owner)
        await owner.set_up([])

        def back_up(cloud):
            choose_folder(cloud, folder_share_name(PurePath(MEDIA)), is_included=True)
            cloud.backups.targets.add("usb", str(usb), drill_every_s=0)
            return cloud.apps.backup(APP)

        assert await owner.run("back up", back_up, at=int(not is_own_target)), owner.user.last_error
        await owner.destroy_machine()
        real_path(world, 0, DROP).mkdir(parents=True)
        status, _, messages = await owner.command("recover --yes" + f" --from {usb}" * (not is_own_target))
        assert (status, f"{MEDIA} would come from the backup" in messages, len(world.processes("db"))) == (0, True, 1), messages
        assert real_path(world, 0, f"{MEDIA}/song").read_text() == "from the target"
        assert "continues from a copy" in messages

    check(story)


@pytest.mark.deep("faults")
@pytest.mark.parametrize("is_damaged", [False, True])
def test_host_folders_come_from_a_newer_backup_and_only_the_libraries_if_its_volumes_are_damaged(is_damaged):
    async def story(owner):
        world, usb = owner.world, owner.world.folder / "usb"
        fake_restic(owner)
        await owner.set_up([])

        def add_target(cloud):
            choose_folder(cloud, folder_share_name(PurePath(MEDIA)), is_included=True)
            return cloud.backups.targets.add("usb", str(usb), drill_every_s=0)

        assert await owner.run("add target", add_target, at=1), owner.user.last_error
        await owner.destroy_machine(lambda: back_up_alone(owner))
        if is_damaged:
            damage_packs(usb)
        real_path(world, 0, DROP).mkdir(parents=True)
        status, _, messages = await owner.command(f"recover --yes --from {usb}")
        assert (status, "newer than its copy" in messages, len(world.processes("db"))) == (0, True, 1), messages
        assert ("its last backup is damaged" in messages) == is_damaged, messages
        assert real_path(world, 0, f"{MEDIA}/song").read_text() == "from the target"

    async def back_up_alone(owner):
        await owner.world.cut_power(0)
        await trio.sleep(200)
        assert await owner.run("back up", lambda cloud: cloud.apps.backup(APP), at=1), owner.user.last_error

    check(story)


def test_an_app_with_host_folders_comes_back_after_the_one_that_it_names():
    def deploy(cloud, directory, name, **environment):
        service = DB | {"environment": DB["environment"] | {"SERVICE": name} | environment}
        service |= {"volumes": [f"/srv/{name}:/config"], "x-formation": {"mounts": {"/config": "host"}}}
        (directory / name).mkdir()
        (directory / name / "compose.yaml").write_text(json.dumps({"services": {f"{name}-server": service}}))
        cloud.apps.up(directory / name, yes=True, environ={})

    async def story(owner):
        await owner.set_up([])
        for name, environment in {"blog": {"LOGIN": "http://users-server/"}, "users": {}}.items():
            real_path(owner.world, 1, f"/srv/{name}").mkdir(parents=True)
            command = partial(deploy, directory=owner.world.folder, name=name, **environment)
            await owner.user._terminal.run(command, 1)
        await trio.sleep(180)
        await owner.destroy_machine()
        owner.mount_disk(0)
        status, _, messages = await owner.command("recover --yes")
        assert (status, messages.index("users-server runs on") < messages.index("blog-server runs on")) == (0, True), messages

    check(story)
