"""A release keeps its project's files, and `formation app files` writes them out again."""

import json
import os
import shlex
import shutil
import tempfile
from pathlib import Path

import pytest

from formation.apps.project import collection
from formation.apps.project.contents import path_of
from formation.apps.project.listing import listed_files
from formation.cli.main import run_command_line
from formation.compose.app import load_app
from formation.core.app import BindMount, MountKind, ServiceRelease
from formation.core.errors import ConflictError, FormationError, NotFoundError
from tests.unit.apps.engine.test_deployer import user  # noqa: F401 - a fixture
from tests.unit.cli.apps.test_compose import project  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

WEB = {"image": "web:1"}
COMPOSE = """\
# The shop.\r
include: [../common/db.yaml]
services:
  web:
    image: web:${VERSION}
    env_file: web.env
    environment: [FROM_SHELL, "ALSO=${QUOTED}"]
    secrets: [token]
  tool: {image: "web:1", profiles: [tools], env_file: tool.env}
secrets:
  token: {file: secrets/token}
"""
FILES = {
    "shop/compose.yaml": COMPOSE,
    "shop/compose.override.yaml": "services: {web: {hostname: front}}",
    "shop/web.env": "PASSWORD=canary",
    "shop/tool.env": "A=1",
    "shop/secrets/token": "canary",
    "common/db.yaml": "services: {db: {image: 'db:1'}}",
    ".env": "VERSION=${TAG}\n",
}


def lay_out(root):
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(text.encode())
    (root / "shop/.env").symlink_to("../.env")
    (root / "shop/web.env").chmod(0o600)


@pytest.mark.parametrize("place", ["original", "other"])
async def test_up_changes_nothing_from_the_written_files(project, autojump_clock, monkeypatch, tmp_path, place):  # noqa: F811
    async with project({"web": WEB}) as (me, _):
        lay_out(root := tmp_path / "projects")
        shell = {"TAG": "1", "FROM_SHELL": "it's", "QUOTED": 'a "b" $c \\n\nd', "UNUSED": "unused"}
        first = await me.call(me.apps.up, root / "shop", environ=shell, yes=True)
        shutil.rmtree(root)

        written = await me.call(me.apps.write_files, "shop", None if place == "original" else tmp_path / "other")
        root = root if place == "original" else tmp_path / "other"
        assert written.directory == root / "shop"
        expected = {name: text.encode() for name, text in FILES.items() if name != ".env"} | {"shop/.env": b"VERSION=${TAG}\n"}
        shell_file = root / "shop" / collection.SHELL_FILE_NAME
        assert {str(path.relative_to(root)): path.read_bytes() for path in written.files if path != shell_file} == expected
        assert [path.stat().st_mode & 0o777 for path in (root / "shop/web.env", shell_file)] == [0o600, 0o600]
        assert b"unused" not in shell_file.read_bytes()

        monkeypatch.chdir(written.directory)
        me.boots.clear()
        assert await me.call(run_command_line, shlex.split(written.command)[1:]) == 0
        assert (me.boots, (await me.call(me.apps.history, "shop"))[-1].number) == ([], first.release)


async def test_no_node_can_read_the_files(project, autojump_clock, tmp_path):  # noqa: F811
    async with project({"web": WEB}) as (me, compose):
        (me.directory / ".env").write_text("OF_ANOTHER_APP=canary")
        await compose("up -d")
        release = (await me.call(me.apps.history, "shop"))[-1]
        (stored,) = tmp_path.rglob(release.project.removeprefix("sha256:"))
        assert b"compose.yaml" not in stored.read_bytes()
        await me.call(me.apps.write_files, "shop", tmp_path / "out")
        assert (tmp_path / "out/.env").read_text() == "OF_ANOTHER_APP=canary"


async def test_each_version_is_kept_and_follows_a_rollback(project, autojump_clock, tmp_path):  # noqa: F811
    async def kept(release=None):
        shutil.rmtree(tmp_path / "out", ignore_errors=True)
        await me.call(me.apps.write_files, "shop", tmp_path / "out", release=release)
        return json.loads((tmp_path / "out/compose.yaml").read_text())["services"]["web"]

    async with project({"web": WEB}) as (me, _):
        noted, second, broken = WEB | {"x-note": "no effect"}, {"image": "web:2"}, {"image": "web:3", "working_dir": "/exit-1"}
        done = await me.up({"web": noted})
        assert (done.release, done.has_changed, await kept()) == (1, False, noted)
        await me.up({"web": second})
        with pytest.raises(FormationError):
            await me.up({"web": broken})
        assert [await kept(number) for number in (None, 1, 2, 3)] == [second, noted, second, broken]
        await me.call(me.apps.rollback, "shop", to=1)
        assert await kept() == noted
        await me.call(me.apps.regroup, "shop", separate=True, yes=True)
        assert await kept() == noted
        with pytest.raises(NotFoundError, match="no release 9"):
            await kept(9)


