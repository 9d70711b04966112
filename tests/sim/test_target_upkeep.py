"""Targets that are damaged, full, append-only or swapped, on whole nodes in virtual time."""

import math
import shutil
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from formation.backup.target import history
from formation.backup.target.pack import ENTRY, parse_pack_name
from formation.backup.target.record import SavedFolder
from formation.backup.target.storage import DeletionDeniedError, Directory, TargetFullError
from formation.core.errors import FormationError, HostError, UnavailableError
from formation.node.features.backups.targets.contents import Contents
from formation.node.features.backups.targets.service import SWEEP_S
from formation.node.features.backups.targets.settings import RETRY_S
from formation.node.features.backups.targets.upkeep.repair import Repairs
from formation.node.features.backups.targets.upload import Upload
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import deep, more_rows, play, problems
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow


class Disk:
    """A target of limited size, and its owner's commands."""

    def __init__(self, path, patch):
        self.path, self.capacity_bytes, self.kept_bytes, write = path, math.inf, 0, Directory.write

        def write_if_it_fits(storage, name, pieces):
            if (size_bytes := sum(map(len, pieces))) + self.used_bytes() > self.capacity_bytes:
                raise TargetFullError("no space left", size_bytes)
            write(storage, name, pieces)

        patch.setattr(Directory, "write", write_if_it_fits)

    def play(self, story, node_count=1, **settings):
        async def whole(world, _, do):
            self.world, self.do = world, do
            # A sweep before the requested backup would add a scheduled one.
            await trio.sleep(SWEEP_S - trio.current_time() % SWEEP_S + 1)
            await self.add(**settings)
            await self.back_up()
            await story(world, do)

        play(whole, node_count=node_count)

    def used_bytes(self):
        return self.kept_bytes + sum(path.stat().st_size for path in self.path.rglob("*") if path.is_file())

    def records(self):
        return sorted(self.path.glob("backups/*"), key=lambda path: history.parse_backup_name(path.name))

    def packs(self):
        return set(self.path.glob("packs/*/*/*[0-9]"))

    async def add(self, **settings):
        return await self.do(lambda cloud: cloud.backups.targets.add("usb", str(self.path), **settings))

    async def back_up(self, count=1):
        """Return the last backup's warnings."""
        for _ in range(count):
            await more_rows(self.world)
            rows = await self.do(lambda cloud: cloud.apps.backup(APP))
        return " ".join(warning for row in rows for warning in row["warnings"])

    async def damage_new_backup(self):
        """Stop the app's writes, back it up, and damage a block that only this backup has."""
        await more_rows(self.world)
        self.world.quiet.add("db")
        await trio.sleep(15)
        before = self.packs()
        await self.do(lambda cloud: cloud.apps.backup(APP))
        flip(*self.packs() - before)

    async def check(self, **options):
        """Return the numbers of whole and of damaged backups."""
        rows = await self.do(lambda cloud: cloud.backups.targets.check("usb", **options))
        return next((row["whole_count"], len(row["damaged_ms"])) for row in rows if row["app"] == APP)


@pytest.fixture
def usb(tmp_path, monkeypatch):
    return Disk(tmp_path / "usb", monkeypatch)


@pytest.fixture
def without_points(monkeypatch):
    async def nothing(*_):
        return []

    monkeypatch.setattr(Repairs, "_from_cluster", nothing)


def flip(path):
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def refuse(error):
    def call(*_):
        raise error

    return call


@pytest.mark.parametrize("source", ["live data", "point"])
def test_the_next_run_finds_and_repairs_a_bad_byte(usb, request, source):
    async def story(world, do):
        await usb.damage_new_backup()
        if source == "point":
            await do(lambda cloud: cloud.backups.create(world.vms_of("db")[0].vm_id))
            world.quiet.clear()
            await more_rows(world)
        (row,) = await do(lambda cloud: cloud.apps.backup(APP))
        assert ("were repaired" in row["warnings"][0], len(problems(world))) == (True, 1)
        assert (await usb.check(), problems(world), list(usb.path.rglob("*.damaged"))) == ((3, 0), [], [])

    if source == "live data":
        request.getfixturevalue("without_points")
    usb.play(story)


