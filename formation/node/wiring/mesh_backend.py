"""Selects the mesh backend for this host: privileged, rootless or none."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import structlog

from formation.core.errors import HostError
from formation.core.ids import NetworkId, NodeId
from formation.net.config.fabric import Fabric
from formation.net.host.cleanup import interface_of
from formation.net.host.fabric import HostFabric
from formation.net.host.kernel_relay import KernelRelay
from formation.net.host.rootless import HELPER_SOCKET_FILE, RootlessFabric, RootlessPort
from formation.net.nat.udp import SharedPort, TunnelPort
from formation.node.settings import NodeSettings
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import Capabilities
from formation.vmm.hypervisor.process.jail import Kind, find_jail

log = structlog.get_logger(__name__)

MakeFabric = Callable[[bytes, int], Fabric]
"""(WireGuard private key, UDP port) -> the host's fabric. Raises `HostError` if the host cannot join the mesh."""


def choose_fabric(settings: NodeSettings, can: Capabilities, *, network_id: NetworkId, node_id: NodeId) -> MakeFabric | None:
    """Return the factory for this host's fabric, or None if the mesh is disabled or the node has neither VMs nor an ingress."""
    if not settings.mesh or not (can.name or settings.ingress.is_on):
        return None

    def make(secret: bytes, port: int) -> Fabric:
        if can.name and Feature.JOIN_MESH not in can.features:
            raise HostError("this node's hypervisor cannot attach VMs to the mesh", hint="set node.hypervisor to qemu")
        if (jail := find_jail()).kind is Kind.NONE:
            hint = f"{jail.fix}; published ports work without the mesh"
            raise HostError(f"cannot create namespaces on this host: {jail.why}", hint=hint)
        if os.geteuid():
            log.info("mesh.rootless", lost="tunnels over IPv6, and some throughput")
            return RootlessFabric(
                interface_of(node_id),
                namespace=_helper_socket(settings),
                network_id=network_id,
                node_id=node_id,
                secret=secret,
                port=port,
                vm_mbit=settings.vm_mbit,
            )
        return HostFabric(
            interface_of(node_id),
            network_id=network_id,
            node_id=node_id,
            secret=secret,
            port=port,
            vm_mbit=settings.vm_mbit,
        )

    return make


def share_port(settings: NodeSettings, port: int) -> SharedPort:
    """Return access to the WireGuard UDP port for path probes."""
    return RootlessPort(_helper_socket(settings)) if os.geteuid() else TunnelPort(port)


def choose_shortcut(settings: NodeSettings, node_id: NodeId) -> KernelRelay | None:
    """Return the in-kernel relay, which is faster than relaying in this process. Requires root; otherwise None."""
    return None if os.geteuid() else KernelRelay(interface_of(node_id), rate_mbit=settings.mesh_relay_mbit)


def _helper_socket(settings: NodeSettings) -> Path:
    return settings.data_dir / "net" / HELPER_SOCKET_FILE
