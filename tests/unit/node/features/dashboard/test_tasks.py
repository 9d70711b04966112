"""The node's side of actions, with shell scripts in place of the worker. tests/web runs the real one."""

import os
import pwd
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from formation.core.errors import ConflictError, NotFoundError, UnavailableError, UsageError
from formation.node.features.dashboard import tasks as module
from formation.node.features.dashboard import workers
from formation.node.features.dashboard.handover import LIFETIME_MS, Handover
from formation.node.features.dashboard.sessions import BrowserSession
from formation.node.features.dashboard.task_file import TaskFile
from formation.node.features.dashboard.tasks import Tasks
from tests.unit.node.features.dashboard.test_sessions import PHONE
from tests.unit.node.nodes import eventually

OWNER = replace(PHONE.identity, uid=os.geteuid())
WAITS = """'{"step": {"kind": "waiting", "text": "the app"}}'"""
BEGINNING = '{"action": {"kind": "deploy", "app": "shop"}, "subject": "shop", "before": "canary", "begun_ms": 0}'
BEGINS = f"""echo '{{"beginning": {BEGINNING}}}'; read stored"""
ASKS = """
echo '{"question": {"title": "Sure?", "plan": [], "cautions": [], "verb": "Restore"}}'
read answer; echo '{"result": {"text": "'$answer'"}}'
"""


@asynccontextmanager
async def running(script, directory=Path("/nowhere"), *, network_id="old", now_ms=0):
    handover = Handover(directory, network_id=network_id, now_ms=lambda: now_ms)
    tasks = Tasks(
        workers.Workers(("sh", "-c", f"read -r assignment; {script.strip()}"), Path("/nowhere")),
        handover,
        TaskFile(directory),
        lambda: now_ms,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(tasks.run)
        yield tasks
        nursery.cancel_scope.cancel()


def start(tasks, kind="restore", app="shop", identity=OWNER):
    return tasks.start(BrowserSession(grant=PHONE), identity, {"kind": kind, "app": app})


async def test_only_the_same_user_and_key_see_and_answer_a_question():
    async with running(ASKS) as tasks:
        task = start(tasks)
        await eventually(lambda: task.question is not None)
        for other in (replace(OWNER, uid=OWNER.uid + 1), replace(OWNER, place=OWNER.place | {"account": "did:key:b"})):
            assert tasks.of(other) == []
            with pytest.raises(NotFoundError):
                tasks.confirm(other, task.id)
            with pytest.raises(NotFoundError):
                tasks.cancel(other, task.id)
        tasks.confirm(OWNER, task.id)
        await eventually(lambda: task.result == {"text": "yes"})


async def test_a_question_is_declined_by_the_next_action_and_by_time(monkeypatch):
    async with running(ASKS) as tasks:
        first = start(tasks)
        await eventually(lambda: first.question is not None)
        monkeypatch.setattr(module, "QUESTION_TIMEOUT_S", 0.05)
        second = start(tasks)
        with pytest.raises(NotFoundError):
            tasks.confirm(OWNER, first.id)
        await eventually(lambda: first.result == second.result == {"text": "no"})


@pytest.mark.parametrize("script", ["exit 1", "echo nonsense", "echo '{\"result\": 1}'", "yes | tr -d '\\n'"])
async def test_a_worker_that_fails_is_never_a_success(script):
    async with running(script) as tasks:
        task = start(tasks)
        await eventually(lambda: not task.is_running)
        assert (task.result, task.error["message"]) == (None, "the dashboard's worker has ended unexpectedly")


@pytest.mark.parametrize(
    ("network_id", "now_ms", "goes_on"), [("new", 1, True), ("old", 1, False), ("new", LIFETIME_MS, False)]
)
async def test_a_recovery_goes_on_once_and_only_right_after_its_takeover(tmp_path, network_id, now_ms, goes_on):
    async with running(f"""echo '{{"handover": ["canary"]}}'; read stored; echo {WAITS}; read end""", tmp_path) as tasks:
        first = start(tasks, kind="recover", app="")
        await eventually(lambda: first.waiting)
    script = """case $assignment in *'"confirmed":["canary"]'*) echo '{"result": {"text": "done"}}';; esac"""
    for each in (script, "exit 1"):
        async with running(each, tmp_path, network_id=network_id, now_ms=now_ms + 1) as tasks:
            await eventually(lambda: all(task.ended_ms for task in tasks.of(OWNER)))
            assert [(task.id, task.result) for task in tasks.of(OWNER)] == [(first.id, {"text": "done"} if goes_on else None)]
            await tasks._save()


async def test_an_action_that_has_begun_is_finished_after_a_restart_and_no_other(tmp_path):
    async with running(f"case $assignment in *shop*) {BEGINS};; esac; echo {WAITS}; read end", tmp_path) as tasks:
        begun = tasks.start(BrowserSession(grant=PHONE), OWNER, {"kind": "deploy", "app": "shop", "variables": "A=hunter2"})
        planning = start(tasks, app="blog")
        await eventually(lambda: begun.waiting and planning.waiting)
    assert "hunter2" not in (tmp_path / "dashboard-actions.json").read_text()
    script = """case $assignment in *'"resumed":'*canary*) echo '{"result": {"text": "done"}}';; esac"""
    async with running(script, tmp_path, now_ms=1) as tasks:
        await eventually(lambda: all(task.ended_ms for task in tasks.of(OWNER)))
        first, second = tasks.of(OWNER)
        assert (first.id, first.result) == (begun.id, {"text": "done"})
        assert second.error["message"] == "a restart of the node has interrupted this action; nothing was changed"


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (f"echo {WAITS}; read cancel", "cancelled; nothing was changed"),
        (f"echo {WAITS}; read cancel; {BEGINS}", "cancelled; nothing was changed"),
        (f"{BEGINS}; echo {WAITS}; read cancel; read never", "cancelled; what was done until then stays"),
    ],
)
async def test_a_running_action_can_be_cancelled_even_if_its_worker_hangs(monkeypatch, script, message):
    monkeypatch.setattr(module, "CANCEL_TIMEOUT_S", 0.2)
    async with running(script) as tasks:
        task = start(tasks)
        await eventually(lambda: task.waiting)
        tasks.cancel(OWNER, task.id)
        await eventually(lambda: not task.is_running)
        assert task.error["message"] == message


async def test_an_update_that_has_begun_is_not_reported_as_cancelled():
    async with running(f"{BEGINS}; echo {WAITS}; read end") as tasks:
        task = start(tasks, kind="update")
        await eventually(lambda: task.waiting)
        with pytest.raises(ConflictError):
            tasks.cancel(OWNER, task.id)


async def test_actions_are_limited():
    async with running("read answer") as tasks:
        for name in ("../shop", "Shop", "", "shop\n"):
            with pytest.raises(UsageError):
                start(tasks, app=name)
        for number in range(module.RUNNING_COUNT_MAX):
            start(tasks, app=f"shop{number}")
        with pytest.raises(ConflictError):
            start(tasks, app="shop0")
        with pytest.raises(UnavailableError):
            start(tasks)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run a process as another user")
async def test_a_worker_has_the_users_rights_and_not_the_nodes_variables(monkeypatch):
    monkeypatch.setenv("NODE_SECRET", "hunter2")
    user = pwd.getpwnam("nobody")
    async with running("""echo '{"result": {"text": "'$(id -u) $(id -G)$NODE_SECRET'"}}'""") as tasks:
        task = start(tasks, identity=replace(OWNER, uid=user.pw_uid))
        await eventually(lambda: not task.is_running)
        assert task.result == {"text": f"{user.pw_uid} {user.pw_gid}"}
