"""Which of a VM's disks matter. Part of the replicated rules."""

from __future__ import annotations

from formation.core.model.copies import is_automatic
from formation.core.spec.records import VmSpec


def is_disposable(spec: VmSpec) -> bool:
    """Whether the VM's disks may be discarded without a request: it is a replica or a job without volumes or snapshots."""
    return (spec.scaling is not None or spec.job is not None) and not spec.volumes and not spec.snapshots


def has_disposable_root(spec: VmSpec) -> bool:
    """Whether the VM can do without its root disk, which an update or its next run would discard too."""
    return spec.app is not None or spec.job is not None or is_disposable(spec)


def keeps_data(spec: VmSpec) -> bool:
    """Whether a VM has disks that matter, and therefore stays on its architecture."""
    has_history = spec.snapshots or spec.source or spec.from_point or is_automatic(spec.copies)
    return bool(spec.volumes or has_history) or not has_disposable_root(spec)
