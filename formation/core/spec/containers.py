"""The relation between an app VM and its containers. Each container has a VM record of its own."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import ConflictError, UsageError
from formation.core.ids import check_label
from formation.core.own_names import own_name
from formation.core.spec.definition import without_history
from formation.core.spec.records import VmRecord, VmSpec

_NOT_IN_CONTAINER = (
    *("is_app_vm", "volumes", "copies", "source", "from_point", "failover_s", "sleep_after_s"),
    *("gpus", "cpu_pin", "other_images"),
)
_NOT_IN_APP_VM = ("job", "scaling", "other_images", "publish", "local_ports")


def enclosing_vm_id(record: VmRecord) -> str:
    """Return the id of the VM that has a record's lease, process and disks: its app VM, or else itself."""
    return record.spec.runs_in_id or record.vm_id


def containers_of(vm_id: str, records: Iterable[VmRecord]) -> list[VmRecord]:
    """Return the containers of an app VM."""
    return [record for record in records if record.spec.runs_in_id == vm_id]


def without_containers(records: Iterable[VmRecord]) -> list[VmRecord]:
    """Return the records that are placed, leased, copied and moved by themselves."""
    return [record for record in records if not record.spec.runs_in]


def why_needs_vm(spec: VmSpec) -> str:
    """Return why a service cannot be a container in any app VM, as far as its spec shows; empty if it can."""
    obstacles = (
        (spec.gpus, "it has a GPU"),
        (spec.cpu_pin, "it has pinned CPUs"),
        (spec.scaling and spec.scaling.replicas_min != spec.scaling.replicas_max, "it scales automatically"),
        (spec.scaling and spec.apart, "each of its replicas needs its own node"),
    )
    return next((text for applies, text in obstacles if applies), "")


def mounted_volumes(spec: VmSpec) -> frozenset[str]:
    """Return the names of the volumes of its app VM that a container mounts."""
    return frozenset(each.volume for each in (spec.guest.shared if spec.guest else ()) if each.server == spec.runs_in)


def check_may_clone(spec: VmSpec) -> None:
    """Raise `ConflictError` for an app VM, whose snapshots contain several services, and as `check_may_run_alone` does."""
    check_may_run_alone(spec)
    if spec.is_app_vm:
        raise ConflictError(
            f"cannot clone {own_name(spec.name)}: its disks belong to all of its services",
            hint="clone one of the services, or deploy a second app with formation up -p NAME",
        )


def lost_in_own_vm(spec: VmSpec) -> list[str]:
    """Describe what `as_own_vm` takes from a container that must not start without it: its NAS, and its VPN."""
    lost = [f"its files in {each.volume.source}" for each in spec.nas_mounts]
    if spec.guest and spec.guest.container and spec.guest.container.network_of:
        lost.append(f"the network of {spec.guest.container.network_of}, which may be a VPN")
    return lost


def check_may_run_alone(spec: VmSpec) -> None:
    """Raise `ConflictError` if a container must not start in a VM of its own."""
    if lost := lost_in_own_vm(spec):
        raise ConflictError(
            f"in a VM of its own, {own_name(spec.name)} would start without {lost[0]}",
            hint="copy its whole app with formation app clone, or get its files with formation backup extract",
        )


def as_own_vm(spec: VmSpec) -> VmSpec:
    """Return a container's spec as that of a VM. Its mounts stay, so that it does not start without its data."""
    guest = spec.guest and replace(spec.guest, container=UNSET)
    return replace(without_restores(without_history(spec)), runs_in=UNSET, runs_in_id=UNSET, guest=guest)


def without_restores(spec: VmSpec) -> VmSpec:
    """Return a spec without its snapshots, and without the requests to restore those or points."""
    return replace(spec, snapshots=(), restore="", restore_failure=UNSET, returning=UNSET, root_of=UNSET)


def without_return(spec: VmSpec, disk: str) -> VmSpec:
    """Return a spec in which this disk is not `returning`."""
    return replace(spec, returning={name: point for name, point in (spec.returning or {}).items() if name != disk} or UNSET)


def check_containment(spec: VmSpec) -> None:
    """Raise `UsageError` if a container or an app VM has what it cannot have. Part of the replicated rules."""
    has_options = bool(spec.guest and spec.guest.container)
    if has_options != bool(spec.runs_in) or (spec.runs_in_id and not spec.runs_in):
        raise UsageError(
            f"{spec.name} has only some of the fields of a container", hint="set both runs_in and guest.container, or neither"
        )
    if spec.runs_in:
        check_label(spec.runs_in, what="runs_in")
        if field := next((name for name in _NOT_IN_CONTAINER if getattr(spec, name)), ""):
            raise UsageError(
                f"{field}: {spec.name} is a container in {spec.runs_in}, and cannot have this",
                hint="give the service a VM of its own with x-formation: {vm: own}",
            )
    elif spec.is_app_vm and (field := next((name for name in _NOT_IN_APP_VM if getattr(spec, name)), "")):
        raise UsageError(f"{field}: {spec.name} is an app VM, and cannot have this", hint="set it for one of its services")
