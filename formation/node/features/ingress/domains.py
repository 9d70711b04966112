"""The API routes with which an owner of this node adds and removes domains. No response has a credential."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.api.dns import ADD_DOMAIN, REMOVE_DOMAIN, RemovedDomain, ShownDomain
from formation.core.errors import DeniedError, UsageError
from formation.core.model.ingress import HOSTNAME_LENGTH_MAX, why_not_published
from formation.net.ingress.domains.store import Domain
from formation.net.ingress.routing_table import is_foreign
from formation.net.ingress.service import IngressService
from formation.node.features.ingress.api import shown_domain
from formation.node.http.route import ApiRoute, RouteRequest, json_route, parse_body
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode

# Leaves room for the labels that the node puts before it.
DOMAIN_LENGTH_MAX = HOSTNAME_LENGTH_MAX - 20
# The largest credential is a Google service account, at about 3 KiB.
OPTION_COUNT_MAX, OPTION_LENGTH_MAX = 16, 8192


class DomainChoice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A domain's name."""

    name: Annotated[str, msgspec.Meta(max_length=DOMAIN_LENGTH_MAX)]


class NewDomain(DomainChoice, frozen=True, forbid_unknown_fields=True):
    """A domain, and the access to its DNS records."""

    provider: Annotated[str, msgspec.Meta(max_length=64)]
    """The name of a provider in dns-lexicon."""
    credentials: Annotated[
        dict[str, Annotated[str, msgspec.Meta(max_length=OPTION_LENGTH_MAX)]], msgspec.Meta(max_length=OPTION_COUNT_MAX)
    ]
    """That provider's options, such as `auth_token`."""
    sets_address: bool | None = None
    """Whether the node keeps the wildcard pointed at itself; null: if it has no address yet."""


class DomainsApi:
    """Handlers for the domains' routes."""

    def __init__(self, local: LocalNode, ingress: IngressService, owners: OwnerSettings) -> None:
        self._local = local
        self._ingress = ingress
        self._owners = owners

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(ADD_DOMAIN, self.post_domain, body=NewDomain, for_operators=True),
            json_route(REMOVE_DOMAIN, self.remove_domain, body=DomainChoice, for_operators=True),
        )

    async def post_domain(self, request: RouteRequest) -> ShownDomain:
        """Test and store the credentials for a domain's DNS records. This node then serves the account's hostnames in it.

        Raises:
          UsageError: the domain, the provider or an option is invalid.
          ConflictError: another account has this domain, or one that overlaps it.
          HostError: the provider did not accept a change.
        """
        account, new = self._owner(request), parse_body(request.body, NewDomain)
        if why_not_published(new.name) or not is_foreign(new.name, suffix=self._ingress.suffix):
            raise UsageError(f"{new.name[:80]!r} is not a public domain", hint="give a name such as home.example.org")
        domain = Domain(name=new.name, account=account, zone="", provider=new.provider, credentials=new.credentials)
        return shown_domain(self._ingress, await self._ingress.add_domain(domain, sets_address=new.sets_address))

    async def remove_domain(self, request: RouteRequest) -> RemovedDomain:
        """Delete a domain's credentials, its certificates, and the records that this node has created."""
        account, name = self._owner(request), parse_body(request.body, DomainChoice).name
        return {"name": name, "error": await self._ingress.remove_domain(name, account=account)}

    def _owner(self, request: RouteRequest) -> str:
        return requesting_owner(self._local, self._owners, request, "domains")


def requesting_owner(local: LocalNode, owners: OwnerSettings, request: RouteRequest, what: str) -> str:
    """Return the account in a request's path. Raises DeniedError unless it owns this node, and the caller may act for it."""
    account = local.find_account(request.path["ref"])
    if (not request.is_local and request.account_id != account) or account not in owners.accounts():
        raise DeniedError(
            f"only an owner of {local.settings.name} can change its {what}",
            hint="if the machine is yours, run the command there",
        )
    return account
