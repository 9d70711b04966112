"""Reads the host's descriptions of GPUs and other devices. Source: the Container Device Interface, SPEC.md.

Their hooks are not run, because they would be root in a root that the app controls. Those of NVIDIA only create links and list
library directories, so mounts and a variable take their place.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

import msgspec
import structlog
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from formation.core.errors import UnavailableError
from formation.core.model.workload.host.on_host import HostDevice

log = structlog.get_logger(__name__)

DIRECTORIES = (Path("/etc/cdi"), Path("/var/run/cdi"))
"""A later one overrides an earlier one."""
# NVIDIA's has about 20 KiB.
FILE_SIZE_MAX_BYTES = 4 * 1024 * 1024


class _Node(msgspec.Struct, rename="camel"):
    path: str
    host_path: str = ""
    permissions: str = ""


class _Mount(msgspec.Struct, rename="camel"):
    host_path: str
    container_path: str


class _Hook(msgspec.Struct):
    args: list[str] = []


class _Edits(msgspec.Struct, rename="camel"):
    env: list[str] | None = None
    device_nodes: list[_Node] | None = None
    mounts: list[_Mount] | None = None
    hooks: list[_Hook] | None = None
    additional_gids: list[int] | None = None


class _Device(msgspec.Struct, rename="camel"):
    name: str
    container_edits: _Edits = msgspec.field(default_factory=_Edits)


class _Spec(msgspec.Struct, rename="camel"):
    kind: str
    devices: list[_Device]
    container_edits: _Edits = msgspec.field(default_factory=_Edits)


@dataclass(slots=True)
class Edits:
    """What a device adds to a container. The fields are as in `HostView`."""

    devices: list[HostDevice] = field(default_factory=list)
    mounts: dict[str, Path] = field(default_factory=dict)
    env: dict[str, str] = field(default_factory=dict)
    groups: list[str] = field(default_factory=list)
    library_directories: list[str] = field(default_factory=list)


def find_edits(name: str) -> Edits:
    """Return those of a device such as `nvidia.com/gpu=all`. Blocks, and raises as `find_view` does."""
    kind, _, own_name = name.partition("=")
    found = [(spec, each) for spec in _read_specs() if spec.kind == kind for each in spec.devices if each.name == own_name]
    fix = "; run on its node: nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml" if kind == "nvidia.com/gpu" else ""
    if not found:
        raise UnavailableError(f"the device {name}, which no file in {DIRECTORIES[0]} describes{fix}")
    edits, (spec, device) = Edits(), found[-1]
    for part in (spec.container_edits, device.container_edits):
        _add(edits, part)
    if missing := next((source for source in edits.mounts.values() if not source.exists()), None):
        raise UnavailableError(f"the device {name}, whose description names the missing file {missing}{fix}")
    return edits


def _read_specs() -> Iterator[_Spec]:
    for path in (path for directory in DIRECTORIES for path in sorted(directory.glob("*"))):
        try:
            if path.suffix in (".json", ".yaml") and path.stat().st_size <= FILE_SIZE_MAX_BYTES:
                # JSON is YAML too. A device's name may be written as a number.
                yield msgspec.convert(YAML(typ="base").load(path), _Spec, strict=False)
        except (OSError, YAMLError, msgspec.MsgspecError) as exc:
            log.warning("vm.cdi_file_not_read", path=str(path), error=str(exc))


def _add(edits: Edits, part: _Edits) -> None:
    for node in part.device_nodes or ():
        edits.devices.append(HostDevice(source=node.host_path or node.path, path=node.path, access=node.permissions or "rwm"))
    edits.env |= {name: value for name, _, value in (each.partition("=") for each in part.env or ())}
    edits.groups += map(str, part.additional_gids or ())
    edits.mounts |= {each.container_path: Path(each.host_path) for each in part.mounts or ()}
    for hook in part.hooks or ():
        if "update-ldcache" in hook.args:
            edits.library_directories += _values(hook.args, "--folder")
    for directory in edits.library_directories:
        edits.mounts |= dict(_library_links(edits, directory))
    for hook in (each for each in part.hooks or () if "create-symlinks" in each.args):
        for target, _, link in (each.partition("::") for each in _values(hook.args, "--link")):
            if source := edits.mounts.get(posixpath.normpath(posixpath.join(posixpath.dirname(link), target))):
                edits.mounts[link] = source


def _values(arguments: Sequence[str], option: str) -> list[str]:
    return [value for name, value in pairwise(arguments) if name == option]


def _library_links(edits: Edits, directory: str) -> list[tuple[str, Path]]:
    """Return the links that ldconfig(8) would create, as the host has them."""
    libraries = {Path(os.path.realpath(each)) for path, each in edits.mounts.items() if posixpath.dirname(path) == directory}
    links = (each for parent in {each.parent for each in libraries} for each in parent.glob("*.so*") if each.is_symlink())
    return [(f"{directory}/{link.name}", real) for link in links if (real := Path(os.path.realpath(link))) in libraries]
