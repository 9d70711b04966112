"""`--sleep-after`, `vm sleep` and `vm wake` against the fake node, and how a sleeping VM is shown."""

import json
import queue
from base64 import urlsafe_b64decode
from contextlib import nullcontext

import pytest

from formation.apps.status.app_status import summarise
from formation.cli.guest import top
from formation.core.app import AppRecord
from formation.core.errors import ConflictError
from formation.core.intent import parse_intent
from formation.node.features.sleep.api import SLEEP_VERB, WAKE_VERB


def spec_of(run, name):
    return json.loads(run("vm", "show", name, "-o", "json").out)["spec"]


def test_the_idle_time_is_set_at_creation_and_changed_without_a_restart(run, node):
    assert run("create", "hello", "web", "--sleep-after", "5m").status == 0
    assert spec_of(run, "web")["sleep_after_s"] == 300
    assert "after 5m without traffic" in run("vm", "show", "web").out
    assert run("vm", "update", "web", "--sleep-after", "90s").out == "web: sleep after 90s without traffic\n"
    assert run("vm", "update", "web", "--sleep-after", "off").out == "web: sleep off\n"
    after = spec_of(run, "web")
    assert (after["sleep_after_s"], after["generation"], after["revision"]) == (0, 0, 0)


def test_replicas_and_clones_inherit_the_idle_time(run, node):
    assert run("run", "-d", "--name", "shop", "--replicas", "1..2", "--sleep-after", "1m", "hello").status == 0
    assert run("vm", "scale", "shop", "--replicas", "1..3").status == 0
    assert run("vm", "clone", "shop-1", "copy").status == 0
    assert [vm["spec"]["sleep_after_s"] for vm in node.vms.values()] == [60] * 4


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--sleep-after 500ms", "500ms is out of range"),
        ("--sleep-after 8d", "8d is out of range"),
        ("--sleep-after 5", "not a duration"),
        ("--sleep-after 5m --job", "because it is a job"),
        ("--sleep-after 5m --gpu A100", "because it has GPUs"),
        ("--sleep-after 5m --cpu-pin", "because it has pinned CPUs"),
        ("--sleep-after 5m --share media", "because it has shared host directories"),
    ],
)
def test_an_impossible_idle_time_is_a_usage_error(run, node, flags, message):
    result = run("create", "hello", "web", *flags.split())
    assert (result.status, node.intents) == (2, [])
    assert message in result.err


def test_a_sleeping_vm_is_shown_as_such_and_stays_running_in_json(run, node):
    vm_id = node.add_vm("web")["vm_id"]
    assert run("vm", "wait", "web", "--for", "sleeping", "--timeout", "1ms").status == 7
    assert run("vm", "sleep", "web").out == "web is sleeping\n"
    assert "sleeping" in run("ps").out
    assert "sleeping" in run("vm", "show", "web").out
    (shown,) = json.loads(run("ps", "-o", "json").out)
    assert (shown["phase"], shown["status"]["is_asleep"]) == ("running", True)
    assert [run("vm", "wait", "web", "--for", phase).status for phase in ("ready", "running", "sleeping")] == [0, 0, 0]
    assert run("vm", "start", "web").out == run("vm", "wake", "web").out == "web is running\n"
    permits = [parse_intent(urlsafe_b64decode(body["permit"])).intent for _, body in node.posts]
    assert [(each.verb, each.object_id) for each in permits] == [(verb, vm_id) for verb in (SLEEP_VERB, WAKE_VERB, WAKE_VERB)]
    assert not node.intents


def test_status_counts_sleeping_vms_separately(run, node, monkeypatch):
    status = node.status() | {"vms": {"running": 3, "stopped": 1}, "sleeping_count": 2}
    monkeypatch.setattr(node, "status", lambda: status)
    assert "1 running, 2 sleeping, 1 stopped" in run("status").out


def test_a_service_of_an_app_is_ready_while_it_sleeps(node):
    def member(service, *, is_asleep):
        vm = node.add_vm(service)
        vm["spec"]["app"], vm["status"]["is_asleep"] = {"app": "shop", "service": service}, is_asleep
        return vm

    vms = [member("db", is_asleep=True), member("web", is_asleep=True), member("web", is_asleep=False)]
    app = summarise(AppRecord(owner="", name="shop", releases=()), vms)
    assert (app["state"], [service["state"] for service in app["services"]]) == ("running", ["sleeping", "running"])


def test_a_service_in_a_crash_loop_degrades_its_app(node):
    vm = node.add_vm("web", reason="crash loop: the service ended with status 3", serving=False)
    vm["spec"]["app"] = {"app": "shop", "service": "web"}
    app = summarise(AppRecord(owner="", name="shop", releases=()), [vm])
    assert (app["state"], app["services"][0]["state"]) == ("degraded", "restarting")


def test_top_keeps_watching_a_vm_that_falls_asleep(monkeypatch):
    """The first session just ends, and the record shows why only a moment later."""
    outcomes = iter([None, ConflictError("not now"), ConflictError("not now"), *[ConflictError("gone")] * 2])

    def open_session(*_):
        if error := next(outcomes):
            raise error
        return nullcontext()

    monkeypatch.setattr(top, "run_in_guest", open_session)
    monkeypatch.setattr(top, "_samples", lambda *_: ())
    asleep = iter([False, True, True, False, False])
    monkeypatch.setattr(top, "find_vm", lambda *_: {"phase": "running", "status": {"is_asleep": next(asleep)}})
    monkeypatch.setattr(top, "_REPORT_DELAY_S", 0)
    updates = queue.Queue()
    top._poll_guest(None, {"vm_id": "vm-a", "spec": {"name": "a"}}, 0, updates)
    assert [(row.get("is_asleep"), row.get("error")) for row in updates.queue] == [(True, None), (True, None), (None, "gone")]