def test_a_lost_record_is_found_without_write_access_and_written_again(usb, monkeypatch):
    async def story(world, _):
        await usb.back_up(2)
        flipped, deleted, emptied = usb.records()
        flip(flipped)
        deleted.unlink()
        emptied.write_bytes(b"")
        with monkeypatch.context() as patch:
            for method in ("write", "delete"):
                patch.setattr(Directory, method, refuse(HostError("read-only")))
            assert await usb.check(quick=True) == (0, 3)
            assert "damaged or lost" in " ".join(problems(world))
        await trio.sleep(15)
        assert await usb.check() == (4, 0)

    usb.play(story)


def test_lasting_damage_fails_no_new_backup_and_expires(usb, monkeypatch, without_points):
    monkeypatch.setattr(history, "NEWEST_COUNT", 2)

    async def story(world, _):
        usb.packs().pop().unlink()
        assert "1 damaged backup" in await usb.back_up()
        assert (await usb.back_up(), problems(world), await usb.check()) == ("", [], (2, 0))

    usb.play(story, hourly=0, daily=0, monthly=0)


@pytest.mark.parametrize("donor", ["here", pytest.param("elsewhere", marks=deep)])
def test_an_old_backup_is_repaired_from_another_target(usb, tmp_path, without_points, donor):
    async def story(world, do):
        await do(lambda cloud: cloud.backups.targets.add("nas", str(tmp_path / "nas")), 0 if donor == "here" else 1)
        await usb.damage_new_backup()
        world.quiet.clear()
        assert "were repaired" in await usb.back_up()
        assert await usb.check() == (3, 0)

    usb.play(story, node_count=1 if donor == "here" else 2)


@deep
def test_a_damaged_index_page_is_repaired_from_the_nodes_own_copy(usb, without_points):
    async def story(*_):
        (path,) = usb.packs()
        pack, data = parse_pack_name(path.name), path.read_bytes()
        path.write_bytes(data[: pack.object_count * ENTRY.size].ljust(pack.head_bytes) + data[pack.head_bytes :])
        assert "were repaired" in await usb.back_up()
        assert await usb.check() == (2, 0)

    usb.play(story)


@deep
def test_an_app_that_is_down_is_still_verified_and_repaired(usb):
    async def story(world, do):
        await do(lambda cloud: cloud.apps.down(APP))
        await trio.sleep(30)
        flip(usb.records()[0])
        await eventually(lambda: "were repaired" in " ".join(problems(world)), 60)
        assert await usb.check() == (len(usb.records()), 0)

    usb.play(story, every_s=10)


def test_a_full_target_gives_up_old_backups_but_never_the_last(usb):
    async def story(world, do):
        await usb.back_up(5)
        usb.capacity_bytes = usb.used_bytes()
        await usb.add(hourly=1)
        assert "deleted early" in await usb.back_up()
        saved = rows_of(world)
        await usb.back_up(6)
        assert 2 < len(usb.records()) <= 6
        usb.capacity_bytes = 0
        for _ in range(6):
            with pytest.raises(FormationError, match="no space"):
                await usb.back_up()
        assert await usb.check() == (1, 0)
        assert saved <= await do(lambda cloud: restore(world, cloud, source="usb"))

    usb.play(story)


