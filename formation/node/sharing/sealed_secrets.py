"""Delivers the secrets of a restricted VM to its named nodes, through a node that cannot read them.

The client encrypts the secrets once for each named node (`core.crypto.sealed_box`), and its own node passes each copy on.
`/formation/secrets-sealed/1` is a request with the encrypted bytes; the response is empty.
"""

from __future__ import annotations

import trio

from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import SEAL_OVERHEAD_BYTES, unseal
from formation.core.errors import DecodeError, UnavailableError, UsageError
from formation.core.event import VmSubmitted
from formation.core.ids import NodeId, public_key_of_node
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES
from formation.node.http.route import ApiRoute, RouteRequest, RouteResponse
from formation.node.queries.node import NodeQueries
from formation.p2p.limits.rate import Rate
from formation.state.machine.versions import check_known_to_all

PROTOCOL = "/formation/secrets-sealed/1"
SEALED_SIZE_MAX_BYTES = SECRETS_SIZE_MAX_BYTES + SEAL_OVERHEAD_BYTES
# The response is empty, or an error.
RESPONSE_SIZE_MAX_BYTES = 1024
# One round trip and one small synchronous write.
DELIVERY_TIMEOUT_S = 8.0
# Uploads per minute. Secrets that no VM uses are kept for an hour, so members can fill at most 1 GiB and other peers 120 MiB.
# The limits are separate because anyone can create peers.
MEMBER_RATE_MAX, MEMBER_RATE_PER_NODE_MAX = 256, 128
PEER_RATE_MAX, PEER_RATE_PER_NODE_MAX = 32, 16


class SealedSecretsApi:
    """Accepts encrypted secrets from the API and from other nodes."""

    def __init__(self, reads: NodeQueries, key: KeyPair) -> None:
        self._reads, self._key = reads, key
        self._member_rate = Rate(count_max=MEMBER_RATE_MAX, per_key_max=MEMBER_RATE_PER_NODE_MAX)
        self._peer_rate = Rate(count_max=PEER_RATE_MAX, per_key_max=PEER_RATE_PER_NODE_MAX)

    def serve(self) -> None:
        """Register the peer protocol."""
        self._reads.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=SEALED_SIZE_MAX_BYTES)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP route."""
        return (ApiRoute("POST", "/v1/secrets/{id}", self.post_sealed, body="application/octet-stream", status=204),)

    async def post_sealed(self, request: RouteRequest) -> RouteResponse:
        """Store secrets on another node without disclosing them to this one. The body is a sealed box for that node's key.

        Raises:
          UsageError: the node id or the secrets are invalid.
          ConflictError: some members are too old for restricted VMs.
          UnavailableError: that node is not a member, or is unreachable.
        """
        node_id, view = NodeId(request.path["id"]), self._reads.state.view
        public_key_of_node(node_id)
        if len(request.body) > SEALED_SIZE_MAX_BYTES:
            raise UsageError("invalid secrets: too large", hint="put large files into a volume")
        check_known_to_all(VmSubmitted, (node for node in view.nodes() if view.may_write(node.node_id)))
        if node_id == self._reads.node_id:
            await self._keep(request.body)
            return None
        name = self._reads.node_name(node_id)
        if not view.may_write(node_id):
            raise UnavailableError(f"{name} is not a member of the cluster", hint="formation node list")
        try:
            with trio.fail_after(DELIVERY_TIMEOUT_S):
                await self._reads.p2p.request(node_id, PROTOCOL, request.body, response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
        except (UnavailableError, trio.TooSlowError) as exc:
            why = exc.message if isinstance(exc, UnavailableError) else "it did not respond in time"
            raise UnavailableError(f"cannot deliver the secrets to {name}: {why}", hint="formation node list") from exc
        return None

    async def _serve(self, caller: NodeId, sealed: bytes) -> bytes:
        rate = self._member_rate if self._reads.state.view.may_write(caller) else self._peer_rate
        if not rate.take(caller, now_s=trio.current_time()):
            raise UnavailableError("rate limit for uploads of secrets exceeded", hint="try again in a minute")
        await self._keep(sealed)
        return b""

    async def _keep(self, sealed: bytes) -> None:
        try:
            await self._reads.vmm.secrets.keep(unseal(sealed, self._key))
        except DecodeError as exc:
            raise UsageError(
                f"invalid secrets: {exc.message}", hint="check that the client and the node run the same version"
            ) from exc
