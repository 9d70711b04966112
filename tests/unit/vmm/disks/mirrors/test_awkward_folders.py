"""Sparse files, full and missing disks, and odd files neither break a folder's copy nor its write-back."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from contextlib import ExitStack, chdir

import pytest

from formation.core.units import GIB, MIB
from formation.vmm.disks.mirrors.messages import WHOLE, Kind
from tests.unit.vmm.disks.mirrors.mirrored import Mirrored, describe, write


@pytest.fixture
def mirrored(tmp_path):
    return Mirrored(tmp_path)


@pytest.fixture
def mount():
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with ExitStack() as undo:

        def mount(path, size="8m"):
            path.mkdir(exist_ok=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "none", path], check=True)
            undo.callback(subprocess.run, ["umount", "--quiet", path], check=False)

        yield mount


def write_sparse(path, size_bytes, pieces):
    with path.open("wb") as file:
        file.truncate(size_bytes)
        for offset, data in pieces.items():
            os.pwrite(file.fileno(), data, offset)


def test_a_sparse_file_counts_with_its_data_and_its_holes_are_not_read(mirrored):
    limits = {"guessed_size_max_bytes": 16 * GIB, "room_bytes": 8 * MIB}
    write_sparse(mirrored.folder / "data.mdb", 1024 * GIB, {0: b"head", 20 * MIB: b"page"})
    assert mirrored.update(**limits).paths == WHOLE
    with (mirrored.folder / "data.mdb").open("r+b") as file:
        file.write(os.urandom(10 * MIB))
    assert mirrored.run(Kind.CATCH_UP, **limits).is_full


@pytest.mark.slow
def test_data_that_becomes_a_hole_and_the_reverse_reach_the_copy(mirrored):
    for size_bytes, offsets in (
        (20 * MIB, (0, 3 * MIB - 2, 19 * MIB)),
        (20 * MIB, (5,)),
        (21 * MIB + 1, (9 * MIB,)),
        (MIB * 4, ()),
    ):
        write_sparse(mirrored.folder / "db", size_bytes, dict.fromkeys(offsets, b"data"))
        mirrored.update()
        assert describe(mirrored.copy) == describe(mirrored.folder)


@pytest.mark.slow
def test_a_write_back_needs_space_only_for_the_data_that_differs(mirrored, mount):
    """Many images change the owner of all files as they start, so no file's times prove that it is unchanged."""
    mount(mirrored.folder)
    write(mirrored.folder, {"same": os.urandom(5 * MIB), "db": "good"})
    for name in ("filled", "longer", "unchanged"):
        write_sparse(mirrored.folder / name, 6 * MIB, {MIB: b"page"})
    mirrored.update()
    expected = describe(mirrored.folder)
    write(mirrored.folder, {"db": "evil"})
    write_sparse(mirrored.folder / "filled", 6 * MIB, {5: b"new", MIB: b"page"})
    write_sparse(mirrored.folder / "longer", 6 * MIB, {MIB: b"page", 5 * MIB: b"new"})
    os.chown(mirrored.folder / "same", 1000, 1000)
    mirrored.write_back()
    assert describe(mirrored.folder) == expected
    assert len(mirrored.kept_contents()) == 3


def test_a_write_back_that_does_not_fit_changes_nothing(mirrored, mount):
    mount(mirrored.folder, "1m")
    write(mirrored.folder, {"db": os.urandom(640 * 1024)})
    mirrored.update()
    write(mirrored.folder, {"db": os.urandom(640 * 1024)})
    expected = describe(mirrored.folder)
    assert "it needs 640KiB" in mirrored.run(Kind.WRITE_BACK).error
    assert describe(mirrored.folder) == expected


def test_a_disk_in_the_folder_that_is_not_mounted_stays_in_the_copy(mirrored, mount):
    mount(disk := mirrored.folder / "disk")
    write(mirrored.folder, {"disk/db": "good", "settings": "first"})
    mirrored.update()
    subprocess.run(["umount", disk], check=True)
    for command in (Kind.CATCH_UP, Kind.FINISH, Kind.WRITE_BACK):
        assert mirrored.run(command).error == "nothing is mounted at disk"
    assert mirrored.status.is_complete
    assert (mirrored.copy / "disk/db").exists()
    disk.rmdir()
    mirrored.update()
    assert describe(mirrored.copy) == describe(mirrored.folder)


@pytest.mark.parametrize("way_out", ["restore", "keep", "new file"])
def test_an_empty_directory_in_the_place_of_the_folder_does_not_empty_the_copy(mirrored, way_out):
    write(mirrored.folder, {"db": "good"})
    mirrored.update()
    mirrored.folder.rename(mirrored.folder.with_name("moved"))
    mirrored.folder.mkdir()
    assert "an empty directory" in mirrored.run(Kind.CATCH_UP).error
    assert (mirrored.copy / "db").exists()
    if way_out == "new file":
        write(mirrored.folder, {"new": ""})
    else:
        mirrored.write_back(keeps_folder=way_out == "keep")
    mirrored.update()
    assert (mirrored.copy / "db").exists() == (way_out == "restore")


