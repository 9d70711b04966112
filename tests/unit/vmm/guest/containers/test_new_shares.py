"""A running app VM gets further host folders."""

import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.core.errors import ConflictError, HostError
from formation.core.share import SHARED_FILE, folder_share_name
from formation.vmm.devices.hotplug import run_in_guest
from formation.vmm.hypervisor.hardware import Share, Volume
from formation.vmm.lifecycle.new_shares import mount_additions
from tests.unit.vmm.guest.containers.app_vm import app_vm
from tests.unit.vmm.real_guest.test_changes import ask
from tests.unit.vmm.real_guest.test_folders import ROOT, public_path, pytestmark  # noqa: F401


def folder(path, *, is_read_only=False):
    path.mkdir(exist_ok=True)
    (path / "name").write_text(path.name)
    return Share(name=folder_share_name(path), path=path, is_read_only=is_read_only, owners=ROOT)


async def add(app, present, *added):
    shares = (*present, *added)
    await mount_additions(app.vm, shares, present={share.name for share in present})
    return shares


def share_guards(directory):
    """Return the processes of the shares that were added to a VM below this directory, the first guard first."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if b"share_guard.py" in (command := (process / "cmdline").read_bytes()) and bytes(directory) in command:
                found.append(int(process.name))
        except OSError:
            continue
    return sorted(found)


async def await_no_guards(directory):
    with trio.fail_after(10):
        while share_guards(directory):  # noqa: ASYNC110
            await trio.sleep(0.05)


@pytest.mark.deep("guests")
async def test_only_later_containers_get_new_folders_with_their_access(tmp_path, public_path):  # noqa: F811
    first, films = folder(public_path / "first"), folder(public_path / "films", is_read_only=True)
    inner, drop = folder(first.path / "inner", is_read_only=True), folder(public_path / "drop")
    books = folder(public_path / "books", is_read_only=True)
    notes = folder(books.path / "notes")
    (path := public_path / "settings").write_text("file")
    file = Share(name=folder_share_name(path), path=path, owners=ROOT)
    async with app_vm(tmp_path, shares=(first,)) as app:
        old = await app.run("old", shares=((first.name, "/first", False),))
        mounts = await ask(old, "cat /proc/mounts")
        # The second call is that of a node which has missed the response.
        for _ in range(2):
            shares = await add(app, (first,), films, inner, drop)
        shares = await add(app, shares, notes, books, file)
        await app.vm.add_disk(Volume(name="late", size_gib=1))
        await run_in_guest(app.vm, "add", "late", "/late", "rw")

        new = await app.run("new", shares=tuple((each.name, f"/{each.path.name}", each.is_read_only) for each in shares))
        assert await ask(new, f"cat /films/name /inner/name /notes/name /settings/{SHARED_FILE}") == "filmsinnernotesfile"
        assert await ask(new, "touch /drop/new /notes/new") == ""
        assert ((drop.path / "new").exists(), (notes.path / "new").exists()) == (True, True)
        for name in ("films", "inner", "books"):
            assert "Read-only" in await ask(new, f"touch /{name}/new")
        assert await ask(new, "stat -c %d /first /inner | uniq | wc -l") == "1"
        assert await ask(old, "cat /proc/mounts") == mounts
        # A guard and the first process of its sandbox, for each of films, drop, books and the file.
        assert len(share_guards(tmp_path)) == 2 * 4

        for overlapping in (replace(first, name="outer", path=public_path), folder(films.path / "written")):
            with pytest.raises(ConflictError, match="overlaps"):
                await add(app, shares, overlapping)
        with pytest.raises(HostError, match="No such file"):
            await add(app, shares, replace(first, name="missing", path=public_path / "missing"))
        assert await ask(old, "cat /first/name") == "first"
    await await_no_guards(tmp_path)


@pytest.mark.deep("guests")
async def test_a_folder_without_a_device_is_never_mounted_empty_and_a_lost_server_ends_the_vm(tmp_path, public_path):  # noqa: F811
    first, second = folder(public_path / "first"), folder(public_path / "second")
    async with app_vm(tmp_path, shares=(first,)) as app:
        with pytest.raises(HostError, match="Invalid argument"):
            await run_in_guest(app.vm, "share", second.name, "rw", second.name, ".")
        assert second.name not in await ask(app.vm, "cat /proc/mounts")
        await add(app, (first,), second)
        assert await ask(await app.run("new", shares=((second.name, "/second", False),)), "cat /second/name") == "second"

        _, server = share_guards(tmp_path)
        os.kill(server, signal.SIGKILL)
        with trio.fail_after(10):
            await app.vm.wait_exit()
        await await_no_guards(tmp_path)
