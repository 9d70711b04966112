"""What is wished of VMs, as events: one of an image, and that one runs, stands still or is stopped."""

from __future__ import annotations

import random
import string
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from formation.core.event import VmDesired, VmRequested

_SUFFIX_LENGTH = 4


def request_of(image: Mapping[str, Any], **wanted: Any) -> VmRequested:
    """What asks for a VM; whatever is not wanted otherwise is as the image says, with each TCP port that it exposes published.

    Args:
      image: as the API shows it.
      wanted: fields of `VmRequested`.

    Raises:
      UsageError: no node would accept it.
    """
    import msgspec

    from formation.core.event import VmRequested
    from formation.core.health import HealthCheck
    from formation.core.spec import PortMap, check_vm_spec

    defaults = image.get("resources") or {}
    name = str(image.get("name") or "vm")
    fields: dict[str, Any] = {
        "name": random_name(name),
        "image": str(image["digest"]),
        "image_name": name,
        "vcpus": int(defaults.get("vcpus", 1)),
        "memory_mib": int(defaults.get("memory_mib", 256)),
        "disk_gib": int(defaults.get("disk_gib", 1)),
        "publish": tuple(PortMap(int(port), "tcp", 0) for port, kind in image.get("expose") or () if kind == "tcp"),
        "expose": tuple((int(port), str(kind)) for port, kind in image.get("expose") or ()),
        "health": msgspec.convert(image["health"], HealthCheck) if image.get("health") else None,
        "gpus": dict(defaults.get("gpus") or {}),
    }
    request = VmRequested(**fields | wanted)
    check_vm_spec(request.spec)
    return request


def desire_of(vm: Mapping[str, Any], phase: str, *, is_restart: bool = False, restore: str = "") -> VmDesired:
    """What wishes that a VM comes to a phase.

    Args:
      vm: as the API shows it now.
      phase: of `formation.core.spec.Desired`.
      is_restart: by a new process, also if it runs.
      restore: the snapshot with which the new process begins; empty: none.
    """
    from formation.core.event import VmDesired
    from formation.core.spec import Desired

    spec = vm.get("spec") or {}
    generation = int(spec.get("generation", 0)) + 1
    boot_generation = generation if is_restart or restore else int(spec.get("boot_generation", 0))
    return VmDesired(desired=Desired(phase), generation=generation, boot_generation=boot_generation, restore=restore)


def random_name(image_name: str) -> str:
    """The image's name and four random letters: unlikely to be taken, easy to type."""
    suffix = "".join(random.choices(string.ascii_lowercase, k=_SUFFIX_LENGTH))  # noqa: S311 - no secret
    return f"{image_name[: 62 - _SUFFIX_LENGTH]}-{suffix}"
