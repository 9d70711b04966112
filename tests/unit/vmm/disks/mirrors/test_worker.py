"""The sandboxed worker has the rights that it needs, whoever has offered the folder."""

from __future__ import annotations

import os
import subprocess

import pytest
import trio

from formation.vmm.disks.mirrors.connection import open_worker
from formation.vmm.disks.mirrors.messages import Job, Kind
from formation.vmm.hypervisor.hardware import Owners
from tests.unit.vmm.disks.mirrors.mirrored import SHARE, Mirrored, describe, write
from tests.unit.vmm.guest.test_agent import program
from tests.unit.vmm.real_guest.test_folders import ROOT, USER, public_path  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]
ONE_ID = Owners(user=1000, groups=(1000,), uid_map=((0, 1000, 1),), gid_map=((0, 1000, 1),))


class Link:
    def __init__(self, process):
        self.send, self.receive = process.stdin.send_all, process.stdout.receive_some


async def run(mirrored, owners, *commands, may_write=True):
    places = {"share": SHARE, "path": str(mirrored.folder), "cache": str(mirrored.cache)}
    job = Job(owners=owners, status=mirrored.status, may_write=may_write, **places, **mirrored.options)
    command = [program(), "volumes", "tree", mirrored.volume, "write"]
    process = await trio.lowlevel.open_process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        async with open_worker(job) as worker:
            for each in commands:
                if error := (await worker.run(each, Link(process), lambda _: None)).error:
                    return error
    finally:
        await process.stdin.aclose()
        await process.stdout.aclose()
        await process.wait()
    return ""


@pytest.mark.parametrize("owners", [ROOT, USER, ONE_ID], ids=["root", "user", "one id"])
async def test_read_only_directories_go_back(public_path, owners):  # noqa: F811
    mirrored = Mirrored(public_path)
    write(mirrored.folder, {"sealed/file": "old", "sealed/inner/gone": "gone"})
    await trio.run_process(["chown", "-R", f"{owners.user}:{owners.user}", mirrored.folder])
    await trio.run_process(["chmod", "-R", "a-w,g+s", mirrored.folder])
    await trio.run_process(["find", mirrored.folder, "-type", "f", "-exec", "chmod", "400", "{}", "+"])
    expected = describe(mirrored.folder)
    assert await run(mirrored, owners, Kind.FINISH, Kind.SAVE) == ""
    write(mirrored.folder, {"sealed/file": "new"})
    (mirrored.folder / "sealed/inner").rename(mirrored.folder / "moved")
    assert await run(mirrored, owners, Kind.WRITE_BACK) == ""
    assert describe(mirrored.folder) == expected


async def test_it_notices_a_disk_that_is_no_longer_mounted(public_path):  # noqa: F811
    mirrored = Mirrored(public_path)
    (disk := mirrored.folder / "disk").mkdir()
    await trio.run_process(["mount", "-t", "tmpfs", "none", disk])
    try:
        write(disk, {"db": "good"})
        assert await run(mirrored, ROOT, Kind.FINISH, Kind.SAVE) == ""
    finally:
        await trio.run_process(["umount", disk])
    assert await run(mirrored, ROOT, Kind.CATCH_UP) == "nothing is mounted at disk"


@pytest.mark.parametrize("owners", [ROOT, USER, ONE_ID], ids=["root", "user", "one id"])
async def test_a_host_file_goes_back_in_place_and_its_directory_stays_as_it_is(public_path, owners):  # noqa: F811
    mirrored = Mirrored(public_path)
    directory = mirrored.folder
    write(directory, {"app.db": "old", "neighbour": "private"})
    mirrored.folder = file = directory / "app.db"
    mirrored.options |= {"is_file": True, "pinned": (b"file",)}
    os.chown(file, owners.user, owners.user)
    file.chmod(0o600)
    expected, inode = describe(directory), file.stat().st_ino
    assert await run(mirrored, owners, Kind.FINISH, Kind.SAVE, may_write=False) == ""
    assert os.listdir(mirrored.copy) == ["file"]
    file.write_text("newer")
    file.chmod(0o644)
    mirrored.cache = public_path / "replaced"
    for _ in range(2):
        assert await run(mirrored, owners, Kind.WRITE_BACK, Kind.FINISH, Kind.SAVE) == ""
        assert (describe(directory), file.stat().st_ino) == (expected, inode)
        assert [(each.name, each.read_text()) for each in mirrored.cache.rglob("*") if each.is_file()] == [("app.db", "newer")]
