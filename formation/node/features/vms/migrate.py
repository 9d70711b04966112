"""Accepts live migration requests on any node.

Only the lease holder can start a migration, so other nodes forward the request. The holder requires a `vm.migrate` permit from
an account with the operator role on the VM. The permit names the source node, so replaying it after the move has no effect. The
holder's local operator needs no permit, as for `formation drain`.

Wire format: the caller sends the permit in one frame and keeps its side open. The response, in RPC format, follows when the
migration has finished or failed. A caller that disconnects does not cancel the migration.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import Annotated

import msgspec
import structlog
import trio

from formation.api.vms import MIGRATE_VM, MigrationTarget
from formation.core.codec import decode
from formation.core.errors import ConflictError, FormationError
from formation.core.ids import NodeId, pick_by_name_or_prefix
from formation.core.own_names import own_name
from formation.core.spec.containers import enclosing_vm_id
from formation.node.checks.containers import check_may_operate_app_vm
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.proxy.permit import (
    PERMIT_SIZE_MAX_BYTES,
    read_permit_body,
    verify_operator_permit,
)
from formation.node.proxy.relay import find_holder, open_stream, reading_response
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, request_on
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import encode_error, encode_response
from formation.vmm.migration.source import MOVE_S_MAX
from formation.vmm.service import VmmService

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/migrate-wish/1"
PERMIT_VERB = "vm.migrate"
RECEIVE_TIMEOUT_S = 10.0
# Longer than the longest migration and its preparation, so that the holder's own error arrives first.
RESPONSE_TIMEOUT_S = 2 * MOVE_S_MAX
# Waiting callers. A holder migrates two VMs at a time.
WAITING_COUNT_MAX = 64
WAITING_PER_PEER_MAX = 16


class MigratePermit(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of a migration permit, encoded as a CBOR map."""

    from_node: Annotated[str, msgspec.Meta(max_length=128)]
    """Id of the current lease holder."""
    to_node: Annotated[str, msgspec.Meta(max_length=128)]
    """Id of the target node, or empty to let the allocator choose."""


class Move(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to migrate a VM."""

    to: str = ""
    """Id, name or prefix of the target node. Ignored with a permit, which names the target itself."""
    permit: str = ""
    """The signed permit, in base64url."""


class MigrateApi:
    """Serves migration requests from the API and from other nodes."""

    def __init__(self, local: LocalNode, vmm: VmmService) -> None:
        self._local = local
        self._vmm = vmm
        self._slots = Slots(count_max=WAITING_COUNT_MAX, per_peer_max=WAITING_PER_PEER_MAX)

    def serve(self) -> None:
        """Register the peer protocol."""
        self._local.p2p.serve_stream(PROTOCOL, self._serve)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP route."""
        return (json_route(MIGRATE_VM, self.post_migrate, body=Move),)

    async def post_migrate(self, request: RouteRequest) -> MigrationTarget:
        """Migrate a running or stopped VM, and wait until it has moved.

        Raises:
          UsageError: the body is invalid.
          DeniedError: the permit is missing or does not allow the migration.
          ConflictError: the VM cannot be migrated.
          FormationError: the migration failed, and the VM stays on its node.
        """
        body, permit = read_permit_body(request, Move, what="migration request", hint='{"to": "NODE", "permit": "…"}')
        vm, holder = find_holder(self._local, request, permit, verb=PERMIT_VERB)
        if permit:
            went_to = await (self._migrate(permit) if holder == self._local.node_id else self._forward(holder, permit))
        else:
            went_to = await self._vmm.move_vm(enclosing_vm_id(vm), self._node_id(body.to) if body.to else "")
        return {"vm_id": vm.vm_id, "node_id": went_to, "node": self._local.node_name(went_to)}

    def _node_id(self, wanted: str) -> str:
        nodes = ((node.node_id, node.name) for node in self._local.state.view.nodes())
        return pick_by_name_or_prefix(wanted, candidates=nodes, what="node")

    async def _forward(self, holder: NodeId, permit: bytes) -> NodeId:
        problem = ", which runs the VM, is unreachable"
        async with aclosing(
            await open_stream(self._local, holder, PROTOCOL, problem=problem, hint="formation status")
        ) as stream:
            with reading_response(self._local, holder):
                return NodeId((await request_on(stream, permit, timeout_s=RESPONSE_TIMEOUT_S)).decode("ascii"))

    async def _serve(self, caller: NodeId, stream: ByteStream) -> None:
        try:
            with self._slots.take(caller):
                with trio.fail_after(RECEIVE_TIMEOUT_S):
                    permit = await receive_frame(stream, size_max_bytes=PERMIT_SIZE_MAX_BYTES)
                went_to = await run_while(lambda: self._migrate(permit), stream.wait_reset)
            response = encode_response(went_to.encode())
        except FormationError as exc:
            log.info("migrate.refused", asker=caller, reason=exc.message)
            response = encode_error(exc)
        except trio.TooSlowError:
            return
        with trio.move_on_after(RECEIVE_TIMEOUT_S):
            await stream.send_all(response)

    async def _migrate(self, raw: bytes) -> NodeId:
        """Verify a permit and migrate the local VM that it names."""
        local = self._local
        permit, vm = await verify_operator_permit(local, raw, verbs=(PERMIT_VERB,), action="migrate it", must_be_current=True)
        check_may_operate_app_vm(local, vm, permit.account_id, action="migrate it")
        body = decode(permit.intent.body, MigratePermit)
        if body.from_node != local.node_id:
            raise ConflictError(
                f"{own_name(vm.spec.name)} is no longer on the source node", hint=f"formation vm show {vm.spec.name}"
            )
        return await self._vmm.move_vm(enclosing_vm_id(vm), body.to_node)
