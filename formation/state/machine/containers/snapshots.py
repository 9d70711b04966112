"""The memory in a container's snapshots. Pure.

Only a whole VM can be saved and resumed. So an app VM does that for a container while it has nothing else that would go back.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from formation.core.event import Event, SnapshotRemoved, SnapshotWished, VmChange, VmDesired
from formation.core.spec import Desired, Snapshot, VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.service_backups import memory_snapshot_name
from formation.state.machine.objects import ObjectState
from formation.state.machine.specs.redefinition import started_again
from formation.state.machine.specs.vm_changes import read_spec


def memory_snapshot_changes(event: Event, vm_id: str, app_vm: VmSpec, containers: Mapping[str, VmSpec]) -> Iterator[VmChange]:
    """Yield what an app VM must do after an event has changed the snapshots of the container `vm_id`, or deleted it."""
    wanted = [memory_snapshot_name(vm_id, each) for each in (containers[vm_id].snapshots if vm_id in containers else ())]
    for each in app_vm.snapshots:
        if each.name.startswith(vm_id) and each.name not in wanted:
            yield SnapshotRemoved(name=each.name)
    if isinstance(event, SnapshotWished) and _is_whole_app(app_vm, containers):
        container = containers[vm_id]
        if app_vm.desired is Desired.RUNNING and container.desired is not Desired.STOPPED and container.job is None:
            yield SnapshotWished(name=wanted[-1])


def memory_restore(name: str, vm_id: str, cell: ObjectState, containers: Mapping[str, VmSpec]) -> VmDesired | None:
    """Return the event with which the app VM in `cell` resumes a container's snapshot; None if only its point is of use."""
    app_vm, container = read_spec(cell.fields[""]), containers[vm_id]
    status = cell.fields.get(cell.placed[0]) if cell.placed else None
    request = next((each for each in container.snapshots if each.name == name), None)
    if status is None or request is None or request.revision < container.root_revision or not _is_whole_app(app_vm, containers):
        return None
    present = {each.name for each in msgspec.convert(status.get("snapshots") or (), tuple[Snapshot, ...])}
    if (whole := memory_snapshot_name(vm_id, request)) not in present.intersection(each.name for each in app_vm.snapshots):
        return None
    generation = started_again(replace(app_vm, desired=Desired.RUNNING)).generation
    return VmDesired(desired=Desired.RUNNING, generation=generation, boot_generation=generation, restore=whole)


def _is_whole_app(app_vm: VmSpec, containers: Mapping[str, VmSpec]) -> bool:
    return list(map(mounted_volumes, containers.values())) == [{each.name for each in app_vm.volumes}]
