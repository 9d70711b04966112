"""API routes that read status, metrics, nodes, accounts and VMs, and submit intents and secrets."""

from __future__ import annotations

from formation.api.node import GET_STATUS, LIST_ACCOUNTS, LIST_NODES, SUBMIT_INTENT, Accepted, ShownNode, Status
from formation.api.records import AccountRecordJson
from formation.api.vms import GET_VM, LIST_VMS, STORE_SECRETS, Kept, ShownVm
from formation.core.errors import DecodeError, UsageError
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES
from formation.node.http.route import CLIENT_VERSION_HINT, ApiRoute, RawResponse, RouteRequest, RouteResponse, json_route
from formation.node.observability.metrics import metrics_text
from formation.node.observability.prometheus import CONTENT_TYPE
from formation.node.queries.node import NodeQueries
from formation.node.submit import IntentSubmitter
from formation.pack.service import PackService


class RecordsApi:
    """Handlers for the core routes."""

    def __init__(self, reads: NodeQueries, pack: PackService, submitter: IntentSubmitter) -> None:
        self._reads = reads
        self._pack = pack
        self._submitter = submitter

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            ApiRoute("GET", "/metrics", self.get_metrics, answer="text/plain"),
            json_route(GET_STATUS, self.get_status),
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

    async def get_metrics(self, _: RouteRequest) -> RouteResponse:
        """Get this node's metrics in the Prometheus text format. See docs/reference/metrics.md."""
        return RawResponse(CONTENT_TYPE, metrics_text(self._reads, self._pack).encode())

    async def get_status(self, _: RouteRequest) -> Status:
        """Get a summary of this node, its cluster and its host, with warnings."""
        await self._reads.survey.refresh()
        return self._reads.status()

    async def get_nodes(self, _: RouteRequest) -> list[ShownNode]:
        """List the nodes that have advertised themselves."""
        return [self._reads.node(record) for record in self._reads.state.view.nodes()]

    async def get_accounts(self, _: RouteRequest) -> list[AccountRecordJson]:
        """List the registered accounts."""
        return [{"account_id": a.account_id, "label": a.label} for a in self._reads.state.view.accounts()]

    async def get_vms(self, _: RouteRequest) -> list[ShownVm]:
        """List the VMs of all accounts."""
        return [self._reads.vm(record) for record in self._reads.state.view.vms()]

    async def get_vm(self, request: RouteRequest) -> ShownVm:
        """Get a VM, with the names that other VMs can use for it.

        Raises:
          NotFoundError, ConflictError: no VM matches, or several do.
        """
        vm = self._reads.find_vm(request.path["ref"])
        return self._reads.vm(vm) | {"names": self._reads.dns.zone.guest_names(vm.vm_id)}

    async def post_intent(self, request: RouteRequest) -> Accepted:
        """Submit a signed intent, and wait until it takes effect. Submitting the same intent again, on any node, is safe.

        Raises:
          UsageError: the intent is malformed.
          DeniedError, ConflictError, NotFoundError: the intent is void.
          QuorumError: the intent was stored, but no quorum confirmed it in time.
          UnavailableError: this node cannot write and cannot reach a voter.
        """
        accepted = await self._submitter.submit(request.body)
        return {
            "object_id": accepted.object_id,
            "trace_id": accepted.trace_id,
            "token": {"lane": accepted.lane, "seq": accepted.seq},
        }

    async def post_secrets(self, request: RouteRequest) -> Kept:
        """Store secrets for a VM's node to read, and return the digest by which an intent references them.

        Raises:
          UsageError: the secrets are malformed or too large.
        """
        try:
            return {"digest": await self._reads.vmm.secrets.keep(request.body)}
        except DecodeError as exc:
            raise UsageError(f"invalid secrets: {exc.message}", hint=CLIENT_VERSION_HINT) from exc
