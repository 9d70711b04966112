"""A worker keeps a folder's copy equal to it, and writes that back without losing a file."""

from __future__ import annotations

import os
import random
import shutil
import sqlite3
import stat
import struct
from contextlib import closing, suppress

import pytest

from formation.core.errors import DecodeError
from formation.core.trees.wire import Entry, Op, decode_attributes, encode
from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.disks.mirrors import updating
from formation.vmm.disks.mirrors.messages import WHOLE, Kind
from formation.vmm.disks.mirrors.remote import Remote, encode_attributes
from tests.runner.tiers import sweep
from tests.unit.vmm.disks.mirrors.mirrored import SHARE, Mirrored, describe, write

BLOCK = updating.BLOCK_SIZE_BYTES
NONE = 0xFFFFFFFF
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHI", *each) for each in ((1, 7, NONE), (2, 5, 1000), (4, 5, NONE), (16, 5, NONE), (32, 0, NONE))
)


@pytest.fixture
def mirrored(tmp_path):
    return Mirrored(tmp_path)


@pytest.fixture
def settled(monkeypatch):
    """Trust a file's times at once, as if each test had waited for two seconds after its writes."""
    monkeypatch.setattr(updating, "UNSETTLED_NS", 0)


def change_at_random(root, rng):
    paths = [path for path in sorted(root.rglob("*")) if REPLACED not in path.parts]
    directories = [root, *(path for path in paths if path.is_dir() and not path.is_symlink())]
    files = [path for path in paths if path.is_file() and not path.is_symlink()]
    new = rng.choice(directories) / rng.choice(["a", "b", "c d", "e\n", os.fsdecode(b"\xff")])
    actions = ["create", "directory", "link", "pipe"] + ["remove", "rename"] * bool(paths)
    actions += ["write", "write", "zero", "truncate", "hard link", "mode", "attribute", "replace", "same time"] * bool(files)
    action, file = rng.choice(actions), rng.choice(files) if files else None
    with suppress(FileExistsError, IsADirectoryError, NotADirectoryError):
        if action == "create":
            with new.open("xb") as created:
                created.write(rng.randbytes(rng.choice([0, 10, BLOCK, 3 * BLOCK + 5])))
        elif action == "directory":
            new.mkdir()
        elif action == "link":
            new.symlink_to(rng.choice(["/missing", "missing", "../missing"]))
        elif action == "pipe":
            os.mkfifo(new)
        elif action == "remove":
            path = rng.choice(paths)
            shutil.rmtree(path) if path in directories else path.unlink()
        elif action == "rename":
            with suppress(OSError):
                rng.choice(paths).rename(new)
        elif action in ("write", "zero", "same time"):
            before = file.stat()
            with file.open("r+b") as opened:
                opened.seek(0 if action == "same time" else rng.randrange(5 * BLOCK))
                opened.write(bytes(2 * BLOCK) if action == "zero" else rng.randbytes(rng.choice([1, BLOCK])))
            if action == "same time":
                os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        elif action == "truncate":
            os.truncate(file, rng.randrange(4 * BLOCK))
        elif action == "hard link":
            os.link(file, new)
        elif action == "mode":
            file.chmod(rng.choice([0o600, 0o755]))
        elif action == "attribute":
            os.setxattr(rng.choice([file, *directories]), "user.note", rng.randbytes(3))
        elif action == "replace":
            (root / "next").write_bytes(rng.randbytes(BLOCK + 1))
            (root / "next").rename(file)


def contents(root):
    return {path.read_bytes() for path in root.rglob("*") if path.is_file() and not path.is_symlink()}


@pytest.mark.parametrize("seed", sweep(range(120), full=range(8)))
def test_random_changes_interruptions_and_restores(mirrored, tmp_path, seed):
    """The copy equals the folder after each update, and a write-back brings any earlier copy back and loses no content."""
    rng, points = random.Random(seed), []
    for number in range(8):
        with mirrored.work() as work:
            for _ in range(rng.randrange(12)):
                change_at_random(mirrored.folder, rng)
            assert not work.run(Kind.CATCH_UP).error
            for _ in range(rng.randrange(4)):
                change_at_random(mirrored.folder, rng)
            assert not work.run(Kind.FINISH).error
            if rng.random() < 0.8:
                work.run(Kind.SAVE)
        assert mirrored.status.is_complete
        assert describe(mirrored.copy) == describe(mirrored.folder)
        points.append((tmp_path / f"point-{number}", describe(mirrored.folder, with_links=False)))
        assert os.spawnlp(os.P_WAIT, "cp", "cp", "-a", mirrored.volume, points[-1][0]) == 0
        for _ in range(rng.randrange(6)):
            change_at_random(mirrored.folder, rng)
        if rng.random() < 0.3:
            before = describe(mirrored.copy)
            mirrored.run(Kind.CATCH_UP, Kind.FINISH, cut_after_count=rng.randrange(4))
            assert not mirrored.status.is_complete or describe(mirrored.copy) in (before, describe(mirrored.folder))
        elif rng.random() < 0.4:
            (point, expected), present = rng.choice(points), contents(mirrored.folder)
            shutil.rmtree(mirrored.volume)
            assert os.spawnlp(os.P_WAIT, "cp", "cp", "-a", point, mirrored.volume) == 0
            mirrored.run(Kind.WRITE_BACK, cut_after_count=rng.randrange(8))
            mirrored.write_back()
            assert describe(mirrored.folder, with_links=False) == expected
            assert present <= contents(mirrored.folder)


