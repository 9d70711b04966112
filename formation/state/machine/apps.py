"""Apps and their releases in the final state, and the rules that change them. Pure.

1. Every event names the newest release that its author knows, and is void if there is a newer one.
2. A new release supersedes one that is still being applied, because that client may be dead. If it is alive, its conclusion is
   void by rule 1.
3. A release is concluded once. Only `removed` may follow another outcome.
4. The newest `RELEASE_COUNT_MAX` releases are kept. If the last one that was applied is older, it replaces the oldest of them.
5. A release of a client before version 0.4.0 is stored with the app's layout. `app_records` reads it as it runs in that.
6. Only an app's first release can be amended, and only until it is concluded. So what a revert goes back to never changes.
7. A rollback and an unattended update get the project files of the release that they start from. The owner may name other files
   for any kept release, and rule 1 does not apply to that.
8. A release of a client before version 0.4.0 is also stored with the services that stay offline (`specs.offline`).

`check` raises errors with hints, for the node that accepts an intent. The same checks give the void reasons.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, replace

from formation.core.app import APP_VOLUME_COUNT_MAX, REASON_LENGTH_MAX, RELEASE_COUNT_MAX, AppRelease, Outcome
from formation.core.codec import encode
from formation.core.errors import ConflictError, DecodeError, FormationError, NotFoundError, UsageError
from formation.core.event.apps import (
    AppConcluded,
    AppEvent,
    AppProjectKept,
    AppReleased,
    AppRemoved,
    ReleaseContent,
    check_volume_names,
    unpack_content,
)
from formation.core.ids import check_label
from formation.core.spec.layout import Layout
from formation.state.machine.quota import Quotas
from formation.state.machine.specs.offline import offline_services
from formation.state.machine.volumes.records import Volumes

_APP_CHARGE_BYTES = 2048
# Includes the digest of its project and the longest reason, so that a full quota never prevents a conclusion.
_RELEASE_CHARGE_BYTES = 256 + 4 * REASON_LENGTH_MAX
_VOLUME_CHARGE_BYTES = 80
# Their ids fit in the app's own charge. Older ones stay until the owner deletes them.
_DISPLACED_COUNT_MAX = 96


class StoredRelease(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An `AppRelease` whose content is as in `AppReleased`."""

    number: int
    created_ms: int
    packed: bytes
    size_bytes: int
    rollback_of: int
    outcome: Outcome = Outcome.APPLYING
    reason: str = ""
    layout: Layout | UnsetType = UNSET
    is_unattended: bool | UnsetType = UNSET
    project: str | UnsetType = UNSET
    offline: tuple[str, ...] | UnsetType = UNSET


