"""Each check accepts a good year, and fails for each way in which its promise can be broken."""

import pytest
from msgspec.structs import replace

from tests.e2e.homelab.year import check
from tests.e2e.homelab.year.history import (
    Chore,
    Claim,
    End,
    Failure,
    Happening,
    Heartbeat,
    Message,
    Reading,
    Recorder,
    Sample,
    Write,
    read_history,
)
from tests.e2e.homelab.year.report import report

pytestmark = pytest.mark.quick

FULL = "the disk is full on attic (/dev/sda): guests are paused"
REJECTED = "Problem: the update of wiki failed before it reached the live app (fossil:2): it has crashed"
INCONCLUSIVE = "Problem: attic: the restore drill of {} from usb was inconclusive: it does not start"
SWITCHED_BACK = "Problem: attic: the switch of attic to Formation 0.5.0 (1a2b3c4d) has failed its check, so it runs 0.5.0 again"
END_S = 3000


def message(at_s, *lines):
    return Message(
        at_s=at_s, body="".join(f"{line}\nHint: try this\n\n" for line in lines) + "Formation node attic, cluster home"
    )


def happening(kind, at_s, until_s, **fields):
    return Happening(kind=kind, at_s=at_s, until_s=until_s, settled_s=until_s + 50, **fields)