def test_only_changed_blocks_are_sent_and_an_idle_folder_leaves_the_mirror_alone(mirrored, settled):
    write(mirrored.folder, {"db": os.urandom(200 * BLOCK), "other": os.urandom(50 * BLOCK)})
    mirrored.update()
    token = mirrored.status.token
    mirrored.update()
    assert (mirrored.pipe.sent_bytes, mirrored.status.token) == (0, token)
    with (mirrored.folder / "db").open("r+b") as file:
        file.seek(77 * BLOCK)
        file.write(b"new")
    mirrored.update()
    assert BLOCK < mirrored.pipe.sent_bytes < 2 * BLOCK
    assert describe(mirrored.copy) == describe(mirrored.folder)


def test_a_lost_index_costs_no_transfer(mirrored, settled):
    write(mirrored.folder, {"db": os.urandom(200 * BLOCK)})
    mirrored.update()
    (mirrored.cache / "index").write_bytes(b"damaged")
    mirrored.update()
    assert mirrored.pipe.sent_bytes < BLOCK


def test_a_write_that_leaves_the_times_as_they_were_is_found(mirrored, monkeypatch):
    """As on a file system with a coarse clock."""
    monkeypatch.setattr(updating, "_signature", lambda status: (status.st_dev, status.st_ino, status.st_size))
    write(mirrored.folder, {"db": "old"})
    mirrored.update()
    write(mirrored.folder, {"db": "new"})
    mirrored.update()
    assert (mirrored.copy / "db").read_text() == "new"


def test_a_writer_that_is_not_paused_is_reported(mirrored):
    write(mirrored.folder, {"log": "0"})
    with mirrored.work() as work:
        mirrored.pipe.on_report = lambda: write(mirrored.folder, {"log": (mirrored.folder / "log").read_text() + "0"})
        assert work.run(Kind.FINISH).unsteady == "log"


def test_acls_and_owners_come_back_but_no_setuid_bit(mirrored):
    write(mirrored.folder, {"plain": "a", "shared/file": "b", "program": "c"})
    os.setxattr(mirrored.folder / "shared", "system.posix_acl_default", ACL)
    os.setxattr(mirrored.folder / "plain", "system.posix_acl_access", ACL)
    (mirrored.folder / "shared").chmod(0o2775)
    if os.geteuid() == 0:
        os.chown(mirrored.folder / "plain", 1000, 33)
    expected = describe(mirrored.folder)
    (mirrored.folder / "program").chmod(0o4644)
    mirrored.update()
    shutil.rmtree(mirrored.folder)
    mirrored.folder.mkdir()
    mirrored.write_back(node_id="second")
    assert describe(mirrored.folder) == expected
    assert not (mirrored.folder / REPLACED).exists()


def test_a_write_back_keeps_what_it_replaces_and_touches_nothing_else(mirrored, settled):
    write(mirrored.folder, {"db": "good", "same": "same", "touched": "touched", "gone": "gone"})
    mirrored.update()
    inodes = [(mirrored.folder / name).stat().st_ino for name in ("same", "touched")]
    write(mirrored.folder, {"db": "damaged", "touched": "touched", "notes/by the owner": "mine"})
    (mirrored.folder / "gone").unlink()
    mirrored.write_back()
    assert describe(mirrored.folder) == describe(mirrored.copy)
    assert mirrored.kept_contents() == {b"damaged", b"mine"}
    assert inodes == [(mirrored.folder / name).stat().st_ino for name in ("same", "touched")]


def test_a_library_inside_state_is_neither_copied_nor_taken_back(mirrored):
    write(mirrored.folder, {"db": "old", "files/media/first": "1"})
    mirrored.update(excluded=(b"files/media",))
    assert not list((mirrored.copy / "files/media").iterdir())
    write(mirrored.folder, {"db": "new", "files/media/second": "2", "later/mounted/file": "3"})
    (mirrored.folder / "files/media/first").unlink()
    mirrored.write_back(pinned=(b"later/mounted",))
    names = {str(path.relative_to(mirrored.folder)) for path in mirrored.folder.rglob("*") if path.is_file()}
    assert {name for name in names if REPLACED not in name} == {"db", "files/media/second", "later/mounted/file"}
    assert (mirrored.folder / "db").read_text() == "old"


