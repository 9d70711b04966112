"""The flags for copies, and how their state is shown, against the fake node."""

from __future__ import annotations

import io
import time
from typing import Any

import msgspec
import pytest

import formation.client
from formation.cli.actions.copy_columns import copy_cell
from formation.cli.actions.vm_columns import list_columns
from formation.cli.framework.output import Printer, table_lines
from formation.cli.tui.model import vm_cells
from formation.client.vms.copy_policy import with_default_copies
from formation.core.errors import UsageError
from formation.core.event import VmSubmitted
from formation.core.intent import parse_intent
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.spec import VolumeSpec
from tests.unit.cli.fake_node import FakeNode
from tests.unit.node.queries.test_copies import CASES

DEFAULT = msgspec.to_builtins(CopyPolicy())
DATA = VolumeSpec(name="data", size_gib=1, path="/data")


def upgrade(node: FakeNode, *, count: int = 2) -> None:
    nodes = [each | {"version": "0.2.0"} for each in node.nodes()[:count]]
    node.nodes = lambda: nodes


def policy_of(node: FakeNode) -> Any:
    (vm,) = node.vms.values()
    return vm["spec"].get("copies")


def copied_vm(node: FakeNode, case: str = "fresh", **changes: Any) -> dict[str, Any]:
    summary = msgspec.to_builtins(CASES[case][0]) | {"taken_ms": int(time.time() - 600) * 1000} | changes
    vm = node.add_vm("db", copies=summary, created_ms=int(time.time() - 7200) * 1000)
    vm["spec"]["copies"] = dict(DEFAULT)
    return vm


@pytest.mark.parametrize(
    ("flags", "policy"),
    [
        ((), None),
        (("--volume", "data=1GiB"), DEFAULT),
        (("--volume", "data=1GiB", "--copies", "0"), DEFAULT | {"count": 0}),
        (("--copy-every", "30s", "--keep-deleted", "30d"), DEFAULT | {"every_s": 30, "keep_deleted_s": 30 * 86_400}),
    ],
)
def test_new_vm_gets_copies_with_a_volume_or_a_flag(run: Any, node: FakeNode, flags: tuple[str, ...], policy: Any) -> None:
    upgrade(node)
    result = run("vm", "create", "hello", "db", *flags)
    assert (result.status, policy_of(node), "no copy" in result.err) == (0, policy, False)


def test_older_member_leaves_a_new_vm_without_copies(run: Any, node: FakeNode) -> None:
    result = run("vm", "create", "hello", "db", "--volume", "data=1GiB")
    assert "db will have no copy; upgrade n1, n2, then run formation vm update db --copies 1" in result.err
    assert [parse_intent(raw).intent.verb for raw in node.intents] == ["vm.requested"]


def test_cluster_of_one_says_that_there_is_no_copy(run: Any, node: FakeNode) -> None:
    upgrade(node, count=1)
    assert "no copy until the cluster has another node" in run("vm", "create", "hello", "db", "--volume", "data=1GiB").err
    assert policy_of(node) == DEFAULT


def test_default_keeps_the_rest_of_the_request() -> None:
    sizes = {"vcpus": 1, "memory_mib": 256, "disk_gib": 1}
    request = VmSubmitted(
        name="db", image="", image_name="", **sizes, volumes=(DATA,), named_volumes=("data",), from_point=PointRef("set", 1)
    )
    assert with_default_copies(request, []) == msgspec.structs.replace(request, copies=CopyPolicy())


@pytest.mark.parametrize(
    ("flag", "value", "hint"),
    [
        ("--copies", "7", "0 to 6"),
        ("--copies", "-1", "0 to 6"),
        ("--copy-every", "4.9s", "5s to 1d"),
        ("--copy-every", "60", "90s"),
        ("--keep-hourly", "73", "0 to 72"),
        ("--keep-deleted", "367d", "0s to 366d"),
    ],
)
def test_invalid_flag_changes_nothing(run: Any, node: FakeNode, flag: str, value: str, hint: str) -> None:
    node.add_vm("db")
    for command in (("create", "hello"), ("update", "db", "--failover", "off")):
        result = run("vm", *command, flag, value)
        assert (result.status, flag in result.err, hint in result.err, node.intents) == (2, True, True, [])


def test_update_keeps_the_other_settings_and_needs_no_restart(run: Any, node: FakeNode) -> None:
    vm = node.add_vm("db")
    assert run("vm", "update", "db", "--keep-daily", "30").status == 0
    result = run("vm", "update", "db", "--copies", "2")
    assert result.out == "db: copies 2 other nodes, every 1m; keeps 24 hourly and 30 daily backups, for 7d after deletion\n"
    assert vm["spec"]["revision"] == 0


def test_python_client_has_the_same_default_and_settings(node: FakeNode) -> None:
    upgrade(node)
    vm = formation.client.connect().vms.create("hello", volumes=(DATA,))
    assert policy_of(node) == DEFAULT
    assert vm.set_copies(2, keep_hourly=0).record["spec"]["copies"] == DEFAULT | {"count": 2, "hourly": 0}
    with pytest.raises(UsageError, match="copy_every_s: 1 is out of range"):
        vm.set_copies(copy_every_s=1)


@pytest.mark.parametrize(
    ("case", "changes", "cell"),
    [
        ("fresh", {}, "10m n2"),
        ("fresh", {"holders": ["n2", "n3"]}, "10m n2+1"),
        ("runner behind", {"activity": "sending", "done_bytes": 1, "total_bytes": 4}, "late 10m n2, sending 25%"),
        ("first copy", {"done_bytes": 2, "total_bytes": 5}, "sending 40%"),
        ("holder away", {}, "none"),
        ("one node", {}, "none"),
        ("no data", {}, ""),
    ],
)
def test_ps_and_top_show_the_newest_good_copy(run: Any, node: FakeNode, case: str, changes: Any, cell: str) -> None:
    vm = copied_vm(node, case, **changes)
    head, row = run("ps").out.splitlines()
    assert copy_cell(vm.get("copies")) == cell
    assert cell in vm_cells(vm)
    assert row.endswith(cell)
    assert head.split()[-1] == ("COPY" if cell else "REASON")


def test_ps_fits_a_terminal_of_80_columns(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdout", terminal)
    vms = [copied_vm(node, "runner behind")]
    vms[0]["spec"] |= {"name": "postgres", "image_name": "postgres"}
    lines = table_lines(vms, list_columns(vms, Printer()), headers=True, color=False, crop=True)
    assert lines[1].endswith("late 10m n2")
    assert max(map(len, lines)) <= 80


def test_show_names_the_cause_and_the_fix_and_what_failover_starts_from(run: Any, node: FakeNode) -> None:
    copied_vm(node, "runner away")["spec"]["failover_s"] = 30
    shown = run("vm", "show", "db").out
    for text in ("late: point 1, taken 10m ago, on n2", "n1 cannot be reached", "formation vm recover", "from its newest copy"):
        assert text in shown
    assert "empty disks" not in shown


@pytest.mark.parametrize(
    ("keep_s", "named_count", "text"),
    [(7 * 86_400, 0, "stay for 7d"), (0, 0, "are deleted with it"), (0, 1, "named ones stay until you remove them")],
)
def test_delete_says_how_long_backups_stay(run: Any, node: FakeNode, keep_s: int, named_count: int, text: str) -> None:
    copied_vm(node, point_count=3, named_count=named_count)["spec"]["copies"]["keep_deleted_s"] = keep_s
    assert text in run("vm", "delete", "db", "--yes").err
