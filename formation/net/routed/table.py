"""Decides which ports of apps a node answers on, and for whom. No I/O.

1. The fixed published ports of a service that is to run are routed, unless its release keeps them on the VM's node.
2. A port number that two services have is routed for neither, so that it never leads to the wrong one. A port that no
   hypervisor has would then answer nowhere, so it yields to the others, and to an older one of its kind.
3. Only the owner's nodes may reach a routed port over the mesh.
4. A port that is bound to an address is routed only by the node that has the address, also to a guest of its own.
5. A port that was only detected on a host network gives way to one that a file states. It needs this node's permission,
   because the node that reports it may be someone else's.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from formation.core.app import AppRecord
from formation.core.model.workload.host.access import LAN_ADDRESS
from formation.core.spec import Desired, PortMap, VmRecord
from formation.core.spec.lan import detected_ports
from formation.core.spec.visitors import relayed_ports
from formation.net.access import AllowedAccess
from formation.net.config.firewall import Grant
from formation.net.dns.index import Machine, Names

PortKey = tuple[str, int]
"""The transport and the number of a host port."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AppPort:
    """A fixed published port of a service."""

    owner: str
    app: str
    service: str
    target: str
    """The name of the service's VM, or of its replicas."""
    port: PortMap
    stays_on_node: bool = False
    is_leased: bool = True
    """False if no hypervisor listens on it, so that the service's own node forwards it too."""
    is_detected: bool = False
    address: str = ""
    """The only address on which it listens; empty: those of `node.public_address`."""

    @property
    def key(self) -> PortKey:
        """The host port."""
        return self.port.transport, self.port.host_port

    def machines(self, names: Names, *, with_idle_stand_ins: bool = False) -> list[Machine]:
        """Return the VMs that may get its traffic."""
        found = names.of_account(self.owner, self.target, with_idle_stand_ins=with_idle_stand_ins) or ()
        return [machine for machine in found if machine.app == self.app]


@dataclass(frozen=True, slots=True, kw_only=True)
class PortStatus:
    """Whether this node answers on a port of one of its owners' apps."""

    port: AppPort
    is_here: bool
    """The service runs on this node."""
    is_live: bool
    """One of the service's VMs serves."""
    problem: str
    """Why this node does not answer on it; empty if it does."""
    needs_process: bool = False
    """It is open, but would be closed while the node's process is down."""


def app_ports(
    vms: Iterable[VmRecord],
    app_of: Callable[[str, str], AppRecord | None],
    access: AllowedAccess | None = None,
    *,
    gated_ids: Collection[str] = (),
) -> list[AppPort]:
    """Return the ports of these VMs' services, the oldest first.

    Args:
      app_of: takes an owner and the name of an app.
      gated_ids: the VMs that keep their ports while an update has stopped them.
    """
    found: dict[AppPort, None] = {}
    for vm in sorted(vms, key=lambda each: each.created_ms):
        spec = vm.spec
        ports = [port for port in spec.publish if port.host_port]
        relayed, detected = relayed_ports(spec), detected_ports(vm) if access and access.allows(vm, LAN_ADDRESS) else ()
        is_stopped = spec.desired is Desired.STOPPED and vm.vm_id not in gated_ids
        if not (ports or relayed or detected) or spec.app is None or spec.stands_in_for or is_stopped:
            continue
        kept = _node_ports(app_of(vm.owner, spec.app.app), vm)
        target = spec.scaling.service if spec.scaling is not None else spec.name
        app_port = partial(AppPort, owner=vm.owner, app=spec.app.app, service=spec.app.service, target=target)
        found |= dict.fromkeys(app_port(port=port, stays_on_node=port in kept) for port in ports)
        found |= dict.fromkeys(app_port(port=port, is_leased=False, address=address) for address, port in relayed)
        found |= dict.fromkeys(app_port(port=port, is_leased=False, is_detected=True) for port in detected)
    stated = {port.key for port in found if not port.is_detected}
    return [port for port in found if not (port.is_detected and port.key in stated)]


def _node_ports(app: AppRecord | None, vm: VmRecord) -> Collection[PortMap]:
    """The VM may run an earlier release than the newest, so the newest that has its ports decides."""
    for release in reversed(app.releases if app is not None else ()):
        for service in release.services:
            if service.spec.app == vm.spec.app and service.spec.publish == vm.spec.publish:
                return service.node_ports or ()
    return ()


def routed_ports(ports: Collection[AppPort], address: str = "") -> dict[PortKey, AppPort]:
    """Return those of a node's owners' ports that it forwards on an address, unless a VM of its own has them."""
    wanted = [port for port in ports if port.address == address and not port.stays_on_node]
    counts = Counter(port.key for port in wanted if port.is_leased)
    relayed = {port.key: port for port in reversed(wanted) if not counts[port.key]}
    return relayed | {port.key: port for port in wanted if port.is_leased and counts[port.key] == 1}


def grants_of(
    ports: Iterable[AppPort], names: Names, *, own_id: str, nodes_of: Mapping[str, Collection[str]], is_routing: bool
) -> frozenset[Grant]:
    """Return what a node's mesh firewall opens: its own VMs to their owner's nodes, and the others to itself.

    Args:
      nodes_of: the nodes of each of this node's owners.
    """
    routers_of_remote_vms = (own_id,) if is_routing else ()
    return frozenset(
        Grant(node_id, machine.identity, port.port.transport, port.port.guest_port)
        for port in ports
        for machine in (() if port.stays_on_node else port.machines(names, with_idle_stand_ins=True))
        for node_id in (nodes_of[port.owner] if machine.node_id == own_id else routers_of_remote_vms)
    )
