"""Collects the evidence that an app's nodes enforce its gate.

Wire format: the request is a CBOR `Expectation`. The empty response follows when the node enforces it.
"""

from __future__ import annotations

import msgspec
import trio

from formation.api.apps import GET_GATE, ShownGate
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.core.model.workload.gate import closes_gate
from formation.core.model.workload.workflow import Workflow
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode
from formation.vmm.service.gate import GateKeeper

PROTOCOL = "/formation/gate/1"
# Twice the time that a hypervisor gets to accept its queued connections.
CONFIRM_TIMEOUT_S = 20.0
REQUEST_SIZE_MAX_BYTES = 1024
# An error with its hint.
RESPONSE_SIZE_MAX_BYTES = 4 * 1024


class Expectation(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An app's gate as the caller knows it."""

    owner: str
    app: str
    workflow_id: str = ""
    """The workflow that closes the gate; empty: it is open."""
    revision: int = 0
    """A node that is behind this may know only an earlier closing, and is about to open the gate."""


class GateApi:
    """Serves the route, and the other nodes' requests."""

    def __init__(self, local: LocalNode, keeper: GateKeeper) -> None:
        self._local, self._keeper = local, keeper

    def serve(self) -> None:
        """Register the peer protocol."""
        self._local.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(GET_GATE, self.get_gate, query=("owner",)),)

    async def get_gate(self, request: RouteRequest) -> ShownGate:
        """Tell whether an update keeps traffic from an app, and ask the app's nodes to confirm that.

        Raises:
          UsageError: `owner` is missing.
        """
        if not (owner := request.query.get("owner")):
            raise UsageError("the request names no owner", hint="add ?owner=ACCOUNT_ID")
        expected = Expectation(owner=owner, app=request.path["name"])
        if (workflow := self._closer(expected)) is not None:
            expected = msgspec.structs.replace(expected, workflow_id=workflow.workflow_id, revision=workflow.revision)
        asked, reasons = self._holders(expected), dict[str, str]()
        async with trio.open_nursery() as nursery:
            for node_id in sorted(asked):
                nursery.start_soon(self._ask, NodeId(node_id), expected, reasons)
        reasons |= dict.fromkeys(self._holders(expected) - asked, "it has just received one of the app's VMs")
        unconfirmed = {self._local.node_name(node_id): reason for node_id, reason in sorted(reasons.items())}
        return ShownGate(is_closed=workflow is not None, unconfirmed=unconfirmed)

    def _closer(self, expected: Expectation) -> Workflow | None:
        closing = filter(closes_gate, self._local.state.view.workflows())
        return next((each for each in closing if (each.owner, each.app) == (expected.owner, expected.app)), None)

    def _holders(self, expected: Expectation) -> set[str]:
        own = (vm for vm in self._local.state.view.vms() if vm.owner == expected.owner)
        return {vm.placement.node_id for vm in own if vm.placement and vm.spec.app and vm.spec.app.app == expected.app}

    async def _ask(self, node_id: NodeId, expected: Expectation, reasons: dict[str, str]) -> None:
        try:
            with trio.fail_after(CONFIRM_TIMEOUT_S):
                if node_id == self._local.node_id:
                    await self._confirm(expected)
                else:
                    await self._local.p2p.request(
                        node_id, PROTOCOL, encode(expected), response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES
                    )
        except trio.TooSlowError:
            reasons[node_id] = "it does not respond"
        except FormationError as exc:
            reasons[node_id] = exc.message

    async def _serve(self, caller: NodeId, payload: bytes) -> bytes:
        if not self._local.state.view.may_write(caller):
            raise DeniedError("only members may ask about a gate", hint="use a node that has joined the cluster")
        await self._confirm(decode(payload, Expectation, what="gate"))
        return b""

    async def _confirm(self, expected: Expectation) -> None:
        workflow = self._closer(expected)
        workflow_id, revision = ("", 0) if workflow is None else (workflow.workflow_id, workflow.revision)
        if workflow_id != expected.workflow_id or revision < expected.revision:
            raise UnavailableError("its state is not up to date", hint="try again")
        await self._keeper.apply()
        if workflow is not None and not workflow.allows_egress:
            self._keeper.check_blocks_outbound(expected.owner, expected.app)
