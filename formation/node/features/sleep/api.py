"""Accepts requests to put a VM to sleep or to wake it, on any node.

Other nodes forward the request to the lease holder, and nothing is written to the replicated state, so no quorum is needed. The
holder requires a `vm.sleep` or `vm.wake` permit from an account with the operator role on the VM.
The holder's local operator needs none.

Wire format: the request is the permit, whose verb says what to do. The empty response follows when that is done.
"""

from __future__ import annotations

import msgspec
import structlog
import trio

from formation.api.vms import SLEEP_VM, WAKE_VM, ShownVm
from formation.core.errors import ConflictError, DecodeError, UnavailableError
from formation.core.event import VmSlept
from formation.core.ids import NodeId
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.node.checks.containers import check_may_operate_app_vm
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.proxy.permit import PERMIT_SIZE_MAX_BYTES, read_permit_body, verify_operator_permit
from formation.node.proxy.relay import find_holder
from formation.node.queries.local import LocalNode
from formation.node.queries.vms import VmViews
from formation.releases import release_of
from formation.vmm.lifecycle.sleeper import WAIT_S_MAX
from formation.vmm.service.guest_access import GuestAccess

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/sleep/1"
SLEEP_VERB = "vm.sleep"
WAKE_VERB = "vm.wake"
RESPONSE_TIMEOUT_S = WAIT_S_MAX + 15.0
# An error with its hint.
RESPONSE_SIZE_MAX_BYTES = 4 * 1024


class SleepRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to put a VM to sleep or to wake it."""

    permit: str = ""
    """The signed permit, in base64url. It is not needed on the unix socket of the VM's node."""


class SleepApi:
    """Serves these requests from the API and from other nodes."""

    def __init__(self, local: LocalNode, vm_views: VmViews, guests: GuestAccess) -> None:
        self._local = local
        self._vm_views = vm_views
        self._guests = guests

    def serve(self) -> None:
        """Register the peer protocol."""
        self._local.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=PERMIT_SIZE_MAX_BYTES)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(SLEEP_VM, self.post_sleep, body=SleepRequest),
            json_route(WAKE_VM, self.post_wake, body=SleepRequest),
        )

    async def post_sleep(self, request: RouteRequest) -> ShownVm:
        """Save a running VM to disk until the next connection. The permit's verb is `vm.sleep`.

        Raises:
          UsageError: the body is invalid.
          DeniedError: the permit is missing or does not allow this.
          ConflictError: the VM is not running, or cannot sleep.
          UnavailableError: the VM's node does not respond.
        """
        return await self._post(request, SLEEP_VERB)

    async def post_wake(self, request: RouteRequest) -> ShownVm:
        """Wake a sleeping VM, and wait until it runs. The permit's verb is `vm.wake`.

        Raises:
          UsageError: the body is invalid.
          DeniedError: the permit is missing or does not allow this.
          ConflictError: the VM is neither sleeping nor running, or cannot be woken.
          UnavailableError: the VM's node does not respond.
        """
        return await self._post(request, WAKE_VERB)

    async def _post(self, request: RouteRequest, verb: str) -> ShownVm:
        local = self._local
        _, permit = read_permit_body(request, SleepRequest, what="request", hint='{"permit": "…"}')
        vm, holder = find_holder(local, request, permit, verb=verb)
        if holder != local.node_id:
            await self._forward(holder, permit)
        else:
            await (self._serve(holder, permit) if permit else self._carry_out(vm, verb))
        shown = self._vm_views.show_as_vm(local.state.view.vm(vm.vm_id) or vm)
        # The holder's report may not have arrived here yet.
        shown["status"]["is_asleep"] = verb == SLEEP_VERB
        return shown

    async def _forward(self, holder: NodeId, permit: bytes) -> None:
        name, node = self._local.node_name(holder), self._local.state.view.node(holder)
        if node is not None and release_of(node.version) < release_of(VmSlept.since):
            raise ConflictError(
                f"VMs cannot sleep on node {name}, whose version is older than {VmSlept.since}",
                hint="upgrade that node; formation node list shows the versions",
            )
        try:
            with trio.fail_after(RESPONSE_TIMEOUT_S):
                await self._local.p2p.request(holder, PROTOCOL, permit, response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
        except (UnavailableError, DecodeError, trio.TooSlowError) as exc:
            if isinstance(exc, UnavailableError) and self._local.liveness.is_live(holder):
                # Most likely the holder's own error.
                raise
            log.info("sleep.holder_unreachable", holder=holder, reason=str(exc))
            raise UnavailableError(f"node {name}, which runs the VM, does not respond", hint="formation status") from exc

    async def _serve(self, _caller: NodeId, payload: bytes) -> bytes:
        verbs = (SLEEP_VERB, WAKE_VERB)
        permit, vm = await verify_operator_permit(self._local, payload, verbs=verbs, action="put it to sleep or wake it")
        # Any connection to a container wakes its app VM, so that needs no further role.
        if permit.intent.verb == SLEEP_VERB:
            check_may_operate_app_vm(self._local, vm, permit.account_id, action="put it to sleep")
        await self._carry_out(vm, permit.intent.verb)
        return b""

    async def _carry_out(self, vm: VmRecord, verb: str) -> None:
        await (self._guests.wake_vm if verb == WAKE_VERB else self._guests.sleep_vm)(enclosing_vm_id(vm))
