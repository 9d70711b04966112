"""What makes `up` plan its files more than once, on complete nodes in virtual time."""

# ruff: noqa: F811
import os
from dataclasses import replace

import pytest

from formation.apps.deploy import sources
from formation.apps.engine.progress import Reporter
from formation.apps.planning.obstacles import OWN_INIT
from formation.client.backups.folders import choose_folder
from formation.core.share import folder_share_name
from formation.node.http.caller import LOCAL, with_caller
from tests.unit.apps.engine.test_deployer import digest_of, user  # noqa: F401
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import Nodes

pytestmark = pytest.mark.slow

WITH_MEDIA = {"db": {"image": "db:1", "volumes": ["../media:/media"]}}
DB_AND_WEB = {"db": {"image": "db:1"}, "web": {"image": "web:1"}}


@pytest.fixture
def media(tmp_path):
    """A directory with a file, which the project `other` mounts."""
    for name in ("media", "other"):
        (tmp_path / name).mkdir()
    (tmp_path / "media/film").touch()
    (tmp_path / "other/compose.yaml").write_text("services: {a: {image: a, volumes: ['../media:/media']}}")
    return tmp_path / "media"


def mount_kinds(plan):
    return [each["kind"] for each in plan.as_dict()["services"][0]["bind_mounts"]]


def grouping_reasons(plan):
    return {each["name"]: each["grouping_reason"] for each in plan.as_dict()["services"]}


def give_db_an_init(monkeypatch):
    def describe(_, digest):
        entrypoint = ["/sbin/init"] if digest == digest_of("db:1") else []
        return {"digest": digest, "config": {"entrypoint": entrypoint, "env": []}}

    monkeypatch.setattr(sources, "describe_image", describe)


async def test_a_common_path_is_a_host_folder_only_if_that_is_confirmed(user, media, autojump_clock, monkeypatch):
    monkeypatch.setattr(Nodes, "has_host_folders", True)
    async with user() as me:
        api, operator = me.nodes.api(0), replace(LOCAL, uid=os.geteuid())
        me._client = Client(lambda scope, receive, send: api(with_caller(scope, operator), receive, send))
        # Without this choice, a real process would measure the folder, which virtual time does not wait for.
        await me.call(choose_folder, me.apps._session("shop"), folder_share_name(media), is_included=False)
        plan = await me.call(me.apps.plan, me.write(WITH_MEDIA))
        assert mount_kinds(plan) == ["host"]
        assert f"{media} is used in place, so that shop sees the same files as other" in plan.plan.notes

        unconfirmed = await me.call(replace(plan, command="formation up").unconfirmed)
        assert (mount_kinds(unconfirmed), unconfirmed.questions) == (["data"], ())
        assert unconfirmed.command == "formation up"
        assert unconfirmed.observed is plan.observed
        assert mount_kinds(await me.call(plan.plan_unconfirmed)) == ["data"]

        again = await me.call(replace(plan, questions=()).plan_again)
        assert (mount_kinds(again), again.questions) == (["host"], ())


async def test_a_common_path_that_cannot_be_offered_is_copied(user, media, autojump_clock):
    async with user() as me:
        plan = await me.call(me.apps.plan, me.write(WITH_MEDIA))
        assert (mount_kinds(plan), plan.plan.problems) == (["data"], ())
        assert plan.plan.notes[-1].startswith("the paths that other projects mount too cannot be host folders (cannot deploy")


async def test_a_pulled_image_with_an_init_gets_its_own_vm_and_is_not_pulled_again(user, autojump_clock, monkeypatch):
    async with user() as me:
        give_db_an_init(monkeypatch)
        plan = await me.call(me.apps.plan, me.write(DB_AND_WEB))
        assert grouping_reasons(plan) == {"db": "", "web": ""}
        reported = []
        await me.call(me.apps.apply, plan, on_progress=reported.append)
        assert f"gets a VM of its own, because {OWN_INIT}" in [each.text for each in reported]
        assert (bool(me.vms["shop-db"].spec.runs_in), bool(me.vms["shop-web"].spec.runs_in)) == (False, True)
        assert sorted(me.pulled) == ["db:1", "web:1"]


async def test_a_known_image_with_an_init_has_its_own_vm_in_the_first_plan(user, autojump_clock, monkeypatch):
    async with user() as me:
        give_db_an_init(monkeypatch)
        await me.up(DB_AND_WEB)
        plan = await me.call(me.apps.plan, me.write(DB_AND_WEB | {"replica": {"image": "db:1"}}))
        assert plan.request.obstacles["replica"] == OWN_INIT
        assert grouping_reasons(plan)["replica"] == OWN_INIT


async def test_a_plan_has_only_the_released_functions_that_apply_to_it(user, autojump_clock):
    def functions(plan):
        return [name for name in ("make_images", "plan_again", "plan_unconfirmed", "move") if getattr(plan, name) is not None]

    async with user() as me:
        plan = await me.call(me.apps.plan, me.write(DB_AND_WEB))
        assert functions(plan) == ["make_images", "plan_again"]
        assert await me.call(plan.make_images, Reporter(None), None) is None
        assert sorted(me.pulled) == ["db:1", "web:1"]
        await me.call(me.apps.apply, plan)
        await me.up(DB_AND_WEB | {"web": {"image": "web:2"}})

        rollback = await me.call(me.apps.plan_rollback, "shop")
        assert functions(rollback) == []
        assert (rollback.definition, rollback.sources, rollback.folders, rollback.networks) == (None,) * 4
        assert (rollback.access, rollback.updates, rollback.data_questions) == (None, None, ())
        assert not rollback.request.is_move

        regroup = await me.call(me.apps.plan_regroup, "shop", separate=True)
        assert functions(regroup) == ["make_images"]
        assert functions(await me.call(regroup.make_images, Reporter(None), None)) == []
