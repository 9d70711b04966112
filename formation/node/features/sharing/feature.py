"""What this node's operator offers to accounts: limits, evictions, host folders and trust."""

from __future__ import annotations

from formation.node.advertise import Advertiser
from formation.node.feature import Feature
from formation.node.features.sharing.api import SharingApi
from formation.node.features.sharing.folders import FolderApi
from formation.node.features.sharing.household import HouseholdApi
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.vmm.service import VmmService


def sharing_feature(local: LocalNode, vmm: VmmService, advertiser: Advertiser, owners: OwnerSettings) -> Feature:
    """Declare the feature."""
    return Feature(
        name="sharing",
        routes=[
            *SharingApi(local, vmm, vmm.reservations).routes(),
            *FolderApi(local, vmm.folders, advertiser).routes(),
            *HouseholdApi(local, owners).routes(),
        ],
    )
