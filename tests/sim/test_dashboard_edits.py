"""The dashboard's form edits an app that `formation up` has deployed, on whole nodes in virtual time."""

import json
import shutil
import socket
from types import SimpleNamespace

import pytest

from formation.apps.deploy.data import renaming
from formation.apps.deploy.data.renaming import origin_of
from formation.apps.project.storage import present_project
from formation.cli.dashboard.actions import Actions
from formation.cli.dashboard.pasted import stored_compose, version_of
from formation.cli.dashboard.project_place import find_place
from formation.core.errors import ConflictError, FormationError, UsageError
from tests.sim.test_app_backups import DB, play

pytestmark = pytest.mark.slow

CONFIRMING = SimpleNamespace(report=lambda _: None, warn=lambda _: None, confirm=lambda *_, **__: None)
WEB = {"image": DB["image"], "environment": DB["environment"] | {"SERVICE": "db", "COLOUR": "${COLOUR}"}}


class Project:
    """`~/wiki/docker-compose.yml`, as Windows saves it, with a variable file beside its directory."""

    def __init__(self, home, do):
        self.home, self.do, self.file = home, do, home / "wiki/docker-compose.yml"
        self.file.parent.mkdir()
        self.file.write_bytes(b"\xef\xbb\xbf" + self.text().encode() + b"\r\n")
        self.file.chmod(0o664)
        for name, text in (("wiki/.env", "COLOUR=red\n"), ("shared.env", "A=1\n"), ("wiki/id_rsa", "KEY=secret\n")):
            (home / name).write_text(text)

    def text(self, **fields):
        return json.dumps({"services": {"db": WEB | {"env_file": "../shared.env"} | fields}})

    def files(self):
        return {path.name: path.read_bytes() for path in self.file.parent.iterdir()}

    async def up(self):
        return (await self.do(lambda cloud: cloud.apps.up(self.file.parent, environ={}, yes=True))).has_changed

    async def shown(self):
        def read(cloud):
            record = cloud.apps.get("wiki")
            return stored_compose(find_place(record, present_project(cloud.apps._session("wiki"), record)))

        return await self.do(read)

    async def edit(self, compose, variables="", version=None):
        version = version_of(await self.shown()) if version is None else version
        action = {"kind": "deploy", "app": "wiki", "compose": compose, "variables": variables, "version": version}
        return (await self.do(lambda cloud: Actions(cloud, CONFIRMING, action).run()))["text"]


def with_project(story, tmp_path, monkeypatch):
    async def whole(_world, _user, do):
        with monkeypatch.context() as patch:
            # The simulator gives all projects one origin.
            patch.setattr(renaming, "origin_of", origin_of)
            project = Project(tmp_path, do)
            await project.up()
            await story(project)

    monkeypatch.setenv("HOME", str(tmp_path))
    play(whole, is_deployed=False)


def test_an_edit_changes_the_project_itself_so_that_up_keeps_it(tmp_path, monkeypatch):
    async def story(project):
        before, text = project.files(), project.text(hostname="notes")
        assert (await project.shown()).strip() == project.text()
        assert await project.edit(text, "COLOUR=blue") == "wiki is up: release 2."
        assert project.files() == before | {project.file.name: text.encode(), ".env": b"COLOUR=red\nCOLOUR=blue\n"}
        assert project.file.stat().st_mode & 0o777 == 0o664
        assert (tmp_path / "formation-apps/wiki/docker-compose.yml.previous").read_bytes() == before[project.file.name]
        assert not await project.up()

        shutil.rmtree(project.file.parent)
        assert await project.shown() == text
        assert await project.edit(project.text()) == "wiki is up: release 3."
        assert (project.files()[".env"], await project.up()) == (b"COLOUR=red\nCOLOUR=blue\n", False)

    with_project(story, tmp_path, monkeypatch)


def test_a_refused_or_failed_edit_leaves_each_byte(tmp_path, monkeypatch):
    async def story(project):
        before, opened = project.files(), version_of(await project.shown())
        for fields in ({"env_file": "id_rsa"}, {"volumes": ["./id_rsa:/key:ro"]}, {"volumes": ["..:/home"]}):
            with pytest.raises(UsageError, match=r"Compose file, line 1: the app does not use .* yet"):
                await project.edit(project.text(**fields))
        with pytest.raises(ConflictError, match="deployed from other files"):
            await project.edit(project.text(hostname="new"), version="")
        crashing = project.text(environment=WEB["environment"] | {"DEFECT": "exits"})
        with pytest.raises(FormationError):
            await project.edit(crashing)
        assert project.files() == before
        assert (tmp_path / "formation-apps/wiki/docker-compose.yml.failed").read_text() == crashing

        project.file.write_text(by_hand := project.text(hostname="by-hand"))
        with pytest.raises(ConflictError, match="has changed since you opened it"):
            await project.edit(project.text(hostname="late"), version=opened)
        assert await project.shown() == by_hand

    with_project(story, tmp_path, monkeypatch)


def test_an_app_from_another_machine_is_edited_from_its_kept_files(tmp_path, monkeypatch):
    async def story(project):
        for number, colour in ((2, "blue"), (4, "green")):
            before = project.files()
            with monkeypatch.context() as server:
                server.setattr(socket, "gethostname", lambda: "server")
                assert await project.edit(await project.shown(), "COLOUR=pink") == f"wiki is up: release {number}."
                with pytest.raises(UsageError, match="is outside the project"):
                    await project.edit(project.text(env_file=str(tmp_path / "shared.env")))
            assert project.files() == before
            assert (tmp_path / "formation-apps/wiki/wiki/.env").read_bytes() == before[".env"] + b"COLOUR=pink\n"
            (project.file.parent / ".env").write_text(f"COLOUR={colour}\n")
            assert await project.up()

    with_project(story, tmp_path, monkeypatch)
