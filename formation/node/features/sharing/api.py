"""API routes for this node's sharing policy, evictions, and the usage of all accounts."""

from __future__ import annotations

from typing import Literal

import msgspec
import trio
from msgspec import UNSET, UnsetType

from formation.api.host import CHANGE_ACCESS, EVICT_VM, GET_SHARING, LIST_USAGE, AccountUsage, EvictionResult, ShownPolicy
from formation.core.errors import UsageError
from formation.core.ids import public_key_of_account
from formation.core.model.sharing import OTHERS, OTHERS_TOTAL, Access, Amount, Limits, with_access
from formation.node.features.sharing.eviction import evict, permit
from formation.node.features.sharing.usage import cluster_usage, usage_on
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route, parse_body
from formation.node.queries.local import LocalNode
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.service import VmmService

# The policy is in force at once. This wait only lets the caller's next command see it on other nodes.
PUBLISH_WAIT_S = 3.0
_POLL_S = 0.02


class AccessChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change to what an account may use on this node. An omitted limit stays as it is, and null removes it."""

    account: str
    """An account id, `others` for each unlisted account, or `others-total` for all of them together."""
    access: Access
    """`default` removes the account from the list."""
    vcpus: Amount | UnsetType | None = UNSET
    memory_mib: Amount | UnsetType | None = UNSET
    disk_gib: Amount | UnsetType | None = UNSET


class EvictionRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to evict a VM from this node, or to permit it again."""

    vm: str
    """Id, name, or a unique prefix of either."""
    action: Literal["move", "stop", "permit"]


class SharingApi:
    """Handlers for the sharing routes."""

    def __init__(self, local: LocalNode, vmm: VmmService, reservations: Reservations) -> None:
        self._local = local
        self._vmm = vmm
        self._reservations = reservations

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_USAGE, self.get_usage),
            json_route(GET_SHARING, self.get_policy),
            json_route(CHANGE_ACCESS, self.post_access, body=AccessChange),
            json_route(EVICT_VM, self.post_eviction, body=EvictionRequest),
        )

    async def get_usage(self, _: RouteRequest) -> list[AccountUsage]:
        """List what each account uses on each node, and its limits there."""
        return cluster_usage(self._local, self._reservations)

    async def get_policy(self, request: RouteRequest) -> ShownPolicy:
        """Get this node's sharing policy.

        Raises:
          DeniedError: the caller is not an admin.
        """
        check_admin(request, "manage its sharing policy")
        return self._shown()

    async def post_access(self, request: RouteRequest) -> ShownPolicy:
        """Allow, limit or deny accounts on this node. No VM is stopped.

        Raises:
          DeniedError: the caller is not an admin.
          UsageError: the body is invalid.
          ConflictError: the policy would list too many accounts.
          HostError: the policy cannot be stored.
        """
        check_admin(request, "manage its sharing policy")
        body = parse_body(request.body, AccessChange, hint='for example: {"account": "others", "access": "allow", "vcpus": 2}')
        if body.account not in (OTHERS, OTHERS_TOTAL):
            public_key_of_account(body.account)
        limits = {name: getattr(body, name) for name in Limits.__struct_fields__}
        changes = {name: value for name, value in limits.items() if value is not UNSET}
        if changes and body.access != "allow":
            raise UsageError(f"limits cannot be combined with access {body.access}", hint="omit the limits")
        await self._vmm.update_policy(lambda policy: with_access(policy, body.account, body.access, changes))
        await self._wait_published()
        return self._shown()

    async def post_eviction(self, request: RouteRequest) -> EvictionResult:
        """Evict a VM from this node by migrating or stopping it, and wait for that; or permit it again. No disk is deleted.

        Raises:
          DeniedError: the caller is not an admin.
          UsageError: the body is invalid.
          NotFoundError: no VM matches.
          ConflictError: the VM is not on this node.
          HostError: the policy cannot be stored.
        """
        check_admin(request, "evict or permit VMs")
        local = self._local
        body = parse_body(request.body, EvictionRequest, hint='for example: {"vm": "web", "action": "move"}')
        if body.action == "permit" and body.vm in self._vmm.sharing.current.policy.evicted and not local.state.view.vm(body.vm):
            result = await permit(self._vmm, body.vm, "")
        elif body.action == "permit":
            vm = local.enclosing_vm(local.find_vm(body.vm))
            result = await permit(self._vmm, vm.vm_id, vm.spec.name)
        else:
            result = await evict(local, self._vmm, local.enclosing_vm(local.find_vm(body.vm)), stop=body.action == "stop")
        await self._wait_published()
        return result

    async def _wait_published(self) -> None:
        sharing = self._vmm.sharing
        with trio.move_on_after(PUBLISH_WAIT_S):
            while not (sharing.is_published or sharing.publish_error):  # noqa: ASYNC110 - a short, bounded wait
                await trio.sleep(_POLL_S)

    def _shown(self) -> ShownPolicy:
        local, sharing = self._local, self._vmm.sharing
        return ShownPolicy(
            node=local.settings.name,
            policy=msgspec.to_builtins(sharing.current.policy),
            usage=usage_on(local, self._reservations, local.node_id),
            unpublished="" if sharing.is_published else sharing.publish_error or "no quorum has confirmed it",
        )
