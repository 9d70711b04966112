"""The node's own disk: its reserve, the capacity that it offers, and the warnings when it fills."""

from __future__ import annotations

from functools import partial

from formation.node.feature import Feature
from formation.node.features.storage.space import claim_free_space
from formation.node.queries.local import LocalNode
from formation.node.queries.storage import storage_problems
from formation.supervision import Task
from formation.vmm.service.capacity import Capacity
from formation.vmm.service.conditions import Conditions


def storage_feature(local: LocalNode, capacity: Capacity, conditions: Conditions) -> Feature:
    """Declare the feature."""
    return Feature(
        name="storage",
        host_tasks=[Task("disk reserve", partial(claim_free_space, local.settings, capacity))],
        problems=[partial(storage_problems, local, conditions)],
    )
