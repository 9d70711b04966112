"""Finds the services that are meant to be reached, and that nobody can reach. Pure.

A port that is published but never opened shows only once the service runs; `waiting` reports that.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import chain

from formation.apps.planning.observed import target_of
from formation.compose.definition import AppDefinition
from formation.compose.mapping.known_images import DATABASE_PORTS
from formation.core.app import ServiceRelease
from formation.core.spec.visitors import relayed_ranges

_HINT = "list its port under ports, or give it an x-formation.hostname"


def unreachable_services(app: AppDefinition, services: Sequence[ServiceRelease]) -> Iterator[tuple[str, str]]:
    """Yield a service's name and a warning for each. The images must be known."""
    on_host_network = {service.name for service in app.services if service.publishes_exposed_ports}
    on_lan = {each.name for each in app.services if each.container and each.container.lan and each.container.lan.links}
    on_lan |= {each.name for each in services if each.spec.on_host and each.spec.on_host.shares_network}
    # Another app, or a service that this deployment leaves out, may be the way in.
    has_way_in = app.is_selection or bool(app.external_networks or on_lan) or any(map(_is_published, services))
    for service in services:
        if service.spec.job is not None or _is_published(service) or service.name in on_lan:
            continue
        ports = [port for port, _ in service.spec.expose]
        if service.name in on_host_network:
            yield service.name, f"it is unreachable from outside the app, because it exposes no port to publish; {_HINT}"
        elif ports and not has_way_in and DATABASE_PORTS.keys().isdisjoint(ports) and not _is_used(service, app):
            yield service.name, f"its port {ports[0]} is unreachable, because the app publishes no port; {_HINT}"


def _is_used(service: ServiceRelease, app: AppDefinition) -> bool:
    """Whether another service depends on this one, or names it in a variable."""
    aliases = set(chain.from_iterable(service.aliases.values()))
    for other in app.services:
        if other.name == service.name:
            continue
        if any(each.name == target_of(service.spec) for each in other.fields.get("depends_on", ())):
            return True
        if any(aliases.intersection(re.split(r"[^\w.-]+", value)) for value in other.private.env.values()):
            return True
    return False


def _is_published(service: ServiceRelease) -> bool:
    return bool(service.spec.publish or service.spec.local_ports or relayed_ranges(service.spec) or service.routes)
