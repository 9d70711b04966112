"""Builds the events that create a VM, update it, and change its desired state."""

from __future__ import annotations

import random
import string
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from formation.api.node import ShownNode
from formation.api.records import VmRecordJson
from formation.core.errors import ConflictError
from formation.core.model.trial_period import advertised_by, awaited_period, describe_older, period_error, trial_period_of
from formation.releases import release_of

if TYPE_CHECKING:
    from formation.core.event import VmDesired, VmRequested, VmUpdated
    from formation.core.model.process import ProcessSpec
    from formation.core.spec import VmSpec

_SUFFIX_LENGTH = 4


def request_event(**fields: Any) -> VmRequested:
    """Build the oldest event type that can carry a request for a VM, given the fields of `VmSubmitted`.

    `vm.submitted` needs version 0.2.0 on every member, and programs written for 0.1.0 watch for `vm.requested`.
    """
    from formation.core.event import VmRequested, VmSubmitted
    from formation.core.model.guest_path import is_plain_guest_path
    from formation.core.model.process import ProcessSpec
    from formation.core.spec import repeats_guest_port

    # A field that `vm.requested` lacks overrides nothing if it is empty.
    newer = VmSubmitted.__struct_fields__[len(VmRequested.__struct_fields__) :]
    fields = {name: value for name, value in fields.items() if name not in newer or (value and value != ProcessSpec())}
    if (
        not fields.keys() & newer
        and not _has_newline(fields.get("env"))
        and not repeats_guest_port(fields.get("publish", ()))
        and all(is_plain_guest_path(volume.path) for volume in fields.get("volumes", ()))
    ):
        return VmRequested(**fields)
    fields |= {name: tuple(fields.get(name, ())) for name in ("only_on", "named_volumes")}
    return VmSubmitted(**fields)


def update_event(*, process: ProcessSpec | None = None, **fields: Any) -> VmUpdated:
    """The oldest event that can carry an update, for the same reasons as in `request_event`.

    Args:
      process: replaces all of the VM's overrides; None keeps them.
      fields: the fields of `VmUpdated`.
    """
    from formation.core.event import VmReconfigured, VmUpdated

    if process is None and not _has_newline(fields.get("env")):
        return VmUpdated(**fields)
    return VmReconfigured(**fields, process=process)


def _has_newline(env: Mapping[str, str] | None) -> bool:
    return any("\n" in value for value in (env or {}).values())


def request_like(spec: VmSpec, **changes: Any) -> VmRequested:
    """A request for another VM with the settings of an existing one, as for a replica or a clone.

    Its volumes are its own. Unless `changes` says so, it is not part of the other's app, and not deleted after a run.
    """
    from msgspec.structs import replace

    from formation.core.event import VmSubmitted
    from formation.core.spec.architectures import image_fields, running_architecture, running_image
    from formation.core.spec.kept_data import keeps_data

    fields = {name: getattr(spec, name) for name in VmSubmitted.__struct_fields__}
    fields |= {"app": None, "depends_on": (), "stands_in_for": "", "job": spec.job and replace(spec.job, remove_after_s=0)}
    fields |= {"generation": 0, "from_point": None, "named_volumes": ()}
    request = request_event(**fields | changes)
    if spec.other_images and keeps_data(request.spec):
        return request_event(**fields | image_fields({running_architecture(spec): running_image(spec)}) | changes)
    return request


def request_of(image: Mapping[str, Any], **wanted: Any) -> VmRequested:
    """Build the request for a new VM. Unspecified fields come from the image, and its exposed TCP ports are published.

    Args:
      image: the image's API record. Its `other_images`, if any, are given only to a VM without data.
      wanted: fields of `VmSubmitted`.

    Raises:
      UsageError: the resulting specification is invalid.
    """
    import msgspec

    from formation.core.health import HealthCheck
    from formation.core.spec import PortMap, check_vm_spec

    defaults = image.get("resources") or {}
    name = str(image.get("name") or "vm")
    fields: dict[str, Any] = {
        "name": random_name(name),
        **image_fields_of(image, keeps_data=True),
        "image_name": name,
        "vcpus": int(defaults.get("vcpus", 1)),
        "memory_mib": int(defaults.get("memory_mib", 256)),
        "disk_gib": int(defaults.get("disk_gib", 1)),
        "publish": tuple(PortMap(int(port), "tcp", 0) for port, kind in image.get("expose") or () if kind == "tcp"),
        "expose": tuple((int(port), str(kind)) for port, kind in image.get("expose") or ()),
        "health": msgspec.convert(image["health"], HealthCheck) if image.get("health") else None,
        "gpus": dict(defaults.get("gpus") or {}),
    }
    if wanted.get("job") is not None:
        # These describe the image's server, which a job rarely is.
        fields |= {"publish": (), "health": None}
    if wanted.get("volumes") or wanted.get("shares"):
        # A failover would start the VM without that data, so the owner must enable it explicitly.
        fields["failover_s"] = 0
    request = request_event(**fields | wanted)
    check_vm_spec(request.spec)
    return with_other_images(request, image)


