"""What a plan says about updaters that are left out, and about labels that no proxy serves. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from formation.apps.planning.observed import Observed
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.compose.mapping.known_images import is_label_proxy
from formation.compose.mapping.storage.docker_api import HOST_PROXY_HINT
from formation.core.model.images.tag import short_name
from formation.core.own_names import with_noun
from formation.core.spec import VmSpec
from formation.core.spec.lan import is_on_host_network
from formation.core.spec.layout import options_of

_PROXY_LABEL = re.compile(r"traefik\.(http|tcp|udp)\.|caddy([._]|$)")


def updater_questions(app: AppDefinition, observed: Observed) -> Iterator[str]:
    """Yield a question for each updater that no earlier `up` has left out."""
    confirmed = observed.project_names.left_out if observed.project_names else ()
    left_out = app.project_names.left_out if app.project_names else ()
    for name in left_out:
        if name not in confirmed and name not in app.inactive_services:
            yield f"the updater {name} would be left out; formation app updates turns on unattended updates in its place"


def proxy_notes(app: AppDefinition, observed: Observed) -> Iterator[str]:
    """Yield a note if services have a proxy's labels, but no proxy of the account reads them or reaches the services."""
    options = [each.container for each in app.services]
    options += [options_of(vm.spec) for vm in observed.vms.values()]
    labelled = [each.name for each in app.services if _has_proxy_labels(each)]
    if labelled and not any(each and each.docker_sockets for each in options):
        yield f"no reverse proxy reads the labels of {', '.join(labelled)} yet; deploy yours too, or set x-formation.hostname"
    yield from _host_network_notes(app, observed, labelled)


def _host_network_notes(app: AppDefinition, observed: Observed, labelled: Collection[str]) -> Iterator[str]:
    """Yield a note for each other app's proxy on the host network that cannot reach the labelled services.

    In Docker, the host has a route to every container. Here, the host network is its app's default network.
    """
    labelled_services = [each for each in app.services if each.name in labelled]
    behind = [each for each in labelled_services if not _uses_host_network(each)]
    for vm in observed.vms.values():
        spec = vm.spec
        if not spec.app or spec.app.app == app.name or not _is_host_network_proxy(spec):
            continue
        if apart := [each.name for each in behind if set(spec.networks).isdisjoint(each.fields["networks"])]:
            cause = f"{with_noun('proxy', spec.name)} has network_mode: host, and shares no network with {', '.join(apart)}"
            yield f"{cause}; {HOST_PROXY_HINT}"


def _has_proxy_labels(service: ServiceDefinition) -> bool:
    return any(_PROXY_LABEL.match(label) for label in service.private.labels or ())


def _uses_host_network(service: ServiceDefinition) -> bool:
    return bool(service.container and service.container.lan and service.container.lan.is_host_network)


def _is_host_network_proxy(spec: VmSpec) -> bool:
    return is_on_host_network(spec) and is_label_proxy(short_name(spec.image_name)) and not spec.clone_of
