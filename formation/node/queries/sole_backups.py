"""Finds the backups that only this node holds, which `drain` and `cluster leave` wait for or warn about.

It also describes those that the cluster has forgotten.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from formation.api.node import SoleBackup, Trouble
from formation.core.ids import NodeId
from formation.core.spec import Cordon
from formation.core.units import format_size
from formation.vmm.dependencies import StateView

LISTED_COUNT_MAX = 5


def sole_backups(view: StateView, node_id: str, *, is_live: Callable[[NodeId], bool]) -> list[SoleBackup]:
    """Describe each set with points that no other reachable member holds.

    `handover` is `running` if another node is chosen for the set, `possible` if one might still be, and otherwise `none`.
    """
    others = [node for node in view.nodes() if node.node_id != node_id and view.may_write(node.node_id)]
    live = {node.node_id: node for node in others if is_live(NodeId(node.node_id))}
    open_ids = {key for key, node in live.items() if node.cordon is Cordon.OPEN}
    rows: list[SoleBackup] = []
    for backup_set in view.backup_sets():
        count = sum(node_id in point.holders and live.keys().isdisjoint(point.holders) for point in backup_set.points)
        if count:
            handover = "running" if live.keys() & backup_set.holders else "possible" if open_ids else "none"
            rows.append({"set_id": backup_set.set_id, "name": backup_set.name, "point_count": count, "handover": handover})
    return rows


def unknown_sets_warning(sizes_bytes: Mapping[str, int], folder: Path) -> Trouble:
    """Describe the stores, given by set id, whose sets the replicated state lacks."""
    listed = sorted(sizes_bytes, key=lambda set_id: -sizes_bytes[set_id])[:LISTED_COUNT_MAX]
    more = f" and {len(sizes_bytes) - len(listed)} more" if len(sizes_bytes) > len(listed) else ""
    names = ", ".join(f"{set_id} ({format_size(sizes_bytes[set_id])})" for set_id in listed)
    return {
        "text": f"this node keeps backups that the cluster has no record of: {names}{more}",
        "hint": f"if you will not return to a state that has them, remove their directories from {folder}",
    }
