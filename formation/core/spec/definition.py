"""Converts between a VM's spec, its definition and its replicas."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from formation.core.spec.architectures import images_of, placed_as, running_architecture
from formation.core.spec.records import Definition, VmSpec


def definition_of(spec: VmSpec) -> Definition:
    """Return the part of a spec that an update replaces."""
    return Definition(**{name: getattr(spec, name) for name in Definition.__struct_fields__})


def with_definition(spec: VmSpec, definition: Definition) -> VmSpec:
    """Return a spec with this definition, and everything else unchanged."""
    after = msgspec.structs.replace(spec, **msgspec.structs.asdict(definition), placed_architecture=msgspec.UNSET)
    own = running_architecture(spec)
    return placed_as(after, own) if own in images_of(after) else after


def without_history(spec: VmSpec) -> VmSpec:
    """Return a spec without its previous definition, its trials and its last revert."""
    return msgspec.structs.replace(spec, previous=None, trial=None, next_trial_s=None, reverted=None)


def replicas_of(spec: VmSpec) -> Sequence[VmSpec]:
    """Return the specs of all of a service's VMs, given the first."""
    if spec.scaling is None:
        return (spec,)
    numbers = range(1, spec.scaling.replicas_max + 1)
    return [msgspec.structs.replace(spec, name=f"{spec.scaling.service}-{number}", replica=number) for number in numbers]
