"""Lists the URLs that a recovery tries: routes, published ports, and the hostnames in the labels for a reverse proxy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from formation.api.apps import LIST_PROXY_SITES, ProxySite
from formation.api.dns import GET_INGRESS, IngressStatus
from formation.api.vms import ShownVm
from formation.apps.engine.urls import Endpoint, app_urls
from formation.apps.recovery.visits import WEB_PORTS, Visit
from formation.client.node import Client
from formation.client.vms.condition import service_of
from formation.client.vms.updates import spec_of
from formation.core.errors import DeniedError, NotFoundError
from formation.core.spec.layout import options_of
from formation.core.spec.visitors import is_proxy_image
from formation.core.units import format_endpoint


def find_urls(api: Client, owner: str, members: Mapping[str, Sequence[ShownVm]]) -> dict[str, list[Visit]]:
    """Return the URLs of each app, given its VMs that should run."""
    ingress, sites = api.fetch(GET_INGRESS), _proxy_sites(api, owner)
    endpoints = {name: app_urls(api, owner, vms) for name, vms in members.items()}
    proxies = {name: {service_of(vm) for vm in vms if _reads_labels(vm)} for name, vms in members.items()}
    origins = _web_origins(
        [each for name, own in endpoints.items() for each in visitable(own) if each.service in proxies[name]]
    )
    found = {}
    for name, own in endpoints.items():
        reachable = visitable(own)
        found[name] = [
            Visit(
                service=each.service,
                url=each.url,
                problem=each.problem,
                origins=_ingress_origins(each, ingress, api.remote_host),
                is_reachable=each in reachable,
            )
            for each in own
        ]
        services = {vm["vm_id"]: service_of(vm) for vm in members[name]}
        found[name] += (_labelled(services[site["vm_id"]], site, origins) for site in sites if site["vm_id"] in services)
    return found


def visitable(endpoints: Sequence[Endpoint]) -> list[Endpoint]:
    """Return those of an app's addresses that can be tried from here.

    A TCP route names no host, UDP has no response that all protocols give, and a container's own address on the LAN is out of
    its node's reach.
    """
    on_lan = {each.url for each in endpoints if "://" not in each.url}
    urls = ((each, urlsplit(each.url)) for each in endpoints if each.url not in on_lan)
    return [each for each, parts in urls if parts.scheme != "udp" and parts.hostname not in ("ingress", *on_lan)]


def _proxy_sites(api: Client, owner: str) -> list[ProxySite]:
    # The node may be older, or another person's.
    with suppress(NotFoundError, DeniedError):
        return api.fetch(LIST_PROXY_SITES, owner)
    return []


def _reads_labels(vm: ShownVm) -> bool:
    spec = spec_of(vm)
    return is_proxy_image(spec.image_name) and bool(options_of(spec).docker_sockets)


def _web_origins(endpoints: Sequence[Endpoint]) -> tuple[str, ...]:
    """Return the proxies' addresses, with HTTPS first. A port beside the usual ones is that of a proxy's own dashboard."""
    web = [parts for each in endpoints if (parts := urlsplit(each.url)).scheme in WEB_PORTS and parts.port]
    chosen = [each for each in web if each.port in WEB_PORTS.values()] or web
    return tuple(f"{each.scheme}://{each.netloc}" for each in sorted(chosen, key=lambda each: each.scheme != "https"))


def _labelled(service: str, site: ProxySite, origins: tuple[str, ...]) -> Visit:
    first = urlsplit(origins[0] if origins else "https://")
    port = "" if first.port in (None, WEB_PORTS[first.scheme]) else f":{first.port}"
    url = f"{first.scheme}://{site['hostname']}{port}{site['path']}"
    return Visit(service=service, url=url, origins=origins, is_reachable=bool(origins))


def _ingress_origins(endpoint: Endpoint, ingress: IngressStatus, remote_host: str) -> tuple[str, ...]:
    """Return the address of the connected node's ingress, if that serves this URL."""
    served = {each["name"] for each in ingress["published"] if ingress["is_ingress"] or each.get("domain")}
    parts, addresses = urlsplit(endpoint.url), ingress.get("listen_addresses")
    if parts.scheme not in WEB_PORTS or parts.hostname not in served or not addresses:
        return ()
    address = remote_host or ("127.0.0.1" if ip_address(addresses[0]).is_unspecified else addresses[0])
    return (f"{parts.scheme}://{format_endpoint(address, parts.port or WEB_PORTS[parts.scheme])}",)
