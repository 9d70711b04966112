"""How the named volumes that a VM has not taken yet bind its placement. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from formation.core.model.volume import VolumeRecord
from formation.core.spec import NodeRecord, Resources, VmSpec
from formation.core.units import GIB, MIB
from formation.vmm.dependencies import StateView


def _stored(view: StateView, owner: str, spec: VmSpec) -> Iterator[VolumeRecord]:
    """Yield the VM's named volumes whose data waits on a node."""
    volumes = (view.volume(owner, name) for name in spec.named_volumes)
    return (volume for volume in volumes if volume is not None and volume.node_id and not volume.taken_ms)


def volume_rejections(view: StateView, owner: str, spec: VmSpec, nodes: Sequence[NodeRecord]) -> dict[str, str]:
    """Return why the VM's named volumes keep it from each of these nodes, by node id."""
    rejections = {}
    for volume in _stored(view, owner, spec):
        home = view.node(volume.node_id)
        why = f"volume {volume.name} is on {volume.node_id if home is None else home.name}"
        if all(node.node_id != volume.node_id for node in nodes):
            why += f"; if that node is lost: formation volume recover {volume.name}"
        rejections |= {node.node_id: why for node in nodes if node.node_id != volume.node_id}
        if volume.release is not None:
            rejections[volume.node_id] = f"the previous VM has not released volume {volume.name} yet"
    return rejections


def without_stored(view: StateView, owner: str, spec: VmSpec, needs: Resources) -> Resources:
    """Return `needs` less the space of the VM's waiting volumes, which already counts on their node."""
    stored_gib = sum(min(volume.size_gib, -(-volume.used_mib * MIB // GIB)) for volume in _stored(view, owner, spec))
    return msgspec.structs.replace(needs, disk_gib=max(0, needs.disk_gib - stored_gib)) if stored_gib else needs
