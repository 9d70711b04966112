"""API routes that read status, metrics, nodes, accounts and VMs, and submit intents and secrets."""

from __future__ import annotations

from formation.core.errors import DecodeError, UsageError
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES
from formation.core.spec import AccountRecord
from formation.node.http.responses import Accepted, Kept, ShownNode, ShownVm, Status
from formation.node.http.route import ApiRoute, RawResponse, RouteRequest, RouteResponse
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
            ApiRoute("GET", "/v1/status", self.get_status, answer=Status),
            ApiRoute("GET", "/v1/nodes", self.get_nodes, answer=list[ShownNode], listed_by="node_id"),
            ApiRoute("GET", "/v1/accounts", self.get_accounts, answer=list[AccountRecord], listed_by="account_id"),
            ApiRoute("GET", "/v1/vms", self.get_vms, answer=list[ShownVm], listed_by="vm_id"),
            ApiRoute("GET", "/v1/vms/{ref}", self.get_vm, answer=ShownVm),
            ApiRoute("POST", "/v1/intents", self.post_intent, body="application/cose", answer=Accepted, status=202),
            ApiRoute(
                "POST",
                "/v1/secrets",
                self.post_secrets,
                body="application/cbor",
                body_size_max_bytes=SECRETS_SIZE_MAX_BYTES,
                answer=Kept,
                status=201,
            ),
        )

    async def get_metrics(self, _: RouteRequest) -> RouteResponse:
        """Get this node's metrics in the Prometheus text format. See docs/reference/metrics.md."""
        return RawResponse(CONTENT_TYPE, metrics_text(self._reads, self._pack).encode())

    async def get_status(self, _: RouteRequest) -> RouteResponse:
        """Get a summary of this node, its cluster and its host, with warnings."""
        await self._reads.survey.refresh()
        return self._reads.status()

    async def get_nodes(self, _: RouteRequest) -> RouteResponse:
        """List the nodes that have advertised themselves."""
        return [self._reads.node(record) for record in self._reads.state.view.nodes()]

    async def get_accounts(self, _: RouteRequest) -> RouteResponse:
        """List the registered accounts."""
        return [{"account_id": a.account_id, "label": a.label} for a in self._reads.state.view.accounts()]

    async def get_vms(self, _: RouteRequest) -> RouteResponse:
        """List the VMs of all accounts."""
        return [self._reads.vm(record) for record in self._reads.state.view.vms()]

    async def get_vm(self, request: RouteRequest) -> RouteResponse:
        """Get a VM, with the names that other VMs can use for it.

        Raises:
          NotFoundError, ConflictError: no VM matches, or several do.
        """
        vm = self._reads.find_vm(request.path["ref"])
        return self._reads.vm(vm) | {"names": self._reads.dns.zone.guest_names(vm.vm_id)}

    async def post_intent(self, request: RouteRequest) -> RouteResponse:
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

    async def post_secrets(self, request: RouteRequest) -> RouteResponse:
        """Store secrets for a VM's node to read, and return the digest by which an intent references them.

        Raises:
          UsageError: the secrets are malformed or too large.
        """
        try:
            return {"digest": await self._reads.vmm.secrets.keep(request.body)}
        except DecodeError as exc:
            raise UsageError(
                f"invalid secrets: {exc.message}", hint="check that the client and the node run the same version"
            ) from exc
