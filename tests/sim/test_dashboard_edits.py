"""The dashboard's form edits an app that `formation up` has deployed, on whole nodes in virtual time."""

import json
import shutil
import socket
from functools import partial
from pathlib import PurePath
from types import SimpleNamespace

import pytest
import trio

from formation.apps.deploy.data import renaming
from formation.apps.deploy.data.renaming import origin_of
from formation.apps.engine.records import list_workflows
from formation.apps.project.storage import present_project
from formation.backup.target.history import NEWEST_COUNT
from formation.cli.dashboard.actions import Actions
from formation.cli.dashboard.pasted import stored_compose, version_of
from formation.cli.dashboard.project_place import find_place
from formation.cli.dashboard.resumption import resume
from formation.cli.dashboard.watch import Watch
from formation.client.backups.folders import choose_folder
from formation.core.errors import ConflictError, DeniedError, FormationError, UnavailableError, UsageError
from formation.core.share import folder_share_name
from tests.sim.test_app_backups import APP, DB, play
from tests.sim.test_recover_libraries import MEDIA, check, fake_restic

pytestmark = pytest.mark.slow

CONFIRMING = SimpleNamespace(report=lambda _: None, warn=lambda _: None, confirm=lambda *_, **__: None, begin=lambda _: None)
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
        assert project.files() == before | {project.file.name: text.encode(), ".env": b"COLOUR=blue\n"}
        assert project.file.stat().st_mode & 0o777 == 0o664
        assert (tmp_path / "formation-apps/wiki/docker-compose.yml.previous").read_bytes() == before[project.file.name]
        assert not await project.up()

        shutil.rmtree(project.file.parent)
        assert await project.shown() == text
        assert await project.edit(project.text()) == "wiki is up: release 3."
        assert (project.files()[".env"], await project.up()) == (b"COLOUR=blue\n", False)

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
            assert (tmp_path / "formation-apps/wiki/wiki/.env").read_bytes() == b"COLOUR=pink\n"
            (project.file.parent / ".env").write_text(f"COLOUR={colour}\n")
            assert await project.up()

    with_project(story, tmp_path, monkeypatch)


def test_a_path_that_did_not_exist_gives_nothing_once_it_does(tmp_path, monkeypatch):
    async def story(project):
        later = tmp_path / "later"
        text = project.text(volumes=[f"{later}:/later"])
        assert await project.edit(text) == "wiki is up: release 2."
        later.mkdir()
        (later / "key").write_text("secret")
        with pytest.raises(DeniedError, match="a browser cannot grant"):
            await project.edit(text)
        with pytest.raises(UsageError, match=r"does not use .*later yet"):
            await project.edit(project.text(volumes=[f"{later}:/later"], **{"x-formation": {"mounts": {"/later": "host"}}}))

    with_project(story, tmp_path, monkeypatch)


class LostError(OSError):
    """Ends a worker as the end of its node does: nothing is withdrawn."""


@pytest.mark.parametrize("outcome", ["up", "failed", "not begun"])
def test_another_worker_finds_the_result_of_a_deployment(tmp_path, monkeypatch, outcome):
    async def story(project):
        beginnings = []

        def begin(beginning):
            beginnings.append(beginning)
            if outcome == "not begun":
                raise LostError

        def report(_):
            if any(
                each.is_active for each in list_workflows(clouds[0].api, clouds[0].signer.account_id) if each.kind == "release"
            ):
                raise LostError

        def first_worker(cloud):
            clouds.append(cloud)
            with pytest.raises(LostError):
                Actions(cloud, SimpleNamespace(**vars(CONFIRMING) | {"begin": begin, "report": report}), action).run()

        clouds, defect = [], {"DEFECT": "exits"} if outcome == "failed" else {}
        text = project.text(hostname="new", environment=WEB["environment"] | defect)
        action = {"kind": "deploy", "app": "wiki", "compose": text, "version": version_of(await project.shown())}
        await project.do(first_worker)
        second_worker = partial(project.do, lambda cloud: resume(cloud, CONFIRMING, beginnings[0]))
        if outcome == "up":
            assert await second_worker() == {"text": "wiki is up: release 2."}
            return
        with pytest.raises(FormationError) as failure:
            await second_worker()
        assert isinstance(failure.value, UnavailableError) == (outcome == "not begun"), failure.value

    with_project(story, tmp_path, monkeypatch)


