"""Messages and heartbeats to the node's owners, and the settings that their nodes share."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from formation.core.model.saved_settings import SavedDestination, SavedSettings
from formation.node.feature import Feature
from formation.node.features.notifications.api import OwnerApi
from formation.node.features.notifications.notifier import Notifier
from formation.node.owner.logins import forget_logins_of_removed_apps, stored_logins
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.supervision import Task


def notifications_feature(local: LocalNode, owners: OwnerSettings, notifier: Notifier) -> Feature:
    """Declare the feature."""
    return Feature(
        name="notifications",
        tasks=[
            Task("owner settings", owners.run),
            Task("logins of removed apps", partial(forget_logins_of_removed_apps, owners, local.state)),
            Task("notifications", notifier.run),
        ],
        routes=OwnerApi(local, owners, notifier).routes(),
        problems=[owners.problems, notifier.problems],
        settings=[partial(_add_settings, owners, notifier)],
    )


def _add_settings(owners: OwnerSettings, notifier: Notifier, saved: SavedSettings, account: str, app: str) -> SavedSettings:
    destinations = tuple(
        SavedDestination(name=name, url=each.url, is_heartbeat=each.is_heartbeat)
        for name, each in notifier.destinations(account).items()
    )
    return replace(saved, destinations=destinations, logins=stored_logins(owners, account, app))
