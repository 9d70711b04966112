"""Parses and verifies permits.

A permit is a signed intent that authorises a request to another node, and that the forwarding node cannot forge. It expires
like any intent, but never enters the replicated state. The node that serves a request verifies its permit in full.
"""

from __future__ import annotations

import base64
from collections.abc import Collection
from typing import Any, TypeVar

import msgspec

from formation.core.codec import verify_ed25519
from formation.core.errors import ConflictError, DecodeError, DeniedError, UsageError
from formation.core.grants import Role
from formation.core.intent import SignedIntent, check_intent, parse_intent
from formation.core.model.workload.workflow import Workflow
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.node.http.route import CLIENT_VERSION_HINT, RouteRequest
from formation.node.queries.local import LocalNode

# A permit with an empty body takes about 250 bytes.
PERMIT_SIZE_MAX_BYTES = 2 * 1024
OWNER_HINT = "use the account that created the VM"

Body = TypeVar("Body")


def parse_permit(raw: bytes) -> SignedIntent:
    """Parse a permit without verifying it. Raise `UsageError` if it is malformed or too large."""
    if len(raw) > PERMIT_SIZE_MAX_BYTES:
        raise UsageError(
            f"the permit has {len(raw)} bytes, the limit is {PERMIT_SIZE_MAX_BYTES}", hint="sign the permit with an empty body"
        )
    try:
        return parse_intent(raw)
    except DecodeError as exc:
        raise UsageError(f"invalid permit: {exc.message}", hint=CLIENT_VERSION_HINT) from exc


def read_permit_body(request: RouteRequest, form: type[Body], *, what: str, hint: str) -> tuple[Body, bytes]:
    """Decode a JSON body and its base64url field `permit`, which may be empty. Raises `UsageError`."""
    try:
        body: Any = msgspec.json.decode(request.body or b"{}", type=form)
        return body, base64.b64decode(body.permit, altchars=b"-_", validate=True)
    except (msgspec.MsgspecError, ValueError) as exc:
        raise UsageError(f"invalid {what}: {exc}", hint=hint) from exc


def verify_permit(local: LocalNode, raw: bytes) -> SignedIntent:
    """Parse a permit, and verify its cluster id, expiry, signature and key. The caller checks what it allows.

    Raises:
      UsageError, DeniedError: as `parse_permit` and `check_intent` do, or the key is not the account's current one.
    """
    permit = _signed_permit(local, raw)
    _check_key_in_force(local, permit)
    return permit


def verify_node_permit(local: LocalNode, raw: bytes, *, verb: str, hint: str) -> str:
    """Verify a permit for an operation on this node, and return its account, whose rights the caller checks."""
    permit = verify_permit(local, raw)
    if (permit.intent.verb, permit.intent.object_id) != (verb, local.node_id):
        raise DeniedError("the permit was signed for a different operation", hint=hint)
    return permit.account_id


async def verify_operator_permit(
    local: LocalNode, raw: bytes, *, verbs: Collection[str], action: str, must_be_current: bool = False
) -> tuple[SignedIntent, VmRecord]:
    """Verify a permit of a VM's operator, and return it with the VM, which must be on this node.

    Args:
      action: completes the error "only the owner … may".
      must_be_current: catch up with the cluster first, instead of only before a rejection.
    """
    # A forged permit must not make the node catch up.
    permit = _signed_permit(local, raw)

    def check() -> VmRecord:
        vm = local.find_vm(permit.intent.object_id)
        if permit.intent.verb not in verbs or not has_role(local, vm.vm_id, permit.account_id, Role.OPERATOR):
            raise DeniedError(
                f"only the owner of {own_name(vm.spec.name)} or an account with the operator role may {action}", hint=OWNER_HINT
            )
        _check_key_in_force(local, permit)
        check_placed_here(local, vm)
        return vm

    if must_be_current:
        await local.state.catch_up()
    return permit, check() if must_be_current else await local.state.checked(check)


def workflow_of(local: LocalNode, permit: SignedIntent) -> Workflow | None:
    """Return the workflow whose runner has signed a permit. Call it together with `verify_permit`, because turns end."""
    return local.state.replica.state.workflows.of_key(permit.account_id, permit.intent.key)


def may_run_commands(local: LocalNode, permit: SignedIntent) -> bool:
    """Whether a verified permit to run commands covers more than probes."""
    state, workflow = local.state.replica.state, workflow_of(local, permit)
    if workflow is None:
        return permit.intent.key == state.accounts.key_in_force(permit.account_id)
    return state.authority.may_run_commands(workflow)


def has_role(local: LocalNode, vm_id: str, account_id: str, least: Role) -> bool:
    """Whether an account has at least this role on a VM."""
    role = local.state.view.role(vm_id, account_id)
    return role is not None and role >= least


def check_placed_here(local: LocalNode, vm: VmRecord) -> None:
    """Raise `ConflictError` unless this node holds the VM."""
    if vm.placement is None or vm.placement.node_id != local.node_id:
        raise ConflictError(f"{own_name(vm.spec.name)} is no longer on this node", hint="try again")


def _signed_permit(local: LocalNode, raw: bytes) -> SignedIntent:
    permit = parse_permit(raw)
    check_intent(verify_ed25519, permit, network_id=local.manifest.network_id, now_ms=local.now_ms())
    return permit


def _check_key_in_force(local: LocalNode, permit: SignedIntent) -> None:
    """Anyone can sign a permit that names any account. The key of a workflow's turn counts inside its scope."""
    state, intent = local.state.replica.state, permit.intent
    if (workflow := workflow_of(local, permit)) is not None:
        if void := state.authority.void_permit(workflow, intent.verb, intent.object_id):
            raise DeniedError(void, hint="sign the permit with the account's key")
    elif intent.key != state.accounts.key_in_force(permit.account_id):
        raise DeniedError(
            "the permit is not signed with the account's current key", hint="formation account show prints the current key"
        )
