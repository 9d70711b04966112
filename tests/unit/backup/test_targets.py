"""The format of targets: interruptions, damage, retention and locations."""

import errno
import os
import shutil
import sqlite3
from contextlib import closing, contextmanager, suppress
from itertools import count
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from formation.backup.keyring import open_keyring
from formation.backup.reader import restore_disk
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.target import history, packs
from formation.backup.target.history import BackupName, Schedule, kept
from formation.backup.target.location import Access, Location, parse_location
from formation.backup.target.pack_reader import PackReader
from formation.backup.target.packs import Packs
from formation.backup.target.record import AppBackup, Envelope, WriterKey, _decode_backup, _encode_backup, encode_record
from formation.backup.target.repository import FILE_DISK, Repository, list_backups, packs_folder, read_record
from formation.backup.target.storage import Directory, read_marker
from formation.client.backups.credentials import find_access
from formation.core.app import AppRelease
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, HostError, NotFoundError, UnavailableError, UsageError

OWNER, OTHER = KeyPair(bytes(32)), KeyPair(bytes(31) + b"1")
KEY = WriterKey.derive(OWNER, "n1")
HOUR_MS = 3_600_000
EMPTY = AppBackup(app="shop", taken_ms=0, release=AppRelease(number=1, created_ms=1, services=()), volumes=())


class KilledError(Exception):
    pass


