"""Notices where a service's settings point at its host or the LAN, and requests the permission to connect there.

This is a guess, so the requests are optional. A value may be a secret, so a request has only the address and port in it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network

from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.network.networks import is_internal
from formation.core.model.workload.guest import HOST_COUNT_MAX
from formation.core.model.workload.host.access import HOST_GATEWAY, HOST_NAME, permissions_to_reach

# More would make the question unreadable. The others show in `app show` once they are blocked.
REQUEST_COUNT_MAX = 16

_GUEST_NETWORK = IPv4Network("10.0.2.0/24")
_NAME = rf"{re.escape(HOST_NAME)}|(?:[a-z0-9-]{{1,63}}\.){{1,4}}(?:lan|home\.arpa|fritz\.box)"
_PLACE = re.compile(
    rf"(?P<before>://|@|(?<![\w./-]))(?P<host>[0-9]{{1,3}}(?:\.[0-9]{{1,3}}){{3}}|{_NAME})(?![\w.@-])"
    r"(?::(?P<port>[1-9][0-9]{0,4})(?![\w@])|(?P<length>/[0-9]{1,2}(?![\w/])))?",
    re.ASCII,
)
# Settings that name the service's own address, its clients, or what it tells others.
_NO_DESTINATION = re.compile(
    r"trust|allow|whitelist|origin|cors|subnet|range|cidr|routes|bind|listen|advertis|announce|publish|public|external|dhcp|reply"
    r"|virtual_host|domain|href|^(app|base|root|site)_?url$|^((local|host|server)_?)?ip(v4)?$|_ipv4_address$"
    r"|^(wg|wireguard|vpn|dns)_(default_)?address|(^|_)(password|pass|secret|token|key)$"
)


def map_reach(draft: Draft) -> None:
    """Request the destinations that the service names. Its guest options must have been mapped."""
    if is_internal(draft) or draft.host.shares_network:
        return
    hosts: tuple[tuple[str, str], ...] = draft.guest["extra_hosts"]
    found: dict[str, tuple[Node, str]] = {}
    for node, origin, host, port in _destinations(draft, dict(hosts)):
        if host == HOST_NAME and HOST_NAME not in dict(hosts) and len(hosts) < HOST_COUNT_MAX:
            # The node also resolves this name, but only for guests on the mesh.
            hosts = draft.guest["extra_hosts"] = (*hosts, (HOST_NAME, str(HOST_GATEWAY)))
        if _is_in(host, [_GUEST_NETWORK]):
            message = f"it cannot reach {host}, because Formation uses {_GUEST_NETWORK} within each app"
            draft.warn(node, message, "give that machine a further address outside this range", is_limitation=True)
            continue
        for permission in permissions_to_reach(host, port):
            found.setdefault(permission, (node, origin))
    wanted = [each for each in found if ":" not in each or each.partition(":")[0] not in found]
    for permission in wanted[:REQUEST_COUNT_MAX]:
        draft.request_access(found[permission][0], permission, found[permission][1])


def find_places(text: str) -> Iterator[tuple[str, int]]:
    """Yield the IPv4 addresses and LAN names in a text, each with its port or 0."""
    for match in _PLACE.finditer(text):
        host, port = match["host"], int(match["port"] or 0)
        is_network = host.endswith((".0", ".255")) or (match["length"] and not match["before"])
        is_mail_address = match["before"] == "@" and not port and "://" not in text and not host[-1].isdigit()
        is_valid = not host[-1].isdigit() or _is_in(host, [IPv4Network("0.0.0.0/0")])
        if is_valid and port < 1 << 16 and not (is_network or is_mail_address):
            yield host, port


def _destinations(draft: Draft, extra_hosts: dict[str, str]) -> Iterator[tuple[Node, str, str, int]]:
    subnets = list(_own_subnets(draft))
    own_names = {*extra_hosts, *(name for names in draft.aliases.values() for name in names)}
    for node, origin, text in _texts(draft, extra_hosts):
        draft.findings.spend(node.location, size_bytes=len(text))
        for host, port in find_places(text):
            draft.findings.spend(node.location, count=1 + len(subnets))
            if host not in own_names and not _is_in(host, subnets):
                yield node, origin, host, port


def _texts(draft: Draft, extra_hosts: dict[str, str]) -> Iterator[tuple[Node, str, str]]:
    for name, address in extra_hosts.items():
        yield draft.at("extra_hosts", name), f"the extra host {name}", address
    for name, node in variables.entries.items() if (variables := draft.node.get("environment")) else ():
        if isinstance(node.value, str) and not _NO_DESTINATION.search(name.lower()):
            yield node, f"the variable {name[:80]}", node.value
    for key in ("entrypoint", "command"):
        previous = ""
        for word in draft.node.value_at(key) or ():
            option, previous = (word if word.startswith("-") else previous).partition("=")[0], word
            if not (option.startswith("-") and _NO_DESTINATION.search(option.lower().lstrip("-").replace("-", "_"))):
                yield draft.at(key), f"its {key}", word


def _own_subnets(draft: Draft) -> Iterator[IPv4Network]:
    """Yield the ranges of the project's bridge networks, and the fixed addresses of its services."""
    for service in draft.project.section("services").values():
        for attachment in networks.entries.values() if (networks := service.get("networks")) else ():
            with suppress(ValueError):
                yield IPv4Network(str(attachment.value_at("ipv4_address")))
    for network in draft.project.section("networks").values():
        if network.value_at("driver") not in ("macvlan", "ipvlan") and (pools := network.get("ipam", "config")):
            for pool in pools.elements:
                with suppress(ValueError):
                    yield IPv4Network(str(pool.value_at("subnet")), strict=False)


def _is_in(host: str, networks: Collection[IPv4Network]) -> bool:
    try:
        address = IPv4Address(host)
    except ValueError:
        return False
    return any(address in network for network in networks)
