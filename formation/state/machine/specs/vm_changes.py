"""Applies an owner's changes to a VM's spec.

The state machine applies changes in final order. The node that accepts an intent calls the same function first, to report
errors at once.
"""

from __future__ import annotations

from typing import TypeVar

import msgspec

from formation.core.codec import encode
from formation.core.errors import ConflictError, NotFoundError
from formation.core.event import (
    NetworkAttached,
    NetworkDetached,
    SnapshotRemoved,
    SnapshotWished,
    VmChange,
    VmCopiesSet,
    VmFailoverSet,
    VmReconfigured,
    VmRedefined,
    VmRenamed,
    VmResized,
    VmRestricted,
    VmScaled,
    VmSleepSet,
    VmTrialRequested,
    VmUpdated,
    VolumeAdded,
    VolumeGrown,
    VolumeRemoved,
)
from formation.core.failover import policy_of
from formation.core.model.restriction import NODE_ID_LENGTH
from formation.core.spec import (
    Definition,
    FailoverPolicy,
    SnapshotWish,
    VmSpec,
    VolumeSpec,
    check_distinct_guest_ports,
    check_single_line_env,
    check_vm_spec,
    definition_of,
    without_history,
)
from formation.core.spec.architectures import images_of, running_architecture, settled, spec_on
from formation.core.spec.containers import without_return
from formation.state.crdt import Fields, Stamp
from formation.state.machine.specs.container_changes import with_kept_ceiling, with_limits, with_mount, without_mounts
from formation.state.machine.specs.redefinition import check_may_snapshot, check_no_snapshots, redefined, started_again

# Bytes that a volume adds to a VM's record, with a path of typical length.
VOLUME_CHARGE_BYTES = 256

_Sized = TypeVar("_Sized", VmSpec, Definition)


def grown_by(before: VmSpec, after: VmSpec) -> int:
    """Return the bytes that a change adds to a VM's record; negative if the record shrinks."""
    return _charge_of(after) - _charge_of(before)


def _charge_of(spec: VmSpec) -> int:
    env_size_bytes = sum(len(name.encode()) + len(value.encode()) for name, value in spec.env.items())
    records = (spec.process, spec.guest, spec.job, spec.depends_on, spec.local_ports, spec.previous, spec.sizing)
    records_size_bytes = sum(len(encode(record)) for record in (*records, spec.other_images) if record)
    return VOLUME_CHARGE_BYTES * len(spec.volumes) + NODE_ID_LENGTH * len(spec.only_on) + env_size_bytes + records_size_bytes


def read_spec(fields: Fields) -> VmSpec:
    """Return the spec stored in a VM's own fields."""
    return msgspec.convert(fields.read(), VmSpec)


def write_spec(fields: Fields, before: VmSpec, after: VmSpec, stamp: Stamp) -> None:
    """Write the changed fields of a spec, in final order."""
    for name in VmSpec.__struct_fields__:
        if getattr(after, name) is msgspec.UNSET:
            fields.remove(name)
        elif getattr(after, name) != getattr(before, name):
            # The owner's starts and stops also write the generation. They must win even if the owner's clock is behind.
            kept = fields.stamp(name) if name == "generation" else None
            fields.replace(name, msgspec.to_builtins(getattr(after, name)), kept or stamp)


def handed_over(spec: VmSpec) -> VmSpec:
    """Return the spec for a new owner, without secrets, source disk, networks, history, or membership of a service or app.

    Those names would now refer to the new owner's resources. A first replica's scaling policy, for example, controls the whole
    service, and could remove its other replicas.
    """
    spec = msgspec.structs.replace(spec, app=None, depends_on=(), stands_in_for="")
    spec = without_history(spec)
    spec = msgspec.structs.replace(spec, source="", from_point=None, secrets="", networks=(), scaling=None, replica=0)
    return settled(spec)