def sample(at_s):
    problems = ("disk",) if 200 <= at_s <= 500 else ()
    return Sample(at_s=at_s, process=str(at_s // 1000), problems=problems, usage=dict.fromkeys(check.GROWTH_MAX, 100))


def is_up(at_s):
    return not 2000 < at_s < 2400


TIMES_S = range(0, END_S, 10)
# The power cut costs the wiki one write, and the lost machine costs both apps a minute.
LOST = {"wiki": {1000, *range(1940, 2001)}, "feeds": set(range(1940, 2001))}
GOOD = [
    *(Write(at_s=at_s, app=app, name=str(at_s)) for app in LOST for at_s in TIMES_S if is_up(at_s)),
    *(Heartbeat(at_s=at_s) for at_s in TIMES_S if is_up(at_s)),
    *(sample(at_s) for at_s in TIMES_S if is_up(at_s)),
    happening("full_disk", 200, 500),
    message(290, f"Problem: {FULL}"),
    Chore(at_s=500, what="free space", topics=("disk",)),
    message(590, f"Ended: {FULL}"),
    happening("bad_update", 700, 710, app="wiki", outcome="rejected"),
    message(770, REJECTED, INCONCLUSIVE.format("feeds")),
    happening("update", 800, 810, app="media", outcome="updated"),
    Claim(at_s=850, subject="whether version 2 of media runs", said="True", found="True"),
    happening("edit", 995, 1000, app="wiki", outcome="failed", is_alone=False),
    happening("power_cut", 1001, 1020, is_alone=False),
    message(1200, "media was updated (minidlna:1)"),
    happening("lost_machine", 2001, 2400),
    Chore(at_s=2130, what="set up a new machine", topics=("silence",)),
    message(2800, INCONCLUSIVE.format("feeds")),
    *(
        Reading(at_s=END_S, app=app, source="the app", names=frozenset(str(at_s) for at_s in TIMES_S if at_s not in lost))
        for app, lost in LOST.items()
    ),
    End(at_s=END_S),
]


def without(kind, from_s=0, until_s=None):
    return [each for each in GOOD if not (isinstance(each, kind) and from_s <= each.at_s <= (until_s or from_s or END_S))]


def changed(kind, change):
    return [change(each) if isinstance(each, kind) else each for each in GOOD]


def losing(app, at_s):
    return changed(Reading, lambda each: replace(each, names=each.names - {str(at_s)}) if each.app == app else each)


def growing(resource, from_s, until_s):
    usage = sample(0).usage | {resource: 101 + check.GROWTH_MAX[resource]}
    return changed(Sample, lambda each: replace(each, usage=usage) if from_s <= each.at_s < until_s else each)


BAD = {
    check.writes_are_kept: {
        "an ordinary write is lost": losing("wiki", 100),
        "a full disk loses a write": losing("wiki", 300),
        "PostgreSQL loses a write in a power cut": losing("feeds", 1000),
        "a write before the window is lost": losing("feeds", 1750),
        "a write after the recovery is lost": losing("feeds", 2400),
        "a backup lacks a write": [*GOOD, Reading(at_s=15, app="wiki", source="its backup", names=frozenset({"0"}))],
        "nothing was read": without(Reading),
        "nothing was written": without(Write),
    },
    check.faults_are_notified_once: {
        "no notice": without(Message, 290, 590),
        "no alert": [*GOOD, Heartbeat(at_s=2100), Heartbeat(at_s=2200), Heartbeat(at_s=2300)],
        "a repetition": [*GOOD, message(400, f"Problem: {FULL}")],
        "a problem flaps": [*GOOD, message(300, f"Ended: {FULL}"), message(310, f"Problem: {FULL}")],
        "no end": [*GOOD, message(2410, "Problem: wiki-fossil is down")],
        "a failed update is not told": without(Message, 770),
        "a failed update is told twice": [*GOOD, message(1100, REJECTED)],
        "a failed upgrade is not told": [*GOOD, happening("bad_upgrade", 1500, 1560, outcome="switched back")],
        "a failed upgrade is told twice": [*GOOD, message(1600, SWITCHED_BACK), message(1700, SWITCHED_BACK)],
        "an update is not told": without(Message, 1200),
        "a drill is told twice": [*GOOD, message(1100, INCONCLUSIVE.format("feeds"))],
    },
    check.reports_are_true: {
        "no fault": [*GOOD, message(1500, "Problem: wiki-fossil is down")],
        "another fault": [*GOOD, message(1010, f"Problem: {FULL}")],
        "an unknown problem": [*GOOD, message(300, "Problem: the restore drill of wiki from usb failed")],
        "a drill of an app that needs no other": [*GOOD, message(300, INCONCLUSIVE.format("wiki"))],
        "a good upgrade is called failed": [
            *GOOD,
            happening("upgrade", 1500, 1560, outcome="upgraded"),
            message(1600, SWITCHED_BACK),
        ],
        "news before its update": [*GOOD, message(100, "media was updated")],
        "an end without a beginning": [*GOOD, message(1030, "Ended: wiki-fossil is down")],
        "an early end": [*without(Message, 590), message(450, f"Ended: {FULL}")],
        "no heartbeats from a running machine": without(Heartbeat, 1400, 1600),
        "status is blind": changed(Sample, lambda each: replace(each, problems=())),
        "a wrong claim": changed(Claim, lambda each: replace(each, found="False")),
    },
    check.owner_is_told_first: {
        "a chore before its notice": [*GOOD, Chore(at_s=280, what="free space", topics=("disk",))],
        "a chore during another notice": [*GOOD, Chore(at_s=400, what="restart the apps", topics=("service",))],
        "a silent outage": without(Write, 1300, 1700),
        "a silent outage at the end": without(Write, 2600, END_S),
    },
    check.nothing_grows: {
        **{f"{resource} over the year": growing(resource, 2000, END_S) for resource in check.GROWTH_MAX},
        "a leak that a restart hides": growing("memory_mib", 1700, 2000),
        "no samples": without(Sample),
    },
    check.events_succeed: {
        "a failure": [*GOOD, Failure(at_s=1, text="recover has failed")],
        "a bad version goes live": [*GOOD, happening("bad_update", 1500, 1510, app="wiki", outcome="updated")],
        "an aborted run": without(End),
    },
}


def test_a_good_year_passes_after_a_round_trip(tmp_path, capsys):
    recorder = Recorder(tmp_path / "history")
    for record in GOOD:
        recorder.add(record)
    assert read_history(tmp_path / "history") == GOOD
    assert report(GOOD) == 0, capsys.readouterr().out


@pytest.mark.parametrize(
    ("checker", "history"),
    [pytest.param(checker, each, id=name) for checker, cases in BAD.items() for name, each in cases.items()],
)
def test_a_broken_promise_is_found(checker, history):
    assert list(checker(history))
    assert report(history) == 1


def test_each_check_is_shown_to_fail_and_an_empty_history_does_not_pass():
    assert set(BAD) == set(check.CHECKS.values())
    assert report([]) == 1
