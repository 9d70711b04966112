"""The problems of filling disks and damaged copies."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress

from formation.core.files.space import describe_disk
from formation.core.units import GIB, MIB, format_size
from formation.node.owner.problem import Problem
from formation.node.queries.node import NodeQueries

# The warning comes before the node refuses copies, which it does at 5 % or 8 GiB.
LOW_SHARE, LOW_BYTES_MAX = 0.1, 10 * GIB
_HINT = "free space on that disk, for example with formation image prune, disk remove, volume remove or vm delete"


def storage_problems(reads: NodeQueries) -> Iterator[Problem]:
    """Yield the problems of this node's storage, and the full disks of the other nodes."""
    conditions, data_dir = reads.vmm.conditions, reads.settings.data_dir
    for node_id in sorted({reads.node_id, *(node.node_id for node in reads.state.view.nodes())}):
        if conditions.is_full(node_id):
            yield full_disk(reads, node_id)
    with suppress(OSError):
        usage = shutil.disk_usage(data_dir)
        if usage.free < min(usage.total * LOW_SHARE, LOW_BYTES_MAX):
            text = f"the disk is filling on {_where(reads, reads.node_id)}: {format_size(usage.free // MIB * MIB)} are free"
            yield Problem(kind="disk", subject="filling", text=text, hint=_HINT)
    if names := ", ".join(sorted(reads.vmm.copies.stores.damaged())):
        yield Problem(
            kind="copy-damage",
            text=f"within the last day, {reads.settings.name} found damaged or missing data in its backups of {names}",
            hint=(
                "it repairs them from other nodes or from the VM, and formation backup list shows any point that is lost; "
                f"check {describe_disk(data_dir)} for errors with dmesg"
            ),
            delay_s=0,
            is_event=True,
        )


def blocking_disk(reads: NodeQueries) -> Problem | None:
    """Return the full disk that keeps this node from a quorum, if that is the cause."""
    node_id = reads.blocking_node()
    return full_disk(reads, node_id) if node_id else None


def full_disk(reads: NodeQueries, node_id: str) -> Problem:
    """Describe a node's full disk."""
    effect, hint = "guests are paused when they need space, and the node takes no new VMs or copies", _HINT
    if reads.vmm.conditions.is_blocked(node_id):
        effect = "the node has used up its reserve, and cannot write, vote or replicate"
        hint = "free space on that disk outside the data directory, or enlarge the disk; the node then resumes by itself"
    text = f"the disk is full on {_where(reads, node_id)}: {effect}"
    return Problem(kind="disk", subject=node_id, text=text, hint=hint, is_shared=True)


def _where(reads: NodeQueries, node_id: str) -> str:
    if node_id != reads.node_id:
        return f"{reads.node_name(node_id)} (the file system of its data directory)"
    return f"{reads.settings.name} ({describe_disk(reads.settings.data_dir)})"
