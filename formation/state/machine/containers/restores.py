"""What a restore that names a container means for its app VM. Pure.

| the request | what returns to the point |
|---|---|
| lists volumes | those, if the container mounts them |
| is for the VM's own node | the volumes that no other container mounts; from a snapshot, its `restored_volumes` |
| is for another node | the whole VM, but other services' volumes only from the newest copy, as in a failover |
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import ConflictError, NotFoundError
from formation.core.event import VmRecoveredFromPoint
from formation.core.spec import VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.service_backups import ServiceBackups, restored_volumes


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
    written = restored_volumes(container, siblings)
    is_snapshot = any(each.saved and each.saved.number == number for each in container.snapshots)
    # An older client gives no warning, and its restore has never included a shared volume.
    own = written if is_snapshot else mounted.difference(*map(mounted_volumes, siblings))
    if node_id and event.node_id in ("", node_id):
        saved = service.in_point(number)
        volumes = own.intersection(saved.volumes if saved else ())
        if written and not volumes:
            raise ConflictError(f"point {number} has no volume that only {name} uses", hint=hint)
        return replace(event, only_volumes=tuple(sorted(volumes)))
    is_newest = not any(point.number > number and point.copy_holders for point in service.backups.points)
    if not is_newest and (others := {each.name for each in app_vm.volumes} - own):
        raise ConflictError(f"{name} runs in {app_vm.name}, so this would also restore volume {min(others)}", hint=hint)
    return event