def changed_spec(spec: VmSpec, event: VmChange, *, has_live_shares: bool = False) -> VmSpec:
    """Return the spec after a change. `has_live_shares` is as for `redefined`.

    Raises:
      ConflictError, NotFoundError, UsageError: the change is not possible.
    """
    if isinstance(event, VmRenamed):
        if spec.is_app_vm:
            raise ConflictError(
                f"cannot rename {spec.name}: its services refer to it", hint="deploy the app under another name"
            )
        return check_vm_spec(msgspec.structs.replace(spec, name=event.name))
    if isinstance(event, NetworkAttached | NetworkDetached):
        # Only the node's packet filter changes, not the VM, so the revision stays the same.
        return check_vm_spec(msgspec.structs.replace(spec, networks=_changed_networks(spec, event)))
    if isinstance(event, VmRestricted):
        return check_vm_spec(msgspec.structs.replace(spec, only_on=event.only_on))
    if isinstance(event, VmCopiesSet):
        return settled(msgspec.structs.replace(spec, copies=event.policy))
    if isinstance(event, VmSleepSet):
        return check_vm_spec(msgspec.structs.replace(spec, sleep_after_s=event.sleep_after_s))
    if isinstance(event, VmTrialRequested):
        return msgspec.structs.replace(spec, next_trial_s=event.trial_timeout_s)
    if isinstance(event, VmFailoverSet):
        # The holder may be cut off and still obey the old policy. That is harmless only if nobody else may start the VM.
        if not event.policy.failover_s or event.policy == policy_of(spec):
            return with_policy(spec, event.policy)
        return check_vm_spec(msgspec.structs.replace(spec, next_failover=event.policy))
    if isinstance(event, VmScaled):
        if spec.scaling is None or spec.scaling.service != event.scaling.service:
            raise ConflictError(
                f"{spec.name} is not a replica of {event.scaling.service}",
                hint="formation vm create --replicas makes a service",
            )
        return check_vm_spec(msgspec.structs.replace(spec, scaling=event.scaling))
    after = settled(_changed(spec, event, has_live_shares=has_live_shares))
    return check_vm_spec(msgspec.structs.replace(after, revision=spec.revision + 1))


def with_policy(spec: VmSpec, policy: FailoverPolicy) -> VmSpec:
    """The spec with this failover policy in force."""
    return msgspec.structs.replace(spec, failover_s=policy.failover_s, when_cut_off=policy.when_cut_off, next_failover=None)


def _changed(spec: VmSpec, event: VmChange, *, has_live_shares: bool) -> VmSpec:
    match event:
        case VmResized():
            _check_growth("the root disk", spec.disk_gib, event.disk_gib or spec.disk_gib)
            # Neither a revert nor a rollback undoes a resize.
            previous = spec.previous and _resized(spec.previous, event)
            root = {
                "disk_gib": event.disk_gib or spec.disk_gib,
                "is_root_growing": event.is_root_growing or spec.is_root_growing,
            }
            resized = msgspec.structs.replace(_resized(spec, event), **root, previous=previous)
            if spec.is_app_vm:
                return with_kept_ceiling(resized, before=spec)
            return with_limits(resized, event) if spec.runs_in else resized
        case VolumeAdded(volume=volume) if spec.runs_in:
            return with_mount(spec, volume)
        case VolumeRemoved(name=name) if spec.runs_in:
            return without_mounts(spec, name)
        case VmRedefined():
            if event.expected_revision not in (None, spec.revision):
                raise ConflictError(f"{spec.name} was changed by another request meanwhile", hint="try again")
            return started_again(
                redefined(
                    spec,
                    event.definition,
                    has_fresh_root=event.has_fresh_root,
                    trial_timeout_s=event.trial_timeout_s,
                    has_live_shares=has_live_shares,
                )
            )
        case VmUpdated():
            return _updated(spec, event)
        case VolumeAdded(volume=volume):
            if any(other.name == volume.name for other in spec.volumes):
                raise ConflictError(
                    f"{spec.name} has a volume {volume.name} already", hint=f"formation vm volume list {spec.name}"
                )
            return msgspec.structs.replace(spec, volumes=(*spec.volumes, volume))
        case VolumeGrown(name=name, size_gib=size_gib):
            volume = _find(spec, name)
            _check_growth(f"volume {name}", volume.size_gib, size_gib)
            grown = msgspec.structs.replace(volume, size_gib=size_gib, is_growing=event.is_growing or volume.is_growing)
            return msgspec.structs.replace(spec, volumes=tuple(grown if v.name == name else v for v in spec.volumes))
        case VolumeRemoved(name=name):
            _find(spec, name)
            return msgspec.structs.replace(without_return(spec, name), volumes=tuple(v for v in spec.volumes if v.name != name))
        case SnapshotWished(name=name):
            check_may_snapshot(spec)
            if any(other.name == name for other in spec.snapshots):
                raise ConflictError(
                    f"{spec.name} has a snapshot {name} already", hint=f"formation vm snapshot list {spec.name}"
                )
            return msgspec.structs.replace(
                spec, snapshots=(*spec.snapshots, SnapshotWish(name=name, revision=spec.revision + 1))
            )
        case SnapshotRemoved(name=name):
            left = tuple(snapshot for snapshot in spec.snapshots if snapshot.name != name)
            if len(left) == len(spec.snapshots):
                raise NotFoundError(f"{spec.name} has no snapshot {name!r}", hint=f"formation vm snapshot list {spec.name}")
            return msgspec.structs.replace(spec, snapshots=left)
    raise AssertionError(f"unhandled VM change {event.verb}")


