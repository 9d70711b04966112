"""Finds the backups that only this node holds, which `drain` and `cluster leave` wait for or warn about."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from formation.core.ids import NodeId
from formation.core.spec import Cordon
from formation.vmm.dependencies import StateView


def sole_backups(view: StateView, node_id: str, *, is_live: Callable[[NodeId], bool]) -> list[dict[str, Any]]:
    """Describe each set with points that no other reachable member holds.

    `handover` is `running` if another node is chosen for the set, `possible` if one might still be, and otherwise `none`.
    """
    others = [node for node in view.nodes() if node.node_id != node_id and view.may_write(node.node_id)]
    live = {node.node_id: node for node in others if is_live(NodeId(node.node_id))}
    open_ids = {key for key, node in live.items() if node.cordon is Cordon.OPEN}
    rows = []
    for backup_set in view.backup_sets():
        count = sum(node_id in point.holders and live.keys().isdisjoint(point.holders) for point in backup_set.points)
        if count:
            handover = "running" if live.keys() & backup_set.holders else "possible" if open_ids else "none"
            rows.append({"set_id": backup_set.set_id, "name": backup_set.name, "point_count": count, "handover": handover})
    return rows
