"""A container uses the host folders of its app VM, and gets their inotify events."""

import subprocess
from pathlib import Path

import pytest
import trio

from formation.core.share import folder_share_name
from formation.vmm.devices.folders import events
from formation.vmm.hypervisor.hardware import Share
from tests.unit.vmm.guest.containers.app_vm import app_vm
from tests.unit.vmm.real_guest.test_changes import ask
from tests.unit.vmm.real_guest.test_folders import ROOT, check_events, public_path, pytestmark  # noqa: F401


@pytest.mark.deep("guests")
async def test_a_container_watches_host_folders(tmp_path, public_path, monkeypatch):  # noqa: F811
    data, photos = public_path / "data", public_path / "photos"
    data.mkdir()
    photos.mkdir()
    source = Path(__file__).parents[2] / "real_guest" / "folder_probe.c"
    await trio.run_process(["musl-gcc", "-static", "-o", photos / "probe", source], stderr=subprocess.DEVNULL)
    shares = tuple(Share(name=folder_share_name(path), path=path, is_read_only=False, owners=ROOT) for path in (data, photos))
    async with app_vm(tmp_path, shares=shares) as app:
        web = await app.run("web", shares=tuple((share.name, f"/{share.path.name}", share.path == photos) for share in shares))
        assert "Read-only" in await ask(web, "touch /photos/new")
        await check_events(web, {share.name: share for share in shares}, data, photos)

        async def find_shares():
            return {share.name: share for share in shares}

        (limit := tmp_path / "limit").write_text("2")
        monkeypatch.setattr(events, "HOST_LIMIT_FILE", limit)
        await ask(web, "mkdir /data/a /data/b; setsid /photos/probe watch /data/a /data/b >/dev/null 2>&1 &")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(events.forward_events, web, find_shares)
            await web.until(lambda: "in some; set fs.inotify.max_user_watches" in web.log)
            nursery.cancel_scope.cancel()
        await web.stop()
        assert await ask(await app.run("other"), "grep virtiofs /proc/mounts") == ""
