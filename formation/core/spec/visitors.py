"""What a spec says about the paths of its visitors. Pure."""

from __future__ import annotations

import re
from itertools import islice

from formation.core.model.images.tag import short_name
from formation.core.model.workload.host.relayed_ports import RELAYED_COUNT_MAX, RelayedPorts
from formation.core.spec.lan import lan_options
from formation.core.spec.records import PORT_MAX, PortMap, VmSpec

_PROXY_IMAGE = re.compile(r"traefik|caddy(-.*)?|swag|nginx-proxy(-manager)?|npmplus|zoraxy|bunkerweb")


def relayed_ranges(spec: VmSpec) -> tuple[RelayedPorts, ...]:
    """Return the ranges that nodes relay to a container. Those of a clone stay with its original."""
    return spec.guest.container.relayed_ports if spec.guest and spec.guest.container and not spec.clone_of else ()


def relayed_ports(spec: VmSpec) -> list[tuple[str, PortMap]]:
    """Return each port of `relayed_ranges`, after its address."""
    ranges = relayed_ranges(spec)
    found = ((each.address, PortMap(guest, each.transport, host)) for each in ranges for host, guest in each.pairs())
    return list(islice(found, RELAYED_COUNT_MAX))


def replying_ranges(spec: VmSpec) -> list[range]:
    """Return the relayed UDP ports from which a guest answers private addresses on its mesh interface.

    A port that is also published may have to answer them on the user-mode network, and a link to the LAN has its own route.
    """
    published = [port.guest_port for port in spec.publish if port.transport == "udp"]
    udp = (each for each in relayed_ranges(spec) if each.transport == "udp" and not lan_options(spec).links)
    # A routing rule cannot name the highest port.
    ranges = (range(each.guest_port, min(each.guest_port + each.count, PORT_MAX)) for each in udp)
    return [each for each in ranges if each and not any(port in each for port in published)]


def is_reverse_proxy(spec: VmSpec) -> bool:
    """Whether a service probably judges visitors by the address of their connection, and ignores `X-Forwarded-For`."""
    return is_proxy_image(spec.image_name) or bool(spec.guest and spec.guest.container and spec.guest.container.docker_sockets)


def is_proxy_image(reference: str) -> bool:
    """Whether an image is a well-known reverse proxy."""
    return bool(_PROXY_IMAGE.fullmatch(short_name(reference)))