async def test_a_new_account_key_opens_the_files(project, autojump_clock, tmp_path):  # noqa: F811
    async with project({"web": WEB}) as (me, _):
        before = (await me.call(me.apps.history, "shop"))[-1].project
        assert await me.call(run_command_line, ["account", "rotate"]) == 0
        assert await me.call(run_command_line, ["app", "files", "shop", str(tmp_path / "out"), "-o", "json"]) == 0
        assert (tmp_path / "out/compose.yaml").read_text() == (me.directory / "compose.yaml").read_text()
        assert me.nodes[0].state.view.apps()[0].releases[-1].project != before


async def test_a_draft_of_another_service_does_not_replace_the_working_files(project, autojump_clock, tmp_path):  # noqa: F811
    async with project({"web": WEB, "db": {"image": "db:1"}}) as (me, compose):
        me.write({"web": WEB, "db": {"image": "db:draft"}})
        await compose("up -d web")
        await me.call(me.apps.write_files, "shop", tmp_path / "out")
        assert "draft" not in (tmp_path / "out/compose.yaml").read_text()


async def test_no_file_is_replaced(project, autojump_clock):  # noqa: F811
    async with project({"web": WEB}) as (me, compose):
        (me.directory / ".env").write_text("A=1")
        await compose("up -d")
        assert await me.call(run_command_line, ["app", "files", "shop"]) == 0
        (me.directory / ".env").unlink()
        (me.directory / "compose.yaml").write_text("edited")
        with pytest.raises(ConflictError, match=r"other content is in .*compose\.yaml; nothing was written"):
            await me.call(me.apps.write_files, "shop")
        assert {path.name: path.read_text() for path in me.directory.iterdir()} == {"compose.yaml": "edited"}


async def test_a_piped_file_and_a_chosen_name_are_kept(project, autojump_clock, tmp_path):  # noqa: F811
    async with project({"web": WEB}) as (me, _):
        reader, writer = os.pipe()
        os.write(writer, b"services: {web: {image: 'web:1'}}")
        os.close(writer)
        line = ["up", "-p", "piped", "--project-directory", str(me.directory), "-f", f"/dev/fd/{reader}", "--yes"]
        assert await me.call(run_command_line, line) == 0
        os.close(reader)
        written = await me.call(me.apps.write_files, "piped", tmp_path / "out")
        assert written.command == "formation up -p piped -f piped-1.yaml"
        assert (tmp_path / "out/piped-1.yaml").read_text() == "services: {web: {image: 'web:1'}}"


def test_a_listing_has_the_text_of_compose_files_only(tmp_path):
    lay_out(tmp_path)
    kept = collection.collect_project(load_app(directory=tmp_path / "shop", environ={"QUOTED": "canary", "TAG": "1"}), [])
    listed = {each.name: each.text for each in listed_files(kept)}
    assert [name for name, text in listed.items() if text] == ["../common/db.yaml", "compose.override.yaml", "compose.yaml"]
    assert ("web.env" in listed, "canary" in str(listed)) == (True, False)


def test_a_large_directory_is_left_out_whole_and_data_is_not_read(tmp_path):
    contents = {
        "app/Dockerfile": b"FROM scratch",
        "app/data/db": b"rows",
        "site/a": b"a",
        "site/b": bytes(2**20),
        "conf/x": b"x",
    }
    for name, content in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    (tmp_path / "compose.yaml").write_text("{name: shop, services: {web: {build: app}}}")
    kinds = {"./site": MountKind.CONFIGURATION, "./conf": MountKind.CONFIGURATION, "./app/data": MountKind.DATA}
    mounts = tuple(BindMount(source=source, kind=kind) for source, kind in kinds.items())
    service = ServiceRelease(name="web", spec=None, bind_mounts=mounts)
    kept = collection.collect_project(load_app(directory=tmp_path, environ={}), [service])
    files = [each.path.relative_to(tmp_path) for each in kept.files if each.content]
    assert files == [Path("app/Dockerfile"), Path("compose.yaml"), Path("conf/x")]
    assert list(map(path_of, kept.omitted)) == [tmp_path / "site"]


def test_a_project_in_shared_memory_keeps_the_name_of_its_file():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        (file := Path(directory, "compose.yaml")).write_text(json.dumps({"services": {"web": WEB}}))
        kept = collection.collect_project(load_app(directory=file.parent, name="shop", environ={}), ())
    assert [each.path for each in kept.files] == [file]