def _resized(sized: _Sized, event: VmResized) -> _Sized:
    sizing = sized.sizing
    if sizing is not msgspec.UNSET:
        sizing = sizing.resized(cpu=event.vcpus > 0, memory=event.memory_mib > 0)
    vcpus, memory_mib = event.vcpus or sized.vcpus, event.memory_mib or sized.memory_mib
    return msgspec.structs.replace(sized, vcpus=vcpus, memory_mib=memory_mib, sizing=sizing)


def _changed_networks(spec: VmSpec, event: NetworkAttached | NetworkDetached) -> tuple[str, ...]:
    is_in = event.name in spec.networks
    if isinstance(event, NetworkAttached):
        if is_in:
            raise ConflictError(
                f"{spec.name} is already attached to network {event.name}", hint=f"formation net show {event.name}"
            )
        return (*spec.networks, event.name)
    if not is_in:
        raise NotFoundError(
            f"{spec.name} is not attached to network {event.name}",
            hint=f"it is attached to {', '.join(spec.networks) or 'no network'}",
        )
    return tuple(name for name in spec.networks if name != event.name)


def _updated(spec: VmSpec, event: VmUpdated) -> VmSpec:
    after = _patched(spec, event)
    if spec.job is not None:
        # A job runs once per generation, so its new definition needs one.
        spec = msgspec.structs.replace(spec, next_trial_s=None)
        return started_again(redefined(spec, definition_of(after), has_fresh_root=False, trial_timeout_s=0))
    if spec.next_trial_s is None and spec.previous is None:
        # The result is that of version 0.1.0.
        return after
    timeout_s, spec = spec.next_trial_s or 0, msgspec.structs.replace(spec, next_trial_s=None)
    after = redefined(spec, definition_of(after), has_fresh_root=False, trial_timeout_s=timeout_s)
    return after if after.trial in (None, spec.trial) else started_again(after)


def _patched(spec: VmSpec, event: VmUpdated) -> VmSpec:
    check_no_snapshots(spec, image=event.image or spec.image)
    if event.publish is not None and event.publish != spec.publish:
        check_distinct_guest_ports(event.publish)
    if not isinstance(event, VmReconfigured):
        # A variable that the VM already has with this value is not new to any member.
        check_single_line_env({name: value for name, value in (event.env or {}).items() if spec.env.get(name) != value})
    elif event.process is not None:
        spec = msgspec.structs.replace(spec, process=event.process)
    if event.image:
        if not (spec.other_images and event.image in images_of(spec).values()):
            spec = msgspec.structs.replace(spec_on(spec, running_architecture(spec)), image=event.image)
        spec = msgspec.structs.replace(spec, image_name=event.image_name, health=event.health, expose=event.expose)
    return msgspec.structs.replace(
        spec,
        env=spec.env if event.env is None else event.env,
        publish=spec.publish if event.publish is None else event.publish,
    )


def _find(spec: VmSpec, name: str) -> VolumeSpec:
    for volume in spec.volumes:
        if volume.name == name:
            return volume
    raise NotFoundError(f"{spec.name} has no volume {name!r}", hint=f"formation vm volume list {spec.name}")


def _check_growth(what: str, has_gib: int, wanted_gib: int) -> None:
    if wanted_gib < has_gib:
        raise ConflictError(f"{what} has {has_gib}GiB, and disks do not shrink", hint="give a larger size")
