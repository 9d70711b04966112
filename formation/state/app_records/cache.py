"""Decodes each stored app once per change. The release of a client before version 0.4.0 is read as it runs in its layout."""

from __future__ import annotations

from msgspec.structs import replace

from formation.core.app import AppRecord, AppRelease
from formation.core.errors import UsageError
from formation.core.event.apps import ReleaseContent, check_content
from formation.core.spec.sealing import as_offline
from formation.state.app_records.older_releases import gathered
from formation.state.machine.apps import Apps, StoredApp, StoredRelease, decode_release, has_app_vm


class AppRecords:
    """The apps of one state. It keeps at most one record for each app that existed at the last read."""

    def __init__(self, apps: Apps) -> None:
        self._apps = apps
        self._decoded: dict[str, tuple[StoredApp, AppRecord]] = {}
        """Each record with the immutable value that it was decoded from, by `OWNER/NAME`."""

    def get(self, owner: str, name: str) -> AppRecord | None:
        """Return an account's app."""
        app_id = f"{owner}/{name}"
        if app_id not in self._apps.stored:
            self._decoded.pop(app_id, None)
            return None
        return self._record(app_id)

    def all(self) -> tuple[AppRecord, ...]:
        """Return all apps, sorted by owner and name."""
        for removed_id in self._decoded.keys() - self._apps.stored.keys():
            del self._decoded[removed_id]
        return tuple(map(self._record, sorted(self._apps.stored)))

    def _record(self, app_id: str) -> AppRecord:
        app = self._apps.stored[app_id]
        if app_id in self._decoded:
            source, record = self._decoded[app_id]
            if source is app:
                return record
        owner, _, name = app_id.partition("/")
        record = AppRecord(owner=owner, name=name, releases=tuple(map(_as_it_runs, app.releases)), volumes=app.volumes)
        self._decoded[app_id] = app, record
        return record


def _as_it_runs(stored: StoredRelease) -> AppRelease:
    release = _in_layout(stored)
    if not (offline := stored.offline):
        return release
    services = (replace(each, spec=as_offline(each.spec)) if each.name in offline else each for each in release.services)
    return replace(release, services=tuple(services))


def _in_layout(stored: StoredRelease) -> AppRelease:
    release = decode_release(stored)
    if not stored.layout or has_app_vm(release):
        return release
    try:
        check_content(ReleaseContent(services=release.services))
        return replace(release, services=tuple(gathered(release.services, stored.layout)))
    except UsageError as exc:
        return replace(release, services=(), reason=exc.message)
