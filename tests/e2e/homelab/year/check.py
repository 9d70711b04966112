"""Judges a year by its history. Pure. Each check yields a sentence for each violation."""

from __future__ import annotations

import math
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import combinations, pairwise

from tests.e2e.homelab.year.history import Chore, Claim, End, Failure, Happening, Reading, Record, Sample, Write, only
from tests.e2e.homelab.year.notices import EVENTS, SILENCE, Notice, read_alerts, read_notices, topics_at
from tests.e2e.homelab.year.plan import BACKUP_EVERY_S, CALM_S, COPY_EVERY_S, DRILL_EVERY_S, KINDS, UPDATED_APPS, UPGRADES

History = Sequence[Record]

WINDOWS_S = {
    # SQLite commits by deleting its journal, which ext4 writes within five seconds. PostgreSQL may lose nothing.
    ("power_cut", "wiki"): 10,
    # After two intervals, the product calls a backup or a copy late.
    **{("lost_machine", app): 2 * BACKUP_EVERY_S for app in ("wiki", "feeds")},
    **{("lost_one_of_two", app): 2 * COPY_EVERY_S for app in ("wiki", "feeds")},
}
"""How long before a fault an app may have acknowledged a write that it loses. No other event may lose any."""
STRIKE_S = 5
"""A fault takes up to this long from its recorded start."""
TOPICS = {"full_disk": "disk", "unplugged_target": "backup", "lost_machine": SILENCE, "lost_one_of_two": "machine"}
"""The faults that last until the owner acts, each with the topic of its notice."""
_LOSSES = ("lost_machine", "lost_one_of_two")
_OUTAGES = ("reboot", "power_cut", *_LOSSES)
CAUSES = {
    SILENCE: _OUTAGES,
    "machine": ("lost_one_of_two",),
    "quorum": ("lost_one_of_two", "full_disk"),
    "disk": ("full_disk",),
    "upgrade": ("upgrade", "bad_upgrade"),
    "backup": ("unplugged_target", "full_disk", *_OUTAGES),
    "late drill": ("unplugged_target", "full_disk", *_OUTAGES),
    "service": ("full_disk", *_OUTAGES),
    "folder": ("full_disk",),
    "backup warning": ("full_disk",),
    "copy": ("full_disk", "lost_one_of_two"),
}
NEED_THE_DATABASE = ("feeds", "proxy")
"""A sealed drill of these apps cannot show that they work."""
# A message waits for others, and for the pause after the one before.
MESSAGE_LAG_S = 90
# A watch of five minutes comes before the news of an update.
NEWS_LAG_S = 480
SHOWN_AFTER_S = {"full_disk": 30, "unplugged_target": 2 * BACKUP_EVERY_S + 30}
"""From then on, `formation status` must show the fault."""
OUTAGE_S_MAX = 300
"""How long an app may take no writes before the owner hears of a problem."""
GROWTH_MAX = {"memory_mib": 64, "descriptors": 16, "mounts": 0, "processes": 6, "disk_mib": 512}
# An undone update keeps the wiki's data twice: in a retained disk for a week, and in its folder until the owner deletes it.
KEPT_BY_UNDO_MIB = 160
# A node that was started by hand gets its own copies as it upgrades: the former version, the new one, and a failed one.
KEPT_BY_UPGRADE_MIB = 3 * 280
# In a shorter life, a process is still loading its code.
LIFE_S_MIN = 600


def writes_are_kept(history: History) -> Iterator[str]:
    """Every acknowledged write is there, or lies within the window of a fault."""
    writes, readings, happenings = only(Write, history), only(Reading, history), only(Happening, history)
    for app in ("wiki", "feeds"):
        own, known = [each for each in writes if each.app == app], set()
        if not own or not any(each.app == app and each.at_s > own[0].at_s for each in readings):
            yield f"no write to {app} was read back"
        for reading in (each for each in readings if each.app == app):
            faults = [each for each in happenings if each.at_s < reading.at_s and (each.kind, app) in WINDOWS_S]
            missing = (each for each in own if each.at_s < reading.at_s and each.name not in reading.names)
            if lost := [each for each in missing if each.name not in known and not _is_in_window(each, faults)]:
                known.update(each.name for each in lost)
                span = f"from {_clock(lost[0].at_s)} to {_clock(lost[-1].at_s)}"
                yield f"{_clock(reading.at_s)} {app}: {reading.source} lacks {len(lost)} writes {span}"


