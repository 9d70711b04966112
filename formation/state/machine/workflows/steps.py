"""The events with which a runner applies a plan to a VM, and what they make of its spec. Pure."""

from __future__ import annotations

import re

from msgspec.structs import replace

from formation.core.event import (
    Event,
    NetworkAttached,
    NetworkDetached,
    VmCopiesSet,
    VmDeleted,
    VmDesired,
    VmFailoverSet,
    VmRedefined,
    VmResized,
    VmRestricted,
    VmScaled,
    VmSleepSet,
    VolumeGrown,
)
from formation.core.event.jobs import JobSkipped
from formation.core.event.volumes import VolumeAttached, VolumeDetached
from formation.core.spec import Desired, VmSpec, with_definition
from formation.state.machine.specs.vm_changes import with_policy

# What the planner keeps of a service's name if it must add a digest to that of the stand-in.
_STEM_LENGTH = 51


def spec_after(event: Event, spec: VmSpec) -> VmSpec | None:
    """Return a spec with what an event adds to it; None if no plan has such an event."""
    match event:
        case VmDesired(restore="") | VmDeleted() | JobSkipped() | NetworkDetached():
            return spec
        case VmRedefined():
            return with_definition(spec, event.definition)
        case NetworkAttached():
            return replace(spec, networks=(*spec.networks, event.name))
        case VmScaled():
            return replace(spec, scaling=event.scaling)
    # A container would pass the other events on to its app VM.
    return None if spec.runs_in else _whole_vm_after(event, spec)


def _whole_vm_after(event: Event, spec: VmSpec) -> VmSpec | None:
    match event:
        case VmResized(vcpus=0, memory_mib=0) | VolumeGrown() | VolumeDetached() | VmSleepSet():
            return spec
        case VolumeAttached(volume=volume):
            # The data gets the requested policy, even if the holder has yet to confirm that.
            spec = with_policy(spec, spec.next_failover) if spec.next_failover else spec
            return replace(spec, volumes=(*spec.volumes, volume), named_volumes=(*spec.named_volumes, volume.name))
        case VmFailoverSet(policy=policy):
            return replace(spec, failover_s=policy.failover_s, when_cut_off=policy.when_cut_off)
        case VmRestricted():
            return replace(spec, only_on=event.only_on)
        case VmCopiesSet():
            return replace(spec, copies=event.policy)
    return None


def is_retirement(event: Event) -> bool:
    """Whether an event stops or deletes a VM."""
    is_stop = isinstance(event, VmDesired) and event.desired is Desired.STOPPED and not event.restore
    return is_stop or isinstance(event, VmDeleted)


def has_planned_name(spec: VmSpec) -> bool:
    """Whether a stand-in or a replica is named after its service."""
    if stem := spec.stands_in_for:
        pattern = f"({re.escape(stem)}|{re.escape(stem[:_STEM_LENGTH])}-[0-9a-f]{{6}})-next"
        return re.fullmatch(pattern, spec.name) is not None
    if spec.scaling:
        return spec.name == f"{spec.scaling.service}-{spec.replica}" and spec.replica <= spec.scaling.replicas_max
    return True
