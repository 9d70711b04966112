"""Reports what an app's page shows, for as long as the page is open: its details, its backups and its log."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import asdict
from threading import Thread
from typing import Any, NoReturn

import msgspec

from formation.api.node import GET_STATUS
from formation.apps.backups.catalog import CLUSTER
from formation.apps.backups.listing import ListedBackup
from formation.apps.engine.heartbeat import resume_command
from formation.apps.engine.session import AppSession
from formation.apps.project.contents import KeptProject
from formation.apps.project.listing import listed_files
from formation.apps.project.storage import present_project
from formation.apps.status.app_status import app_history
from formation.cli.dashboard.channel import Channel
from formation.cli.dashboard.page_log import PageLog
from formation.cli.dashboard.pasted import stored_compose, stored_variables, version_of
from formation.cli.dashboard.project_place import ProjectPlace, find_place, pasted_place
from formation.client.cloud import Cloud
from formation.core.app import AppRecord, release_in_use
from formation.core.errors import FormationError, NotFoundError

POLL_S = 4.0
# The newest ones. The default retention keeps fewer.
BACKUP_COUNT_MAX = 300


class Watch:
    """The three parts are independent, so that an unplugged backup disk does not hide the log."""

    def __init__(self, cloud: Cloud, channel: Channel, app: str, *, shows_files: bool) -> None:
        self._cloud, self._channel, self._app, self._shows_files = cloud, channel, app, shows_files
        self._digest = ""
        self._kept: KeptProject | None = None
        """The project with that digest."""
        self._marks: object = None
        """The state of the targets when the next two were read."""
        self._at_targets: list[ListedBackup] = []
        self._warnings: list[str] = []

    def run(self) -> NoReturn:
        """Send the details whenever they change."""
        Thread(target=PageLog(self._cloud, self._channel, self._app).run, daemon=True).start()
        Thread(target=self._follow_backups, daemon=True).start()
        sent = None
        while True:
            details = self._or_error(self._details)
            # Only a write makes the node notice a phone that has left the network.
            self._channel.send({} if details == sent else {"details": (sent := details)})
            time.sleep(POLL_S)

    def _details(self) -> dict[str, Any]:
        api, apps = self._cloud.api, self._cloud.apps
        try:
            record = apps.get(self._app)
        except NotFoundError as exc:
            # A first deployment that has failed may have left only its files.
            return {"error": self._channel.failure(exc), **_form_of(pasted_place(self._app) if self._shows_files else None)}
        status, updates = apps.status(self._app), apps.updates(self._app)
        all_drills = api.fetch(GET_STATUS).get("drills", ())
        drills = [row for row in all_drills if (row["owner"], row["app"]) == (record.owner, record.name)]
        releases = app_history(record, resume=resume_command(api, record))
        return {
            "services": [each["name"] for each in status["services"]],
            "clone": status["clone"],
            "releases": releases,
            "drills": drills,
            "updates": msgspec.to_builtins(updates) | {"policy": str(updates.policy or "")},
            **(self._project_of(record) if self._shows_files else {"compose": "", "files": {}}),
        }

    def _project_of(self, record: AppRecord) -> dict[str, Any]:
        """Return the form's text, and the list of the kept files. Only Compose files have their text; others may be secrets."""
        digest = release_in_use(record.releases).project or ""
        if digest != self._digest:
            try:
                session = AppSession(self._cloud.api, lambda: self._cloud.signer, self._app)
                self._digest, self._kept = digest, present_project(session, record)
            except FormationError as exc:
                return {"compose": "", "files": {"error": self._channel.failure(exc)}}
        files = {} if self._kept is None else {"rows": list(map(asdict, listed_files(self._kept)))}
        return {**_form_of(find_place(record, self._kept)), "files": files}

    def _follow_backups(self) -> None:
        sent = None
        while True:
            if (backups := self._or_error(self._backups)) != sent:
                self._channel.send({"backups": (sent := backups)})
            time.sleep(POLL_S)

    def _backups(self) -> dict[str, Any]:
        """A target's provider may charge for each listing, so the targets are read again only after a change."""
        app, apps = self._app, self._cloud.apps
        marks = {
            (each["name"], each["apps"].get(app, {"done_ms": 0})["done_ms"], each.get("inspected_ms", {}).get(app))
            for each in self._cloud.backups.targets.list()
        }
        if marks != self._marks:
            warnings: list[str] = []
            self._at_targets = [row for row in apps.list_backups(app, warn=warnings.append) if row["source"] != CLUSTER]
            self._marks, self._warnings = marks, warnings
        rows = sorted((*self._at_targets, *apps.list_backups(app, source=CLUSTER)), key=lambda row: -row["taken_ms"])
        shown = []
        for row in rows[:BACKUP_COUNT_MAX]:
            summary = "; ".join(filter(None, (row["contents"], *row["warnings"])))
            shown.append({**row, "summary": summary, "is_at_target": row["source"] != CLUSTER})
        return {"rows": shown, "warnings": self._warnings}

    def _or_error(self, read: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        try:
            return read()
        except FormationError as exc:
            return {"error": self._channel.failure(exc)}


def _form_of(place: ProjectPlace | None) -> dict[str, Any]:
    compose = "" if place is None else stored_compose(place)
    return {"compose": compose, "version": version_of(compose), "variables": [] if place is None else stored_variables(place)}
