"""What an app's update workflow keeps in its journal. The journal is public, so it has no logs and no output of commands."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

import msgspec

from formation.core.workflows.journal import read_journal

if TYPE_CHECKING:
    from formation.core.model.workload.workflow import Workflow

ENTRY_NAME = "history"


class Stage(StrEnum):
    """What an attempt does next. Every stage can be repeated."""

    INSPECT = "inspect"
    REHEARSE = "rehearse"
    COMPARE = "compare"
    """The rehearsal has failed, so the present images are tried in the same way."""
    PREPARE = "prepare"
    BACK_UP = "back-up"
    APPLY = "apply"
    RESTORE = "restore"
    RESTART = "restart"
    """The old images start again."""
    HALT = "halt"
    """The data cannot go back, so nothing may run on it."""
    RESUME = "resume"
    """The app may have its network again, so the data stays whatever happens."""
    WATCH = "watch"
    DONE = "done"

    @property
    def is_gated(self) -> bool:
        """Whether the app gets no traffic during this stage."""
        return self in (Stage.BACK_UP, Stage.APPLY, Stage.RESTORE, Stage.RESTART, Stage.HALT)


class Ending(StrEnum):
    """What became of an update."""

    AVAILABLE = "available"
    UPDATED = "updated"
    HELD = "held"
    """The app has had these images before, and its owner has gone back."""
    SKIPPED = "skipped"
    NOT_REHEARSED = "not-rehearsed"
    REJECTED = "rejected"
    """It has failed before it reached the live app."""
    UNDONE = "undone"
    FAILED_LATER = "failed-later"
    """It has failed after traffic could reach it."""
    INTERRUPTED = "interrupted"
    BROKEN = "broken"
    """The old images and data are back, but do not work either."""
    HALTED = "halted"

    @property
    def is_failure(self) -> bool:
        """Whether it needs the owner's attention."""
        return self not in (Ending.AVAILABLE, Ending.UPDATED, Ending.HELD)


class Result(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An update as its owner learns of it. An attempt fills it in as it proceeds."""

    digests: dict[str, str]
    """The registry's new digest for each image, named as in the Compose file."""
    ending: Ending = Ending.SKIPPED
    at_ms: int = 0
    release: int = 0
    """The app's newest release at that time."""
    cause: str = ""
    hint: str = ""
    is_blamed: bool = False
    """The images are at fault, and not the machine."""
    why_unrehearsed: str = ""
    backup_ms: int = 0
    """The time for `app restore --at` that gives the old images with their data."""
    has_other_data: bool = False
    """The app can write to a host folder, a network share or a volume that cannot go back."""
    removes_for_good: bool = False
    """A file that the new images import from there is then only in the data that an undo replaces, so that never expires."""
    has_state_folders: bool = False
    """An undo keeps the files that it replaces in them."""
    checked: str = ""
    """What the new version has passed, in words."""


class Attempt(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An update in progress."""

    result: Result
    workflow_id: str
    """Another workflow may have another policy."""
    after: int
    """The app's newest release when the attempt began. Its own release is the next one."""
    stage: Stage = Stage.INSPECT
    since_ms: int = 0
    """When the stage began."""
    setback_count: int = 0
    """How often the stage has had to be repeated."""
    needs_egress: bool = False
    """The app cannot start sealed. Its own connections, such as a tunnel's, may then bring it writes in spite of the gate."""
    statuses: dict[str, int | None] = {}
    """The ports of the live app before the update, with their HTTP statuses."""
    ailing: tuple[str, ...] = ()
    """The services that did not work before the update."""
    running: tuple[str, ...] = ()
    """The services that ran before the update, and so must not end with status 0 either."""
    shortfalls: dict[str, str] = {}
    """As in the finding of the last rehearsal."""
    has_failed_early: bool = False
    excused: tuple[str, ...] = ()
    """The shortfalls that the present version has too in a sealed clone."""
    used_mounts: tuple[str, ...] = ()
    """The mounts whose use was checked, as `SERVICE:MOUNT`."""
    saving: tuple[str, ...] | None = None
    """The unchanged services that must stop for the backup, because they save their data only then. None: all stop."""
    closed_ms: int = 0
    """When the gate was closed."""
    is_offline: bool = False
    """The new version has passed, but has not had its network yet."""
    stopped: tuple[str, ...] = ()
    """The services that the owner had stopped."""
    homes: dict[str, str] = {}
    """The node of each volume when it was backed up or restored."""


class Rejection(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An image that was part of a failed update."""

    image: str
    digest: str
    """It is not tried again. Empty: nothing has shown that this image is at fault."""
    is_shared: bool = False
    """Other images were updated with it."""
    is_latest: bool = True
    """The image has not been tried since."""
    ending: Ending | None = None
    """None: version 0.4.0 has written the record."""


class History(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The journal's entry."""

    attempt: Attempt | None = None
    last: Result | None = None
    rejections: tuple[Rejection, ...] = ()
    retry_ms: int = 0
    """No attempt begins before this time."""
    retained: dict[str, int] = {}
    """When to delete each retained disk with the data of an undone update, by its id."""


def read_history(workflow: Workflow) -> History:
    """Return the history of an update workflow."""
    return read_journal(workflow).load(ENTRY_NAME, History) or History()
