"""An account's backup targets, as `Cloud.backups.targets`. See docs/reference/backups.md."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import TYPE_CHECKING

import msgspec

from formation.api import Operation, backups
from formation.api.backups import AddedTarget, CheckedBackups, PrunedBackups, SentBackup, ShownTarget, TargetSchedule
from formation.api.node import GET_STATUS
from formation.api.restores import READ_APP_BACKUP
from formation.backup.target.entries import APP_VERB, TARGETS_VERB, target_key
from formation.client.backups.jobs import Line, await_line, start_job
from formation.client.intents import Account
from formation.client.node import Client
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.ids import check_label
from formation.core.model.activity import restore_key

if TYPE_CHECKING:
    from formation.backup.target.location import Access
    from formation.client.backups.drills import DrillSchedule
    from formation.client.backups.files import OnProgress
    from formation.client.keystore import Signer


class NewTarget(AddedTarget):
    """A target that was added or changed."""

    name: str
    location: str
    schedule: TargetSchedule
    drill_every_s: int
    """0: it has restore drills only on request."""


class Targets:
    """A target belongs to the node through which it was added."""

    def __init__(self, api: Client, find_signer: Callable[[], Signer]) -> None:
        self._api, self._account = api, Account(api, find_signer)

    @cached_property
    def node_id(self) -> str:
        """The id of the connected node."""
        return self._api.fetch(GET_STATUS)["node"]["id"]

    def list(self) -> tuple[ShownTarget, ...]:
        """List the targets on all nodes. Only those of the connected node have a `location`, a `schedule` and `apps`."""
        return tuple(self._api.fetch(backups.LIST_TARGETS, permit=self._account.permit(TARGETS_VERB, self.node_id))["targets"])

    def add(
        self,
        /,
        name: str,
        location: str | Access,
        *,
        create: bool | None = None,
        verify_limit_bytes: int | None = None,
        away_s: int | None = None,
        drill_every_s: int | None = None,
        **schedule: int,
    ) -> NewTarget:
        """Add a target, or change its credentials or schedule.

        Args:
          location: its credentials come from the environment.
          create: create a missing bucket, or start on another, empty disk at the location of an existing target.
            By default, only a new target's bucket is created, which its `notes` then say.
          verify_limit_bytes: how much scheduled verification may download in a month; -1: any amount.
          away_s: for how long its disk may be unplugged before that is a problem.
          drill_every_s: the interval of restore drills; 0: none. By default, a new directory has one each week.
          schedule: `every_s`, and the numbers of `hourly`, `daily` and `monthly` backups to keep. The others stay as they are.
        """
        from formation.backup.target.history import Schedule
        from formation.backup.target.messages import AddTarget
        from formation.backup.target.record import WriterKey
        from formation.client.backups.credentials import find_access

        same = [row for row in self.list() if row["name"] == name]
        known = next((row["schedule"] for row in same if row["schedule"]), None)
        try:
            plan = msgspec.convert({**(known or {}), **schedule}, Schedule)
        except msgspec.ValidationError as exc:
            raise UsageError(f"invalid schedule: {exc}", hint="give an interval of 10s to 31d, and counts up to 1000") from exc
        access = find_access(location) if isinstance(location, str) else location
        self._drills(self.node_id, name).check(drill_every_s)
        body = AddTarget(
            access=access,
            schedule=plan,
            key=WriterKey.derive(self._account.signer.key, self.node_id),
            creates=create,
            verify_limit_bytes=verify_limit_bytes,
            away_s=away_s,
        )
        line = await_line(self.start(backups.ADD_TARGET, check_label(name, what="target name"), body=body), "result", None)
        self._account.put(target_key(self.node_id, name), b"")
        for row in same:
            if not row["is_node_up"]:
                self._account.put(target_key(row["node_id"], name), None)
                self._drills(row["node_id"], name).end(is_node_up=False)
        is_directory = access.location.startswith("/")
        drill_every_s = self._drills(self.node_id, name).set(drill_every_s, is_new=known is None, is_directory=is_directory)
        return {
            "name": name,
            "location": access.location,
            "schedule": msgspec.to_builtins(plan),
            "drill_every_s": drill_every_s,
            **line["result"],
        }

    def remove(self, name: str) -> None:
        """Stop backing up to a target, and end its drills. Its backups stay."""
        same = [row for row in self.list() if row["name"] == name]
        if not same:
            raise NotFoundError(f"there is no backup target {name[:64]!r}", hint="formation backup target list")
        row = min(same, key=lambda each: (each["node_id"] != self.node_id, each["is_node_up"]))
        if row["node_id"] == self.node_id:
            await_line(self.start(backups.REMOVE_TARGET, name, body={}), "result", None)
        elif row["is_node_up"]:
            raise ConflictError(f"target {name} belongs to node {row['node']}", hint="run the command there")
        self._account.put(target_key(row["node_id"], name), None)
        self._drills(row["node_id"], name).end(is_node_up=row["is_node_up"])

    def _drills(self, node_id: str, name: str) -> DrillSchedule:
        from formation.client.backups.drills import DrillSchedule

        return DrillSchedule(self._account, node_id, name)

    def check(
        self, name: str, *, quick: bool = False, remove_damaged: bool = False, on_progress: OnProgress | None = None
    ) -> tuple[CheckedBackups, ...]:
        """Read the node's backups at a target, or with `quick` only their records and file sizes. Return a row per app."""
        body = {"reads_data": not quick, "removes_damaged": remove_damaged}
        return tuple(await_line(self.start(backups.CHECK_TARGET, name, body=body), "result", on_progress)["result"])

    def prune(self, name: str, *, on_progress: OnProgress | None = None) -> tuple[PrunedBackups, ...]:
        """Delete the node's backups that a target's retention does not keep, and unused data. Return a row per app."""
        return tuple(await_line(self.start(backups.PRUNE_TARGET, name, body={}), "result", on_progress)["result"])

    def back_up(self, app: str, *, on_progress: OnProgress | None = None) -> tuple[SentBackup, ...]:
        """Back up an app to all targets, and return a row for each. `Apps.backup` also raises their failures."""
        lines = start_job(self._api, backups.BACK_UP_APP, app, permit=self._account.permit(APP_VERB, app))
        rows = tuple(await_line(lines, "result", on_progress)["result"])
        if not all("failure" in row for row in rows):
            # The next restore means this backup, even if an earlier restore was left unfinished.
            self._account.put(restore_key(app), None)
        return rows

    def read(self, source: str | Access, backup: str = "") -> bytes:
        """Return a record, or else the names of all records."""
        lines = self.start(READ_APP_BACKUP, body={"source": source, "backup": backup})
        return b"".join(b64decode(line.get("piece", "")) for line in lines)

    def start(self, operation: Operation[Line], *arguments: str, body: object) -> Iterator[Line]:
        """Start a job that needs a `backup.targets` permit."""
        permit = self._account.permit(TARGETS_VERB, self.node_id)
        return start_job(self._api, operation, *arguments, body=[msgspec.json.encode(body)], permit=permit)
