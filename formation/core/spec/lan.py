"""Reads a container's use of the LAN from its record. Pure."""

from __future__ import annotations

from formation.core.model.workload.host.lan import LanOptions
from formation.core.spec.records import PortMap, VmRecord, VmSpec

_NONE = LanOptions()


def lan_options(spec: VmSpec) -> LanOptions:
    """Return empty options for a VM or container that does not use the LAN."""
    return (spec.guest and spec.guest.container and spec.guest.container.lan) or _NONE


def is_on_host_network(spec: VmSpec) -> bool:
    """Whether a container has `network_mode: host`."""
    return lan_options(spec).is_host_network


def shares_host_network(spec: VmSpec) -> bool:
    """Whether a container is in its host's own network namespace, which `is_on_host_network` only imitates."""
    return bool(spec.on_host and spec.on_host.shares_network and not spec.clone_of)


def detected_ports(record: VmRecord) -> tuple[PortMap, ...]:
    """Return the ports that a container would have opened on Docker's host, whether or not it publishes them."""
    options, status = lan_options(record.spec), record.status.lan
    if not (status and options.is_host_network and options.links) or record.spec.clone_of:
        return ()
    return tuple(PortMap(port, "tcp", port) for port in status.ports)
