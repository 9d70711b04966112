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
from formation.apps.engine.heartbeat import resume_command
from formation.apps.engine.session import AppSession
from formation.apps.project.contents import KeptProject
from formation.apps.project.listing import listed_files
from formation.apps.project.storage import present_project
from formation.apps.status.app_status import app_history
from formation.cli.dashboard.channel import Channel, shortened
from formation.cli.dashboard.pasted import stored_compose, version_of
from formation.cli.dashboard.project_place import find_place
from formation.client.cloud import Cloud
from formation.client.vms.log_lines import SHELL_OFFER
from formation.core.app import AppRecord, release_in_use
from formation.core.errors import FormationError

POLL_S = 4.0
# For each VM.
LINE_COUNT = 500
# The newest ones. The default retention keeps fewer.
BACKUP_COUNT_MAX = 300


class Watch:
    """The three parts are independent, so that an unplugged backup disk does not hide the log."""

    def __init__(self, cloud: Cloud, channel: Channel, app: str, *, shows_files: bool) -> None:
        self._cloud, self._channel, self._app, self._shows_files = cloud, channel, app, shows_files
        self._digest = ""
        self._kept: KeptProject | None = None
        """The project with that digest."""

    def run(self) -> NoReturn:
        """Send the details whenever they change."""
        Thread(target=self._follow_log, daemon=True).start()
        Thread(target=self._follow_backups, daemon=True).start()
        sent = None
        while True:
            details = self._or_error(self._details)
            # Only a write makes the node notice a phone that has left the network.
            self._channel.send({} if details == sent else {"details": (sent := details)})
            time.sleep(POLL_S)

    def _details(self) -> dict[str, Any]:
        api, apps = self._cloud.api, self._cloud.apps
        record, status, updates = apps.get(self._app), apps.status(self._app), apps.updates(self._app)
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
        place = find_place(record, self._kept)
        compose = "" if place is None else stored_compose(place)
        return {
            "compose": compose,
            "version": version_of(compose),
            "files": {} if self._kept is None else {"rows": list(map(asdict, listed_files(self._kept)))},
        }

    def _follow_backups(self) -> None:
        """A target's provider may charge for each listing, so the list is read again only after a new backup."""
        listed = None
        while True:
            if (newest := self._or_error(self._newest_backups)) != listed:
                listed = newest
                self._channel.send({"backups": self._or_error(self._backups)})
            time.sleep(POLL_S)

    def _newest_backups(self) -> dict[str, Any]:
        targets = self._cloud.backups.targets.list()
        return {each["name"]: each["apps"][self._app]["done_ms"] for each in targets if self._app in each["apps"]}

    def _backups(self) -> dict[str, Any]:
        warnings: list[str] = []
        rows = sorted(self._cloud.apps.list_backups(self._app, warn=warnings.append), key=lambda row: -row["taken_ms"])
        shown = []
        for row in rows[:BACKUP_COUNT_MAX]:
            summary = "; ".join(filter(None, (row["contents"], *row["warnings"])))
            shown.append({**row, "summary": summary, "is_at_target": row["source"] != CLUSTER})
        return {"rows": shown, "warnings": warnings}

    def _follow_log(self) -> None:
        while True:
            self._channel.send({"log": self._or_error(self._send_lines)})
            time.sleep(POLL_S)

    def _send_lines(self) -> dict[str, Any]:
        lines = self._cloud.apps.logs(self._app, lines=LINE_COUNT, follow=True)
        # An empty report makes the page start its log again.
        self._channel.send({"log": {}})
        for line in lines:
            # The page has no shell.
            if not SHELL_OFFER.fullmatch(line.text):
                self._channel.send({"line": asdict(line) | {"text": shortened(line.text)}})
        return {}

    def _or_error(self, read: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        try:
            return read()
        except FormationError as exc:
            return {"error": self._channel.failure(exc)}
