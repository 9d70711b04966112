"""How the named volumes that a VM has not taken yet bind its placement. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from formation.core.model.volume import VolumeRecord
from formation.core.spec import Cordon, NodeRecord, Resources, VmSpec
from formation.core.units import GIB, MIB
from formation.vmm.dependencies import StateView, node_name


def _stored(view: StateView, owner: str, spec: VmSpec) -> Iterator[VolumeRecord]:
    """Yield the VM's named volumes whose data waits on a node."""
    volumes = (view.volume(owner, name) for name in spec.named_volumes)
    return (volume for volume in volumes if volume and volume.node_id and not (volume.taken_ms or volume.is_returning))


def volume_blocker(view: StateView, owner: str, spec: VmSpec, live_nodes: Sequence[NodeRecord]) -> str:
    """Return why the VM must wait for one of its named volumes, whatever the capacity; empty if it need not."""
    for volume in _stored(view, owner, spec):
        home = next((node for node in live_nodes if node.node_id == volume.node_id), None)
        if home is None:
            return f"{_where(view, volume)}, which is unreachable; if it is lost: formation volume recover {volume.name}"
        if volume.release is not None:
            return f"waiting for the previous VM to release volume {volume.name}"
        if home.cordon is not Cordon.OPEN:
            return f"{_where(view, volume)}, which is {home.cordon}"
    return ""


def volume_rejections(view: StateView, owner: str, spec: VmSpec, nodes: Sequence[NodeRecord]) -> dict[str, str]:
    """Return the nodes that lack the data of one of the VM's named volumes, each with the reason."""
    stored = _stored(view, owner, spec)
    return {node.node_id: _where(view, volume) for volume in stored for node in nodes if node.node_id != volume.node_id}


def _where(view: StateView, volume: VolumeRecord) -> str:
    return f"volume {volume.name} is on {node_name(view, volume.node_id)}"


def without_stored(view: StateView, owner: str, spec: VmSpec, needs: Resources) -> Resources:
    """Return `needs` less the space of the VM's waiting volumes, which already counts on their node."""
    stored = tuple(_stored(view, owner, spec))
    fixed = (volume for volume in stored if volume.name not in spec.growing_disks)
    stored_gib = sum(min(volume.size_gib, -(-volume.used_mib * MIB // GIB)) for volume in fixed)
    # `needs` lacks the data of a waiting growing volume. It has only the 1 GiB for which growing disks count together.
    if any(volume.used_mib for volume in stored if volume.name in spec.growing_disks):
        stored_gib += 1
    return msgspec.structs.replace(needs, disk_gib=max(0, needs.disk_gib - stored_gib)) if stored_gib else needs