def test_a_removal_asks_and_deletes_data_only_on_request(tmp_path, monkeypatch):
    async def story(project):
        questions = []
        channel = SimpleNamespace(
            **vars(CONFIRMING) | {"confirm": lambda title, **more: questions.append((title, more.get("cautions")))}
        )

        def act(cloud, kind, **more):
            Actions(cloud, channel, {"kind": kind, "app": "wiki", **more}).run()
            return len(cloud.apps.list()), len(cloud.volumes.list())

        model = json.loads(project.text(volumes=["./data:/files", "cache:/cache"]))
        await project.edit(json.dumps(model | {"volumes": {"cache": {}}}))
        _, volume_count = await project.do(lambda cloud: act(cloud, "stop"))
        assert await project.do(lambda cloud: act(cloud, "remove")) == (1, volume_count)
        assert await project.do(lambda cloud: act(cloud, "remove", deletes_data=True)) == (1, 1)
        assert await project.do(lambda cloud: act(cloud, "remove", deletes_data=True)) == (0, 0)
        titles = ["Stop wiki", "Remove wiki", "Remove wiki", "Delete the bind-mounted data of wiki"]
        assert [title.partition("?")[0] for title, _ in questions] == titles
        assert "Its data stays in" in questions[1][0]
        assert (questions[1][1], "./data" in questions[2][0], "./data" in questions[2][1][0]) == ([], True, False)
        assert "./data" in questions[3][1][0]

    with_project(story, tmp_path, monkeypatch)


@pytest.mark.parametrize("kind", ["stop", "start", "restart"])
def test_an_interrupted_action_is_repeated_unless_its_owner_has_chosen_otherwise(tmp_path, monkeypatch, kind):
    async def story(project):
        beginnings = []

        def begin(beginning):
            beginnings.append(beginning)
            raise LostError

        def is_running(cloud):
            return all(vm.spec.desired == "running" for vm in cloud.apps._session("wiki").observe().members("db"))

        def commands(cloud):
            opposite = cloud.apps.start if kind == "stop" else cloud.apps.stop
            opposite("wiki")
            with pytest.raises(LostError):
                Actions(cloud, SimpleNamespace(**vars(CONFIRMING) | {"begin": begin}), {"kind": kind, "app": "wiki"}).run()
            # What the action itself has done is no later choice.
            for _ in range(2):
                resume(cloud, CONFIRMING, beginnings[0])
                assert is_running(cloud) == (kind != "stop")
            opposite("wiki")
            with pytest.raises(UnavailableError, match="interrupted"):
                resume(cloud, CONFIRMING, beginnings[0])
            assert is_running(cloud) == (kind == "stop")

        await project.do(commands)

    with_project(story, tmp_path, monkeypatch)


def test_an_open_page_follows_prunings_and_the_clusters_points(tmp_path):
    async def story(_world, _user, do):
        watch = Watch(None, None, APP, shows_files=False)

        def listed(cloud):
            watch._cloud = cloud
            assert {(row["at"], row["source"]) for row in watch._backups()["rows"]} == {
                (row["at"], row["source"]) for row in cloud.apps.list_backups(APP)
            }
            return len(watch._backups()["rows"])

        count = await do(listed)
        await do(lambda cloud: cloud.apps.backup(APP))
        assert await do(listed) > count
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        for _ in range(NEWEST_COUNT + 1):
            await trio.sleep(2)
            await do(lambda cloud: cloud.apps.backup(APP))
        count = await do(listed)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), hourly=0, daily=0, monthly=0))
        await do(lambda cloud: cloud.backups.targets.prune("usb"))
        assert await do(listed) < count

    play(story)


def decline(lines, _title, *, verb, plan, cautions):
    lines += (line for line in (*plan, *cautions) if MEDIA in line)
    raise ConflictError(f"{verb} is declined", hint="")


def test_a_restore_plans_a_library_as_the_page_has_chosen():
    async def story(owner):
        fake_restic(owner)
        await owner.set_up([])

        def back_up(cloud):
            choose_folder(cloud, folder_share_name(PurePath(MEDIA)), is_included=True)
            cloud.backups.targets.add("usb", str(owner.world.folder / "usb"), drill_every_s=0)
            cloud.apps.backup(APP)
            return cloud.apps.list_backups(APP, source="usb")

        at = (await owner.run("back up", back_up))[-1]["at"]
        shown = {}
        for folders in ("keep", "overwrite"):
            lines, action = shown.setdefault(folders, []), {"kind": "restore", "app": APP, "at": at, "folders": folders}
            channel = SimpleNamespace(**vars(CONFIRMING) | {"confirm": partial(decline, lines)})
            await owner.run("tap", lambda cloud, action=action, channel=channel: Actions(cloud, channel, action).run())
        assert shown["keep"] == [f"host folder {MEDIA} is not restored, and stays as it is"]
        assert shown["overwrite"][0].startswith(f"host folder {MEDIA}: 1 file")

    check(story)