class StoredApp(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One item of the state."""

    releases: tuple[StoredRelease, ...]
    volumes: tuple[str, ...]
    former_layout: Layout | UnsetType = UNSET
    """That before the app was taken down. An older client's restore deletes only the containers, and creates them again."""
    displaced_disks: tuple[str, ...] | UnsetType = UNSET
    """The retained disks with the data that failed updates have left, the newest last. Its update may delete them."""


_NO_APP = StoredApp(releases=(), volumes=())


class Apps:
    """Final-state section with all apps, by `OWNER/NAME`."""

    name = "app"

    def __init__(self, quotas: Quotas, volumes: Volumes, find_layout: Callable[[str, str], Layout | None]) -> None:
        self.dirty: set[str] = set()
        self._quotas, self._volumes, self._find_layout = quotas, volumes, find_layout
        self._apps: dict[str, StoredApp] = {}

    @property
    def stored(self) -> Mapping[str, StoredApp]:
        """All apps, by `OWNER/NAME`. A change replaces an app's value."""
        return self._apps

    def names(self, owner: str) -> list[str]:
        """Return the names of an account's apps."""
        return [app_id.partition("/")[2] for app_id in self._apps if app_id.startswith(f"{owner}/")]

    def stored_releases(self, owner: str, name: str) -> tuple[StoredRelease, ...]:
        """Return an app's releases without decoding them."""
        return self._apps.get(f"{owner}/{name}", _NO_APP).releases

    def volume_names(self, owner: str, name: str) -> tuple[str, ...]:
        """Return the volumes that an app has created."""
        return self._apps.get(f"{owner}/{name}", _NO_APP).volumes

    def displaced_disks(self, owner: str, name: str) -> tuple[str, ...]:
        """Return the ids of the retained disks that an app's update may delete."""
        return self._apps.get(f"{owner}/{name}", _NO_APP).displaced_disks or ()

    def note_displaced(self, owner: str, name: str, volume_names: Iterable[str]) -> None:
        """Remember the present files of some volumes, which an app's update is about to replace."""
        app_id, volumes = f"{owner}/{name}", (self._volumes.named(owner, each) for each in volume_names)
        if app_id in self._apps and (added := [each.disk_id for each in volumes if each and each.disk_id]):
            disk_ids = (*self.displaced_disks(owner, name), *added)[-_DISPLACED_COUNT_MAX:]
            self._put(app_id, replace(self._apps[app_id], displaced_disks=disk_ids))

    def older_releases(self, owner: str, name: str) -> dict[int, AppRelease]:
        """Return the releases of an existing app to which rule 5 applies, as they were sent, by number."""
        releases = map(decode_release, (each for each in self._apps[f"{owner}/{name}"].releases if each.layout))
        return {each.number: each for each in releases if not has_app_vm(each)}

    def applying_release(self, owner: str, name: str) -> StoredRelease | None:
        """Return the release that is being applied."""
        app = self._apps.get(f"{owner}/{name}")
        return app.releases[-1] if app and app.releases[-1].outcome is Outcome.APPLYING else None

    def applying_layout(self, owner: str, name: str) -> Layout | None:
        """Return the layout in which an older client is applying a release."""
        release = self.applying_release(owner, name)
        return (release.layout or None) if release else None

    def layout_for(self, event: AppReleased, owner: str) -> Layout | None:
        """Return the layout with which a release would be stored."""
        if event.sets_layout or (layout := self._find_layout(owner, event.name)) is None:
            return None
        if (app := self._apps.get(f"{owner}/{event.name}")) and app.former_layout:
            layout = replace(layout, containers=app.former_layout.containers | layout.containers)
        return layout.with_disks(event.volumes_by_service)

    def check(self, event: AppEvent, owner: str) -> None:
        """Raise `FormationError` if an account's event would break these rules."""
        name = check_label(event.name, what="app")
        app = self._apps.get(f"{owner}/{name}")
        if isinstance(event, AppProjectKept):
            if all(each.number != event.number for each in self.stored_releases(owner, name)):
                raise NotFoundError(f"app {name} has no release {event.number}", hint=f"formation app history {name}")
            return
        assert isinstance(event, AppReleased | AppConcluded | AppRemoved)
        known = event.number if isinstance(event, AppConcluded) else event.after
        if app is None and not isinstance(event, AppReleased):
            raise NotFoundError(f"there is no app named {name!r}", hint="formation app list")
        self.check_newest(owner, name, known)
        if isinstance(event, AppReleased):
            check_volume_names(event.volumes)
            if event.amends and (app is None or known != 1 or app.releases[-1].outcome is not Outcome.APPLYING):
                raise ConflictError(f"app {name} has no unfinished first release", hint=f"formation app history {name}")
            if event.rollback_of > known:
                raise NotFoundError(f"app {name} has no release {event.rollback_of}", hint=f"formation app history {name}")
            if len(self._volumes_after(app, event, owner)) > APP_VOLUME_COUNT_MAX:
                raise ConflictError(
                    f"app {name} would have more than {APP_VOLUME_COUNT_MAX} volumes",
                    hint="delete those that it no longer uses: formation volume remove",
                )
        elif isinstance(event, AppConcluded):
            assert app is not None
            _check_outcome(name, app.releases[-1], event.outcome)

    def check_newest(self, owner: str, name: str, known: int) -> None:
        """Raise `ConflictError` unless this is the number of an app's newest release, or 0 for an app that does not exist."""
        app = self._apps.get(f"{owner}/{name}")
        if known != (newest := 0 if app is None else app.releases[-1].number):
            what = f"its newest release is now {newest}" if newest else "it was removed"
            raise ConflictError(f"another command has changed app {name}: {what}", hint=f"formation app history {name}")

    def apply(
        self,
        event: AppEvent,
        owner: str,
        *,
        now_ms: int,
        is_upgraded: Callable[[], bool],
        is_unattended: bool = False,
        may_be_older: bool = False,
    ) -> str:
        """Apply an account's event, and return the void reason. With `may_be_older`, rule 8 can apply."""
        if not is_upgraded():
            return f"not all members run version {event.since}"
        try:
            self.check(event, owner)
        except FormationError as exc:
            return exc.message
        app_id = f"{owner}/{event.name}"
        before, after = self._apps.get(app_id), None
        if isinstance(event, AppReleased):
            releases = _with_release(() if before is None else before.releases, event, now_ms, self.layout_for(event, owner))
            project = _inherited_project(before or _NO_APP, event, is_unattended=is_unattended)
            offline = _kept_offline(before or _NO_APP, event) if may_be_older else UNSET
            added = replace(releases[-1], is_unattended=is_unattended or UNSET, project=project, offline=offline)
            releases = (*releases[:-1], added)
            volumes = self._volumes_after(before, event, owner)
            after = replace(before or _NO_APP, releases=releases, volumes=volumes, former_layout=UNSET)
        elif isinstance(event, AppConcluded):
            assert before is not None
            concluded = replace(before.releases[-1], outcome=event.outcome, reason=event.reason)
            after = replace(before, releases=(*before.releases[:-1], concluded))
            if event.outcome is Outcome.REMOVED:
                after = replace(after, former_layout=self._find_layout(owner, event.name) or UNSET)
        elif isinstance(event, AppProjectKept):
            assert before is not None
            kept = (replace(each, project=event.project) if each.number == event.number else each for each in before.releases)
            after = replace(before, releases=tuple(kept))
        objects = 0
        if after is not None:
            objects += 1
        if before is not None:
            objects -= 1
        if void := self._quotas.charge(owner, objects=objects, size_bytes=_charge_of(after) - _charge_of(before)):
            return void
        self._put(app_id, after)
        return ""

    def _volumes_after(self, app: StoredApp | None, event: AppReleased, owner: str) -> tuple[str, ...]:
        """Return the release's volumes, and those of earlier releases that exist."""
        earlier = (name for name in (() if app is None else app.volumes) if self._volumes.named(owner, name) is not None)
        return tuple(sorted({*earlier, *event.volumes}))

    def _put(self, app_id: str, app: StoredApp | None) -> None:
        self.dirty.add(app_id)
        if app is None:
            del self._apps[app_id]
        else:
            self._apps[app_id] = app

    def dump(self, app_id: str) -> Any:
        """Return an app as plain values, or None."""
        return msgspec.to_builtins(self._apps.get(app_id), builtin_types=(bytes,))

    def load(self, app_id: str, value: Any) -> None:
        """Load a value produced by `dump`."""
        self._put(app_id, msgspec.convert(value, StoredApp, builtin_types=(bytes,)))


def _check_outcome(name: str, release: StoredRelease, outcome: Outcome) -> None:
    if outcome is Outcome.APPLYING:
        raise UsageError("outcome: a release cannot be concluded as applying", hint="record a new release instead")
    if release.outcome not in (Outcome.APPLYING, outcome) and outcome is not Outcome.REMOVED:
        raise ConflictError(
            f"another command has changed app {name}: release {release.number} is now {release.outcome.value}",
            hint=f"formation app history {name}",
        )


def _inherited_project(app: StoredApp, event: AppReleased, *, is_unattended: bool) -> str | UnsetType:
    for release in reversed(app.releases):
        if release.number == event.rollback_of or (is_unattended and release.outcome is Outcome.APPLIED):
            return release.project
    return UNSET


def _kept_offline(app: StoredApp, event: AppReleased) -> tuple[str, ...] | UnsetType:
    earlier = next((each for each in reversed(app.releases) if each.outcome is not Outcome.REVERTED), None)
    if earlier is None or event.sets_layout or event.amends:
        return UNSET
    return offline_services(event, earlier=earlier, kept_earlier=earlier.offline or ()) or UNSET


def _with_release(
    releases: tuple[StoredRelease, ...], event: AppReleased, now_ms: int, layout: Layout | None
) -> tuple[StoredRelease, ...]:
    if event.amends:
        return (replace(releases[0], packed=event.packed, size_bytes=event.size_bytes, layout=layout or UNSET),)
    number = event.number
    kept = [
        replace(each, outcome=Outcome.FAILED, reason=f"interrupted, and superseded by release {number}")
        if each.outcome is Outcome.APPLYING
        else each
        for each in releases
    ]
    if len(kept) >= RELEASE_COUNT_MAX:
        applied = [each.number for each in kept if each.outcome is Outcome.APPLIED]
        del kept[1 if applied == [kept[0].number] else 0]
    added = StoredRelease(
        number=number,
        created_ms=now_ms,
        packed=event.packed,
        size_bytes=event.size_bytes,
        rollback_of=event.rollback_of,
        layout=layout or UNSET,
    )
    return (*kept, added)


def _charge_of(app: StoredApp | None) -> int:
    if app is None:
        return 0
    releases = sum(_RELEASE_CHARGE_BYTES + len(each.packed) + each.size_bytes for each in app.releases)
    releases += sum(len(encode(each.layout)) for each in app.releases if each.layout)
    releases += sum(len(encode(each.offline)) for each in app.releases if each.offline)
    return _APP_CHARGE_BYTES + releases + _VOLUME_CHARGE_BYTES * len(app.volumes)


def has_app_vm(release: AppRelease) -> bool:
    """Whether a release states its app VM, which that of an older client cannot."""
    return any(each.spec.is_app_vm for each in release.services)


def decode_release(release: StoredRelease) -> AppRelease:
    """Return a release as it was sent. Only a faulty or newer node can have recorded content that cannot be decoded."""
    try:
        content, reason = unpack_content(release.packed, release.size_bytes), release.reason
    except DecodeError as exc:
        content, reason = ReleaseContent(), exc.message
    return AppRelease(
        number=release.number,
        created_ms=release.created_ms,
        outcome=release.outcome,
        reason=reason,
        rollback_of=release.rollback_of,
        is_unattended=release.is_unattended,
        project=release.project,
        **asdict(content),
    )
