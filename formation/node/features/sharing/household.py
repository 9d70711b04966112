"""API routes that list the accounts which this node trusts, and forget one."""

from __future__ import annotations

from formation.api.host import FORGET_ACCOUNT, LIST_HOUSEHOLD, HouseholdMember
from formation.core.errors import ConflictError, NotFoundError
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode


class HouseholdApi:
    """Handlers for the household's routes."""

    def __init__(self, local: LocalNode, owners: OwnerSettings) -> None:
        self._local, self._owners = local, owners

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return json_route(LIST_HOUSEHOLD, self.get_members), json_route(FORGET_ACCOUNT, self.forget_member)

    async def get_members(self, request: RouteRequest) -> list[HouseholdMember]:
        """List the accounts that own this node, or have been used on its unix socket.

        Raises:
          DeniedError: the caller is not an admin.
        """
        check_admin(request, "list its accounts")
        return self._members()

    async def forget_member(self, request: RouteRequest) -> list[HouseholdMember]:
        """End an account's ownership of this node and its rights from the unix socket, and list the remaining accounts.

        Raises:
          DeniedError: the caller is not an admin.
          NotFoundError: this node does not know the account.
          ConflictError: the account is the only owner.
          HostError: the change cannot be stored.
        """
        check_admin(request, "make it forget an account")
        local = self._local
        account, node = local.find_account(request.path["ref"]), local.settings.name
        if not local.household.has_local_access(account):
            raise NotFoundError(f"{account} neither owns {node} nor has used its socket", hint="formation node accounts")
        if self._owners.accounts() == [account]:
            raise ConflictError(
                f"cannot forget the only owner of {node}",
                hint="first claim the node with the new owner's key, by running formation notify list on it",
            )
        await local.household.forget(account)
        return self._members()

    def _members(self) -> list[HouseholdMember]:
        local, owners = self._local, self._owners.accounts()
        return [
            HouseholdMember(account=account, handle=local.handle_of(account), is_owner=account in owners)
            for account in local.household.local_accounts()
        ]
