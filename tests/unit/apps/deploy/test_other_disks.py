"""The offer to use data on another file system in place, on complete nodes in virtual time."""

# ruff: noqa: F811
import os
from dataclasses import replace
from pathlib import Path

import pytest
import typer

from formation.apps.deploy import other_disks
from formation.cli.framework.context import Cli
from formation.cli.main import run_command_line
from formation.client.backups.folders import choose_folder
from formation.core.crypto.keys import write_key_file
from formation.core.files import mounts as mount_table
from formation.core.share import folder_share_name
from formation.node.http.caller import LOCAL, with_caller
from tests.unit.apps.engine.test_deployer import user  # noqa: F401
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import USER, Nodes

pytestmark = pytest.mark.slow
SERVICES = {"db": {"image": "db:1", "volumes": ["./data:/data", "./near:/near"]}}


async def prepare(me, monkeypatch):
    """Make the user the node's operator, with `./data` on another device."""
    api, operator, data = me.nodes.api(0), replace(LOCAL, uid=os.geteuid()), me.directory / "data"
    me._client = Client(lambda scope, receive, send: api(with_caller(scope, operator), receive, send))
    monkeypatch.setattr(other_disks, "device_of", lambda path: 2 if path == data else 1)
    # Without this choice, a real process would measure the folder, which virtual time does not wait for.
    await me.call(choose_folder, me.apps._session("shop"), folder_share_name(data), is_included=False)
    monkeypatch.chdir(me.write(SERVICES))


@pytest.mark.parametrize(
    ("is_terminal", "flags", "answer", "kind"),
    [(True, (), True, "host"), (True, (), False, "data"), (True, ("--yes",), None, "data"), (False, (), None, "data")],
)
async def test_only_an_answer_keeps_data_in_place(user, autojump_clock, home, monkeypatch, is_terminal, flags, answer, kind):
    asked = []
    monkeypatch.setattr(Nodes, "has_host_folders", True)
    monkeypatch.setattr(Cli, "is_interactive", lambda _: is_terminal)
    monkeypatch.setattr(typer, "confirm", lambda question, **_: asked.append(question) or answer)
    (home / "config/formation/account.key").unlink()
    write_key_file(home / "config/formation/account.key", USER)
    async with user() as me:
        await prepare(me, monkeypatch)
        assert await me.call(run_command_line, ("up", *flags)) == 0
        assert sum("./data is on another file system" in each for each in asked) == (answer is not None)

        # The choice lasts, and an app that has data gets no offer, even while it is down.
        await me.call(me.apps.down, "shop")
        plan = await me.call(me.apps.plan, me.directory)
        kinds = {each["source"]: each["kind"] for each in plan.as_dict()["services"][0]["bind_mounts"]}
        assert (kinds, plan.in_place) == ({"./data": kind, "./near": "data"}, None)


def test_a_path_that_does_not_exist_has_the_device_of_its_parent(tmp_path):
    assert other_disks.device_of(tmp_path / "a/b") == tmp_path.stat().st_dev != other_disks.device_of(type(tmp_path)("/proc/a"))


def test_the_subvolumes_of_one_file_system_have_one_device(tmp_path, monkeypatch):
    """`/proc` stands in for a subvolume, for which `stat` shows a device of its own."""
    mounts = [
        mount_table.Mount(point=Path(point), device="0:31", root=Path(root)) for point, root in (("/", "/@"), ("/proc", "/@p"))
    ]
    monkeypatch.setattr(other_disks, "read_mounts", lambda: mounts, raising=False)
    assert other_disks.device_of(tmp_path) == other_disks.device_of(Path("/proc/a"))


async def test_a_disk_that_is_mounted_inside_the_directory_gets_the_offer(user, autojump_clock, monkeypatch):
    monkeypatch.setattr(Nodes, "has_host_folders", True)
    async with user() as me:
        await prepare(me, monkeypatch)
        films = me.directory / "data/films"
        monkeypatch.setattr(mount_table, "read_mounts", lambda: [mount_table.Mount(point=films, device="0:2", root=Path("/"))])
        monkeypatch.setattr(other_disks, "device_of", lambda path: 2 if path == films else 1)
        plan = await me.call(me.apps.plan, me.directory)
        assert plan.in_place.reason.startswith("./data/films is on another file system")
