"""API routes that explain and preview placement, and cordon this node."""

from __future__ import annotations

from functools import partial

import msgspec

from formation.api.node import SET_CORDON, CordonState
from formation.api.vms import EXPLAIN_PLACEMENT, PREVIEW_PLACEMENT, PlacementExplanation, PlacementPreview
from formation.apps.planning.origins import text_about
from formation.core.errors import DecodeError, UsageError
from formation.core.event import VmRequested, parse_event
from formation.core.ids import vm_id_of
from formation.core.intent import parse_intent
from formation.core.spec import Cordon, Recovery, VmSpec, check_vm_spec
from formation.core.spec.containers import as_own_vm
from formation.node.advertise import Advertiser
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route, parse_body
from formation.node.queries.local import LocalNode
from formation.node.queries.vms import VmViews
from formation.vmm.service import VmmService
from formation.vmm.service.explanations import Explanations


class CordonWish(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whether the node accepts VMs."""

    cordon: Cordon


class PlacementApi:
    """Handlers for the placement routes."""

    def __init__(self, local: LocalNode, vm_views: VmViews, vmm: VmmService, why: Explanations, advertiser: Advertiser) -> None:
        self._local = local
        self._vm_views = vm_views
        self._vmm = vmm
        self._why = why
        self._advertiser = advertiser

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(EXPLAIN_PLACEMENT, self.get_why, query=("disk",)),
            json_route(PREVIEW_PLACEMENT, self.post_placement, body="application/cose"),
            json_route(SET_CORDON, self.post_cordon, body=CordonWish),
        )

    async def get_why(self, request: RouteRequest) -> PlacementExplanation:
        """Explain a VM's placement. Includes the node that would be chosen now, and each node's eligibility."""
        vm = self._local.find_vm(request.path["ref"])
        enclosing = self._local.enclosing_vm(vm)
        shown, spec = self._vm_views.show(vm), enclosing.spec
        if disk_id := request.query.get("disk"):
            spec = msgspec.structs.replace(spec, recovery=Recovery(fence=(0, 0), signer="", node_id="", disk_id=disk_id))
        return {
            **self._explained(enclosing.vm_id, vm.owner, spec),
            "vm_id": vm.vm_id,
            "name": vm.spec.name,
            "phase": shown["phase"],
            "reason": shown["reason"],
            "node": shown["node"],
            "why": self._local.text_about(vm, vm.placement.why) if vm.placement is not None else "",
            "service": shown["service"],
        }

    async def post_placement(self, request: RouteRequest) -> PlacementPreview:
        """Preview the placement of a `vm.requested` intent. Nothing is written, and only the intent's format is checked.

        Raises:
          UsageError: the body is not a valid `vm.requested` intent.
        """
        try:
            signed = parse_intent(request.body)
            event = parse_event(signed.intent.verb, signed.intent.body)
        except DecodeError as exc:
            raise UsageError(f"invalid intent: {exc.message}", hint="schemas/core.cddl defines the intent format") from exc
        view = self._local.state.view
        event = view.translated(event, "", signed.account_id)
        if not isinstance(event, VmRequested):
            raise UsageError(f"cannot preview a placement for a {event.verb} intent", hint="send a vm.requested intent")
        vm_id, spec = vm_id_of(signed.digest), check_vm_spec(event.spec)
        if (app_vm := view.vm(spec.runs_in_id or "")) is not None:
            return self._explained(app_vm.vm_id, app_vm.owner, app_vm.spec) | {"vm_id": vm_id, "name": spec.name}
        return self._explained(vm_id, signed.account_id, as_own_vm(spec) if spec.runs_in else spec)

    async def post_cordon(self, request: RouteRequest) -> CordonState:
        """Cordon, drain or reopen this node, and publish the change.

        Raises:
          DeniedError: the caller is not an admin.
          UsageError: the body is invalid.
          HostError: the setting cannot be stored.
          QuorumError: the change is applied on this node, but not certified yet.
        """
        check_admin(request, "cordon, uncordon or drain it")
        hint = '{"cordon": "open", "cordoned" or "draining"}'
        cordon = parse_body(request.body, CordonWish, what="cordon request", hint=hint).cordon
        await self._vmm.set_cordon(cordon)
        await self._advertiser.publish_change(what=f"this node is {cordon}", cordon=cordon)
        return {"cordon": cordon}

    def _explained(self, vm_id: str, owner: str, spec: VmSpec) -> PlacementPreview:
        decision, verdicts = self._why.explain(vm_id, owner, spec)
        about_vm = partial(text_about, specs=(spec,), read_origins=partial(self._local.origins, owner))
        return {
            "vm_id": vm_id,
            "name": spec.name,
            "next_node": "" if decision.node_id is None else self._local.node_name(decision.node_id),
            "next_why": about_vm(decision.why),
            "nodes": [
                {
                    "node_id": each.node_id,
                    "fits": each.fits,
                    "why": about_vm(each.why),
                    "name": self._local.node_name(each.node_id),
                }
                for each in verdicts
            ],
        }
