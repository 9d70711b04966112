"""No change of a name lets a service start without its data unnoticed."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from formation.compose.app import load_app
from tests.unit.apps.engine.test_deployer import user  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


@pytest.fixture
def start(request):
    return request.getfixturevalue("user")


def project(directory, *, named="shop", service="db", volume="data", volume_name=None, dot_env="", environ=None, **options):
    directory.mkdir(parents=True, exist_ok=True)
    services = {service: {"image": "db:1", "volumes": [f"{volume}:/data"]}}
    volumes = {volume: {"name": volume_name} if volume_name else {}}
    (directory / "compose.yaml").write_text(json.dumps({"name": named, "services": services, "volumes": volumes}))
    (directory / "staging.yaml").write_text("name: staging")
    (directory / "staging.env").write_text("COMPOSE_PROJECT_NAME=staging")
    (directory / ".env").write_text(dot_env)
    return load_app(directory=directory, environ=environ or {}, **options)


async def reaction(me, app):
    plan = await me.call(me.apps.plan, app)
    assert all("would start without" in each or "would be removed" in each for each in (*plan.questions, *plan.cautions))
    assert set(plan.cautions) <= set(plan.as_dict()["notes"])
    return "asks" if plan.questions else "warns" if plan.cautions else "goes on"


EDITS = (
    ({"named": "store"}, "asks if down"),
    ({"named": "store", "service": "database"}, "asks if down"),
    ({"dot_env": "COMPOSE_PROJECT_NAME=store"}, "asks if down"),
    ({"named": "shop${STAGE}", "dot_env": "STAGE=2"}, "asks if down"),
    ({"volume": "files"}, "asks"),
    ({"volume_name": "files"}, "asks"),
    ({"volume": "files", "service": "database"}, "asks"),
    ({"name": "staging"}, "warns"),
    ({"environ": {"COMPOSE_PROJECT_NAME": "staging"}}, "warns"),
    ({"named": "shop${STAGE}", "environ": {"STAGE": "2"}}, "warns"),
    ({"env_files": [Path("staging.env")]}, "warns"),
    ({"files": [Path("compose.yaml"), Path("staging.yaml")]}, "warns"),
    ({"named": "store", "volume_name": "shop-data"}, "goes on"),
    ({}, "goes on"),
)


@pytest.mark.parametrize("is_down", [False, True])
async def test_only_the_edited_name_of_an_app_that_is_down_needs_a_confirmation(start, tmp_path, is_down):
    async with start() as me:
        await me.call(me.apps.up, project(me.directory))
        if is_down:
            await me.call(me.apps.down, "shop")
        if_down = "asks" if is_down else "warns"
        for edit, expected in EDITS:
            assert await reaction(me, project(me.directory, **edit)) == expected.replace("asks if down", if_down), edit
        assert await reaction(me, project(tmp_path / "moved" / "store", named="")) == "warns"
        assert await reaction(me, project(tmp_path / "wiki", named="", service="wiki")) == "goes on"
        renamed = me.directory.rename(tmp_path / "store")
        assert await reaction(me, project(renamed, named="store")) == if_down


async def test_an_app_without_data_is_confirmed_only_once(start):
    async with start() as me:
        await me.call(me.apps.up, project(me.directory, name="database"))
        await me.up(services := {"web": {"image": "web:1"}}, yes=True)
        await me.call(me.apps.down, "shop")
        assert await reaction(me, me.write(services)) == "goes on"


async def test_a_script_can_deploy_its_second_copy_first(start):
    async with start() as me:
        await me.call(me.apps.up, project(me.directory, name="staging"))
        await me.call(me.apps.up, project(me.directory))
        assert sorted(me.vms) == ["shop-db", "staging-db"]


@pytest.mark.parametrize("is_from_earlier_release", [False, True])
async def test_an_edited_name_in_a_selected_file_needs_a_confirmation(start, is_from_earlier_release):
    def selected(file, named):
        project(me.directory, named=named)
        (me.directory / "compose.yaml").rename(me.directory / file)
        return load_app([Path(file)], directory=me.directory, environ={})

    async with start() as me:
        first = selected("prod.yml", "shop")
        await me.call(me.apps.up, replace(first, selected_files=()) if is_from_earlier_release else first)
        await me.call(me.apps.down, "shop")
        assert await reaction(me, selected("prod.yml", "store")) == "asks"
        assert await reaction(me, selected("test.yml", "test")) == ("asks" if is_from_earlier_release else "warns")
