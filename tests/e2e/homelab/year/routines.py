"""What the owner and the makers of the apps do in an ordinary year. A fault may interrupt any command."""

from __future__ import annotations

import json
import os
import time
from dataclasses import replace

from tests.e2e.homelab.images import Image
from tests.e2e.homelab.reference.backups import categories_in_backup, pages_in_backup
from tests.e2e.homelab.reference.images import images
from tests.e2e.homelab.year.course import Course, Review
from tests.e2e.homelab.year.history import Reading
from tests.e2e.homelab.year.household import PATIENCE_S, holds_soon

_SERVICES = {"wiki": "fossil", "feeds": "miniflux", "media": "minidlna"}
_TAGS = {"wiki": "fossil:2", "media": "minidlna:1"}
_IN_BACKUP = {"wiki": ("wiki", pages_in_backup), "database": ("feeds", categories_in_backup)}
# The node asks the registry every minute.
_IDLE_S_MAX = 150
_POLL_PAUSE_S = 7
_SERVE = "exec fossil server --https --port 8080"
_BAD_STARTS = (
    f"{_SERVE} --localhost /config/wiki.fossil",
    "sqlite3 /config/wiki.fossil 'DELETE FROM tagxref'; exit 1",
    f"HOME=/tmp fossil init /tmp/wiki.fossil; {_SERVE} /tmp/wiki.fossil",
)
_INODE = "stat -c %i /config/wiki.fossil"
# It stands for a migration that fails only with the data of that moment: it works on any copy of the live file.
_DAMAGING_START = f"""
    if [ $({_INODE}) = {{inode}} ]; then sqlite3 /config/wiki.fossil 'DELETE FROM tagxref'; exit 1; fi
    {_SERVE} /config/wiki.fossil
"""


def backup(course: Course) -> Review:
    home, server, app = course.home, course.home.server, course.event.app
    done = server.formation("app", "backup", app, status=None)

    def review() -> str:
        if done.returncode:
            return "failed"
        writer, read = _IN_BACKUP[app]
        # If the server was lost meanwhile, its successor has made newer backups.
        names = frozenset(read(home, "--machine", server.name))
        home.recorder.add(Reading(at_s=course.at_s, app=writer, source="its backup", names=names))
        return "ok"

    return review


def drill(course: Course) -> Review:
    done = course.home.server.formation("app", "drill", course.event.app, "-o", "json", status=None)
    outcome = json.loads(done.stdout)[0]["outcome"] if done.stdout else "interrupted"
    return lambda: outcome


def edit(course: Course) -> Review:
    home, app, edition = course.home, course.event.app, str(next(course.home.numbers))
    with (home.projects / app / "compose.override.yaml").open("w") as file:
        json.dump({"services": {_SERVICES[app]: {"environment": {"EDITION": edition}}}}, file)
        file.flush()
        os.fsync(file.fileno())
    done = home.server.formation("up", "--yes", cwd=home.projects / app, status=None)

    def review() -> str:
        if done.returncode:
            return "failed"
        course.claim(f"the edition of {app}", said=edition, found=_ask_service(course, 'echo "$EDITION"'))
        return "ok"

    return review


def update(course: Course) -> Review:
    return _release(course)


def bad_update(course: Course) -> Review:
    return _release(course, _BAD_STARTS[course.event.variant % len(_BAD_STARTS)])


def damaging_update(course: Course) -> Review:
    return _release(course, _DAMAGING_START.format(inode=_ask_service(course, _INODE)))


def _release(course: Course, start: str = "") -> Review:
    """Publish a new version, with this script as its command. Its makers withdraw it unless it goes live."""
    home, app, version = course.home, course.event.app, str(next(course.home.numbers))
    first = images()[_TAGS[app]]
    image = _with_files(first, version=version, **({"start": f"#!/bin/sh\n{start}\n"} if start else {}))
    before = home.server.json("app", "updates", app)
    home.lan.publish(_TAGS[app], image)
    # By itself, the node would first watch the former update for five minutes, or pause for an hour after a fault.
    if course.event.is_asked or before["stage"] or (before["last"] or {}).get("outcome") not in (None, "updated", "rejected"):
        home.server.formation("app", "updates", app, "--now", status=None)

    def is_live() -> bool:
        return _ask_service(course, "cat /bin/version || true") == version

    def review() -> str:
        outcome = _await_outcome(course, is_live)
        course.claim(f"whether version {version} of {app} runs", said=outcome == "updated", found=is_live())
        if outcome == "updated":
            home.good_images[app] = image
        else:
            home.lan.publish(_TAGS[app], home.good_images.get(app, first))
        return outcome

    return review


def _await_outcome(course: Course, is_live) -> str:
    started_s = busy_s = time.time()
    while time.time() - busy_s < _IDLE_S_MAX and time.time() - started_s < 2 * PATIENCE_S:
        shown = course.home.server.json("app", "updates", course.event.app)
        last = shown["last"]
        if shown["stage"] not in ("", "watch"):
            busy_s = time.time()
        # The former update also gets a new time, when its watch ends.
        elif last and last["at_ms"] > 1000 * course.at_s and (last["outcome"] != "updated" or is_live()):
            return last["outcome"]
        time.sleep(_POLL_PAUSE_S)
    return "no result"


def _with_files(image: Image, **files: str) -> Image:
    return replace(image, files={**image.files, **{f"/bin/{name}": content for name, content in files.items()}})


def _ask_service(course: Course, script: str) -> str:
    app, answers = course.event.app, []

    def has_answered() -> bool:
        answers.append(
            course.home.server.formation("vm", "exec", f"{app}-{_SERVICES[app]}", "--", "sh", "-c", script, status=None)
        )
        return not answers[-1].returncode

    assert holds_soon(has_answered), answers[-1].stderr
    return answers[-1].stdout.strip()