def test_a_folder_whose_files_were_deleted_has_an_empty_copy(mirrored):
    write(mirrored.folder, {"db": "good"})
    mirrored.update()
    (mirrored.folder / "db").unlink()
    mirrored.update()
    assert not list(mirrored.copy.iterdir())


def test_sockets_odd_names_and_odd_times_stop_nothing(mirrored):
    write(mirrored.folder, {os.fsdecode(b"gl\xfccklich"): "1", "n" * 255: "2", "past": "3", "future": "4"})
    os.utime(mirrored.folder / "past", (-(2**31), -(2**31)))
    os.utime(mirrored.folder / "future", (15_000_000_000, 15_000_000_000))
    with socket.socket(socket.AF_UNIX) as listener, chdir(mirrored.folder):
        listener.bind("mysql.sock")
    expected = describe(mirrored.folder)
    mirrored.update()
    shutil.rmtree(mirrored.folder)
    mirrored.folder.mkdir()
    mirrored.write_back()
    found = describe(mirrored.folder)
    # The messages have no time after the year 2262.
    assert found.pop("future")[4] == expected.pop("future")[4]
    assert found == expected


def test_files_that_vanish_during_a_pass_are_left_out(mirrored):
    write(mirrored.folder, {"a": "first", "index.tmp/one": "1", "index.tmp/inner/two": "2", "z": "last"})
    with mirrored.work() as work:
        mirrored.pipe.on_report = lambda: shutil.rmtree(mirrored.folder / "index.tmp", ignore_errors=True)
        assert not work.run(Kind.CATCH_UP).error
        assert not work.run(Kind.FINISH).unsteady
    assert describe(mirrored.copy) == describe(mirrored.folder)


def test_hard_links_come_back_also_over_themselves(mirrored):
    write(mirrored.folder, {"first": "old"})
    os.link(mirrored.folder / "first", mirrored.folder / "second")
    expected = describe(mirrored.folder)
    mirrored.update()
    (mirrored.folder / "first").unlink()
    for _ in range(2):
        mirrored.write_back(node_id="second")
        assert describe(mirrored.folder) == expected


def test_new_inode_numbers_cost_no_transfer(mirrored):
    write(mirrored.folder, {"db": os.urandom(MIB)})
    mirrored.update()
    shutil.copytree(mirrored.folder.rename(mirrored.folder.with_name("moved")), mirrored.folder)
    mirrored.update()
    assert mirrored.pipe.sent_bytes < 16 * 1024


@pytest.mark.parametrize("lost", [(), ("first",), ("second",)])
def test_hard_links_with_equal_content_stay_and_are_not_kept(mirrored, lost):
    write(mirrored.folder, {"first": "old"})
    for name in ("second", "third"):
        os.link(mirrored.folder / "first", mirrored.folder / name)
    expected, inode = describe(mirrored.folder), (mirrored.folder / "third").stat().st_ino
    mirrored.update()
    for name in lost:
        (mirrored.folder / name).unlink()
    mirrored.write_back(node_id="second")
    assert describe(mirrored.folder) == expected
    assert (mirrored.folder / "third").stat().st_ino == inode
    assert not mirrored.kept_contents()


def test_equal_hard_links_need_no_space(mirrored, mount):
    mount(mirrored.folder, "1m")
    write(mirrored.folder, {"first": os.urandom(640 * 1024)})
    os.link(mirrored.folder / "first", mirrored.folder / "second")
    mirrored.update()
    mirrored.write_back(node_id="second")


def test_a_file_that_a_guest_may_have_mounted_keeps_its_inode(mirrored):
    write(mirrored.folder, {"acme.json": "old"})
    mirrored.update()
    expected = describe(mirrored.folder)
    write(mirrored.folder, {"acme.json": "newer"})
    with (mirrored.folder / "acme.json").open() as mounted:
        mirrored.write_back(pinned=(b"acme.json",))
        assert mounted.read() == "old"
    assert describe(mirrored.folder) == expected
    assert mirrored.kept_contents() == {b"newer"}


@pytest.mark.parametrize("way_out", ["mount", "any file"])
@pytest.mark.parametrize("has_mount_point", [False, True])
def test_a_new_machine_waits_for_a_disk_in_the_folder(mirrored, mount, has_mount_point, way_out):
    mount(disk := mirrored.folder / "disk")
    write(mirrored.folder, {"disk/db": "good", "settings": "first"})
    assert mirrored.update().mount_points == (b"disk",)
    subprocess.run(["umount", disk], check=True)
    for directory in (mirrored.folder, mirrored.cache):
        shutil.rmtree(directory)
        directory.mkdir()
    if has_mount_point:
        disk.mkdir()
    assert mirrored.run(Kind.WRITE_BACK, node_id="second").error == "nothing is mounted at disk"
    assert not (mirrored.folder / "settings").exists()
    if way_out == "mount":
        mount(disk)
    else:
        write(disk, {"here": ""})
    mirrored.write_back(node_id="second")
    assert (disk / "db").read_text() == "good"


def test_a_disk_whose_mount_point_was_removed_is_not_awaited(mirrored, mount):
    mount(disk := mirrored.folder / "disk")
    write(disk, {"db": "good"})
    mirrored.update()
    subprocess.run(["umount", disk], check=True)
    disk.rmdir()
    mirrored.write_back()
    assert (disk / "db").read_text() == "good"
