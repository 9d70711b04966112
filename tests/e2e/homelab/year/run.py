"""Plays a plan in the household, and records what happens. It leaves the verdict to `check.py`."""

from __future__ import annotations

import time
import traceback
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

from formation.api.node import GET_STATUS
from tests.e2e.homelab.reference.home import PROJECTS
from tests.e2e.homelab.year import faults, notices, routines, upgrades, watchers
from tests.e2e.homelab.year.course import Course, Review
from tests.e2e.homelab.year.history import Chore, End, Failure, Happening, Reading
from tests.e2e.homelab.year.household import Household, holds_soon
from tests.e2e.homelab.year.plan import CALM_S, DAY_S, FAULTS, KINDS, ROUTINES, UPDATED_APPS, UPGRADES, Episode, Event

_MODULES = ((routines, ROUTINES), (upgrades, UPGRADES), (faults, FAULTS))
PLAYERS = {name: getattr(module, name) for module, names in _MODULES for name in names}
# `status` shows these for a day after they have happened.
_PAST_PROBLEMS = ("update", "upgrade", "drill")


def play(home: Household, plan: Sequence[Episode], *, days: int) -> None:
    time.sleep(CALM_S)
    new_year_s = time.time()
    for episode in plan:
        time.sleep(max(0.0, new_year_s + (episode.day - 1) * DAY_S - time.time()))
        print(f"=== day {episode.day}", flush=True)
        play_episode(home, episode.events)
    time.sleep(max(0.0, new_year_s + days * DAY_S - time.time()))
    finish(home)


def play_episode(home: Household, events: Sequence[Event]) -> None:
    """The owner repeats what another event has spoilt."""
    print(f"=== {time.strftime('%X')}", " and ".join(map(str, events)), flush=True)
    courses = [Course(home=home, event=event) for event in events]
    with ThreadPoolExecutor(len(courses)) as pool:
        reviews = list(pool.map(_act, courses))
    _settle(home)
    outcomes = [_review(course, review) for course, review in zip(courses, reviews, strict=True)]
    _settle(home)
    for course, outcome in zip(courses, outcomes, strict=True):
        event, times = course.event, {"at_s": course.at_s, "until_s": course.until_s, "settled_s": time.time()}
        home.recorder.add(Happening(kind=event.kind, app=event.app, outcome=outcome, is_alone=len(events) == 1, **times))
        print(f"=== {time.strftime('%X')} {event}: {outcome}", flush=True)
    _read_apps(home)
    for event, outcome in zip(events, outcomes, strict=True):
        if len(events) > 1 and event.kind not in FAULTS and outcome != KINDS[event.kind].outcome:
            play_episode(home, [replace(event, delay_s=0, is_asked=True)])


def finish(home: Household) -> None:
    """Wait for the messages that are still due."""
    holds_soon(lambda: not any(home.server.json("app", "updates", app)["stage"] for app in UPDATED_APPS), pause_s=20)
    time.sleep(CALM_S)
    holds_soon(lambda: not notices.topics_at(time.time(), home.recorder.records))
    _settle(home)
    _read_apps(home)
    home.recorder.add(End(at_s=time.time()))


def _act(course: Course) -> Review:
    time.sleep(course.event.delay_s)
    course.at_s, review = time.time(), lambda: "error"
    with _recording_errors(course):
        review = PLAYERS[course.event.kind](course)
    course.until_s = time.time()
    return review


def _review(course: Course, review: Review) -> str:
    with _recording_errors(course):
        return review()
    return "error"


@contextmanager
def _recording_errors(course: Course) -> Iterator[None]:
    """The year goes on for as long as the home works, so that one run can find several faults."""
    try:
        yield
    except Exception as exc:  # noqa: BLE001
        traceback.print_exc()
        course.home.recorder.add(Failure(at_s=time.time(), text=f"{course.event}: {exc!r}"))


def _settle(home: Household) -> None:
    """Wait until the home works by itself. If it does not, the owner restarts the apps."""
    if holds_soon(lambda: _works(home)):
        return
    home.server.formation("status", status=None)
    home.print_apps()
    home.recorder.add(Chore(at_s=time.time(), what="restart the apps", topics=("service",)))
    for name in PROJECTS:
        home.server.formation("up", "--force-recreate", "--yes", cwd=home.projects / name, status=None)
    assert holds_soon(lambda: _works(home)), "the home does not work, even after a restart of its apps"


def _works(home: Household) -> bool:
    kinds = {each.get("kind") for each in home.server.client.fetch(GET_STATUS)["warnings"]}
    is_well = kinds <= {None, *_PAST_PROBLEMS}
    return is_well and all(watchers.write(home, home.recorder, app) for app in home.writers) and home.has_songs()


def _read_apps(home: Household) -> None:
    for app, read in (("wiki", home.visitor.pages), ("feeds", home.visitor.categories)):

        def has_read(app=app, read=read) -> bool:
            home.recorder.add(Reading(at_s=time.time(), app=app, source="the app", names=frozenset(read())))
            return True

        assert holds_soon(has_read), f"{app} does not list its entries"
