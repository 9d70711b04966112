"""Routes with which an account becomes an owner of this node, and manages its notifications. No response contains a URL."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TypeVar

import msgspec

from formation.core.crypto.ownership import Ownership
from formation.core.errors import DeniedError, UsageError
from formation.node.http.route import ApiRoute, RouteRequest, RouteResponse, json_object
from formation.node.owner.notifier import Destination
from formation.node.queries.node import NodeQueries

T = TypeVar("T")


class DestinationChoice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A destination's name or URL. For a test, empty means all."""

    name: str = ""


class ShownDestination(msgspec.Struct, frozen=True, kw_only=True):
    """A destination of notifications."""

    name: str
    is_heartbeat: bool
    error: str | None
    """Why this node's latest call failed; empty if it succeeded, and null if there was none since the node started."""


class ShownDestinations(msgspec.Struct, frozen=True, kw_only=True):
    """Destinations, and the names of the account's nodes."""

    destinations: list[ShownDestination]
    nodes: list[str]
    nodes_behind: list[str]
    """The nodes that have not confirmed the latest change."""


class OwnerApi:
    """Handlers for the owners' routes."""

    def __init__(self, reads: NodeQueries) -> None:
        self._reads, self._notifier = reads, reads.notifier

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        route = partial(ApiRoute, for_operators=True, answer=ShownDestinations)
        return (
            ApiRoute("POST", "/v1/owners", self.post_owner, body=Ownership, for_operators=True),
            route("GET", "/v1/notifications/{ref}", self.get_destinations),
            route("POST", "/v1/notifications/{ref}", self.post_destination, body=Destination),
            route("POST", "/v1/notifications/{ref}/remove", self.remove_destination, body=DestinationChoice),
            route("POST", "/v1/notifications/{ref}/test", self.test_destinations, body=DestinationChoice),
        )

    async def post_owner(self, request: RouteRequest) -> RouteResponse:
        """Store an account's signature of this node's id. The node then gets the account's notification URLs, and calls them.

        Raises:
          DeniedError: the signature is invalid, or a new owner does not use the unix socket.
        """
        ownership = _body(request, Ownership)
        if not request.is_local:
            self._check_owner(request, ownership.account)
        await self._reads.owners.claim(ownership)
        return {"nodes": self._reads.owners.nodes(ownership.account)}

    async def get_destinations(self, request: RouteRequest) -> RouteResponse:
        """List the notification destinations of an owner of this node."""
        account = self._owner(request)
        return self._shown(account, self._notifier.destinations(account))

    async def post_destination(self, request: RouteRequest) -> RouteResponse:
        """Add an Apprise URL or a heartbeat URL on all of the owner's nodes."""
        account = self._owner(request)
        return self._shown(account, [await self._notifier.add(account, _body(request, Destination))])

    async def remove_destination(self, request: RouteRequest) -> RouteResponse:
        """Remove a destination from all of the owner's nodes, and list the remaining ones."""
        account = self._owner(request)
        await self._notifier.remove(account, self._notifier.find(account, _body(request, DestinationChoice).name))
        return self._shown(account, self._notifier.destinations(account))

    async def test_destinations(self, request: RouteRequest) -> RouteResponse:
        """Send a test message or a heartbeat from this node, and return each destination's result."""
        account, wanted = self._owner(request), _body(request, DestinationChoice).name
        names = [self._notifier.find(account, wanted)] if wanted else list(self._notifier.destinations(account))
        for name in names:
            await self._notifier.test(account, name)
        return self._shown(account, names)

    def _owner(self, request: RouteRequest) -> str:
        account = self._reads.find_account(request.path["ref"])
        self._check_owner(request, account)
        return account

    def _check_owner(self, request: RouteRequest, account: str) -> None:
        if not request.is_local and request.account_id != account:
            raise DeniedError("these notifications belong to another account", hint="sign the request with that account's key")
        if account not in self._reads.owners.accounts():
            raise DeniedError(
                f"{self._reads.settings.name} sends notifications only for its owners, and this account is not one",
                hint="if the machine is yours, run formation notify list there once, with this account's key",
            )

    def _shown(self, account: str, names: Iterable[str]) -> RouteResponse:
        reads, known = self._reads, self._notifier.destinations(account)
        shown = ShownDestinations(
            destinations=[
                ShownDestination(
                    name=name, is_heartbeat=known[name].is_heartbeat, error=self._notifier.last_error(account, name)
                )
                for name in names
                if name in known
            ],
            nodes=sorted(map(reads.node_name, reads.owners.nodes(account))),
            nodes_behind=sorted(map(reads.node_name, reads.owners.nodes_behind(account))),
        )
        return msgspec.to_builtins(shown)


def _body(request: RouteRequest, type_: type[T]) -> T:
    try:
        return msgspec.convert(json_object(request.body), type_)
    except (msgspec.ValidationError, UnicodeError) as exc:
        raise UsageError(f"invalid request body: {exc}", hint="GET /v1/openapi.json describes the API") from exc
