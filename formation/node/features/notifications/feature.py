"""Messages and heartbeats to the node's owners, and the settings that their nodes share."""

from __future__ import annotations

from formation.node.feature import Feature
from formation.node.features.notifications.api import OwnerApi
from formation.node.features.notifications.notifier import Notifier
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.supervision import Task


def notifications_feature(local: LocalNode, owners: OwnerSettings, notifier: Notifier) -> Feature:
    """Declare the feature."""
    return Feature(
        name="notifications",
        tasks=[Task("owner settings", owners.run), Task("notifications", notifier.run)],
        routes=OwnerApi(local, owners, notifier).routes(),
        problems=[owners.problems, notifier.problems],
    )
