"""API routes that read nodes, accounts and VMs, and submit intents and secrets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from formation.api.node import LIST_ACCOUNTS, LIST_NODES, SUBMIT_INTENT, Accepted, ShownNode
from formation.api.records import AccountRecordJson
from formation.api.vms import GET_VM, LIST_VMS, STORE_SECRETS, Kept, ShownVm
from formation.core.errors import DecodeError, UsageError
from formation.core.event import ClaimMade
from formation.core.intent import SignedIntent
from formation.core.model.activity import restore_key
from formation.core.model.ingress import publication_in
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES
from formation.core.spec import VmRecord, VmSpec
from formation.core.spec.containers import enclosing_vm_id
from formation.core.spec.legacy import to_older_form
from formation.net.dns.zone import Zone
from formation.node.http.route import CLIENT_VERSION_HINT, ApiRoute, RouteRequest, json_route
from formation.node.legacy.older_clients import node_for_client
from formation.node.legacy.older_steps import OlderSteps
from formation.node.legacy.separate_view import separate_view
from formation.node.queries.local import LocalNode
from formation.node.queries.members import show_node
from formation.node.queries.vms import VmViews
from formation.node.submit import IntentSubmitter, parse_submitted
from formation.releases import Capability
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.secrets import SecretStore


class RecordsApi:
    """Handlers for the core routes."""

    def __init__(
        self,
        local: LocalNode,
        vm_views: VmViews,
        reservations: Reservations,
        secret_store: SecretStore,
        zone: Zone,
        submitter: IntentSubmitter,
    ) -> None:
        self._local = local
        self._vm_views = vm_views
        self._reservations = reservations
        self._secret_store = secret_store
        self._zone = zone
        self._submitter = submitter
        self._older_steps = OlderSteps(local)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_NODES, self.get_nodes, listed_by="node_id"),
            json_route(LIST_ACCOUNTS, self.get_accounts, listed_by="account_id"),
            json_route(LIST_VMS, self.get_vms, listed_by="vm_id"),
            json_route(GET_VM, self.get_vm),
            json_route(SUBMIT_INTENT, self.post_intent, body="application/cose", status=202),
            json_route(
                STORE_SECRETS,
                self.post_secrets,
                body="application/cbor",
                body_size_max_bytes=SECRETS_SIZE_MAX_BYTES,
                status=201,
            ),
        )

    async def get_nodes(self, request: RouteRequest) -> list[ShownNode]:
        """List the nodes that have advertised themselves."""
        nodes = (show_node(self._local, self._reservations, record) for record in self._local.state.view.nodes())
        return [node_for_client(node, request.client_version) for node in nodes]

    async def get_accounts(self, _: RouteRequest) -> list[AccountRecordJson]:
        """List the registered accounts."""
        return [{"account_id": a.account_id, "label": a.label} for a in self._local.state.view.accounts()]

    async def get_vms(self, request: RouteRequest) -> list[ShownVm]:
        """List the VMs of all accounts."""
        records, views = self._local.state.view.vms(), self._vm_views
        if request.needs_older_form:
            return list(self._older_rows(records))
        # The planners of all releases compare this list with their files. They must not find a volume in two VMs.
        return list(map(views.show if request.is_own_client else views.show_as_vm, records))

    def _older_rows(self, records: Sequence[VmRecord]) -> Iterator[ShownVm]:
        views = filter(None, (separate_view(self._local, app) for app in self._local.state.view.apps()))
        by_app_vm = {view.app_vm.vm_id: view for view in views}
        for vm in records:
            if view := by_app_vm.get(enclosing_vm_id(vm)):
                yield from view.rows(vm, self._vm_views.show(vm), self._older_steps.asked(vm.vm_id, view))
            else:
                yield self._vm_views.show(vm) | {"spec": msgspec.to_builtins(self._older_spec(vm))}

    def _older_spec(self, vm: VmRecord) -> VmSpec:
        """An older `app restore` drops the label of the older form, and fails if the VMs that it creates have it."""
        spec, view = to_older_form(vm.spec), self._local.state.view
        app = view.app(vm.owner, spec.app.app) if spec.app else None
        is_restoring = app and app.releases and not app.releases[-1].rollback_of and view.value(vm.owner, restore_key(app.name))
        return msgspec.structs.replace(spec, require=vm.spec.require) if is_restoring else spec

    async def get_vm(self, request: RouteRequest) -> ShownVm:
        """Get a VM, with the names that other VMs can use for it.

        Raises:
          NotFoundError, ConflictError: no VM matches, or several do.
        """
        vm = self._local.find_vm(request.path["ref"])
        return self._vm_views.show_as_vm(vm) | {"names": self._zone.guest_names(vm.vm_id)}

    async def post_intent(self, request: RouteRequest) -> Accepted:
        """Submit a signed intent, and wait until it takes effect. Submitting the same intent again, on any node, is safe.

        Raises:
          UsageError: the intent is malformed.
          DeniedError, ConflictError, NotFoundError: the intent is void.
          QuorumError: the intent was stored, but no quorum confirmed it in time.
          UnavailableError: this node cannot write and cannot reach a voter.
        """
        signed = parse_submitted(request.body)
        if request.is_own_client and not Capability.PRIVATE_ROUTES.is_in(request.client_version):
            self._keep_private(signed)
        is_skipped = self._older_steps.is_needless if request.needs_older_form else None
        is_repeated = self._local.state.has_acted(signed)
        accepted = await self._submitter.submit_parsed(signed, is_skipped=is_skipped)
        if request.is_local:
            await self._local.household.note_use(signed.account_id)
        shown: Accepted = {
            "object_id": accepted.object_id,
            "trace_id": accepted.trace_id,
            "token": {"lane": accepted.lane, "seq": accepted.seq},
        }
        if not is_repeated and (overriding_ms := self._local.state.overriding_ms(signed)):
            shown["overridden_at_ms"] = overriding_ms
        return shown

    def _keep_private(self, signed: SignedIntent) -> None:
        """An older client cannot read a private claim, and would replace it with a public one without saying so."""
        space, _, key = signed.intent.object_id.partition("/")
        lease = (
            self._local.state.view.lease(space, key) if space == "ingress" and signed.intent.verb == ClaimMade.verb else None
        )
        if lease is not None and (to := publication_in(lease.note)) is not None and to.is_private:
            raise UsageError(
                f"cannot publish {key}: it is private, and this client would make it public", hint=CLIENT_VERSION_HINT
            )

    async def post_secrets(self, request: RouteRequest) -> Kept:
        """Store secrets for a VM's node to read, and return the digest by which an intent references them.

        Raises:
          UsageError: the secrets are malformed or too large.
        """
        try:
            return {"digest": await self._secret_store.keep(request.body)}
        except DecodeError as exc:
            raise UsageError(f"invalid secrets: {exc.message}", hint=CLIENT_VERSION_HINT) from exc
