"""A service gets a further host folder. Its app VM restarts only if the folder cannot be added while it runs."""

import pytest
import trio

from formation.core.errors import HostError
from formation.core.share import folder_share_name
from formation.releases import Capability
from tests.sim.backups.folder_hosts import real_path
from tests.sim.backups.run import FIRST_FOLDER_SEED, play
from tests.sim.test_recover_libraries import LibraryOwner
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow
FILMS = "/disk/films"


class GrowingOwner(LibraryOwner):
    has_films = False

    def _volumes_of(self, service):
        return [*super()._volumes_of(service), *([f"{FILMS}:/films:ro"] if self.has_films and service == "web" else [])]

    def _options(self, number):
        options = super()._options(number)
        return options | ({"mounts": options["mounts"] | {"/films": "host"}} if self.has_films and number == 1 else {})

    async def start(self):
        """Deploy the app without the folder, and return the process of the service that will not change."""
        await self.set_up([])
        await eventually(lambda: self.world[1].state.view.has_level(Capability.LIVE_SHARES.since))
        real_path(self.world, 1, FILMS).mkdir()
        self.has_films = True
        (db,) = self.world.processes("db")
        return db

    def has_mounted_films(self):
        (web,) = self.world.processes("web")
        return web.model.is_healthy and folder_share_name(FILMS).encode() in web.vm.containers.mounts()


def check(story):
    result = play(story, seed=FIRST_FOLDER_SEED, node_count=2, owner_type=GrowingOwner)
    assert not result.check, result.describe()


def test_the_other_services_keep_their_processes_and_the_app_is_still_copied():
    async def story(owner):
        db = await owner.start()
        await owner.up()
        assert (owner.world.processes("db"), owner.has_mounted_films()) == ([db], True)
        await owner.await_copy()

    check(story)


def test_a_node_that_dies_between_the_device_and_its_mount_goes_on():
    async def story(owner):
        db, is_plugged = await owner.start(), trio.Event()

        async def add_and_hang(share):
            del db.vm.add_share
            await db.vm.add_share(share)
            is_plugged.set()
            await trio.sleep_forever()

        db.vm.add_share = add_and_hang
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: owner.try_up(at=1))
            await is_plugged.wait()
            await owner.world.kill(1)
            await owner.world.boot_machines(1)
        await owner.up()
        assert (owner.world.processes("db"), owner.has_mounted_films()) == ([db], True)

    check(story)


def test_a_failure_restarts_the_app_vm_and_the_release_succeeds():
    async def story(owner):
        db = await owner.start()

        async def fail(_share):
            db.vm.must_restart = True
            raise HostError("it has no free slot")

        db.vm.add_share = fail
        await owner.up()
        await eventually(lambda: [each.model.is_healthy for each in owner.world.processes("db")] == [True])
        assert (db.vm.has_ended, owner.has_mounted_films()) == (True, True)

    check(story)


def test_only_its_service_waits_for_a_folder_that_has_gone_since_the_plan():
    async def story(owner):
        db, films = await owner.start(), real_path(owner.world, 1, FILMS)
        view = owner.world[1].state.view
        count = len(view.vm(db.vm.vm_id).spec.shares)

        def lose_and_list():
            if len(view.vm(db.vm.vm_id).spec.shares) > count:
                del db.vm.containers.mounts
                films.rmdir()
            return type(db.vm.containers).mounts(db.vm.containers)

        db.vm.containers.mounts = lose_and_list
        async with trio.open_nursery() as nursery:
            nursery.start_soon(owner.up)
            await eventually(lambda: "will be mounted" in view.vm(db.vm.vm_id).status.rest)
            await trio.sleep(10)
            assert not owner.world.processes("web")
            films.mkdir()
        assert (owner.world.processes("db"), owner.has_mounted_films()) == ([db], True)

    check(story)
