"""Measures the load of local replicas, from which every node derives how many should run."""

from __future__ import annotations

from formation.node.feature import Feature
from formation.supervision import Task
from formation.vmm.allocator.autoscaler import Scaler


def scaling_feature(scaler: Scaler) -> Feature:
    """Declare the feature."""
    return Feature(
        name="scaling",
        tasks=[Task("scaling", scaler.run)],
    )
