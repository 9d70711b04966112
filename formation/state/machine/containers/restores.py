"""What a restore that names a container means for its app VM. Pure.

| the request | what returns to the point |
|---|---|
| lists volumes | its root, and those volumes if it mounts them |
| is for the VM's own node | its root, and the volumes that no other container mounts |
| is for another node | the whole VM, but other services' volumes only from the newest copy, as in a failover |
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import ConflictError, NotFoundError
from formation.core.event import VmRecoveredFromPoint
from formation.core.model.copies import PointRef
from formation.core.spec import ROOT_DISK, VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.service_backups import ServiceBackups, private_volumes


def restore_of_app_vm(
    event: VmRecoveredFromPoint,
    *,
    container: VmSpec,
    app_vm: VmSpec,
    siblings: Sequence[VmSpec],
    node_id: str,
    service: ServiceBackups | None,
) -> VmRecoveredFromPoint:
    """Return the event for the app VM, which is on the node `node_id`, if any. Raises `FormationError`."""
    name, number, mounted = container.name, event.point.number, mounted_volumes(container)
    if event.only_volumes is not UNSET:
        if foreign := set(event.only_volumes) - mounted:
            raise NotFoundError(f"{name} has no volume {min(foreign)!r}", hint=f"formation vm volume list {name}")
        return event
    hint = f"use a client from version 0.4.0 on, or restore all services: formation backup restore {app_vm.name}"
    if service is None or service.backups.set_id != event.point.set_id:
        raise ConflictError(f"{name} runs in {app_vm.name}, and point {number} is another VM's", hint=hint)
    # Neither a snapshot nor an older client's restore has ever included a shared volume.
    own = private_volumes(container, siblings)
    if node_id and event.node_id in ("", node_id):
        if (saved := service.in_point(number)) is None:
            raise NotFoundError(f"{name} has no point {number}", hint=f"formation backup list {name}")
        return replace(event, only_volumes=tuple(sorted(own.intersection(saved.volumes))))
    is_newest = not any(point.number > number and point.copy_holders for point in service.backups.points)
    if not is_newest and (others := {each.name for each in app_vm.volumes} - own):
        raise ConflictError(f"{name} runs in {app_vm.name}, so this would also restore volume {min(others)}", hint=hint)
    return event


def with_returning_root(container: VmSpec, point: PointRef, service: ServiceBackups | None) -> VmSpec:
    """Return the spec of a container that restarts with its root from a point. A job has a new root for each run."""
    if container.job is not None:
        return container
    saved = service.in_point(point.number) if service and service.backups.set_id == point.set_id else None
    # As in a VM, a fresh root that came with another image also applies to the restored files.
    is_chosen = saved is None or saved.image == container.image
    return replace(container, returning={ROOT_DISK: point}, chosen_revision=container.revision if is_chosen else 0)
