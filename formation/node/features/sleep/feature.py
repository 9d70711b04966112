"""Requests to put a VM to sleep or to wake it. Each VM's worker detects idleness and traffic itself."""

from __future__ import annotations

from formation.node.feature import Feature
from formation.node.features.sleep.api import SleepApi
from formation.node.queries.local import LocalNode
from formation.node.queries.vms import VmViews
from formation.vmm.service.guest_access import GuestAccess


def sleep_feature(local: LocalNode, vm_views: VmViews, guests: GuestAccess) -> Feature:
    """Declare the feature."""
    api = SleepApi(local, vm_views, guests)
    api.serve()
    return Feature(
        name="sleep",
        routes=api.routes(),
    )
