"""The data with which a clone starts, and how an app's present data becomes that. It needs no account key."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import msgspec
from msgspec import UNSET

from formation.api.volumes import ShownVolume
from formation.apps.backups.releases import volumes_of
from formation.apps.clones.target import unchanged_jobs
from formation.apps.engine.points import check_has_state, take_points
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed, ObservedVm
from formation.client.copies.lookup import time_text
from formation.client.intents import now_ms
from formation.core.app import AppRelease, ServiceRelease, release_in_use, succeeded_jobs
from formation.core.errors import ConflictError, NotFoundError
from formation.core.event.volumes import RestoredVolume
from formation.core.model.copies import PointRef, is_automatic
from formation.core.own_names import Origins, own_name, own_volume
from formation.core.spec.architectures import architecture_field


class CloneData(msgspec.Struct, frozen=True, kw_only=True):
    """An app's data at one moment."""

    taken_ms: int
    volumes: tuple[RestoredVolume, ...]
    """Under the original's names. A retained disk must have been stored under the name of the clone's volume."""
    succeeded: tuple[str, ...] = ()
    """The jobs whose effects it contains."""


def present_release(observed: Observed) -> AppRelease:
    """Return the release that an app runs, or last ran. Raises `NotFoundError`."""
    if not observed.releases:
        raise NotFoundError(f"there is no app named {observed.name}", hint="see formation app list; --from clones a backup")
    return release_in_use(observed.releases, [vm.spec for vm in observed.members()])


def volumes_with_data(session: AppSession, services: Sequence[ServiceRelease]) -> list[ShownVolume]:
    """Return the volumes of these services, except those that would start empty in the original too."""
    names = volumes_of(services)
    used = (row for row in session.volumes() if row["name"] in names)
    return [row for row in used if row["node_id"] or row["state"] not in ("new", "attaching")]


def present_data(
    session: AppSession,
    report: Reporter,
    services: Sequence[ServiceRelease],
    *,
    beat: Callable[[], None] = lambda: None,
    needs_state: bool = False,
) -> CloneData:
    """Take points of the volumes that these services mount. They may be a newer version than the one that runs.

    Raises:
      ConflictError: the present data of a volume is out of reach; with `needs_state`, also that of a host folder.
    """
    observed = session.observe()
    rows = volumes_with_data(session, services)
    started_s = time.monotonic()
    taken_ms = now_ms()
    succeeded: tuple[str, ...] = ()
    if observed.releases and rows:
        release = present_release(observed)
        vms = [vm.record for vm in observed.members()]
        succeeded = unchanged_jobs(services, release, succeeded_jobs(release, vms, until_ms=taken_ms))

    def on_progress(activity: str, _done_bytes: int, _total_bytes: int) -> None:
        beat()
        report("waiting", "", f"the data of {own_name(session.name)} ({activity})", since_s=started_s)

    attached = {row["name"]: row["vm_id"] for row in rows if row["state"] == "attached" and row["is_node_up"]}
    points = {row["name"]: _last_point(row, report, observed.origins) for row in rows if row["name"] not in attached}
    if attached:
        taken = take_points(session, sorted(set(attached.values())), on_progress)
        if needs_state:
            check_has_state(taken)
        points |= {name: PointRef(vm_id, taken["numbers"][vm_id]) for name, vm_id in attached.items()}
        for warning in taken["warnings"]:
            report("warning", "", warning)
        report("done", "", f"saved the present data of {own_name(session.name)}", since_s=started_s)
    volumes = tuple(_restored(row, points[row["name"]], observed.vm_by_id(row["vm_id"])) for row in rows)
    return CloneData(taken_ms=taken_ms, volumes=volumes, succeeded=succeeded)


def _last_point(row: ShownVolume, report: Reporter, origins: Origins) -> PointRef:
    """Return the point of a volume that no reachable VM has. `down` takes one after the last write."""
    copy = row["copy"]
    if copy is not None and not row["vm_id"]:
        if not (copy["is_current"] or row["state"] == "recovered"):
            when = time_text(copy["taken_ms"])
            report(
                "warning",
                "",
                f"volume {own_volume(row['name'], origins)} comes from its backup of {when}, which may lack its last writes",
            )
        return PointRef(copy["set_id"], copy["number"])
    cause, fix = f"it is {row['state']}", "start the app with formation up"
    if row["node"] and not row["is_node_up"]:
        cause, fix = f"{row['node']} is unreachable", "start that node"
    raise ConflictError(
        f"cannot read the present data of volume {own_volume(row['name'], origins)}: {cause}",
        hint=f"{fix}, or clone a backup with --at TIME",
    )


def _restored(row: ShownVolume, point: PointRef, vm: ObservedVm | None) -> RestoredVolume:
    has_no_backups = vm is not None and not (vm.has_points or is_automatic(vm.spec.copies))
    return RestoredVolume(
        name=row["name"],
        size_gib=row["size_gib"],
        is_growing=row.get("is_growing") or UNSET,
        node_id=row["node_id"],
        only_on=tuple(row["only_on"]),
        point=point,
        architecture=architecture_field(row.get("architecture", "")) or UNSET,
        discards_point=has_no_backups or UNSET,
    )
