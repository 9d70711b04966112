"""Notices settings that trust the wrong addresses here, where a reverse proxy and the ingress connect from the mesh's range."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Network
from itertools import chain, islice
from pathlib import Path

from formation.apps.access.permissions import get_access
from formation.apps.engine.session import AppSession
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.core.spec.visitors import is_proxy_image

# Such a setting is in a mounted file, or at the top of a mounted directory, which may also be one with a million photos.
ENTRY_COUNT_MAX = 128
FILE_SIZE_MAX_BYTES = 64 * 1024

_CONFIGURATION = re.compile(r"Caddyfile|.*\.(ya?ml|toml|conf|ini|php|xml|json)")
_COMMENT = re.compile(r"(?m)(^|\s)#.*")
_SETTING = re.compile(r"(?is)(?:trust|known.?prox|real.?ip|forwarded.allow|allow.?list|white.?list|source.?range).{0,400}")
_NETWORK = re.compile(r"\b[0-9]{1,3}(?:\.[0-9]{1,3}){3}(?:/[0-9]{1,2})?")
_DOCKER_RANGE = IPv4Network("172.16.0.0/12")
# For nginx, Apache and Caddy: a rule for 10/8 or all private ranges, the sign that it applies to the visitor, and the fix.
_PRIVATE_RULES = (
    (r"\ballow\s+10\.0\.0\.0/8", r"set_real_ip_from\s+10\.", "`set_real_ip_from 10.0.0.0/8; real_ip_header X-Forwarded-For;`"),
    (r"Require\s+ip\b.{0,200}\s10(\.0\.0\.0/8|\s)", "RemoteIPHeader", "`RemoteIPHeader X-Forwarded-For`"),
    (r"remote_ip\b.{0,200}\s(10\.0\.0\.0/8|private_ranges)", r"remote_ip\s+forwarded", "`client_ip` with `trusted_proxies`"),
)


def trusted_range_notes(session: AppSession, app: AppDefinition) -> Iterator[str]:
    """Yield a note for each setting that lists a range of Docker's, but not that of the mesh."""
    found = []
    for definition in app.services:
        found += [(definition.name, place, networks) for place, networks in trusted_ranges(definition)]
    shown = get_access(session.api, session.owner, session.name) if found else None
    if shown is None or not shown["mesh_range"]:
        return
    mesh = IPv4Network(shown["mesh_range"])
    for service, place, networks in found:
        if not any(map(mesh.overlaps, networks)):
            docker = next(filter(_DOCKER_RANGE.overlaps, networks))
            yield f"{service}: {place} trusts Docker's {docker}, but other services connect from {mesh}; add that range there"


def private_rule_notes(app: AppDefinition) -> Iterator[str]:
    """Yield a note for each rule for the LAN that would admit all of the ingress's requests."""
    for service in filter(_sees_ingress_address, app.services):
        texts = list(_texts(service))
        for rule, remedy, fix in _PRIVATE_RULES:
            places = [place for place, text in texts if re.search(rule, text)]
            if places and not any(re.search(remedy, text) for _, text in texts):
                yield f"{service.name}: {places[0]} admits the ingress's private address, and so the whole internet; use {fix}"


def _sees_ingress_address(service: ServiceDefinition) -> bool:
    has_socket = service.container and service.container.docker_sockets
    if has_socket or (service.grouping.is_container and is_proxy_image(service.image)):
        return False
    return any(not (route.key.isdigit() or route.tls_port) for route in service.routes)


def trusted_ranges(service: ServiceDefinition) -> Iterator[tuple[str, list[IPv4Network]]]:
    """Yield each place that trusts addresses in Docker's range, with all the networks that it lists."""
    for place, text in _texts(service):
        networks = []
        for word in _NETWORK.findall(" ".join(_SETTING.findall(text))):
            with suppress(ValueError):
                networks.append(IPv4Network(word, strict=False))
        if any(map(_DOCKER_RANGE.overlaps, networks)):
            yield place, networks


def _texts(service: ServiceDefinition) -> Iterator[tuple[str, str]]:
    private, process = service.private, service.fields.get("process")
    for kind, values in (("variable", private.env), ("label", private.labels or {})):
        yield from ((f"the {kind} {name}", f"{name}={value}") for name, value in values.items())
    yield "its command", " ".join(private.args or (process and process.args) or ())
    sources = dict.fromkeys(service.bind_sources.values())
    for path in chain.from_iterable(_configuration_files(source) for source in sources):
        with suppress(OSError), path.open(errors="replace") as file:
            yield str(path), _COMMENT.sub("", file.read(FILE_SIZE_MAX_BYTES))


def _configuration_files(source: Path) -> list[Path]:
    try:
        if source.is_dir():
            with os.scandir(source) as entries:
                paths = sorted(map(Path, islice(entries, ENTRY_COUNT_MAX)))
        else:
            paths = [source]
        return [each for each in paths if _CONFIGURATION.fullmatch(each.name) and each.is_file()]
    except OSError:
        return []
