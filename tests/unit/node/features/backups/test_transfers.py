"""Disks that are filled from a real directory target, which is unplugged, damaged and pruned meanwhile."""

import shutil
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import pytest
import trio

from formation.backup.target import rclone
from formation.backup.target.history import NEWEST_COUNT, Schedule
from formation.backup.target.location import Access
from formation.backup.target.repository import FILE_DISK, Repository
from formation.backup.target.storage import Directory, read_marker
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.transfers import INDEXES_FOLDER, OpenTransfer, Transfer, Transfers
from formation.vmm.disks.live_restore import service
from tests.unit.backup.test_targets import KEY, Site, content


class Node:
    def __init__(self, folder):
        self.folder, self.site, self.others = folder, Site(folder), []
        self.site.back_up(1)
        with self.site.opened() as repository:
            (self.name,) = repository.backups()
            (self.root,) = repository.roots([self.name])
        (self.pack,) = self.site.files()
        self.target, self.disk = folder / "target", folder / "vm/data.raw"
        self.disk.parent.mkdir()
        self.needed_bytes = []
        self.restart()

    def restart(self):
        self.live = service.LiveRestores(self.folder)
        copies = SimpleNamespace(live=self.live, stores=SimpleNamespace(check_spare=self.needed_bytes.append))
        self.transfers = Transfers(self.folder, copies, lambda _: self.others)

    async def begin(self, *, uses_other_targets=True):
        access = Access(location=str(self.target))
        transfer = Transfer(transfer_id="t", owner="me", access=access, backup=self.name, uses_other_targets=uses_other_targets)
        with closing(Connection(access)) as connection:
            async with connection.packs("shop", KEY.writer, self.folder / "scratch") as packs:
                wanted = {"keyring": KEY.keyring, "root": self.root, "name": FILE_DISK}
                return await self.transfers.begin(OpenTransfer(transfer, connection, packs), self.disk, **wanted)

    @asynccontextmanager
    async def running(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.live.run)
            await trio.sleep(5)
            yield
            nursery.cancel_scope.cancel()

    def is_complete(self):
        return self.transfers.progress("t") is None and self.disk.read_bytes() == content(1)


@pytest.fixture
def node(tmp_path, monkeypatch, autojump_clock):
    monkeypatch.setattr(rclone, "DirectoryProcess", Directory)
    monkeypatch.setattr(service, "FIRST_BLOCK_COUNT", 1)
    monkeypatch.setattr(service, "WORTHWHILE_MIN_BYTES", len(content(1)))
    return Node(tmp_path)


@pytest.mark.parametrize("is_exchanged", [False, True])
async def test_a_disk_that_is_away_is_no_damage_and_resumes(node, is_exchanged):
    assert await node.begin()
    away = node.target.rename(node.folder / "away")
    if is_exchanged:
        read_marker(Directory(str(node.target)), may_create=True)
    node.restart()
    async with node.running():
        await node.transfers.remove_unused_caches()
        progress = node.transfers.progress("t")
        assert ("not there" in progress.problem, "/" in progress.problem, progress.is_damaged) == (True, False, False)
        shutil.rmtree(node.target, ignore_errors=True)
        away.rename(node.target)
        await trio.sleep(30)
    assert node.is_complete()
    await node.transfers.remove_unused_caches()
    assert not list((node.folder / INDEXES_FOLDER).iterdir())


async def test_the_size_before_compression_counts(node, monkeypatch):
    assert node.pack.stat().st_size < len(content(1)) / 10
    assert (await node.begin(), node.needed_bytes) == (True, [len(content(1))])
    monkeypatch.setattr(service, "WORTHWHILE_MIN_BYTES", len(content(1)) + 1)
    assert not await node.begin()


async def test_a_truncated_pack_is_found_before_anything_begins(node):
    node.pack.write_bytes(node.pack.read_bytes()[:-1])
    assert (await node.begin(), node.disk.exists()) == (False, False)


@pytest.mark.parametrize("uses_other_targets", [True, False])
async def test_a_target_that_is_added_later_replaces_damage_except_in_a_drill(node, uses_other_targets):
    copy = shutil.copytree(node.target, node.folder / "copy")
    node.pack.write_bytes(node.pack.read_bytes()[:-8] + bytes(8))
    assert await node.begin(uses_other_targets=uses_other_targets)
    async with node.running():
        assert node.transfers.progress("t").is_damaged
        await trio.sleep(700)
        node.others.append(Access(location=str(copy)))
        assert node.transfers.progress("t").is_damaged
        await trio.sleep(20)
    assert node.is_complete() == uses_other_targets


async def test_objects_are_found_in_a_rewritten_pack(node):
    assert await node.begin()
    node.pack.rename(node.pack.with_name(node.pack.name[0] * 24 + node.pack.name[24:]))
    async with node.running():
        assert node.is_complete()


async def test_a_discarded_disk_needs_nothing(node):
    assert await node.begin()
    node.pack.unlink()
    async with node.running():
        await node.live.discard(node.disk)
        assert (node.disk.exists(), node.transfers.needed("me", "shop")) == (False, {})


async def test_pruning_spares_the_backup_until_its_transfer_has_ended(node, monkeypatch):
    def prune():
        with node.site.opened() as repository:
            repository.being_restored = node.transfers.needed("me", "shop")
            repository.prune(schedule := Schedule(hourly=0, daily=0, monthly=0), is_tight=True)
            assert node.name not in repository.expendable(schedule)
            return node.name in repository.backups(), node.pack.exists()

    assert await node.begin()
    with monkeypatch.context() as patch:
        patch.setattr(Repository, "prune", lambda *_: None)
        for version in range(2, NEWEST_COUNT + 3):
            node.site.back_up(version)
    assert prune() == (True, True)
    async with node.running():
        assert node.is_complete()
    assert prune() == (False, False)
