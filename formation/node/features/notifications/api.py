"""Routes with which an account becomes an owner of this node, and manages its secret settings. No response has a secret."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

import msgspec

from formation.api.host import (
    ADD_DESTINATION,
    CLAIM_NODE,
    LIST_DESTINATIONS,
    REMOVE_DESTINATION,
    SET_LOGINS,
    TEST_DESTINATIONS,
    OwnedNodes,
    ShownDestination,
    ShownDestinations,
)
from formation.core.crypto.ownership import Ownership
from formation.core.crypto.registry_login import AppLogins
from formation.core.errors import DeniedError, UsageError
from formation.node.features.notifications.notifier import Destination, Notifier
from formation.node.http.route import API_HINT, ApiRoute, RouteRequest, json_object, json_route
from formation.node.owner.logins import store_logins
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode

T = TypeVar("T")


class DestinationChoice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A destination's name or URL. For a test, empty means all."""

    name: str = ""


class OwnerApi:
    """Handlers for the owners' routes."""

    def __init__(self, local: LocalNode, owners: OwnerSettings, notifier: Notifier) -> None:
        self._local = local
        self._owners = owners
        self._notifier = notifier

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(CLAIM_NODE, self.post_owner, body=Ownership, for_operators=True),
            json_route(SET_LOGINS, self.post_logins, body=AppLogins, for_operators=True),
            json_route(LIST_DESTINATIONS, self.get_destinations, for_operators=True),
            json_route(ADD_DESTINATION, self.post_destination, body=Destination, for_operators=True),
            json_route(REMOVE_DESTINATION, self.remove_destination, body=DestinationChoice, for_operators=True),
            json_route(TEST_DESTINATIONS, self.test_destinations, body=DestinationChoice, for_operators=True),
        )

    async def post_owner(self, request: RouteRequest) -> OwnedNodes:
        """Store an account's signature of this node's id. The node then gets the account's notification URLs, and calls them.

        Raises:
          DeniedError: the signature is invalid, or a new owner does not use the unix socket.
        """
        ownership = _body(request, Ownership)
        if not request.is_local:
            self._check_owner(request, ownership.account)
        await self._owners.claim(ownership)
        return {"nodes": list(self._owners.nodes(ownership.account))}

    async def post_logins(self, request: RouteRequest) -> OwnedNodes:
        """Store the registry logins for an app's unattended updates on all of the owner's nodes."""
        account = self._owner(request)
        await store_logins(self._owners, account, _body(request, AppLogins))
        return {"nodes": list(self._owners.nodes(account))}

    async def get_destinations(self, request: RouteRequest) -> ShownDestinations:
        """List the notification destinations of an owner of this node."""
        account = self._owner(request)
        return self._shown(account, self._notifier.destinations(account))

    async def post_destination(self, request: RouteRequest) -> ShownDestinations:
        """Add an Apprise URL or a heartbeat URL on all of the owner's nodes."""
        account = self._owner(request)
        return self._shown(account, [await self._notifier.add(account, _body(request, Destination))])

    async def remove_destination(self, request: RouteRequest) -> ShownDestinations:
        """Remove a destination from all of the owner's nodes, and list the remaining ones."""
        account = self._owner(request)
        await self._notifier.remove(account, self._notifier.find(account, _body(request, DestinationChoice).name))
        return self._shown(account, self._notifier.destinations(account))

    async def test_destinations(self, request: RouteRequest) -> ShownDestinations:
        """Send a test message or a heartbeat from this node, and return each destination's result."""
        account, wanted = self._owner(request), _body(request, DestinationChoice).name
        names = [self._notifier.find(account, wanted)] if wanted else list(self._notifier.destinations(account))
        for name in names:
            await self._notifier.test(account, name)
        return self._shown(account, names)

    def _owner(self, request: RouteRequest) -> str:
        account = self._local.find_account(request.path["ref"])
        self._check_owner(request, account)
        return account

    def _check_owner(self, request: RouteRequest, account: str) -> None:
        if not request.is_local and request.account_id != account:
            raise DeniedError("these notifications belong to another account", hint="sign the request with that account's key")
        if account not in self._owners.accounts():
            raise DeniedError(
                f"{self._local.settings.name} sends notifications only for its owners, and this account is not one",
                hint="if the machine is yours, run formation notify list there once, with this account's key",
            )

    def _shown(self, account: str, names: Iterable[str]) -> ShownDestinations:
        local, known = self._local, self._notifier.destinations(account)
        return ShownDestinations(
            destinations=[
                ShownDestination(
                    name=name, is_heartbeat=known[name].is_heartbeat, error=self._notifier.last_error(account, name)
                )
                for name in names
                if name in known
            ],
            nodes=sorted(map(local.node_name, self._owners.nodes(account))),
            nodes_behind=sorted(map(local.node_name, self._owners.nodes_behind(account))),
        )


def _body(request: RouteRequest, type_: type[T]) -> T:
    try:
        return msgspec.convert(json_object(request.body), type_)
    except (msgspec.ValidationError, UnicodeError) as exc:
        raise UsageError(f"invalid request body: {exc}", hint=API_HINT) from exc
