"""The Docker sockets of containers."""

from __future__ import annotations

from formation.node.feature import Feature
from formation.node.features.docker_api.readers import Readers
from formation.supervision import Task


def docker_api_feature(readers: Readers) -> Feature:
    """Declare the feature."""
    readers.serve()
    return Feature(
        name="Docker API",
        tasks=[Task("Docker sockets", readers.run)],
        problems=[readers.problems],
    )
