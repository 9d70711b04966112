"""Shows the points of an app VM as a backup set of each of its services."""

from __future__ import annotations

from formation.api.backups import ShownBackups, ShownPoint
from formation.core.model.copies import BackupSet
from formation.core.spec import ROOT_DISK
from formation.core.spec.containers import containers_of
from formation.core.spec.service_backups import ServiceBackups
from formation.state.view import View


def services_in(view: View, backups: BackupSet) -> list[ServiceBackups]:
    """Return each service that has points in a set once, with the id of its newest container."""
    if not backups.containers:
        return []
    ids = {each.name: each.vm_id for each in backups.containers}
    ids |= {each.spec.name: each.vm_id for each in containers_of(backups.set_id, view.vms())}
    services = filter(None, map(view.service_backups, set(ids.values())))
    return [service for service in services if _is_in_any_point(service, backups)]


def shown_service(view: View, service: ServiceBackups, whole: ShownBackups) -> ShownBackups:
    """Return a service's part of what is shown for its app VM."""
    backups, points = service.backups, list[ShownPoint]()
    volumes: tuple[str, ...] = ()
    for point in whole["points"]:
        if saved := service.in_point(point["number"]):
            points.append({**point, "name": service.shown_name(point["name"]), "image": saved.image})
            volumes = saved.volumes
    shown: ShownBackups = {
        **whole,
        "set_id": service.vm_id,
        "name": service.name,
        "app_vm": backups.name,
        "app_vm_id": backups.set_id,
        "points": points,
        "newest_disks": [ROOT_DISK, *volumes],
        "volumes_added": {name: backups.volumes_added.get(name, 0) for name in volumes},
    }
    shown.pop("containers", None)
    if backups.head is not None and backups.head.set_id == backups.set_id and service.in_point(backups.head.number):
        shown["head"] = (service.vm_id, backups.head.number)
    if backups.former_volumes:
        records = (view.volume(backups.owner, name) for name in volumes)
        own = {volume.volume_id for volume in records if volume is not None}
        shown["former_volumes"] = {key: number for key, number in backups.former_volumes.items() if key in own}
    if not backups.deleted_ms and view.vm(service.vm_id) is None:
        shown |= {"state": "deleted", "deleted_ms": max((point["recorded_ms"] for point in points), default=1)}
    return shown


def _is_in_any_point(service: ServiceBackups, backups: BackupSet) -> bool:
    return any(service.in_point(point.number) for point in reversed(backups.points))
