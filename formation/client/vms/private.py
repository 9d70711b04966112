"""Encodes, uploads and changes a VM's secrets. Only their digest goes into an intent."""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Iterable, Mapping, Sequence

from formation.api.node import LIST_NODES
from formation.api.vms import ShownVm
from formation.client.intents import build_signed_intent, network_id_of
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.vms.condition import node_id_of
from formation.core.codec import encode, sha256
from formation.core.crypto.sealed_box import seal
from formation.core.errors import DeniedError, NotFoundError, UnavailableError, UsageError
from formation.core.ids import digest_of
from formation.core.model.secret import (
    CHANGE_VERB,
    SALT_SIZE_BYTES,
    PermittedChange,
    Secret,
    Secrets,
    SecretsChange,
    encode_secrets,
    private_secret,
)
from formation.core.model.workload.private import PrivateConfig
from formation.core.own_names import own_name

# Nodes that are asked in turn for a VM's secrets. The first or second one normally has them.
ASKED_COUNT_MAX = 32


def encode_private(config: PrivateConfig, signer: Signer, *, label: str) -> bytes:
    """Encode a private configuration as a VM's secrets; empty if there is nothing in it.

    The same account key, label and content give the same bytes, so an unchanged service keeps its digest.

    Args:
      label: names the service, so that equal digests do not reveal that two services have the same configuration.

    Raises:
      UsageError: the configuration is invalid or too large.
    """
    if config == PrivateConfig():
        return b""
    entry = private_secret(config)
    salt = _derive(signer, "secrets salt", label, entry.value)
    return encode_secrets(Secrets(account=signer.account_id, salt=salt, secrets=(entry,)))


def private_digest(data: bytes) -> str:
    """Return the value of `VmSpec.secrets` for encoded secrets."""
    return digest_of(data) if data else ""


def send_secrets(api: Client, data: bytes, only_on: Sequence[str] = ()) -> str:
    """Upload encoded secrets and return their digest. They expire unless a VM or a release names it within an hour.

    With `only_on`, only those nodes can read and store them. One that is down gets them from the others when it returns.

    Raises:
      UnavailableError: none of the named nodes is reachable.
    """
    if not data:
        return ""
    if not only_on:
        return api.post_secrets(data)
    failures = []
    for node_id in only_on:
        try:
            api.post_sealed_secrets(node_id, seal(data, node_id))
        except UnavailableError as exc:
            failures.append(exc.message)
    if len(failures) == len(only_on):
        raise UnavailableError(
            f"no named node can store the VM's secrets, so nothing was created: {failures[0]}",
            hint="start one of the nodes that the VM is restricted to, then try again",
        )
    return digest_of(data)


def named_secrets(files: Mapping[str, str | bytes] | None, variables: Mapping[str, str | bytes] | None) -> tuple[Secret, ...]:
    """Convert the Python client's `secrets` and `secret_env` arguments."""
    return tuple(
        Secret(name, value.encode() if isinstance(value, str) else value, is_variable)
        for given, is_variable in ((files, False), (variables, True))
        for name, value in (given or {}).items()
    )


def upload_named(api: Client, signer: Signer, given: tuple[Secret, ...], only_on: Sequence[str] = ()) -> str:
    """Upload secrets with a random salt, and return their digest. Raises UsageError if they are invalid."""
    return send_secrets(api, _encode_named(signer, given), only_on)


def change_secrets(api: Client, signer: Signer, vm: ShownVm, *, put: tuple[Secret, ...] = (), unset: Iterable[str] = ()) -> str:
    """Store a VM's secrets with some added, replaced or removed, and return their digest. The VM itself is not changed.

    A node that has the current secrets merges them with the change, which is encrypted for that node.

    Raises:
      UsageError: a secret is invalid.
      DeniedError: the signer does not own the VM.
      NotFoundError: a secret to remove does not exist.
      UnavailableError: no reachable node has the current secrets.
    """
    spec, removed = vm["spec"], tuple(dict.fromkeys(unset))
    if vm["owner"] != signer.account_id:
        raise DeniedError(f"only the owner of {own_name(spec['name'])} can change its secrets", hint="use the owner's account")
    if both := sorted({secret.name for secret in put}.intersection(removed)):
        raise UsageError(f"the secret {both[0][:63]!r} is both set and removed", hint="do one or the other")
    if not spec.get("secrets"):
        if removed:
            raise NotFoundError(f"the VM has no secret {removed[0][:63]!r}", hint="it has none")
        return upload_named(api, signer, put, spec.get("only_on") or ()) if put else ""
    if put:
        # Report an invalid secret before any node is asked.
        _encode_named(signer, put)
    failures = []
    for node_id in _candidates(api, vm):
        try:
            # An empty change first, so that the new values go only to a node that has the old ones.
            _request_change(api, signer, vm, node_id, put=(), unset=())
            return _request_change(api, signer, vm, node_id, put=put, unset=removed)
        except UnavailableError as exc:
            failures.append(exc.message)
    raise UnavailableError(
        f"cannot change the secrets of {own_name(spec['name'])}: no reachable node has them ({'; '.join(failures[:2])})",
        hint="start the VM's node, or the node that received the secrets",
    )


def _encode_named(signer: Signer, given: tuple[Secret, ...]) -> bytes:
    return encode_secrets(Secrets(account=signer.account_id, salt=secrets.token_bytes(SALT_SIZE_BYTES), secrets=given))


def _candidates(api: Client, vm: ShownVm) -> list[str]:
    """Return the nodes that may have a VM's secrets, with its own node first."""
    permitted = vm["spec"].get("only_on") or [node["node_id"] for node in api.fetch(LIST_NODES)]
    return sorted(permitted, key=lambda node_id: node_id != node_id_of(vm))[:ASKED_COUNT_MAX]


def _request_change(
    api: Client, signer: Signer, vm: ShownVm, node_id: str, *, put: tuple[Secret, ...], unset: tuple[str, ...]
) -> str:
    vm_id, base = vm["vm_id"], vm["spec"]["secrets"]
    # Without the VM's id, so that replicas which share their secrets still do so afterwards.
    key = _derive(signer, "secrets change", base, put, unset)
    change = SecretsChange(vm_id=vm_id, base=base, key=key, put=put, unset=unset)
    body = encode({"sha256": sha256(encode(change))})
    permit = build_signed_intent(signer, network_id_of(api), verb=CHANGE_VERB, body=body, object_id=vm_id)
    digest, proof = api.post_secrets_change(
        node_id, seal(encode(PermittedChange(change=change, permit=permit.signed.raw)), node_id)
    )
    # Otherwise the node in between could make the owner sign secrets of its own choice.
    if not hmac.compare_digest(proof, change.proof(digest)):
        raise DeniedError(
            f"the response to the change of secrets did not come from node {node_id}", hint="connect through another node"
        )
    return digest


def _derive(signer: Signer, purpose: str, *content: object) -> bytes:
    """Return 32 bytes that only the holder of the account's key can compute from the content."""
    return hmac.digest(signer.key.seed, encode([f"formation {purpose} 1", *content]), "sha256")
