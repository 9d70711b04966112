"""The API route for the hostnames that services ask a reverse proxy for in their labels. No client can read labels back."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice

from formation.api.apps import LIST_PROXY_SITES, ProxySite
from formation.core.errors import FormationError
from formation.core.model.ingress import why_not_published
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route
from formation.node.queries.local import LocalNode
from formation.vmm.secrets import SecretStore

# For each service. A client visits them one after the other.
SITE_COUNT_MAX = 16
_TRAEFIK_RULE = re.compile(r"traefik\.http\.routers\.[^.]+\.rule", re.IGNORECASE)
_MATCHER = re.compile(r"(!?)\s*\b(\w{1,32})\(([^()]*)\)")
_ARGUMENT = re.compile(r'[`"]([^`"]+)[`"]')
_PATH = re.compile(r"/[\w./~-]{0,255}", re.ASCII)
_CADDY_SITE = re.compile(r"caddy(_\d+)?")


class SitesApi:
    """Handler for the route."""

    def __init__(self, local: LocalNode, secrets: SecretStore) -> None:
        self._local, self._secrets = local, secrets

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(LIST_PROXY_SITES, self.get_sites),)

    async def get_sites(self, request: RouteRequest) -> list[ProxySite]:
        """List the hostnames in the Traefik and Caddy labels of an account's services, as far as this node has those.

        Raises:
          DeniedError: the caller is neither that account nor an admin.
        """
        account, sites = self._local.find_account(request.path["ref"]), list[ProxySite]()
        if request.account_id != account:
            check_admin(request, "read the hostnames of another account's services")
        for vm in [each for each in self._local.state.view.vms() if each.owner == account and each.spec.secrets]:
            with suppress(FormationError):
                secrets = await self._secrets.stored(vm)
                found = sites_in(secrets.private.labels or {}) if secrets else ()
                sites += (ProxySite(vm_id=vm.vm_id, hostname=hostname, path=path) for hostname, path in found)
        return sites


def sites_in(labels: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return each hostname with a path that its route matches. Pure."""
    found: dict[tuple[str, str], None] = {}
    is_disabled = labels.get("traefik.enable", "").lower() == "false"
    for name, value in labels.items():
        if _TRAEFIK_RULE.fullmatch(name) and not is_disabled:
            found |= dict.fromkeys(_in_rule(value))
        elif _CADDY_SITE.fullmatch(name):
            found |= dict.fromkeys((each.rpartition("://")[2].lower(), "/") for each in value.replace(",", " ").split())
    valid = (site for site in found if not (site[0].isdigit() or why_not_published(site[0])) and _PATH.fullmatch(site[1]))
    return list(islice(valid, SITE_COUNT_MAX))


def _in_rule(rule: str) -> Iterator[tuple[str, str]]:
    """A plain request does not match a rule that also asks for a header, a query or a client's address."""
    matchers = [(name, _ARGUMENT.findall(text)) for negation, name, text in _MATCHER.findall(rule) if not negation]
    if all(name in ("Host", "Path", "PathPrefix") for name, _ in matchers):
        path = next((arguments[0] for name, arguments in matchers if name != "Host" and arguments), "/")
        yield from ((each.lower(), path) for name, arguments in matchers if name == "Host" for each in arguments)
