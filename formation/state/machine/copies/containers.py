"""Records which services are in the points of an app VM, so that their names find them and their images are kept. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.model.copies import BackupSet, SavedContainer
from formation.core.spec import VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.service_backups import ServiceBackups, naming_service

# Eight kept versions of each service of the largest app. The points of earlier ones are still listed for the app VM.
SAVED_COUNT_MAX = 512


def with_containers(backups: BackupSet, specs: Mapping[str, VmSpec], disks: Collection[str]) -> BackupSet:
    """Return a set whose new point has the containers with these ids and specs.

    A deleted container stays in the points that still have its volumes, such as the last one of `down`.
    """
    number, saved = backups.last_number, list(backups.containers or ())
    present = {
        spec.name: SavedContainer(
            vm_id=vm_id,
            name=spec.name,
            image=spec.image,
            volumes=tuple(sorted(mounted_volumes(spec).intersection(disks))),
            first_number=number,
            last_number=number,
        )
        for vm_id, spec in specs.items()
        if not spec.stands_in_for
    }
    for index, before in enumerate(saved):
        now = present.get(before.name)
        is_same = now == replace(before, first_number=number, last_number=number)
        has_left_data = now is None and before.vm_id not in specs and set() < set(before.volumes) <= set(disks)
        if before.last_number == number - 1 and (is_same or has_left_data):
            saved[index] = replace(before, last_number=number)
            present.pop(before.name, None)
    kept = [each for each in (*saved, *present.values()) if any(each.is_in(point.number) for point in backups.points)]
    return replace(backups, containers=tuple(kept[-SAVED_COUNT_MAX:]) or UNSET)


def without_service(service: ServiceBackups, snapshot_numbers: Collection[int]) -> BackupSet:
    """Return the set in which a service has neither names nor points, except those that are its snapshots."""
    backups = service.backups
    saved = [each for each in backups.containers or () if each.vm_id != service.vm_id and each.name != service.name]
    kept = {number: service.in_point(number) for number in sorted(snapshot_numbers)}
    saved += [replace(own, first_number=number, last_number=number) for number, own in kept.items() if own]
    points = tuple(replace(each, name="") if naming_service(each.name) == service.name else each for each in backups.points)
    return replace(backups, points=points, containers=tuple(saved) or UNSET)


def with_repeated_containers(backups: BackupSet) -> BackupSet:
    """Return a set whose new point has the containers of the one before it."""
    number = backups.last_number
    saved = (replace(each, last_number=number) if each.last_number == number - 1 else each for each in backups.containers or ())
    return replace(backups, containers=tuple(saved) or UNSET)
