"""Which architectures a VM has images for, and which one a node offers. Part of the replicated rules.

Architectures are names here, as in `Architecture.name`. A record that names none is amd64.

1. The owner signs a VM's architectures with its spec. Placement never reads an image's record, which any member can write.
2. A VM with data has one architecture, for good. Its root holds programs, and a database's files need not be portable.
3. Any other VM may have one image for each architecture, and starts with a new root disk when it changes between them.
4. Only a new placement changes the architecture that a VM runs. An update or a node's new offer does not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from formation.core.errors import UsageError
from formation.core.ids import check_digest
from formation.core.linux.architecture import AMD64, ARCHITECTURES, ARM64
from formation.core.own_names import own_name
from formation.core.spec.kept_data import keeps_data
from formation.core.spec.records import Definition, VmSpec

ARCHITECTURE_LABEL = "vm-arch"
"""The node label that names the architecture of the VMs that the node offers to run."""
MACHINE_LABEL = "arch"
"""The node label that names the host's machine, unless the operator has replaced it."""
_NAMES = tuple(each.name for each in ARCHITECTURES)

_Defined = TypeVar("_Defined", VmSpec, Definition)


class _HasArchitecture(Protocol):
    @property
    def architecture(self) -> str | UnsetType: ...


def offered_architecture(labels: Mapping[str, str]) -> str:
    """Return the architecture of the new VMs that a node with these labels runs; empty if it is to get none."""
    # Version 0.2.0 has no such label. On an ARM host, it could only emulate amd64, and without a sandbox.
    return labels.get(ARCHITECTURE_LABEL, "" if labels.get(MACHINE_LABEL) == ARM64.machine else AMD64.name)


def with_offer(labels: Mapping[str, str], architecture: str) -> dict[str, str]:
    """Return a node's labels such that they offer this architecture. Those of an amd64 host stay as they are."""
    others = {key: value for key, value in labels.items() if key != ARCHITECTURE_LABEL}
    return others if offered_architecture(others) == architecture else others | {ARCHITECTURE_LABEL: architecture}


def architecture_of(record: _HasArchitecture) -> str:
    """Return the architecture of an image or a volume, or of the `image` of a spec, a definition or a request."""
    return record.architecture or AMD64.name


def architecture_field(architecture: str) -> str | UnsetType:
    """Return the value of a field `architecture`. It is absent for amd64, so that version 0.2.0 can decode the record."""
    return UNSET if architecture == AMD64.name else architecture


def images_of(spec: VmSpec | Definition) -> dict[str, str]:
    """Return the digest of each of a VM's images by its architecture, beginning with `image`."""
    return {architecture_of(spec): spec.image, **(spec.other_images or {})}


def image_fields(images: Mapping[str, str]) -> dict[str, Any]:
    """Return the fields of a spec, a definition or a request that has these digests, by architecture."""
    (architecture, image), *others = sorted(images.items())
    return {"image": image, "architecture": architecture_field(architecture), "other_images": dict(others) or UNSET}


def spec_on(spec: _Defined, architecture: str) -> _Defined:
    """Return the spec with only its image for this architecture, or else with only `image`."""
    if not spec.other_images:
        return spec
    images = images_of(spec)
    chosen = architecture if architecture in images else architecture_of(spec)
    fields = image_fields({chosen: images[chosen]}) | {"placed_architecture": UNSET}
    return msgspec.structs.replace(spec, **{name: value for name, value in fields.items() if name in spec.__struct_fields__})


def running_architecture(spec: VmSpec) -> str:
    """Return the architecture of a VM's guest and disks."""
    return spec.placed_architecture or architecture_of(spec)


def running_image(spec: VmSpec) -> str:
    """Return the digest of the image that a VM runs on its node."""
    return images_of(spec).get(running_architecture(spec), spec.image)


def placed_as(spec: VmSpec, architecture: str) -> VmSpec:
    """Return the spec of a VM that runs its image for this architecture."""
    assert architecture in images_of(spec)
    return msgspec.structs.replace(spec, placed_architecture=UNSET if architecture == architecture_of(spec) else architecture)


def settled(spec: VmSpec) -> VmSpec:
    """Return a changed spec without the other architectures, if the VM now has data. Its guest need not restart."""
    if not keeps_data(spec):
        return spec
    own = running_architecture(spec)
    return msgspec.structs.replace(spec_on(spec, own), previous=spec.previous and spec_on(spec.previous, own))


def architectures_of(spec: VmSpec) -> tuple[str, ...]:
    """Return the architectures of the nodes that may get a VM. During a trial, its previous definition must run there too."""
    names = images_of(spec).keys()
    return tuple(sorted(names & images_of(spec.previous).keys() if spec.trial and spec.previous else names))


def why_cannot_run(architectures: Sequence[str], labels: Mapping[str, str]) -> str:
    """Return why a node runs none of these architectures, as a phrase that follows its name; empty if it runs one."""
    if (offered := offered_architecture(labels)) in architectures:
        return ""
    return f"runs {offered} VMs, not {' or '.join(architectures)}" if offered else "is an ARM host that needs version 0.3.0"


def suits(spec: VmSpec, labels: Mapping[str, str]) -> bool:
    """Whether a node with these labels has those that a VM requires, and can run one of its images."""
    return spec.require.items() <= labels.items() and offered_architecture(labels) in architectures_of(spec)


def check_architectures(spec: VmSpec) -> None:
    """Raise `UsageError` unless the spec has one image, or no data and one image for each of several architectures."""
    others = spec.other_images or {}
    for name in (architecture_of(spec) if spec.architecture is UNSET else spec.architecture, *others):
        if name not in _NAMES:
            raise UsageError(f"architecture: {name[:40]!r} is not supported", hint=f"use {' or '.join(_NAMES)}")
    if len({spec.image, *map(check_digest, others.values())}) <= len(others) or architecture_of(spec) in others:
        raise UsageError("other_images: an image or an architecture is repeated", hint="give one image for each architecture")
    if others and keeps_data(spec):
        raise UsageError(
            f"{own_name(spec.name)} has data, so it cannot have images for both {' and '.join(sorted(images_of(spec)))}",
            hint="choose one architecture, with --platform or with platform in the Compose file",
        )
