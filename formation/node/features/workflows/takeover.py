"""Decides when a node claims a workflow. Pure.

Consensus accepts only the key of the newest claim, so a wrong decision here costs time, but never lets two runners act.
"""

from __future__ import annotations

from collections.abc import Callable

from formation.core.model.workload.workflow import Workflow

# Outlasts the restart of a node, and several renewals of a client.
ABSENT_PATIENCE_S = 30.0
# A node that is connected may only be slow.
PRESENT_PATIENCE_S = 150.0
# The interval at which a node renews its turns.
RENEWAL_S = 45.0


def patience_s(workflow: Workflow, node_id: str, is_live: Callable[[str], bool]) -> float:
    """Return how long a due workflow, which this node is not running, must be unchanged before this node claims it."""
    responsible = responsible_node(workflow)
    if responsible == node_id or not (responsible or workflow.key):
        return 0.0
    return PRESENT_PATIENCE_S if responsible and is_live(responsible) else ABSENT_PATIENCE_S


def responsible_node(workflow: Workflow) -> str:
    """Return the node that runs a workflow or is the first to claim it; empty if that is the client, or any node."""
    return workflow.runner if workflow.key else next(iter(workflow.nodes), "")
