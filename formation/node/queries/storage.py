"""The problems of filling disks and damaged copies."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress

from formation.core.files.space import describe_disk
from formation.core.own_names import own_name
from formation.core.units import GIB, MIB, format_size
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode
from formation.vmm.copies.service import Copies
from formation.vmm.service.conditions import Conditions

# The warning comes before the node refuses copies, which it does at 5 % or 8 GiB.
LOW_SHARE, LOW_BYTES_MAX = 0.1, 10 * GIB
_HINT = "free space on that disk, for example with formation image prune, disk remove, volume remove or vm delete"


def storage_problems(local: LocalNode, conditions: Conditions) -> Iterator[Problem]:
    """Yield the problems of this node's storage, and the full disks of the other nodes."""
    data_dir = local.settings.data_dir
    for node_id in sorted({local.node_id, *(node.node_id for node in local.state.view.nodes())}):
        if conditions.is_full(node_id):
            yield full_disk(local, conditions, node_id)
    with suppress(OSError):
        usage = shutil.disk_usage(data_dir)
        if usage.free < min(usage.total * LOW_SHARE, LOW_BYTES_MAX):
            text = f"the disk is filling on {_where(local, local.node_id)}: {format_size(usage.free // MIB * MIB)} are free"
            # A full disk has its own problem, but is no end of this one.
            yield Problem(kind="disk", subject="filling", text=text, hint=_HINT, is_past=conditions.is_full(local.node_id))


def damage_problems(local: LocalNode, copies: Copies) -> Iterator[Problem]:
    """Yield a problem if this node has lately found damage in the copies that it holds."""
    if names := ", ".join(map(own_name, sorted(copies.stores.damaged()))):
        yield Problem(
            kind="copy-damage",
            text=f"within the last day, {local.settings.name} found damaged or missing data in its backups of {names}",
            hint=(
                "it repairs them from other nodes or from the VM, and formation backup list shows any point that is lost; "
                f"check {describe_disk(local.settings.data_dir)} for errors with dmesg"
            ),
            delay_s=0,
            is_event=True,
        )


def blocking_disk(local: LocalNode, conditions: Conditions) -> Problem | None:
    """Return the full disk that keeps this node from a quorum, if that is the cause."""
    node_id = blocking_node(local, conditions)
    return full_disk(local, conditions, node_id) if node_id else None


def full_disk(local: LocalNode, conditions: Conditions, node_id: str) -> Problem:
    """Describe a node's full disk."""
    effect, hint = "guests are paused when they need space, and the node takes no new VMs or copies", _HINT
    if conditions.is_blocked(node_id):
        effect = "the node has used up its reserve, and cannot write, vote or replicate"
        hint = "free space on that disk outside the data directory, or enlarge the disk; the node then resumes by itself"
    text = f"the disk is full on {_where(local, node_id)}: {effect}"
    return Problem(kind="disk", subject=node_id, text=text, hint=hint, is_shared=True)


def _where(local: LocalNode, node_id: str) -> str:
    if node_id != local.node_id:
        return f"{local.node_name(node_id)} (the file system of its data directory)"
    return f"{local.settings.name} ({describe_disk(local.settings.data_dir)})"


def blocking_node(local: LocalNode, conditions: Conditions) -> str:
    """Return a node whose full disk is all that keeps this node from a quorum; empty if there is none."""
    state = local.state.status()
    online = [voter.node_id for voter in state.voters if voter.is_online]
    if state.has_quorum or len(online) < state.quorum_size:
        return ""
    return local.node_id if state.is_disk_full else next(filter(conditions.is_blocked, online), "")
