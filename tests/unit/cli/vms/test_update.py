"""`vm update` and `vm rollback` against a fake node that ends each trial at once."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from formation.core.event import VmChange
from formation.core.model.workload.trial import Revert
from formation.core.spec import VmSpec
from formation.state.machine.specs.redefinition import reverted
from tests.unit.cli.fake_node import FakeNode
from tests.unit.cli.vms.test_copies import upgrade

REVERT = Revert(revision=1, reason="the service ended with status 3", node_id="n", booted_ms=2000, reverted_ms=3000)
LOG = b"1970-01-01T00:00:01.000Z old\n1970-01-01T00:00:02.500Z no such table\x1b[2J\n1970-01-01T00:00:04.000Z old again\n"


@pytest.fixture
def verbs(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the verbs that the node gets. It reverts a VM whose variable BROKEN is its name."""
    upgrade(node)
    seen, alter = list[str](), node._alter

    def end_trial(vm_id: str, event: VmChange) -> None:
        seen.append(event.verb)
        alter(vm_id, event)
        vm = node.vms[vm_id]
        spec = msgspec.convert(vm["spec"], VmSpec)
        is_broken = spec.trial is not None and spec.env.get("BROKEN") == spec.name
        spec = reverted(spec, REVERT) if is_broken else msgspec.structs.replace(spec, trial=None)
        vm["spec"] = msgspec.to_builtins(spec)
        vm["status"] |= {"revision": spec.revision, "generation": spec.generation}

    monkeypatch.setattr(node, "_alter", end_trial)
    return seen


def test_a_reverted_update_shows_its_cause_and_log(run: Any, node: FakeNode, verbs: list[str]) -> None:
    node.add_vm("web")
    node.log = LOG
    result = run("vm", "update", "web", "-e", "BROKEN=web")
    assert result.status == 1
    assert "the update of web was reverted: the service ended with status 3" in result.err
    assert ("no such table" in result.err, "old" in result.err, "\x1b" in result.err) == (True, False, False)
    assert verbs == ["vm.trial_requested", "vm.updated"]
    assert "status 3" in run("vm", "show", "web").out
    assert "already reverted" in run("vm", "rollback", "web").err


def test_an_update_without_a_revert_can_be_rolled_back(run: Any, node: FakeNode, verbs: list[str]) -> None:
    vm = node.add_vm("web")
    vm["spec"]["app"] = {"app": "shop", "service": "web"}
    result = run("vm", "update", "web", "-e", "BROKEN=web", "--no-revert", "-p", "127.0.0.1:8080:80")
    assert (result.status, "the next formation up undoes" in result.err) == (0, True)
    assert (list(vm["spec"]["publish"]), [list(port) for port in vm["spec"]["local_ports"]]) == ([], [[80, "tcp", 8080]])
    assert run("vm", "rollback", "web").out == "web is rolled back and running\n"
    assert "BROKEN" not in vm["spec"]["env"]
    assert verbs == ["vm.redefined", "vm.redefined"]


def test_a_rollback_changes_only_the_replicas_that_the_update_reached(run: Any, node: FakeNode, verbs: list[str]) -> None:
    assert run("vm", "create", "hello", "web", "--replicas", "3").status == 0
    assert run("vm", "update", "web", "-e", "V=2").status == 0
    assert "the remaining replicas were not changed" in run("vm", "update", "web", "-e", "BROKEN=web-2").err
    assert run("vm", "rollback", "web").out == "web-1 is rolled back and running\n"
    assert [vm["spec"]["env"] for vm in node.vms.values()] == [{"V": "2"}] * 3


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (("-p", "192.0.2.1:80:80"), "the only address that can be given is 127.0.0.1"),
        (("--fresh-root", "--revert-after", "0s"), "--revert-after"),
        (("--fresh-root", "--revert-after", "1m", "--no-revert"), "exclude each other"),
    ],
)
def test_invalid_flags_change_nothing(flags: tuple[str, ...], text: str, run: Any, node: FakeNode, verbs: list[str]) -> None:
    node.add_vm("web")
    result = run("vm", "update", "web", *flags)
    assert (result.status, text in result.err, verbs) == (2, True, [])