def with_other_images(request: VmRequested, image: Mapping[str, Any], **later: Any) -> VmRequested:
    """Give a request its image's `other_images` if the VM has no data. `later` has the fields that it is yet to get."""
    from msgspec.structs import replace

    from formation.core.spec.kept_data import keeps_data

    if not image.get("other_images") or keeps_data(replace(request.spec, **later)):
        return request
    return replace(request, **image_fields_of(image, keeps_data=False))


def image_fields_of(image: Mapping[str, Any], *, keeps_data: bool) -> dict[str, Any]:
    """Return the fields with which a VM refers to an image, given as the API's record with any `other_images`."""
    from formation.core.spec.architectures import image_fields

    others = {} if keeps_data else image.get("other_images") or {}
    return image_fields({**others, image.get("architecture", "amd64"): str(image["digest"])})


def desire_of(vm: VmRecordJson, phase: str, *, is_restart: bool = False, restore: str = "") -> VmDesired:
    """Build the event that sets a VM's desired phase. `is_restart` boots it again, and `restore` does so from a snapshot."""
    from formation.core.errors import ConflictError
    from formation.core.event import VmDesired
    from formation.core.model.workload.member import names_one_off
    from formation.core.spec import Desired

    is_one_off = names_one_off(name=vm["spec"]["name"], stands_in_for=vm["spec"].get("stands_in_for", ""))
    if is_one_off and phase != Desired.STOPPED:
        # It would run its service's own command, beside that service and on the same data.
        raise ConflictError(f"{vm['spec']['name']} is a one-off, which can only be stopped", hint="use formation compose run")
    generation = vm["spec"]["generation"] + 1
    boot_generation = generation if is_restart or restore else vm["spec"]["boot_generation"]
    return VmDesired(desired=Desired(phase), generation=generation, boot_generation=boot_generation, restore=restore)


def random_name(image_name: str) -> str:
    """The image's name and four random letters: unlikely to be taken, easy to type."""
    suffix = "".join(random.choices(string.ascii_lowercase, k=_SUFFIX_LENGTH))  # noqa: S311 - no secret
    return f"{image_name[: 62 - _SUFFIX_LENGTH]}-{suffix}"


def nodes_older_than(level: str, nodes: Iterable[ShownNode]) -> list[str]:
    """Name the members that keep the cluster below a feature level, for a message. Those in a trial period come last."""
    older = sorted(_below(level, nodes), key=lambda node: (bool(trial_period_of(advertised_by(node))), node["name"]))
    return [describe_older(node["name"], advertised_by(node)) for node in older]


def require_level(what: str, level: str, nodes: Iterable[ShownNode]) -> None:
    """Raise the error of `level_error` unless the cluster has a feature level."""
    if older := _below(level, nodes):
        raise level_error(what, level, older)


def level_error(what: str, level: str, nodes: Iterable[ShownNode]) -> ConflictError:
    """Say why `what`, a singular noun, lacks its feature level: only for a trial period, or because nodes are older."""
    older = _below(level, nodes)
    if period := awaited_period(level, map(advertised_by, older)):
        return period_error(what, period)
    names = f"; older: {', '.join(nodes_older_than(level, older))}" if older else ""
    return ConflictError(
        f"{what} needs version {level} on all nodes{names}",
        hint="upgrade the older nodes; formation node list shows the versions",
    )


def _below(level: str, nodes: Iterable[ShownNode]) -> list[ShownNode]:
    needed = release_of(level)
    return [node for node in nodes if max(release_of(advertised_by(node)), release_of(node.get("feature_level", ""))) < needed]
