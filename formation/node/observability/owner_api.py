"""The route with which an account becomes an owner of this node, and the check for routes that use its secret settings."""

from __future__ import annotations

import msgspec

from formation.core.crypto.ownership import Ownership
from formation.core.errors import DeniedError, UsageError
from formation.node.http.route import ApiRoute, RouteRequest, RouteResponse, check_admin, json_object
from formation.node.queries.node import NodeQueries


class OwnerApi:
    """Handler for the owners' route."""

    def __init__(self, reads: NodeQueries) -> None:
        self._reads = reads

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP route."""
        return (ApiRoute("POST", "/v1/owners", self.post_owner, body=Ownership, for_operators=True),)

    async def post_owner(self, request: RouteRequest) -> RouteResponse:
        """Store an account's signature of this node's id. The node then gets the account's secret settings, and acts on them.

        Raises:
          UsageError: the body is invalid.
          DeniedError: the caller is not an admin of this node, or the signature is invalid.
        """
        try:
            ownership = msgspec.convert(json_object(request.body), Ownership)
        except (msgspec.ValidationError, UnicodeError) as exc:
            raise UsageError(f"invalid ownership: {exc}", hint="GET /v1/openapi.json describes the API") from exc
        _check_caller(request, ownership.account)
        await self._reads.owners.claim(ownership, is_remote=not request.is_local)
        return {"nodes": self._reads.owners.nodes(ownership.account)}


def check_owner(reads: NodeQueries, request: RouteRequest, account: str) -> None:
    """Raise `DeniedError` unless the account owns this node, and the caller may use its settings."""
    _check_caller(request, account)
    if account not in reads.owners.accounts():
        raise DeniedError("the account does not own this node", hint="claim the node first: POST /v1/owners")


def _check_caller(request: RouteRequest, account: str) -> None:
    check_admin(request, "manage its notifications")
    if not request.is_local and request.account_id != account:
        raise DeniedError("these settings belong to another account", hint="sign the request with that account's key")
