"""Decides what a service gets of the LAN, and asks for the permissions."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from formation.compose.mapping.draft import Draft
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.lifecycle import has_replicas
from formation.compose.mapping.network.lans import (
    declared_lans,
    lan_networks,
    read_link,
    read_mac,
    uses_host_network,
)
from formation.compose.mapping.network.networks import is_internal
from formation.core.model.workload.host.access import HOST, LAN_ADDRESS
from formation.core.model.workload.host.lan import (
    LAN_LINK_COUNT_MAX,
    LOOPBACK_PORT_COUNT_MAX,
    LanLink,
    LanOptions,
    LoopbackPort,
)

# A published port gets broadcasts, as in Docker, but not those of a device without an address.
_DHCP_PORT = 67


def requires_lan(draft: Draft) -> bool:
    """Whether the files leave no doubt that a service needs an address on the LAN."""
    return bool(declared_lans(draft)) or draft.setting("lan_address", "off") != "off"


def map_lan(drafts: Sequence[Draft], everyone: Collection[Draft]) -> None:
    """Set the `lan` of each of `drafts`. `everyone` also has the services that this deployment leaves as they are."""
    holders: dict[str, Draft] = {}
    for draft in drafts:
        if draft.host.shares_network:
            pass  # It has the host's own addresses.
        elif uses_host_network(draft):
            _map_host_network(draft, everyone)
        elif (lan_networks(draft) or requires_lan(draft)) and _can_join(draft):
            _map_links(draft)
        elif "lan_address" not in draft.settings:
            _suggest_address(draft)
        links = draft.lan.links if draft.lan else ()
        draft.needs_modules |= bool(links)
        for text in filter(None, (text for link in links for text in (link.address, link.mac))):
            if (other := holders.setdefault(text, draft)) is not draft and not all(map(uses_host_network, (draft, other))):
                report = draft.error if requires_lan(draft) else draft.warn
                report(draft.at("networks"), f"{other.name} also has the address {text}", "give each service its own")
        _report_unused(draft)


def _can_join(draft: Draft) -> bool:
    if has_replicas(draft):
        cause, hint = "it has replicas", "run one instance"
    elif "network_mode" in draft.namespaces or is_internal(draft):
        cause, hint = "it has no network of its own with outside access", f"remove {EXTENSION}.lan_address"
    elif not draft.grouping.is_container:
        cause, hint = "it runs in a VM of its own", f"move it into the app VM with `{EXTENSION}: {{vm: shared}}`"
    else:
        return True
    at, message = draft.node.get("network_mode") or draft.at("networks"), f"it gets no address on the LAN, because {cause}"
    if requires_lan(draft):
        draft.error(at, message, hint)
    elif uses_host_network(draft):
        message += ". network_mode: host only publishes the ports that it or its image exposes"
        draft.warn(at, message, hint, is_limitation=True)
    else:
        draft.warn(at, message, hint, is_limitation=True)
    return False


def _suggest_address(draft: Draft) -> None:
    """An address would also open the ports that the file keeps behind a proxy, so it is not requested."""
    published = (port.guest_port for port in draft.fields.get("publish", ()) if port.transport == "udp")
    if _DHCP_PORT in published:
        message = f"port {_DHCP_PORT}/udp serves only DHCP relays, so devices on the LAN get no address from it"
        hint = f"if they must, set {EXTENSION}.lan_address to dhcp or an address, which opens all of its ports to the LAN"
        draft.warn(draft.at("ports"), message, hint, is_limitation=True)


def _map_links(draft: Draft) -> None:
    keys = lan_networks(draft)
    if len(keys) > LAN_LINK_COUNT_MAX:
        draft.warn(draft.at("networks"), f"it gets addresses in only {LAN_LINK_COUNT_MAX} of its LANs", is_limitation=True)
    links = {key: read_link(draft, key) for key in keys[:LAN_LINK_COUNT_MAX]}
    for key, link in links.items():
        origin = f"its network {key}" + (f" on {link.parent}" if link.parent else ", which seems to be a macvlan")
        draft.request_access(draft.at("networks", key), LAN_ADDRESS, origin, is_required=requires_lan(draft))
    if not links:
        draft.request_access(draft.at(EXTENSION, "lan_address"), LAN_ADDRESS, f"{EXTENSION}.lan_address", is_required=True)
    first, *further = links.values() or [LanLink()]
    address = draft.setting("lan_address", first.address).removeprefix("dhcp")
    draft.lan = LanOptions(links=(replace(first, address=address, mac=first.mac or read_mac(draft, draft.node)), *further))


def _map_host_network(draft: Draft, everyone: Collection[Draft]) -> None:
    if not _can_join(draft):
        return
    at = draft.node.get("network_mode") or draft.at("networks")
    address, *others = sorted({each.setting("lan_address") for each in everyone if uses_host_network(each)} - {None}) or [
        "dhcp"
    ]
    if others and "lan_address" in draft.settings:
        message = "the services with network_mode: host share one address, but their lan_address differs"
        draft.error(draft.at(EXTENSION, "lan_address"), message, "set it in only one of them")
    links = () if address == "off" else (LanLink(address=address.removeprefix("dhcp")),)
    if links:
        draft.request_access(at, LAN_ADDRESS, "network_mode: host", is_required=requires_lan(draft))
    draft.request_access(at, HOST, "network_mode: host")
    ports = list(dict.fromkeys(port for other in everyone for port in _loopback_ports(other)))
    draft.findings.spend(at.location, count=len(ports))
    if len(ports) > LOOPBACK_PORT_COUNT_MAX:
        draft.warn(at, f"its localhost has only the first {LOOPBACK_PORT_COUNT_MAX} ports of the other services")
    draft.lan = LanOptions(links=links, is_host_network=True, loopback_ports=tuple(ports[:LOOPBACK_PORT_COUNT_MAX]))


def _loopback_ports(draft: Draft) -> Iterator[LoopbackPort]:
    """Yield a container's fixed ports. They are read from the files, because a service that is left out is not mapped."""
    if uses_host_network(draft) or is_internal(draft) or not draft.grouping.is_container:
        return
    for node in draft.at("ports").elements[: LOOPBACK_PORT_COUNT_MAX + 1]:
        transport, guest_port = node.value_at("protocol", default="tcp").lower(), node.value_at("target")
        host_port = int(str(node.value_at("published") or "0").partition("-")[0])
        if host_port and guest_port and transport in ("tcp", "udp"):
            yield LoopbackPort(service=draft.name, transport=transport, host_port=host_port, guest_port=guest_port)


def _report_unused(draft: Draft) -> None:
    """Report the keys that apply only to the LAN."""
    has_links = draft.lan is not None and not draft.lan.is_host_network
    linked = lan_networks(draft) if has_links else []
    unused = [] if has_links else [("mac_address", draft.node.get("mac_address"))]
    for key in (key for key in draft.node.value_at("networks", default={}) if key not in linked):
        unused.append(("networks.mac_address", draft.node.get("networks", key, "mac_address")))
        if definition := draft.project.section("networks").get(key):
            # Fixed addresses take their prefix length from `ipam`.
            is_fixed = any(each.get("networks", key, "ipv4_address") for each in draft.project.section("services").values())
            unused.append(("networks.ipam", None if is_fixed else definition.get("ipam")))
            unused.append(("networks.driver_opts", definition.get("driver_opts")))
    for name, node in unused:
        if node is not None:
            draft.findings.no_effect(name, node.location)
