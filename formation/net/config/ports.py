"""Assigns host ports to a VM's published ports. No I/O: a callback checks whether a port is free."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain

from formation.core.app import AppRecord
from formation.core.errors import HostError
from formation.core.model.workload.host.relayed_ports import OF_MESH, PORT_FIXES
from formation.core.spec import PortMap, VmRecord

# Below Linux's ephemeral range (32768-60999), to avoid the host's outgoing connections, and above common service ports.
DYNAMIC_PORT_FIRST = 20_000
DYNAMIC_PORT_COUNT = 12_000
DNS_PORT = 53

TakenPorts = frozenset[tuple[str, int]]
"""(transport, port) pairs that other leases of this node hold."""

IsFree = Callable[[str, int], bool]
"""(transport, port) -> whether the port can be bound right now."""


def may_open(vm: VmRecord, owners: Collection[str], app_of: Callable[[str, str], AppRecord | None]) -> bool:
    """Return whether a VM's ports may listen beyond the loopback address of a node whose operator has named no address.

    The VM must belong to one of the node's owners, and publish a port explicitly. A port without a number is implicit if the
    image exposes it, or in an app, if it exists for the ingress or for a stand-in.
    """
    spec = vm.spec
    if vm.owner not in owners or spec.stands_in_for:
        return False
    if spec.app is None:
        implicit = set(spec.expose)
    else:
        app = app_of(vm.owner, spec.app.app)
        services = (each for release in (app.releases if app else ()) for each in release.services if each.spec.app == spec.app)
        implicit = {(route.port or route.tls_port, "tcp") for service in services for route in service.routes}
    return any(port.host_port or (port.guest_port, port.transport) not in implicit for port in spec.publish)


def plan_ports(
    publish: Iterable[PortMap],
    *,
    previous: tuple[PortMap, ...],
    taken: TakenPorts,
    is_free: IsFree,
    start_index: int,
    is_of_ingress: Callable[[int], bool] = lambda _: False,
    mesh_port: int = 0,
) -> tuple[PortMap, ...]:
    """Choose a host port for every published port.

    A fixed host port must be free. Host port 0 reuses the VM's previous port if it is still free, so that the address survives
    a restart, and otherwise takes the next free port from `start_index`, wrapping around.

    Args:
      previous: the ports of the VM's last lease, if any.
      start_index: the offset in the dynamic range, 0 to `DYNAMIC_PORT_COUNT` - 1.
      is_of_ingress: returns whether the node's ingress uses a TCP port, for the error.
      mesh_port: the UDP port of the node's tunnels, for the error.

    Raises:
      HostError: a fixed port is in use, or the dynamic range is exhausted.
    """
    chosen: dict[int, PortMap] = {}
    used = set(taken)
    # Assign fixed ports first, so that a dynamic choice cannot take a port that the same spec names.
    for index, request in sorted(enumerate(publish), key=lambda pair: pair[1].host_port == 0):
        port = request.host_port or _dynamic_port(request, previous, used=used, is_free=is_free, start_index=start_index)
        if request.host_port and ((request.transport, port) in used or not is_free(request.transport, port)):
            if request.transport == "tcp" and (request.transport, port) not in used and is_of_ingress(port):
                raise HostError(
                    f"port {port}/tcp is used by the node's ingress",
                    hint="publish another port, or use the ingress with x-formation.hostname or formation net publish",
                )
            if (request.transport, port) == ("udp", mesh_port):
                raise HostError(f"port {port}/udp is already in use on the node, by its mesh", hint=PORT_FIXES[OF_MESH])
            if port == DNS_PORT and (request.transport, port) not in used:
                # Clients of DNS cannot choose another port.
                raise HostError(
                    f"port {port}/{request.transport} is already in use on the node, usually by systemd-resolved",
                    hint="bind it or node.public_address to the node's LAN address, or set DNSStubListener=no in resolved.conf",
                )
            raise HostError(
                f"port {port}/{request.transport} is already in use on the node",
                hint=f"publish another port, or 0:{request.guest_port} for any free one",
            )
        used.add((request.transport, port))
        chosen[index] = PortMap(request.guest_port, request.transport, port)
    return tuple(chosen[index] for index in sorted(chosen))


def _dynamic_port(
    request: PortMap, previous: tuple[PortMap, ...], *, used: set[tuple[str, int]], is_free: IsFree, start_index: int
) -> int:
    before = [p.host_port for p in previous if (p.guest_port, p.transport) == (request.guest_port, request.transport)]
    around = (DYNAMIC_PORT_FIRST + (start_index + step) % DYNAMIC_PORT_COUNT for step in range(DYNAMIC_PORT_COUNT))
    for port in chain(before, around):
        if (request.transport, port) not in used and is_free(request.transport, port):
            return port
    raise HostError(
        f"no free {request.transport} port between {DYNAMIC_PORT_FIRST} and {DYNAMIC_PORT_FIRST + DYNAMIC_PORT_COUNT - 1}",
        hint="delete VMs that are not needed, or publish fixed ports outside of that range",
    )


def routed_conflict(routed: Mapping[str, str], owner: str, ports: Collection[PortMap]) -> str:
    """Return why an account's VM may not have these ports on a node; empty if it may.

    Args:
      routed: each port that the node forwards to an app, such as `8080/tcp` -> the app's owner.
    """
    names = (f"{port.host_port}/{port.transport}" for port in ports if port.host_port)
    return next((f"port {name} leads to an app of the node's owner" for name in names if routed.get(name, owner) != owner), "")
