"""What an app's earlier releases have decided about its bind mounts and its VMs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from formation.compose.network_table import NetworkTable
from formation.core.app import BindMount


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The default is that of a new app."""

    bind_mounts: tuple[BindMount, ...] = ()
    """The newest is last. Their volumes exist."""
    volumes: frozenset[str] = frozenset()
    """The app's volumes that exist."""
    account_volumes: frozenset[str] = frozenset()
    """All named volumes of its account."""
    unrecorded_copies: frozenset[tuple[str, str]] = frozenset()
    """The service and guest path of each copy in a release without `bind_mounts`."""
    older_nodes: tuple[str, ...] = ()
    """The members that have only the mounts of version 0.2.0."""
    unoffered: frozenset[Path] = frozenset()
    """The directories that no node will offer. One that is empty and has no kind yet becomes data."""
    common: frozenset[Path] = frozenset()
    """The paths that other projects mount too, or that stay in place. One that has no kind yet becomes a host folder."""
    containers: frozenset[str] = frozenset()
    """The services that run in the app VM."""
    own_vms: frozenset[str] = frozenset()
    """The services that keep VMs of their own."""
    served: frozenset[str] = frozenset()
    """The services that mount volumes of the file server."""
    former_vms: frozenset[str] = frozenset()
    """The services that have been root in VMs of their own, and may rely on that."""
    unmarked_services: frozenset[str] = frozenset()
    """The services that have been deployed without the sysctl that marks a VPN."""
    is_down: bool = False
    is_on_host: bool = False
    """Its app VM should run on the host's kernel."""
    nodes_without_app_vms: tuple[str, ...] = ()
    obstacles: Mapping[str, str] = field(default_factory=dict)
    """Why a service cannot be a container, where only its image or the cluster shows that."""
    networks: NetworkTable = field(default_factory=NetworkTable)
