"""A finding is good only on evidence."""

import pytest

from formation.node.queries.overview import NO_BACKUP, copy_finding, state_finding, summary_finding

BACKUP = {"tone": "good", "text": "3 min ago, at usb", "hint": ""}


def app(state, backup=BACKUP):
    return {"state": state_finding(state), "backup": backup}


@pytest.mark.parametrize(
    ("apps", "warnings", "is_level", "expected"),
    [
        ([app("running"), app("down", NO_BACKUP)], [], True, ("good", "1 of 1 app running", "No problems found")),
        ([app("running", NO_BACKUP)], [{}], True, ("busy", "1 of 1 app running", "1 app without a backup, 1 warning")),
        ([app("running"), app("deploying")], [], True, ("busy", "1 of 2 apps running", "")),
        ([app("running")], [{"kind": "node"}, {}], True, ("bad", "1 problem to fix", "1 of 1 app running")),
        ([app("running")], [], False, ("busy", "This node is catching up with the cluster", "Last known: 1 of 1 app running")),
        ([], [], True, ("idle", "No apps are deployed", "In a directory with a Compose file, run: formation up")),
    ],
)
def test_the_summary(apps, warnings, is_level, expected):
    assert tuple(summary_finding(apps, warnings, is_level=is_level).values()) == expected


def test_the_worst_copy_stands_for_the_app():
    def vm(state, taken_ms, *holders):
        return {"spec": {}, "copies": {"state": state, "taken_ms": taken_ms, "holders": holders, "cause": "why", "fix": "do"}}

    def shown(*vms):
        return tuple(copy_finding(vms, 600_000).values())[:2]

    assert shown(vm("current", 590_000, "b"), vm("current", 0, "c"), vm("off", 0)) == ("good", "10 min ago, on c (current)")
    assert shown(vm("current", 0, "b"), vm("late", 560_000, "c")) == ("bad", "40 s ago, on c (late)")
    assert shown(vm("late", 5, "b"), vm("missing", 0)) == ("bad", "none: why")
    assert shown(vm("off", 0)) == ("idle", "not needed: no volumes")