def test_of_a_library_only_the_open_databases_go_back(mirrored):
    write(mirrored.folder, {"film": "1", "part": "2", "pg/PG_VERSION": "17", "pg/base/1/2": "old"})
    for name in ("books/catalogue", "others.db"):
        (mirrored.folder / name).parent.mkdir(exist_ok=True)
        with closing(sqlite3.connect(mirrored.folder / name)) as database:
            database.execute("create table books(title)")
    good = (mirrored.folder / "books/catalogue").read_bytes()
    mirrored.options["is_state"] = False
    mirrored.update(opened=(b"books/catalogue", b"part", b"pg/base/1/2"))
    assert {b"books/catalogue", b"books/catalogue-wal", b"pg"} <= set(mirrored.update().paths)
    changes = {"books/catalogue": "x", "books/catalogue-wal": "x", "pg/base/1/2": "x"}
    write(mirrored.folder, changes | {"film": "new", "others.db": "new", "books/new": "new"})
    mirrored.write_back()
    assert (mirrored.folder / "books/catalogue").read_bytes() == good
    assert not (mirrored.folder / "books/catalogue-wal").exists()
    assert (mirrored.folder / "pg/base/1/2").read_text() == "old"
    assert [(mirrored.folder / name).read_text() for name in ("film", "others.db", "books/new")] == ["new"] * 3


def test_guessed_state_that_grows_too_large_becomes_a_library_until_its_owner_chooses(mirrored):
    write(mirrored.folder, {"photo": os.urandom(BLOCK)})
    assert mirrored.update(guessed_size_max_bytes=2 * BLOCK).paths == WHOLE
    write(mirrored.folder, {"film": os.urandom(2 * BLOCK)})
    outcome = mirrored.update(guessed_size_max_bytes=2 * BLOCK)
    assert (outcome.is_outgrown, outcome.paths, mirrored.copy.exists()) == (True, (), False)
    write(mirrored.folder, {"photo": "edited"})
    mirrored.write_back(guessed_size_max_bytes=2 * BLOCK)
    assert (mirrored.folder / "photo").read_text() == "edited"
    assert mirrored.update().paths == WHOLE


def test_a_folder_that_does_not_fit_is_not_begun(mirrored):
    write(mirrored.folder, {"db": os.urandom(4 * BLOCK)})
    outcome = mirrored.run(Kind.CATCH_UP, room_bytes=BLOCK)
    assert outcome.is_full
    assert "needs another 64KiB" in outcome.error
    assert not mirrored.copy.exists()


def test_an_incomplete_copy_is_never_written_back_and_no_service_gets_an_empty_folder_for_it(mirrored):
    write(mirrored.folder, {"db": "old"})
    mirrored.run(Kind.CATCH_UP)
    write(mirrored.folder, {"db": "new"})
    assert not mirrored.run(Kind.WRITE_BACK).error
    assert (mirrored.folder / "db").read_text() == "new"
    (mirrored.folder / "db").unlink()
    assert "only a part of its files" in mirrored.run(Kind.WRITE_BACK).error


def test_a_folder_that_a_restore_has_kept_replaces_its_copy(mirrored):
    write(mirrored.folder, {"db": "old"})
    mirrored.update()
    write(mirrored.folder, {"db": "new"})
    mirrored.write_back(keeps_folder=True)
    assert [(each / "db").read_text() for each in (mirrored.folder, mirrored.copy)] == ["new", "new"]


class ScriptedPipe:
    def __init__(self, output):
        self.output = [output]

    def send(self, data):
        pass

    def receive(self):
        if not self.output:
            raise DecodeError("no more output")
        return self.output.pop()


@pytest.mark.parametrize("name", [b"..", b".", b"", b"a/b", b"/etc", b"a\0"])
def test_a_guest_cannot_name_a_path_outside_its_listing(name):
    directory = Entry(stat.S_IFDIR | 0o755)
    output = encode(Op.ENTRY, entry=directory) + encode(Op.END) + encode(Op.ENTRY, name, entry=directory) + encode(Op.END)
    with pytest.raises(DecodeError, match="invalid name"):
        Remote(ScriptedPipe(output), SHARE).list_tree()


def test_attributes_survive_their_encoding_and_random_bytes_raise_only_a_decode_error():
    attributes, rng = {b"user.a": b"\0\1", b"user.b": b""}, random.Random(1)
    assert decode_attributes(encode_attributes(attributes)) == attributes
    for _ in range(2000):
        with suppress(DecodeError):
            decode_attributes(bytes(rng.choices(b"\0\1\2a\xff", k=rng.randrange(20))))