class Mortal(Directory):
    """Ends after a number of changes. The last write leaves half a file, as SFTP does."""

    def __init__(self, path):
        super().__init__(str(path))
        self.changes_left, self.requests = float("inf"), []

    def _change(self, kind, last_act=lambda: None):
        self.requests.append(kind)
        self.changes_left -= 1
        if self.changes_left == -1:
            last_act()
        if self.changes_left < 0:
            raise KilledError

    def write(self, path, pieces):
        data = b"".join(pieces)
        self._change("write", lambda: Directory.write(self, path, [data[: len(data) // 2]]))
        super().write(path, pieces)

    def delete(self, path):
        self._change("delete")
        super().delete(path)

    def read(self, *arguments):
        self.requests.append("read")
        return super().read(*arguments)


def content(version):
    """Two blocks of each three change with each version, so that packs become sparse."""
    seeds = (f"{block} {version if block % 3 else 0}" for block in range(6))
    return b"".join(Random(seed).randbytes(4096).ljust(BLOCK_SIZE_BYTES, b"\0") for seed in seeds)


class Site:
    def __init__(self, folder, storage=None):
        self.folder, self.storage, self._numbers = folder, storage or Mortal(folder / "target"), count()
        read_marker(self.storage, may_create=True)

    @contextmanager
    def opened(self, cache="cache", key=KEY, reads_data=False):
        with closing(Packs(self.storage, packs_folder("shop", key.writer), self.folder / cache, lambda: None)) as opened:
            opened.refresh()
            repository = Repository(self.storage, opened, "shop", key)
            if reads_data:
                repository.verify(repository.files(0), 0)
            yield repository

    def back_up(self, version, **options):
        """Return the bytes sent, and the times of the damaged backups."""
        with self.opened(**options) as repository:
            files = repository.find_image(f"v{version}") or repository.add_image(
                f"v{version}", {"index.json": content(version)}
            )
            repository.commit(replace(EMPTY, taken_ms=version, images={"image": files}), [OWNER.public_key])
            sent_bytes = repository.packs.sent_bytes
            repository.prune(Schedule(hourly=0, daily=0, monthly=0))
            return sent_bytes, [each.taken_ms for each in repository.damaged(repository.backups())]

    def restorable(self, key=KEY):
        """Restore every backup as a new machine would, and return their times."""
        with self.opened(f"new{next(self._numbers)}", key) as repository:
            names = [name for name in list_backups(self.storage) if name.writer == key.writer]
            for name in names:
                envelope = Envelope.parse(read_record(self.storage, name))
                (root,) = envelope.open(keyring := open_keyring(envelope.sealed_keys, OWNER)).roots
                restore_disk(PackReader(repository.packs), keyring, root, FILE_DISK, self.folder / "restored")
                assert (self.folder / "restored").read_bytes() == content(name.taken_ms)
            return [name.taken_ms for name in names]

    def files(self, pattern="packs/*/*/*"):
        return {path: path.stat().st_size for path in (self.folder / "target").glob(pattern)}


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(packs, "PACK_SIZE_BYTES", 12_000)
    monkeypatch.setattr(packs, "UPLOAD_COUNT_MAX", 1)
    monkeypatch.setattr(history, "NEWEST_COUNT", 2)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return Site(tmp_path)


def test_only_changes_are_sent_and_pruning_frees_the_space(site):
    sent = [site.back_up(version)[0] for version in (1, 1, 2, 3, 4, 5)]
    assert sent[1] == 0 < sent[2] < sent[0] - 8000
    assert site.restorable() == [4, 5]
    assert sum(site.files().values()) < 1.1 * (sent[0] + sent[2])


def test_a_whole_tree_is_not_traversed_again_until_a_pack_is_lost(site, monkeypatch):
    site.back_up(1)
    with monkeypatch.context() as patch, site.opened(reads_data=True) as repository:
        patch.delattr(packs.tree, "MissingCursor")
        assert repository.damaged(repository.backups()) == []
    min(site.files()).unlink()
    with site.opened() as repository:
        assert repository.damaged(repository.backups()) == repository.backups()


def test_a_damaged_cache_makes_pruning_delete_nothing(site):
    site.back_up(1)
    before = site.files()
    with closing(sqlite3.connect(site.folder / "cache")) as cache, cache:
        cache.execute("UPDATE objects SET page = x'00' WHERE rowid = (SELECT max(rowid) FROM objects WHERE page NOT NULL)")
    with pytest.raises(HostError, match="was damaged"), site.opened() as repository:
        repository.prune(Schedule())
    with site.opened() as repository:
        repository.prune(Schedule())
        assert repository.damaged(repository.backups()) == []
    assert site.files() == before


def test_a_backup_takes_few_requests(tmp_path):
    site = Site(tmp_path)
    site.storage.requests.clear()
    site.back_up(1)
    site.restorable()
    assert site.storage.requests == 2 * ["write"] + 4 * ["read"]


def test_a_restore_downloads_the_blocks_of_concurrent_writers_once(tmp_path, monkeypatch):
    site, data, sizes = Site(tmp_path), Random(0).randbytes(3 * 64 * BLOCK_SIZE_BYTES), []
    with site.opened() as repository:
        (root,) = repository.add_image("image", {"file": data}).values()
        repository.packs.flush()
        monkeypatch.setattr(site.storage, "read", lambda *at, read=site.storage.read: sizes.append(at[2]) or read(*at))
        restore_disk(PackReader(repository.packs), KEY.keyring, root, FILE_DISK, tmp_path / "restored")
    assert len(data) < sum(sizes) < 1.1 * len(data)


def test_every_backup_survives_an_interruption_at_any_change(site):
    site.back_up(1)
    full_bytes, resumed = site.back_up(2)[0], set()
    for change_count in count():
        copy = Site(shutil.copytree(site.folder, site.folder.with_name(f"{site.folder.name}-{change_count}")))
        copy.storage.changes_left = change_count
        with suppress(KilledError):
            copy.back_up(3)
            break
        copy.storage.changes_left = float("inf")
        assert copy.restorable() in ([1, 2], [1, 2, 3], [2, 3])
        resumed.add(copy.back_up(3)[0])
        copy.back_up(4)
        assert (copy.restorable(), len(copy.files("backups/*"))) == ([3, 4], 2)
        assert sum(copy.files().values()) < 3 * full_bytes
    assert change_count >= 7
    assert 0 == min(resumed) < max(resumed) < full_bytes


def test_that_check_fails_if_a_pack_is_deleted_before_its_objects_have_moved(site, monkeypatch):
    site.back_up(1)
    site.back_up(2)
    monkeypatch.setattr(Packs, "_write_moved", lambda *_: None)
    site.back_up(3)
    with pytest.raises(NotFoundError):
        site.restorable()


@pytest.mark.parametrize("damage", ["table", "block", "truncated", "deleted"])
def test_a_check_finds_damage_and_the_next_backup_repairs_it(site, damage):
    site.back_up(1)
    path = max(site.files(), key=site.files().get)
    data = bytearray(path.read_bytes())
    data[5 if damage == "table" else -5] ^= 1
    path.unlink() if damage == "deleted" else path.write_bytes(data[: 5000 if damage == "truncated" else None])
    with pytest.raises(NotFoundError, match="missing or damaged"):
        site.restorable()
    with site.opened(reads_data=True) as repository:
        assert len(repository.damaged(repository.backups())) == 1
    assert site.back_up(1, cache="lost")[1] == []
    assert site.restorable() == [1, 1]


def test_a_bad_sector_is_repaired_like_other_damage(site, monkeypatch):
    site.back_up(1)
    bad = max(site.files(), key=site.files().get).stat()

    def pread(fd, size_bytes, offset, read=os.pread):
        if os.path.samestat(os.fstat(fd), bad) and offset <= 9000 < offset + size_bytes:
            raise OSError(errno.EIO, "a bad sector")
        return read(fd, size_bytes, offset)

    monkeypatch.setattr(os, "pread", pread)
    assert site.back_up(1, reads_data=True)[0] > 0
    assert site.restorable() == [1, 1]


def test_a_damaged_backup_displaces_no_whole_one_and_expires_like_any_other(site):
    site.back_up(1)
    first = site.files("**/*")
    site.back_up(2)
    for path in site.files().keys() - first.keys():
        path.unlink()
    assert site.back_up(3)[1] == [2]
    assert first.keys() <= site.files("**/*").keys()
    assert (site.back_up(4)[1], site.restorable()) == ([], [3, 4])


def test_pruning_without_a_cache_spares_other_writers_and_foreign_files(site):
    other = WriterKey.derive(OWNER, "n2")
    site.back_up(9, cache="other", key=other)
    site.back_up(1)
    foreign = [path.with_name("notes.partial") for path in (*site.files(), *site.files("backups/*"))]
    for path in foreign:
        path.touch()
    for version in (2, 3):
        site.back_up(version, cache=f"lost{version}")
    assert (site.restorable(), site.restorable(other), all(path.exists() for path in foreign)) == ([2, 3], [9], True)


def test_an_unmounted_disk_gets_no_files(site):
    site.back_up(1)
    (target := site.folder / "target").rename(site.folder / "away")
    target.mkdir()
    with pytest.raises(UnavailableError, match="no backup target"):
        site.back_up(2)
    assert list(target.iterdir()) == []


def test_a_record_cannot_be_forged_in_the_owners_name():
    forger = replace(WriterKey.derive(OTHER, "n1"), signer=KEY.signer, signature=KEY.signature)
    envelope = Envelope.parse(encode_record(EMPTY, forger, [OWNER.public_key]))
    with pytest.raises(DecodeError, match="authentication"):
        envelope.open(open_keyring(envelope.sealed_keys, OWNER))


@pytest.mark.parametrize("step_h", [-9000, 9000])
def test_a_wrong_clock_neither_expires_nor_reorders_backups(step_h):
    def name(number, hour):
        return BackupName("shop", KEY.writer, number, (480_000 + hour) * HOUR_MS, 1)

    before = kept([name(hour, hour) for hour in range(9000)], Schedule())
    assert 40 <= len(before) <= 44
    after = kept([*before, name(9000, 9000 + step_h), name(9001, 9001)], Schedule())
    assert len(set(before) - set(after)) <= 6
    assert after[-1] == name(9001, 9001)


@pytest.mark.parametrize(
    ("text", "location"),
    [
        ("/mnt/my disk", Location("directory", "/mnt/my disk")),
        ("s3://bucket/a?region=eu", Location("s3", "bucket/a", region="eu")),
        ("s3:http://[::1]:9000/bucket/", Location("s3", "bucket", "http://[::1]:9000")),
        ("sftp://me@nas:2222/~/a%20b", Location("sftp", "a b", "nas", 2222, "me")),
    ],
)
def test_locations(text, location):
    assert parse_location(text) == location


@pytest.mark.parametrize(
    "text",
    ["", "sftp://me:hunter2@nas/a", "s3://id:hunter2/x@b", "s3://b?secret=hunter2", "s3:https://host", "sftp://a@-o/b", "b2:x"],
)
def test_invalid_locations_are_not_repeated(text):
    with pytest.raises(UsageError) as raised:
        find_access(text)
    assert "hunter2" not in raised.value.message


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_credentials_come_from_a_file_as_people_save_it(tmp_path, encoding):
    text = (
        "[default]\r\naws_access_key_id = id \r\nexport AWS_SECRET_ACCESS_KEY='a=b#c'\r\nAWS_ENDPOINT_URL=https://s3.example/"
    )
    (tmp_path / "file").write_bytes(text.encode(encoding))
    access = find_access("s3://bucket/a?region=eu", tmp_path / "file")
    assert access == Access(location="s3:https://s3.example/bucket/a?region=eu", key_id="id", secret="a=b#c")
    assert "a=b" not in repr(access)


@pytest.mark.parametrize("lose", [os.unlink, lambda path: os.truncate(path, 100)])
def test_no_record_is_written_if_the_target_loses_a_pack_during_the_backup(site, lose):
    site.back_up(1)
    with site.opened() as repository:
        files = repository.find_image("v1")
        lose(max(site.files(), key=site.files().get))
        with pytest.raises(UnavailableError, match="has not kept all"):
            repository.commit(replace(EMPTY, images={"image": files}), [OWNER.public_key])
        assert len(repository.backups()) == 1


def test_a_record_keeps_the_newer_fields_of_its_release_where_older_clients_do_not_look():
    release = AppRelease(number=1, created_ms=1, services=(), is_unattended=True, pending_services=("web",))
    data = _encode_backup(AppBackup(app="shop", taken_ms=0, release=release, volumes=()), None)
    assert not {"is_unattended", "pending_services"} & msgspec.json.decode(data)["release"].keys()
    assert _decode_backup(data).release == release
