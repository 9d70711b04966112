"""Rolling updates and restarts against the fake node."""

from __future__ import annotations

from typing import Any

import pytest

from formation.core.event import parse_event
from formation.core.intent import parse_intent
from tests.unit.cli.fake_node import FakeNode

COMMANDS = [("vm", "update", "web", "--env", "VERSION=2"), ("vm", "restart", "web")]


def serve(run: Any, node: FakeNode, monkeypatch: pytest.MonkeyPatch, replicas: str, *, is_broken: bool = False) -> list[str]:
    """Create the service `web`, and return the log of its changes. With `is_broken`, no guest serves after its next start."""
    assert run("vm", "create", "hello", "web", "--replicas", replicas).status == 0
    for vm in node.vms.values():
        vm["serving"] = vm["phase"] == "running"
    changes, take_intent = list[str](), node.take_intent

    def take(raw: bytes) -> dict[str, Any]:
        accepted, intent = take_intent(raw), parse_intent(raw).intent
        vm = node.vms[intent.object_id]
        if intent.verb != "vm.scaled":
            changes.append(vm["spec"]["name"])
            vm["serving"] = vm["phase"] == "running" and not is_broken
            return accepted
        count = parse_event(intent.verb, intent.body).scaling.replicas_min
        changes.append(f"minimum {count}")
        for each in node.vms.values():
            if each["spec"]["replica"] <= count and not each["placement"]:
                each |= {"placement": vm["placement"], "phase": "running", "serving": not is_broken}
        return accepted

    monkeypatch.setattr(node, "take_intent", take)
    return changes


@pytest.mark.parametrize("command", COMMANDS, ids=["update", "restart"])
def test_a_replica_that_does_not_serve_stops_the_rollout_every_time(
    command: tuple[str, ...], run: Any, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = serve(run, node, monkeypatch, "3", is_broken=True)
    monkeypatch.setattr("formation.client.polling.time", FastTime())
    for _ in range(2):
        result = run(*command)
        assert result.status == 1
        assert "web-1 does not serve after 5m" in result.err
    assert changes == ["web-1", "web-1"]


def test_a_service_that_did_not_serve_is_updated_regardless(run: Any, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    changes = serve(run, node, monkeypatch, "2", is_broken=True)
    for vm in node.vms.values():
        vm["serving"] = False
    assert run(*COMMANDS[0]).status == 0
    assert changes == ["web-1", "web-2"]


@pytest.mark.parametrize(
    ("is_broken", "expected"),
    [(False, ["web-2", "minimum 2", "web-1", "web-3", "minimum 1"]), (True, ["web-2", "minimum 2", "minimum 1"])],
)
def test_a_standby_replica_starts_before_the_only_running_one_is_updated(
    is_broken: bool, expected: list[str], run: Any, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = serve(run, node, monkeypatch, "1..3", is_broken=is_broken)
    monkeypatch.setattr("formation.client.polling.time", FastTime())
    assert run(*COMMANDS[0]).status == int(is_broken)
    assert changes == expected


class FastTime:
    """A `time` module in which every sleep takes a minute, and returns at once."""

    now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, _seconds: float) -> None:
        self.now_s += 60