def faults_are_notified_once(history: History) -> Iterator[str]:
    """Every lasting fault and every update has one notice, and every problem one end."""
    notices, happenings = read_notices(history), only(Happening, history)
    for fault in (each for each in happenings if each.kind in TOPICS):
        own = (each for each in (*notices, *read_alerts(history)) if each.topic == TOPICS[fault.kind])
        if not any(each.at_s < fault.until_s and min(each.ended_s, each.lapsed_s) > fault.at_s for each in own):
            yield f"{_clock(fault.at_s)} {fault.kind} was not notified"
    for upgrade in (each for each in happenings if each.outcome == "switched back"):
        if not any(each.topic == "upgrade" and each.at_s > upgrade.at_s for each in notices):
            yield f"{_clock(upgrade.at_s)} the failed upgrade was not notified"
    for first, second in combinations(notices, 2):
        if _repeats(first, second, happenings):
            yield f"{_clock(second.at_s)} repeats the notice of {_clock(first.at_s)}: {second.text}"
    for app in UPDATED_APPS:
        yield from _miscounted_updates(app, notices, happenings)
    for end in only(End, history):
        for notice in (each for each in notices if each.is_open(end.at_s)):
            # The quiet period before the end of a problem grows to 16 minutes when it has returned twice.
            if sum((each.topic, each.subject) == (notice.topic, notice.subject) for each in notices) <= 2:
                yield f"{_clock(notice.at_s)} has had no end: {notice.text}"


def reports_are_true(history: History) -> Iterator[str]:
    """Each notice has a cause, nothing is called well during its fault, and each command has done what it said."""
    notices, happenings = (*read_notices(history), *read_alerts(history)), only(Happening, history)
    for notice in notices:
        if not _has_cause(notice, happenings):
            yield f"{_clock(notice.at_s)} has no cause: {notice.text}"
    for fault in (each for each in happenings if each.kind in SHOWN_AFTER_S):
        topic, shown_s = TOPICS[fault.kind], fault.at_s + SHOWN_AFTER_S[fault.kind]
        for notice in notices:
            if notice.topic == topic and shown_s + MESSAGE_LAG_S < notice.ended_s < fault.until_s:
                yield f"{_clock(notice.ended_s)} was called ended during {fault.kind}: {notice.text}"
        during = (each for each in only(Sample, history) if shown_s < each.at_s < fault.until_s - STRIKE_S)
        if blind := [each for each in during if topic not in each.problems]:
            yield f"{_clock(blind[0].at_s)} status has not shown {fault.kind}"
    for claim in only(Claim, history):
        if claim.said != claim.found:
            yield f"{_clock(claim.at_s)} {claim.subject}: {claim.said} was reported, but {claim.found} was found"


def owner_is_told_first(history: History) -> Iterator[str]:
    """A notice comes before each chore, and early in each long outage."""
    for chore in only(Chore, history):
        if not topics_at(chore.at_s, history) & set(chore.topics):
            yield f"{_clock(chore.at_s)} the owner had to {chore.what}, and was not told"
    told = [
        each
        for each in (*read_notices(history), *read_alerts(history))
        if each.topic in (SILENCE, "machine", "service", "disk")
    ]
    for app in ("wiki", "feeds"):
        times_s = [each.at_s for each in only(Write, history) if each.app == app] + [each.at_s for each in only(End, history)]
        for last_s, next_s in pairwise(sorted(times_s)):
            due_s = last_s + OUTAGE_S_MAX
            if next_s > due_s and not any(each.at_s <= due_s and min(each.ended_s, each.lapsed_s) > last_s for each in told):
                yield f"{_clock(last_s)} {app} took no write for {next_s - last_s:.0f} s, and the owner was not told in time"


def nothing_grows(history: History) -> Iterator[str]:
    """The server uses about as much after the year as before it, and so does each of its processes that lives long."""
    samples, happenings = only(Sample, history), only(Happening, history)
    before, after = calm_samples(history)
    if not (before and after):
        yield "the server was not measured both before and after the year"
        return
    kept_mib = KEPT_BY_UNDO_MIB * sum(each.outcome == "undone" for each in happenings)
    kept_mib += KEPT_BY_UPGRADE_MIB * any(each.kind in UPGRADES for each in happenings)
    for resource, growth_max in GROWTH_MAX.items():
        first, last = median_of(before, resource), _lowest(after, resource)
        if last - first > growth_max + (kept_mib if resource == "disk_mib" else 0):
            yield f"{resource} has grown from {first} to {last} over the year"
    lives = defaultdict(list)
    for sample in samples:
        lives[sample.process].append(sample)
    for process, life in lives.items():
        quarter = len(life) // 4
        if quarter and life[-1].at_s - life[0].at_s >= LIFE_S_MIN:
            for resource in ("memory_mib", "descriptors", "mounts"):
                first, last = median_of(life[:quarter], resource), _lowest(life[-quarter:], resource)
                if last - first > GROWTH_MAX[resource]:
                    yield f"{resource} has grown from {first} to {last} in the process {process}"