@deep
def test_the_history_survives_a_backup_that_is_larger_than_what_it_could_free(usb, monkeypatch):
    async def send(*_):
        raise TargetFullError("no space left", 1)

    async def story(*_):
        await usb.back_up(2)
        monkeypatch.setattr(Contents, "send", send)
        monkeypatch.setattr(Upload, "_estimate_rest", lambda _: usb.used_bytes() * 9 // 10)
        with pytest.raises(HostError, match="no space"):
            await usb.back_up()
        assert len(usb.records()) == 3

    usb.play(story)


@deep
def test_the_history_survives_where_deleting_frees_nothing(usb, monkeypatch):
    def delete(storage, name, original=Directory.delete):
        usb.kept_bytes += Path(storage.location, name).stat().st_size
        original(storage, name)

    async def story(world, _):
        await usb.back_up(9)
        monkeypatch.setattr(Directory, "delete", delete)
        usb.capacity_bytes = usb.used_bytes()
        await usb.add(every_s=10)
        await trio.sleep(120)
        assert (len(usb.records()) >= 7, "no space" in " ".join(problems(world))) == (True, True)

    usb.play(story)


@deep
def test_a_folder_that_does_not_fit_gets_room_or_else_the_volumes_are_saved(usb, monkeypatch):
    async def send_with_folder(self, connection, repository, send=Contents.send):
        folder = SavedFolder(path="/photos", share="photos", node_id="")
        self.report("sending /photos to", 0, size_bytes)
        if len(usb.records()) > room_count:
            folder = replace(folder, error="no space", is_target_full=True)
        return replace(await send(self, connection, repository), folders=(folder,))

    async def story(*_):
        nonlocal room_count, size_bytes
        await usb.back_up(3)
        monkeypatch.setattr(Contents, "send", send_with_folder)
        with pytest.raises(HostError, match="no space"):
            await usb.back_up()
        # The volumes are saved, so the failure is not retried every few minutes.
        await trio.sleep(RETRY_S + 30)
        assert len(usb.records()) == 5
        size_bytes = 0
        assert "deleted early" in await usb.back_up()
        before, room_count = usb.records(), 0
        with pytest.raises(HostError, match="the rest of the app is backed up"):
            await usb.back_up()
        assert (len(set(usb.records()).difference(before)), await usb.check()) == (1, (1, 0))

    room_count, size_bytes = 2, 1 << 40
    usb.play(story)


@deep
def test_failing_backups_leave_only_the_last_attempts(usb, monkeypatch):
    async def send_and_fail(self, connection, repository, send=Contents.send):
        await send(self, connection, repository)
        await connection.run(repository.packs.flush)
        raise UnavailableError("an image is missing")

    async def story(_, do):
        monkeypatch.setattr(Contents, "send", send_and_fail)
        for _ in range(5):
            with pytest.raises(UnavailableError, match="image is missing"):
                await usb.back_up()
        assert len(usb.packs()) == 4
        (row,) = await do(lambda cloud: cloud.backups.targets.prune("usb"))
        assert (len(usb.packs()), row["kept_count"], row["freed_bytes"] > 0) == (1, 1, True)

    usb.play(story)


def test_a_target_that_denies_deletion_keeps_working(usb, monkeypatch):
    monkeypatch.setattr(history, "NEWEST_COUNT", 1)
    monkeypatch.setattr(Directory, "delete", refuse(DeletionDeniedError("denied")))

    async def story(world, do):
        assert (await usb.back_up(3), problems(world), await usb.check(), len(usb.packs())) == ("", [], (4, 0), 4)
        (row,) = await do(lambda cloud: cloud.backups.targets.list())
        assert "expired backups stay" in row["notes"][0]

    usb.play(story)


@deep
def test_the_download_limit_holds_and_is_shown(usb):
    async def story(world, do):
        flip(*usb.packs())
        assert (await usb.back_up(), problems(world)) == ("", [])
        assert "not all data at usb is verified" in (await usb.add())["notes"][0]
        assert (await usb.check())[1] > 0

    usb.play(story, verify_limit_bytes=0)


def test_two_disks_take_turns_at_one_mount_point(usb, tmp_path):
    async def story(world, _):
        drawer = usb.path.rename(tmp_path / "drawer")
        with pytest.raises(UnavailableError, match="no backup target"):
            await usb.add()
        await usb.add(create=True)
        for _ in range(4):
            assert (await usb.back_up(), problems(world), await usb.check()) == ("", [], (len(usb.records()), 0))
            for source, destination in ((usb.path, tmp_path / "hand"), (drawer, usb.path), (tmp_path / "hand", drawer)):
                source.rename(destination)
        usb.records()[0].unlink()
        assert (await usb.check())[1] == 1

    usb.play(story)


@deep
@pytest.mark.parametrize("fault", ["stays away", "both are away"])
def test_two_targets_take_turns(usb, tmp_path, fault):
    async def story(world, do):
        await do(lambda cloud: cloud.backups.targets.add("other", str(tmp_path / "other"), every_s=10, away_s=120))
        shutil.rmtree(usb.path)
        await trio.sleep(40)
        assert ([row["target"] for row in await do(lambda cloud: cloud.apps.backup(APP))], problems(world)) == (["other"], [])
        if fault == "both are away":
            shutil.rmtree(tmp_path / "other")
        await trio.sleep(90 if fault == "stays away" else 40)
        away = [text.split()[2] for text in problems(world) if text.startswith("the target")]
        assert (sorted(away), len(problems(world))) == ((["usb"], 2) if fault == "stays away" else (["other", "usb"], 4))

    usb.play(story, every_s=10, away_s=120)
