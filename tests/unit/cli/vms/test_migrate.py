"""`formation vm migrate` against the fake node."""

from __future__ import annotations

from base64 import urlsafe_b64decode
from typing import Protocol

import pytest

from formation.core.codec import decode
from formation.core.errors import ConflictError
from formation.core.intent import parse_intent
from formation.node.features.vms.migrate import PERMIT_VERB, MigratePermit
from tests.unit.cli.fake_node import NODE_1, NODE_2, FakeNode


class _Result(Protocol):
    status: int
    out: str
    err: str


class _Run(Protocol):
    def __call__(self, *arguments: str) -> _Result: ...


def test_migrate_sends_the_owners_permit(run: _Run, node: FakeNode) -> None:
    """The permit names both nodes. The output shows the new node and the downtime."""
    vm = node.add_vm("web")
    result = run("vm", "migrate", "web", "--to", "n1")
    assert (result.status, result.out) == (0, "web is running on n1\n")
    assert "Live-migrated from n2 in 3.0s; paused for 90ms." in result.err
    ((posted, body),) = node.posts
    permit = parse_intent(urlsafe_b64decode(body["permit"])).intent
    assert (posted, body["to"]) == (f"vms/{vm['vm_id']}/migrate", "n1")
    assert (permit.verb, permit.object_id) == (PERMIT_VERB, vm["vm_id"])
    assert decode(permit.body, MigratePermit) == MigratePermit(from_node=NODE_2, to_node=NODE_1)


@pytest.mark.parametrize("reason", ["live-migrated from n2", "it came from n2 while it ran"], ids=["current", "0.1.0"])
def test_migrate_returns_as_soon_as_the_target_reports(
    reason: str, run: _Run, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command recognises the report of either node version, and does not wait for its timeout."""
    node.add_vm("web")
    node.migrated_reason = reason
    monkeypatch.setattr("formation.cli.vms.migrate._REPORT_TIMEOUT_S", float("inf"))
    assert run("vm", "migrate", "web").status == 0


def test_migrate_omits_the_reason_from_before_the_arrival(run: _Run, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node.add_vm("web")
    node.migrated_reason = "it moves to n1"
    monkeypatch.setattr("formation.cli.vms.migrate._REPORT_TIMEOUT_S", 0.1)
    result = run("vm", "migrate", "web")
    assert (result.status, result.out) == (0, "web is running on n1\n")
    assert "moves to" not in result.err


def test_migrate_reports_why_a_vm_cannot_move(run: _Run, node: FakeNode) -> None:
    """The node's error is passed on. An unknown node or an unplaced VM is rejected before the request."""
    node.add_vm("web")
    node.refuse = ConflictError("web cannot move: no room", hint="formation vm why web")
    result = run("vm", "migrate", "web")
    assert (result.status, result.err) == (6, "Error: web cannot move: no room\nHint: formation vm why web\n")
    assert run("vm", "migrate", "web", "--to", "mars").status == 5
    node.add_vm("new", letter="b", placement=None)
    assert run("vm", "migrate", "new").status == 6
