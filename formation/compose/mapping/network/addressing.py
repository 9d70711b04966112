"""Maps a container's fixed addresses and name servers, and reports them for a service with its own VM."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, ip_address

from msgspec.structs import replace

from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.network.lans import lan_networks
from formation.core.model.workload.container import (
    FIXED_ADDRESS_COUNT_MAX,
    NAME_SERVER_COUNT_MAX,
    SEARCH_DOMAIN_COUNT_MAX,
    SEARCH_DOMAIN_PATTERN,
    ContainerOptions,
)
from formation.core.model.workload.host.access import HOST_GATEWAY, permissions_to_reach

_REFERRING_KEYS = ("environment", "command", "entrypoint", "extra_hosts", "dns", "healthcheck")
# The guest's own networks, and the addresses that no interface can have.
_RESERVED = tuple(map(IPv4Network, ("10.0.2.0/24", HOST_GATEWAY, "0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3")))
_OWN_RESOLVER, _HOST_RESOLVER = "127.0.0.11", "10.0.2.3"
_DNS_PORT = 53
_HINT = f"it applies in the app VM: `{EXTENSION}: {{vm: shared}}`"


def map_addressing(draft: Draft, options: ContainerOptions | None, drafts: Sequence[Draft]) -> ContainerOptions | None:
    """Return a service's container options, if it has any, with `ipv4_address`, `dns` and `dns_search`."""
    addresses = tuple(dict.fromkeys(_fixed_addresses(draft, drafts)))
    if options is None:
        why, hint = "the guest uses its node's resolver", _HINT
    elif draft.host.shares_network:
        why, hint = "in the host's network, it uses the host's resolver", ""
    elif options.network_of:
        why, hint = "it uses another service's network", "move it to that service"
    else:
        servers, domains = _name_servers(draft, drafts), _search_domains(draft)
        return replace(options, fixed_addresses=addresses, name_servers=servers, search_domains=domains)
    for key in filter(draft.node.value_at, ("dns", "dns_search")):
        draft.warn(draft.at(key), f"{key} is ignored: {why}", hint)
    return options


def _stated(draft: Draft, key: str) -> list[tuple[Node, Node]]:
    """Return the service's addresses in bridge networks, each with that network's definition."""
    found = []
    for name, attachment in draft.at("networks").entries.items() if draft.node.get("networks") else ():
        definition = draft.project.section("networks").get(name) or attachment.derive({})
        if (node := attachment.get(key)) and node.value and name not in lan_networks(draft):
            found.append((node, definition))
    return found


def _fixed_addresses(draft: Draft, drafts: Sequence[Draft]) -> Iterator[str]:
    for node, _ in _stated(draft, "ipv6_address"):
        _report_unassigned(draft, "ipv6_address", node, drafts, why="the mesh assigns IPv6 addresses")
    for index, (node, definition) in enumerate(_stated(draft, "ipv4_address")):
        if why := _why_unassigned(draft, node.value, index, drafts):
            _report_unassigned(draft, "ipv4_address", node, drafts, why=why)
            continue
        outside = [each for each in drafts if not each.grouping.is_container]
        _refuse_references(draft, "ipv4_address", node, outside, why="only the services in the app VM reach that")
        if definition.value_at("external") or definition.value_at("name"):
            draft.warn(node, f"other apps do not reach it at {node.value}", f"refer to it as {draft.name} there")
        yield _with_prefix(IPv4Address(node.value), definition)


def _why_unassigned(draft: Draft, text: str, index: int, drafts: Sequence[Draft]) -> str:
    try:
        address = IPv4Address(text)
    except ValueError:
        return "it is not an IPv4 address"
    others = (node.value for each in drafts if each is not draft for node, _ in _stated(each, "ipv4_address"))
    reasons = (
        (not draft.grouping.is_container, "only a service in the app VM can choose its address"),
        ("scaling" in draft.fields, "replicas cannot have one address"),
        (any(address in each for each in _RESERVED), "that address is reserved in a guest"),
        (text in others, "another service has the same"),
        (index >= FIXED_ADDRESS_COUNT_MAX, f"a service can have only {FIXED_ADDRESS_COUNT_MAX}"),
    )
    return next((reason for applies, reason in reasons if applies), "")


def _with_prefix(address: IPv4Address, definition: Node) -> str:
    """Servers such as dnsmasq answer only the clients in their own subnets."""
    for pool in (definition.get("ipam", "config") or definition).elements:
        with suppress(ValueError):
            if address in (subnet := IPv4Network(str(pool.value_at("subnet")), strict=False)):
                return str(IPv4Interface((address, subnet.prefixlen)))
    return f"{address}/24"


def _report_unassigned(draft: Draft, key: str, node: Node, drafts: Sequence[Draft], *, why: str) -> None:
    if not _refuse_references(draft, key, node, drafts, why=why):
        draft.warn(node, f"{key} has no effect: {why}", f"refer to the service as {draft.name}, also in files")


def _refuse_references(draft: Draft, key: str, node: Node, drafts: Sequence[Draft], *, why: str) -> bool:
    pattern = re.compile(rf"(?<![\w.]){re.escape(node.value)}(?![\w.])")
    for other in drafts:
        for text in (text for name in _REFERRING_KEYS for text in _texts(other.node.get(name))):
            draft.findings.spend(node.location, size_bytes=len(text.value))
            if pattern.search(text.value):
                message = f"it refers to the {key} of {draft.name}, but {why}"
                other.error(text, message, f"use the name {draft.name} in place of the address")
                return True
    return False


def _name_servers(draft: Draft, drafts: Sequence[Draft]) -> tuple[str, ...]:
    fixed = {node.value for each in drafts for node, _ in _stated(each, "ipv4_address")}
    servers, may_be_blocked = list[str](), False
    for node in (each for each in _texts(draft.node.get("dns")) if each.value not in ("", _OWN_RESOLVER)):
        if why := _why_no_server(node.value, len(servers)):
            draft.warn(node, f"the name server {node.value[:80]!r} is ignored: {why}")
            continue
        servers.append(node.value)
        for permission in () if node.value in fixed else permissions_to_reach(node.value, _DNS_PORT):
            draft.request_access(node, permission, "its dns")
        address = ip_address(node.value)
        may_be_blocked |= not (address.is_global or address.is_loopback or node.value in fixed)
    # The service must work without that server, as it did in earlier releases.
    return (*servers, _HOST_RESOLVER) if may_be_blocked else tuple(servers)


def _why_no_server(text: str, index: int) -> str:
    try:
        if ip_address(text).version == 6:
            return "a guest has no IPv6 route to it"
    except ValueError:
        return "it is not an IP address"
    return f"only the first {NAME_SERVER_COUNT_MAX} are asked" if index >= NAME_SERVER_COUNT_MAX else ""


def _search_domains(draft: Draft) -> tuple[str, ...]:
    domains = list[str]()
    for node in (each for each in _texts(draft.node.get("dns_search")) if each.value not in ("", ".")):
        if re.match(SEARCH_DOMAIN_PATTERN, node.value) and len(domains) < SEARCH_DOMAIN_COUNT_MAX:
            domains.append(node.value)
        else:
            hint = f"give at most {SEARCH_DOMAIN_COUNT_MAX} names such as home.arpa"
            draft.warn(node, f"the search domain {node.value[:80]!r} is ignored", hint)
    return tuple(domains)


def _texts(node: Node | None) -> Iterator[Node]:
    if node is not None:
        if isinstance(node.value, str):
            yield node
        for child in (*node.elements, *node.entries.values()):
            yield from _texts(child)
