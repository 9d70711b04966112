"""A guest's server keeps the files that it removes during the trial of an update."""

import trio

from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.devices.folders.removed_files import Action, Request, carry_out
from tests.unit.vmm.guest.containers.app_vm import VM, app_vm
from tests.unit.vmm.guest.containers.test_folder_behaviour import ROOT, host, share_of  # noqa: F401
from tests.unit.vmm.real_guest.test_changes import ask
from tests.unit.vmm.real_guest.test_folders import public_path, pytestmark  # noqa: F401


def files_of(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


async def test_no_listing_has_the_kept_files(tmp_path, host):  # noqa: F811
    """The long listing takes several requests."""
    names = [f"{number:0100}" for number in range(300)]
    for name in (f"pool/only/{REPLACED}/old", *(f"pool/{each}" for each in (*names[:150], f"{REPLACED}/old", *names[150:]))):
        host.file(name)
    pool = share_of(host.path / "pool")
    async with app_vm(tmp_path, shares=(pool, host.tools)) as app:
        web = await host.run(app, "web", {"/pool": pool})
        assert await ask(web, "ls -A /pool/only; ls -A /pool | wc -l") == "301"


async def test_an_undo_brings_back_what_was_in_a_library_and_nothing_else(tmp_path, host):  # noqa: F811
    for name in ("pool/drop/scan", "pool/drop/2027/a b", "pool/beside", "pool/drop/gone"):
        host.file(name, name)
    host.mount("pool/drop/disk", "-t", "tmpfs", "none")
    host.file("pool/drop/disk/film", "film")
    pool, drop = share_of(host.path / "pool"), share_of(host.path / "pool/drop")

    async def act(action):
        request = Request(action=action, share=drop.name, path=str(drop.path), owners=ROOT, vm_id=VM, release=2)
        await trio.to_thread.run_sync(carry_out, request)

    async with app_vm(tmp_path, shares=(pool, drop, host.tools)) as app:
        web = await host.run(app, "web", {"/pool": pool, "/drop": drop})
        assert await ask(web, "rm /drop/gone; echo -n earlier >/drop/download") == ""
        before = files_of(drop.path)
        await act(Action.KEEP)
        host.file("pool/drop/late", "late")
        script = "sleep 1; cd /drop; mv scan late download /tmp; rm -r 2027 /pool/beside; echo >journal; rm journal; ls -A"
        assert await ask(web, script) == "disk"
        assert await ask(web, "rm /drop/disk/film; ls -A /drop/disk") == ""
        assert "busy" in await ask(web, f"rm -r /drop/{REPLACED}")
        await act(Action.PUT_BACK)
        assert files_of(drop.path) == before | {"late": "late"}
        assert not (pool.path / "beside").exists()

        await act(Action.KEEP)
        assert await ask(web, "sleep 1; rm /drop/scan") == ""
        await act(Action.DISCARD)
        assert await ask(web, "rm -r /drop/late /drop/download /drop/2027 /drop/disk/film") == ""
        assert [path.name for path in drop.path.rglob("*")] == ["disk"]
