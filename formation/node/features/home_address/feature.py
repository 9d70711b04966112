"""An address on the LAN that belongs to no machine, for the router's forwards and for DNS."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from formation.core.model.saved_settings import SavedSettings
from formation.net.routed.service import Owners, RoutedPorts
from formation.node.feature import Feature
from formation.node.features.home_address.api import HomeAddressApi
from formation.node.features.home_address.service import HomeAddresses
from formation.node.queries.local import LocalNode
from formation.supervision import Task


def home_address_feature(local: LocalNode, routed: RoutedPorts, addresses: HomeAddresses) -> Feature:
    """Declare the feature."""
    return Feature(
        name="home address",
        port_tasks=[Task("home address", addresses.run)],
        routes=HomeAddressApi(local, routed, addresses).routes(),
        problems=[addresses.problems],
        settings=[partial(_add_settings, routed.owners)],
    )


def _add_settings(owners: Owners, saved: SavedSettings, account: str, _app: str) -> SavedSettings:
    return replace(saved, home_address=owners.home_address(account))