def events_succeed(history: History) -> Iterator[str]:
    """The whole plan was played, and whatever was not disturbed has had its proper outcome."""
    yield from (f"{_clock(each.at_s)} {each.text}" for each in only(Failure, history))
    for each in only(Happening, history):
        if each.is_alone and each.outcome != (expected := KINDS[each.kind].outcome):
            yield f"{_clock(each.at_s)} {each.kind} {each.app}: the outcome is {each.outcome!r}, and not {expected!r}"
    if not only(End, history):
        yield "the year has not reached its end"


CHECKS: dict[str, Callable[[History], Iterator[str]]] = {
    "every acknowledged write is there, or within its window": writes_are_kept,
    "every fault was notified once": faults_are_notified_once,
    "no report was false": reports_are_true,
    "nothing needed the owner unannounced": owner_is_told_first,
    "memory, disk, descriptors and mounts have not grown": nothing_grows,
    "every event has had its proper outcome": events_succeed,
}


def calm_samples(history: History) -> tuple[list[Sample], list[Sample]]:
    """Return the samples from before the first event, and those from the end."""
    samples, happenings = only(Sample, history), only(Happening, history)
    if not (samples and happenings):
        return [], []
    calm_s = max(samples[-1].at_s - CALM_S, *(each.settled_s for each in happenings))
    return [each for each in samples if each.at_s < happenings[0].at_s], [each for each in samples if each.at_s > calm_s]


def median_of(samples: Sequence[Sample], resource: str) -> int:
    return statistics.median_low(each.usage[resource] for each in samples)


def _lowest(samples: Sequence[Sample], resource: str) -> int:
    """What a running backup or drill needs is given back, and is no growth."""
    return min(each.usage[resource] for each in samples)


def _is_in_window(write: Write, faults: Sequence[Happening]) -> bool:
    return any(each.at_s - WINDOWS_S[each.kind, write.app] <= write.at_s <= each.at_s + STRIKE_S for each in faults)


def _repeats(first: Notice, second: Notice, happenings: Sequence[Happening]) -> bool:
    if (first.topic, first.subject) != (second.topic, second.subject) or second.at_s > first.lapsed_s:
        return False
    if first.topic in EVENTS:
        # Updates are counted.
        return first.topic in ("upgrade", "inconclusive")
    if first.is_open(second.at_s):
        # The owner is told again if the absence of a machine affects more apps.
        return first.topic != "machine" or first.text == second.text
    return any(each.at_s < first.at_s and second.at_s < each.settled_s for each in happenings)


def _miscounted_updates(app: str, notices: Sequence[Notice], happenings: Sequence[Happening]) -> Iterator[str]:
    """A lost machine may take a message with it, or take an update back, which is then made again."""
    losses_s = [each.at_s for each in happenings if each.kind in _LOSSES]
    updates = [each for each in happenings if each.kind.endswith("update") and each.app == app]
    for topic, what in (("updated", "successful"), ("update", "failed")):
        own = [
            each
            for each in updates
            if each.outcome not in ("no result", "error") and (each.outcome == "updated") == (topic == "updated")
        ]
        late_count = sum(any(0 < at_s - each.settled_s < NEWS_LAG_S for at_s in losses_s) for each in own)
        count = sum((each.topic, each.subject) == (topic, app) for each in notices)
        if not len(own) - late_count <= count <= len(own) + (late_count if topic == "updated" else 0):
            yield f"{app} has had {len(own)} {what} updates, and {count} such notices"


def _has_cause(notice: Notice, happenings: Sequence[Happening]) -> bool:
    if notice.topic == "inconclusive":
        return notice.subject in NEED_THE_DATABASE
    if notice.topic == "upgrade":
        happenings = [each for each in happenings if each.outcome != "upgraded"]
    if notice.topic in ("updated", "update"):
        causes, lag_s = [each for each in happenings if each.kind.endswith("update") and each.app == notice.subject], math.inf
    else:
        causes = [each for each in happenings if each.kind in CAUSES.get(notice.topic, ())]
        lag_s = 2 * DRILL_EVERY_S if notice.topic == "late drill" else MESSAGE_LAG_S
    return any(each.at_s <= notice.at_s <= each.settled_s + lag_s for each in causes)


def _clock(at_s: float) -> str:
    """As in the logs of the run."""
    return time.strftime("%X", time.localtime(at_s))
