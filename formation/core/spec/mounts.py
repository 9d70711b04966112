"""Says where a service sees a volume that is itself mounted at a hidden path."""

from __future__ import annotations

from formation.core.model.guest_path import is_at_or_below
from formation.core.model.workload.copied import TREE_DIRECTORY, hidden_path
from formation.core.spec.records import VmSpec, VolumeSpec


def mounted_at(spec: VmSpec, name: str) -> str:
    """Return where a VM's guest has the whole of a volume."""
    if spec.guest is not None and any(each.volume == name for each in spec.guest.copied):
        return hidden_path(name)
    return next((each.path for each in spec.volumes if each.name == name), hidden_path(name))


def seen_at(spec: VmSpec, volume: VolumeSpec) -> str:
    """Return the paths at which a VM's service finds a volume's files, for display."""
    bound = spec.guest.bound or () if spec.guest and volume.path == hidden_path(volume.name) else ()
    return ", ".join(each.path for each in bound if is_at_or_below(each.source, volume.path)) or volume.path


def lacks_bound_mounts(spec: VmSpec) -> bool:
    """Whether a VM has a hidden volume that nothing shows. The client of version 0.2.0 drops these mounts from a spec."""
    paths = [each.path for each in spec.volumes] + [each.path for each in (spec.guest.shared if spec.guest else ())]
    return any(is_at_or_below(path, TREE_DIRECTORY) for path in paths) and not (spec.guest and spec.guest.bound)
