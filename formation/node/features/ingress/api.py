"""The API route for hostnames and ports published through the ingress."""

from __future__ import annotations

import trio

from formation.api.dns import GET_INGRESS, IngressStatus, ShownDomain, ShownPublication
from formation.net.ingress.certificates import validity_of
from formation.net.ingress.domains.store import Domain
from formation.net.ingress.routing_table import Published, is_allowed
from formation.net.ingress.service import IngressService
from formation.node.http.route import ApiRoute, RouteRequest, json_route

# After its start, a node counts a running guest as healthy only once it has heard from that guest, or from its node.
SETTLE_S_MAX, SETTLE_POLL_S = 5.0, 0.1


class IngressApi:
    """Handler for the ingress route."""

    def __init__(self, ingress: IngressService) -> None:
        self._ingress = ingress
        self._has_settled = False

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(GET_INGRESS, self.get_ingress),)

    async def get_ingress(self, _: RouteRequest) -> IngressStatus:
        """List the published hostnames and ports with their health, and this node's ingress configuration."""
        ingress = self._ingress
        await self._settle()
        return {
            "is_ingress": ingress.settings.is_on,
            "http_port": ingress.settings.http_port,
            "https_port": ingress.settings.https_port,
            "listen_addresses": list(ingress.listen_addresses),
            "is_loopback_only": ingress.is_loopback_only,
            "lacks": ingress.problems(),
            "certificates": list(ingress.report.certificates),
            "published": [self._shown(each) for each in await ingress.published()],
            "domains": [shown_domain(ingress, each) for each in ingress.domains.all()],
        }

    async def _settle(self) -> None:
        """Let the first request wait for the evidence, in place of reporting healthy services as down."""
        with trio.move_on_after(SETTLE_S_MAX):
            while not self._has_settled and any(map(_lacks_evidence, await self._ingress.published())):  # noqa: ASYNC110
                await trio.sleep(SETTLE_POLL_S)
        self._has_settled = True

    def _shown(self, each: Published) -> ShownPublication:
        domain = self._ingress.domain_of(each.key, each.owner)
        return {
            "name": each.key,
            "owner": each.owner,
            "to": each.to.target if each.to is not None else "",
            "port": each.to.port if each.to is not None else 0,
            "tls_port": each.to.tls_port if each.to is not None else 0,
            "tells_client": each.to is not None and each.to.tells_client,
            "redirects": each.to is not None and each.to.redirects,
            "is_private": each.to is not None and each.to.is_private,
            "domain": "" if domain is None else domain.name,
            "vm_count": len(each.machines),
            "well_count": each.well_count,
            "lack": each.lack or self._local_problem(each.key),
        }

    def _local_problem(self, key: str) -> str:
        """Return why this ingress node does not serve a published TCP port, or "" if there is no problem."""
        ingress = self._ingress
        if not key.isdigit() or not ingress.settings.is_on:
            return ""
        if not is_allowed(int(key), ingress.settings.port_ranges):
            return "the port is not in this node's node.ingress_tcp"
        return ingress.problems().get(f"tcp port {key}", "")


def _lacks_evidence(each: Published) -> bool:
    return each.well_count < sum(machine.reach.is_well for machine in each.machines)


def shown_domain(ingress: IngressService, domain: Domain) -> ShownDomain:
    """Describe a domain without its credentials."""
    pem = ingress.certificate_for(domain.wildcard)
    return {
        "name": domain.name,
        "owner": domain.account,
        "provider": domain.provider,
        "address": domain.address,
        "certificate_ends_s": 0 if pem is None else int(validity_of(pem)[1]),
    }
