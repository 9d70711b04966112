"""What apps may use of this host and its LAN."""

from __future__ import annotations

from functools import partial

from formation.net.lan.service import LanService
from formation.net.routed.service import RoutedPorts
from formation.net.service import NetService
from formation.node.advertise import Advertiser
from formation.node.feature import Feature
from formation.node.features.access.api import AccessApi, Host
from formation.node.features.access.egress import EgressKeeper
from formation.node.features.access.publisher import AccessPublisher
from formation.node.features.access.store import AccessStore
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.node.settings import private_paths
from formation.supervision import Task
from formation.vmm.hypervisor.interface import Hypervisor


def access_feature(
    local: LocalNode,
    owners: OwnerSettings,
    net: NetService,
    lan: LanService,
    routed: RoutedPorts,
    hypervisor: Hypervisor,
    advertiser: Advertiser,
) -> Feature:
    """Declare the feature."""
    store, keeper = AccessStore(local, owners, net.access), EgressKeeper(local, net, routed, hypervisor)
    advertise = partial(advertiser.publish_change, what="an app's access has changed")
    publisher = AccessPublisher(local, owners, net.access, advertise)
    host = Host(why_not=hypervisor.why_not_on_host, private_paths=private_paths(local.settings))
    return Feature(
        name="access",
        tasks=[
            Task("egress rules", keeper.run),
            Task("access of removed apps", store.follow_removals),
            Task("access labels", publisher.run),
        ],
        routes=AccessApi(local, owners, net.access, lan, host, store, keeper, publisher.publish).routes(),
        problems=[store.problems],
        settings=[store.add_settings],
    )
