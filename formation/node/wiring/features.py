"""The list of a node's features, for production and for the simulator."""

from __future__ import annotations

from formation.node.feature import Feature
from formation.node.features.access.feature import access_feature
from formation.node.features.apps.feature import apps_feature
from formation.node.features.apps.ports import PortsApi
from formation.node.features.backups.feature import backup_targets_feature, points_feature
from formation.node.features.backups.overview import BackupOverview
from formation.node.features.backups.points.imports import PointImports
from formation.node.features.cluster.feature import membership_feature
from formation.node.features.copies import copies_feature
from formation.node.features.dashboard.feature import dashboard_feature
from formation.node.features.dashboard.overview import OverviewApi
from formation.node.features.dns.feature import dns_feature
from formation.node.features.docker_api.feature import docker_api_feature
from formation.node.features.docker_api.readers import Readers
from formation.node.features.docker_api.sites import SitesApi
from formation.node.features.guest.feature import guests_feature
from formation.node.features.home_address.feature import home_address_feature
from formation.node.features.images.feature import images_feature
from formation.node.features.ingress.api import IngressApi
from formation.node.features.ingress.feature import ingress_feature
from formation.node.features.lan import lan_feature
from formation.node.features.mesh.feature import mesh_feature
from formation.node.features.notifications.feature import notifications_feature
from formation.node.features.peers.feature import peers_feature
from formation.node.features.process.diagnostics import DiagnosticsApi
from formation.node.features.process.feature import process_feature
from formation.node.features.scaling import scaling_feature
from formation.node.features.sharing.feature import sharing_feature
from formation.node.features.sleep.feature import sleep_feature
from formation.node.features.state.feature import state_feature
from formation.node.features.storage.feature import storage_feature
from formation.node.features.upgrade.feature import upgrade_feature
from formation.node.features.vms.feature import vms_feature
from formation.node.features.volumes.feature import disks_feature
from formation.node.features.workflows.feature import workflows_feature
from formation.node.observability.doctor import examine_host
from formation.node.observability.network.evidence import PortTests
from formation.node.wiring.node import Node


def list_features(node: Node) -> list[Feature]:
    """Return the features in the order in which they start. Problems are listed in this order too, with causes first."""
    local, key, pack, vmm, network, owners = node.local, node.key, node.pack, node.vmm, node.network, node.owners
    vm_views, survey, advertiser, submitter = node.vm_views, node.survey, node.advertiser, node.submitter
    zone, mesh, net, ingress, routed = network.dns.zone, network.mesh, network.net, network.ingress, network.routed
    imports = PointImports(local, vmm.copies, pack, submitter)
    ingress_api = IngressApi(ingress)
    ports_api = PortsApi(local, net, routed, network.local_names, node.home_addresses.held)
    port_tests = PortTests(local, vm_views, zone, net, mesh, routed, survey, node.dial_backs, node.dashboard.sessions.ports)
    backups = BackupOverview(local, vmm.folders, node.targets)
    overview = OverviewApi(local, vm_views, node.status, ingress_api.get_ingress, ports_api.get_ports, backups)
    reports = DiagnosticsApi(node.diagnostics, node.status, lambda: examine_host(node.settings, vmm.capabilities))
    return [
        process_feature(local, node.faults, reports, node.forward),
        storage_feature(local, vmm.capacity, vmm.conditions),
        peers_feature(local, mesh),
        state_feature(local, vmm.conditions, node.cells, submitter, owners),
        images_feature(local, key, pack, submitter, node.relay, node.kernel_store, vmm, owners),
        dns_feature(local, network.dns, mesh, network.rotation),
        mesh_feature(local, mesh, net, network.devices, zone, vm_views, survey, advertiser, vmm.gate),
        lan_feature(network.lan, net.access, advertiser),
        vms_feature(local, vmm, node.dispatch, vm_views, zone, submitter, advertiser),
        guests_feature(local, key, node.attach, vmm.secrets),
        sleep_feature(local, vm_views, vmm.guests),
        scaling_feature(vmm.scaler),
        disks_feature(local, vmm.disks, vm_views, vmm.uses, vmm.copies.context.mirrors),
        copies_feature(local, vmm.copies, vm_views),
        points_feature(local, vmm.copies, vmm.disks, pack, imports),
        backup_targets_feature(local, node.targets, vmm.copies, vmm.disks, vmm.folders, pack, imports, advertiser),
        membership_feature(local, key, advertiser, survey, vmm.why, vmm.disks, node.trial_keeper, owners),
        sharing_feature(local, vmm, advertiser, owners),
        access_feature(local, owners, net, network.lan, routed, vmm.context.hypervisor, advertiser),
        ingress_feature(local, ingress, ingress_api, network.rotation, owners),
        home_address_feature(local, routed, node.home_addresses),
        apps_feature(local, routed, network.local_names, ports_api, ingress, zone, survey, port_tests, vmm.gate, vmm.folders),
        docker_api_feature(Readers(local, net, vmm, pack, owners), SitesApi(local, vmm.secrets)),
        workflows_feature(local, node.workflows),
        upgrade_feature(local, owners),
        notifications_feature(local, owners, node.notifier),
        dashboard_feature(local, key, owners, node.dashboard, overview, vmm.uses, ingress.certificate_for),
    ]
