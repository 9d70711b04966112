"""Recognises the networks that stand for the LAN, and reads a service's link to one."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import TypeVar

from formation.compose.load.model import Node, Project
from formation.compose.mapping.draft import Draft
from formation.core.model.workload.host.lan import INTERFACE_PATTERN, MAC_PATTERN, LanLink

LAN_DRIVERS = ("macvlan", "ipvlan")

# A file does not tell the driver of an external network. These are the usual names, with those of Unraid and QNAP.
_LAN_NAME = re.compile(r"vlan|\A(br|eth|bond)[0-9](\.[0-9]+)?\Z|\Aqnet-", re.IGNORECASE)
# The defaults of home routers. Other parts of 192.168/16 are popular for bridge networks.
_HOME_ADDRESS = re.compile(r"(192\.168\.(0|1|2|4|50|68|86|88|178)|10\.0\.[01])\.[0-9]+")
_PREFIX_LENGTH_MAX = 30

_Value = TypeVar("_Value")


def uses_host_network(draft: Draft) -> bool:
    """Whether a service has `network_mode: host`, or joins Docker's network `host`."""
    joined = ((key, draft.project.section("networks").get(key)) for key in draft.node.value_at("networks", default={}))
    is_joined = any(each and each.value_at("external") and each.value_at("name", default=key) == "host" for key, each in joined)
    return is_joined or draft.node.value_at("network_mode") == "host"


def is_declared_lan(project: Project, key: str) -> bool:
    """Whether the files give a network one of `LAN_DRIVERS`. Without a parent, Docker connects it to nothing."""
    definition = project.section("networks").get(key)
    if definition is None or definition.value_at("internal") or not definition.value_at("driver_opts", "parent"):
        return False
    return definition.value_at("driver") in LAN_DRIVERS


def declared_lans(draft: Draft) -> list[str]:
    """Return those of `lan_networks` that are certain."""
    return [key for key in lan_networks(draft) if is_declared_lan(draft.project, key)]


def lan_networks(draft: Draft) -> list[str]:
    """Return the keys of a service's networks that are the LAN, or seem to be."""
    if draft.setting("lan_address") == "off":
        return []
    keys = draft.node.value_at("networks", default={})
    return [key for key in keys if is_declared_lan(draft.project, key) or _seems_lan(draft, key)]


def _seems_lan(draft: Draft, key: str) -> bool:
    definition = draft.project.section("networks").get(key)
    if definition is None or not definition.value_at("external"):
        return False
    name, address = definition.value_at("name") or key, draft.node.value_at("networks", key, "ipv4_address", default="")
    return bool(_LAN_NAME.search(name) or _HOME_ADDRESS.fullmatch(address)) or address == draft.setting("lan_address")


def read_link(draft: Draft, key: str) -> LanLink:
    """Return a service's link to one of its `lan_networks`."""
    definition, attachment = draft.project.section("networks")[key], draft.at("networks", key)
    # Other files deployed before these values were read.
    read = partial(read_value, draft.error if is_declared_lan(draft.project, key) else draft.warn)
    if (mode := definition.get("driver_opts", "ipvlan_mode")) and mode.value != "l2":
        draft.error(mode, f"network {key} would need its host to route for it", "use ipvlan_mode: l2, or publish ports")
    if (node := attachment.get("ipv6_address")) and node.value:
        draft.warn(node, "ipv6_address has no effect: the LAN's router assigns IPv6 addresses")
    address = read(attachment.get("ipv4_address"), IPv4Address, "an address such as 192.168.1.5")
    configs = (each for each in (definition.get("ipam", "config") or definition).elements)
    pools = {
        subnet: each
        for each in configs
        if ":" not in str(each.value_at("subnet"))
        if (subnet := read(each.get("subnet"), _parse_subnet, "a subnet such as 192.168.1.0/24"))
    }
    subnet = next((each for each in pools if address is None or address in each), None)
    if pools and subnet is None:
        draft.error(attachment, f"{address} is in no subnet of network {key}", "correct one of them")
    pool = pools[subnet] if subnet else definition.derive({})
    gateway = read(pool.get("gateway"), IPv4Address, "an address such as 192.168.1.1")
    span = read(pool.get("ip_range"), partial(IPv4Network, strict=False), "a range such as 192.168.1.192/27")
    if subnet and span and address is None:
        reserved = {subnet[0], subnet[-1], gateway or subnet[1], *_auxiliary_addresses(pool)}
        if not span.subnet_of(subnet) or (address := _address_in(span, draft, key, reserved)) is None:
            draft.error(pool, f"the ip_range of network {key} has no address for it", "widen the range, within the subnet")
    return LanLink(
        parent=read(definition.get("driver_opts", "parent"), _parse_interface, "an interface such as eth0") or "",
        subnet=str(subnet or ""),
        address=str(address or ""),
        gateway=str(gateway or ""),
        mac=read_mac(draft, attachment),
    )


def read_value(
    report: Callable[[Node, str], None], node: Node | None, parse: Callable[[str], _Value], what: str
) -> _Value | None:
    """Parse a value unless it is absent or empty, and report one that is invalid."""
    if node is None or not node.value:
        return None
    try:
        return parse(str(node.value))
    except ValueError:
        report(node, f"expected {what}")
        return None


def read_mac(draft: Draft, parent: Node) -> str:
    """Return the `mac_address` of a service or of its attachment to a network; empty if it has no valid one."""
    return read_value(draft.warn, parent.get("mac_address"), _parse_mac, "a MAC address such as 02:42:c0:a8:01:05") or ""


def _address_in(span: IPv4Network, draft: Draft, key: str, reserved: set[IPv4Address]) -> IPv4Address | None:
    """Docker gives out the lowest free address at each start. Here, the order of the services decides."""
    services = {**draft.project.section("services"), **draft.project.inactive_services}
    ordered = sorted(services.items(), key=lambda item: (item[1].location.line, item[0]))
    stated = {name: node.value_at("networks", key, "ipv4_address") for name, node in ordered if node.get("networks", key)}
    draft.findings.spend(draft.node.location, count=len(services) + len(reserved))
    taken = {*map(str, reserved), *stated.values()}
    free = (each for each in span if str(each) not in taken)
    return dict(zip((name for name, address in stated.items() if not address), free, strict=False)).get(draft.name)


def _auxiliary_addresses(pool: Node) -> Iterator[IPv4Address]:
    for node in (pool.get("aux_addresses") or pool.derive({})).entries.values():
        with suppress(ValueError):
            yield IPv4Address(str(node.value))


def _parse_subnet(text: str) -> IPv4Network:
    if (subnet := IPv4Network(text, strict=False)).prefixlen > _PREFIX_LENGTH_MAX:
        raise ValueError(text)
    return subnet


def _parse_interface(text: str) -> str:
    if not re.fullmatch(INTERFACE_PATTERN, text):
        raise ValueError(text)
    return text


def _parse_mac(text: str) -> str:
    if not re.fullmatch(MAC_PATTERN, mac := text.lower().replace("-", ":")):
        raise ValueError(text)
    return mac
