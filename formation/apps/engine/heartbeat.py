"""Tells a release that is in progress from one that nothing carries out. Both are recorded as `applying`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from formation.api.accounts import GET_VALUE, ShownValue
from formation.apps.engine.records import list_workflows
from formation.client.intents import now_ms
from formation.client.trees.sealed_paths import open_command
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError, QuorumError
from formation.core.model.activity import Activity, parse_activity, release_key
from formation.core.model.workload.workflow import Workflow, change_name

if TYPE_CHECKING:
    from formation.apps.engine.session import AppSession
    from formation.client.node import Client
    from formation.core.app import AppRecord
    from formation.core.crypto.keys import KeyPair

RENEWAL_MS = 5_000
# Outlasts a slow request of the deployer, and the usual difference between two clients' clocks.
LIFETIME_MS = 30_000


class Heartbeat:
    """Keeps the activity of a release alive. `command` resumes the release, and has its paths sealed."""

    def __init__(self, session: AppSession, command: str, *, stopped: Collection[str]) -> None:
        self._session = session
        self._key = release_key(session.name)
        self._activity = Activity(command=command, stopped=tuple(sorted(stopped)))
        self._renewed_ms = 0

    @property
    def is_due(self) -> bool:
        """Whether the next beat renews the activity."""
        return abs(now_ms() - self._renewed_ms) >= RENEWAL_MS

    def beat(self) -> None:
        """Renew the activity if that is due. A rejection, as by a full quota, must not fail the release."""
        if self.is_due:
            with suppress(ConflictError, DeniedError, QuorumError):
                self._write(now_ms() + LIFETIME_MS)
            self._renewed_ms = now_ms()

    def end(self) -> None:
        """Remove the activity of a release that is concluded."""
        with suppress(FormationError):
            self._session.put(self._key, None)

    def _write(self, until_ms: int) -> None:
        self._session.put(self._key, msgspec.json.encode(msgspec.structs.replace(self._activity, until_ms=until_ms)))


def abandon(session: AppSession) -> None:
    """Show an app's unfinished release as interrupted at once."""
    with suppress(FormationError):
        activity = _activity_of(session.name, partial(_read_value, session.api, session.owner))
        if activity.until_ms:
            session.put(release_key(session.name), msgspec.json.encode(msgspec.structs.replace(activity, until_ms=0)))


def left_stopped(session: AppSession) -> tuple[str, ...]:
    """Return the services that an app's unfinished release was to leave stopped."""
    return _activity_of(session.name, partial(_read_value, session.api, session.owner)).stopped


def resume_command(api: Client, app: AppRecord) -> str:
    """Return the command that resumes an app's newest release; empty unless that was interrupted."""
    command = resume_command_from(partial(_read_value, api, app.owner), app, now_ms(), find_key=lambda: api.signer().key)
    return "" if command and has_runner(app, list_workflows(api, app.owner)) else command


def has_runner(app: AppRecord, workflows: Iterable[Workflow]) -> bool:
    """Whether the nodes are to finish the app's newest release, even if none is at work right now."""
    own = (each for each in workflows if (each.owner, each.app) == (app.owner, app.name) and each.is_active)
    return any(each.is_changing or each.name == change_name(app.name) for each in own)


def resume_command_from(
    read_value: Callable[[str], ShownValue], app: AppRecord, time_ms: int, *, find_key: Callable[[], KeyPair] | None = None
) -> str:
    """Like `resume_command`, with a function that reads a value of the app's owner."""
    newest = app.releases[-1] if app.releases else None
    if newest is None or newest.outcome != "applying":
        return ""
    activity = _activity_of(app.name, read_value)
    if activity.is_live(time_ms):
        return ""
    if not newest.rollback_of:
        return open_command(activity.command, find_key) or f"formation up -p {app.name}"
    # The rollback's own record may have displaced the release that it repeats.
    is_kept = any(release.number == newest.rollback_of for release in app.releases)
    return f"formation app rollback {app.name} --to {newest.rollback_of if is_kept else newest.number}"


def _read_value(api: Client, owner: str, key: str) -> ShownValue:
    return api.fetch(GET_VALUE, query={"account": owner, "key": key})


def _activity_of(app: str, read_value: Callable[[str], ShownValue]) -> Activity:
    with suppress(NotFoundError):
        return parse_activity((read_value(release_key(app))["text"] or "").encode())
    return Activity()
