"""The Docker sockets of containers."""

from __future__ import annotations

from formation.node.feature import Feature
from formation.node.features.docker_api.readers import Readers
from formation.node.features.docker_api.sites import SitesApi
from formation.supervision import Task


def docker_api_feature(readers: Readers, sites: SitesApi) -> Feature:
    """Declare the feature."""
    readers.serve()
    return Feature(
        name="Docker API",
        tasks=[Task("Docker sockets", readers.run)],
        routes=sites.routes(),
        problems=[readers.problems],
    )
