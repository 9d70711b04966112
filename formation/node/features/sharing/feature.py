"""What this node's operator offers to accounts: limits, evictions and host folders."""

from __future__ import annotations

from formation.node.advertise import Advertiser
from formation.node.feature import Feature
from formation.node.features.sharing.api import SharingApi
from formation.node.features.sharing.folders import FolderApi
from formation.node.queries.local import LocalNode
from formation.vmm.service import VmmService


def sharing_feature(local: LocalNode, vmm: VmmService, advertiser: Advertiser) -> Feature:
    """Declare the feature."""
    return Feature(
        name="sharing",
        routes=[*SharingApi(local, vmm, vmm.reservations).routes(), *FolderApi(local, vmm.folders, advertiser).routes()],
    )
