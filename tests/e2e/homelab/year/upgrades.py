"""The owner upgrades Formation, to a version that works or to one that is broken on purpose."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.homelab.year.course import Course, Review
from tests.e2e.homelab.year.machine import Machine
from tests.e2e.upgrade import versions

_BROKEN = (versions.ENDS, versions.ENDS_LATER)
_MARKED = "formation/__init__.py"
_SWITCHED_BACK = "again, and has passed the same check"


def upgrade(course: Course) -> Review:
    return _upgrade(course, {})


def bad_upgrade(course: Course) -> Review:
    return _upgrade(course, _BROKEN[course.event.variant % len(_BROKEN)])


def _upgrade(course: Course, edits: versions.Edits) -> Review:
    home, mark = course.home, f'"""Version {next(course.home.numbers)} of Formation:'
    wheel = versions.edited(home.wheel, {**edits, _MARKED: ('"""Formation:', mark)}, home.lan.directory / "formation-next.whl")
    done = home.server.formation("upgrade", "--local", "--yes", wheel, status=None)

    def review() -> str:
        if done.returncode and "Error" not in done.stderr:
            return "interrupted"
        course.claim("whether the node runs the new version", said=done.returncode == 0, found=_runs(home.server, mark))
        return "upgraded" if done.returncode == 0 else "switched back" if _SWITCHED_BACK in done.stderr else "failed"

    return review


def _runs(server: Machine, mark: str) -> bool:
    python = Path(Path(f"/proc/{server.node_pid()}/cmdline").read_text().partition("\0")[0])
    return any(mark in path.read_text() for path in python.parents[1].glob(f"lib/*/site-packages/{_MARKED}"))
