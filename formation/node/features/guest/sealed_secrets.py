"""Delivers secrets, and changes to them, to a node through a node that cannot read them.

The client encrypts a restricted VM's secrets once for each named node (`core.crypto.sealed_box`), and its own node passes each
copy on. A change goes the same way to a node that has the VM's secrets. That node stores the changed copy and returns only its
digest. It needs the owner's permit, because even its errors say something about the secrets.

`/formation/secrets-sealed/1` is a request with the encrypted bytes. The response is empty, or the result of a change.
"""

from __future__ import annotations

import trio

from formation.api.vms import CHANGE_SECRETS, ChangedSecrets
from formation.core.codec import decode, encode, sha256
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import SEAL_OVERHEAD_BYTES, unseal
from formation.core.errors import DecodeError, DeniedError, UnavailableError, UsageError
from formation.core.event import VmSubmitted
from formation.core.ids import NodeId, public_key_of_node
from formation.core.model.restriction import permits
from formation.core.model.secret import (
    CHANGE_VERB,
    NAMED_SIZE_MAX_BYTES,
    SECRETS_SIZE_MAX_BYTES,
    PermittedChange,
    changed_secrets,
    encode_secrets,
)
from formation.core.own_names import own_name
from formation.node.http.route import CLIENT_VERSION_HINT, ApiRoute, RouteRequest, RouteResponse, json_route
from formation.node.proxy.permit import verify_permit
from formation.node.queries.local import LocalNode
from formation.p2p.limits.rate import Rate
from formation.vmm.secrets import SecretStore

PROTOCOL = "/formation/secrets-sealed/1"
SEALED_SIZE_MAX_BYTES = SECRETS_SIZE_MAX_BYTES + SEAL_OVERHEAD_BYTES
# A digest and its proof.
RESPONSE_SIZE_MAX_BYTES = 1024
# One round trip and one synchronous write, and the transfer at 1 Mbit/s.
DELIVERY_TIMEOUT_S = 8.0
DELIVERY_BYTES_PER_S_MIN = 128 * 1024
# Uploads per minute, of 64 KiB each. Unused secrets are kept for an hour, so members can fill about 1 GiB and other peers less.
# The limits are separate because anyone can create peers.
MEMBER_RATE_MAX, MEMBER_RATE_PER_NODE_MAX = 256, 128
PEER_RATE_MAX, PEER_RATE_PER_NODE_MAX = 64, 48
_CBOR_MAP = 5


class SealedSecretsApi:
    """Accepts encrypted secrets from the API and from other nodes."""

    def __init__(self, local: LocalNode, secret_store: SecretStore, key: KeyPair) -> None:
        self._local = local
        self._secret_store = secret_store
        self._key = key
        self._member_rate = Rate(count_max=MEMBER_RATE_MAX, per_key_max=MEMBER_RATE_PER_NODE_MAX)
        self._peer_rate = Rate(count_max=PEER_RATE_MAX, per_key_max=PEER_RATE_PER_NODE_MAX)

    def serve(self) -> None:
        """Register the peer protocol."""
        self._local.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=SEALED_SIZE_MAX_BYTES)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        body, size_bytes = "application/octet-stream", SEALED_SIZE_MAX_BYTES
        return (
            ApiRoute("POST", "/v1/secrets/{id}", self.post_sealed, body=body, body_size_max_bytes=size_bytes, status=204),
            json_route(CHANGE_SECRETS, self.post_secrets_change, body=body, body_size_max_bytes=size_bytes),
        )

    async def post_sealed(self, request: RouteRequest) -> RouteResponse:
        """Store secrets on another node without disclosing them to this one. The body is a sealed box for that node's key.

        Raises:
          UsageError: the node id or the secrets are invalid.
          ConflictError: some members are too old for restricted VMs.
          UnavailableError: that node is not a member, or is unreachable.
        """
        await self._deliver(NodeId(request.path["id"]), request.body)
        return None

    async def post_secrets_change(self, request: RouteRequest) -> ChangedSecrets:
        """Have a node store a changed copy of a VM's secrets. The body is a `permitted_change` in a sealed box for its key.

        Raises:
          UsageError: the node id or the change is invalid.
          DeniedError: the permit is not the owner's, or not for this change.
          NotFoundError: a secret to remove does not exist.
          UnavailableError: that node is unreachable, or does not have the VM's secrets.
        """
        response = await self._deliver(NodeId(request.path["id"]), request.body)
        if not response:
            raise UsageError("the body is not a change of secrets", hint="see permitted_change in schemas/p2p.cddl")
        digest, proof = decode(response, tuple[str, bytes])
        return {"digest": digest, "proof": proof.hex()}

    async def _deliver(self, node_id: NodeId, sealed: bytes) -> bytes:
        view = self._local.state.view
        public_key_of_node(node_id)
        view.check_known(VmSubmitted)
        if node_id == self._local.node_id:
            return await self._open(sealed)
        name = self._local.node_name(node_id)
        if not view.may_write(node_id):
            raise UnavailableError(f"{name} is not a member of the cluster", hint="formation node list")
        try:
            with trio.fail_after(DELIVERY_TIMEOUT_S + len(sealed) / DELIVERY_BYTES_PER_S_MIN):
                return await self._local.p2p.request(node_id, PROTOCOL, sealed, response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
        except (UnavailableError, trio.TooSlowError) as exc:
            why = exc.message if isinstance(exc, UnavailableError) else "it did not respond in time"
            raise UnavailableError(f"cannot deliver the secrets to {name}: {why}", hint="formation node list") from exc

    async def _serve(self, caller: NodeId, sealed: bytes) -> bytes:
        rate = self._member_rate if self._local.state.view.may_write(caller) else self._peer_rate
        if not all(rate.take(caller, now_s=trio.current_time()) for _ in range(1 + len(sealed) // NAMED_SIZE_MAX_BYTES)):
            raise UnavailableError("rate limit for uploads of secrets exceeded", hint="try again in a minute")
        return await self._open(sealed)

    async def _open(self, sealed: bytes) -> bytes:
        try:
            data = unseal(sealed, self._key)
            if data and data[0] >> 5 == _CBOR_MAP:
                return await self._change(decode(data, PermittedChange))
            await self._secret_store.keep(data)
        except DecodeError as exc:
            raise UsageError(f"invalid secrets: {exc.message}", hint=CLIENT_VERSION_HINT) from exc
        return b""

    async def _change(self, request: PermittedChange) -> bytes:
        change, permit, store = request.change, verify_permit(self._local, request.permit), self._secret_store
        signed = (permit.intent.verb, permit.intent.object_id, permit.intent.body)
        if signed != (CHANGE_VERB, change.vm_id, encode({"sha256": sha256(encode(change))})):
            raise DeniedError("the permit is not for this change of secrets", hint="sign a permit for each change")
        record = self._local.state.view.vm(change.vm_id)
        if record is not None and record.owner != permit.account_id:
            raise DeniedError(
                f"only the owner of {own_name(record.spec.name)} can change its secrets", hint="use the owner's account"
            )
        old = None
        if (
            record is not None
            and change.base == record.spec.secrets != ""
            and permits(record.spec.only_on, self._local.node_id)
        ):
            old = await store.stored(record)
        if old is None:
            raise UnavailableError(
                f"{self._local.node_name(self._local.node_id)} does not have the VM's current secrets", hint="try again"
            )
        new = changed_secrets(old, change)
        digest = "" if new is None else change.base if new is old else await store.keep(encode_secrets(new))
        return encode([digest, change.proof(digest)])
