"""Finds backup sets and points for a request, and checks the permit that it carries.

The replicated records of a set are as public as those of a VM. Its objects are only for its owner, although they are encrypted.
"""

from __future__ import annotations

from formation.backup.target.entries import KEY_PREFIX, split_target_key
from formation.core.errors import DeniedError, FormationError, NotFoundError
from formation.core.intent import SignedIntent
from formation.core.model.copies import BackupSet, Point
from formation.core.own_names import own_name
from formation.node.http.route import RouteRequest
from formation.node.proxy.permit import (
    parse_permit,
    verify_permit,
)
from formation.node.queries.local import LocalNode

CREATE_VERB = "backup.create"
READ_VERB = "backup.read"
IMPORT_VERB = "backup.import"


def find_set(local: LocalNode, set_id: str) -> BackupSet:
    """Return the set with this id, or that of the app VM if the id is a container's. Raises NotFoundError."""
    service = local.state.view.service_backups(set_id)
    found = local.state.view.backup_set(set_id) if service is None else service.backups
    if found is None:
        raise NotFoundError(f"there are no backups with the id {set_id[:40]!r}", hint="formation backup list")
    return found


def check_permit(local: LocalNode, raw: bytes, *, verb: str, object_id: str, caller: str = "") -> SignedIntent:
    """Verify a permit for one operation and return it. `caller` is the account that signed the HTTP request, if any."""
    if not raw:
        raise DeniedError("the request needs the signature of the backups' owner", hint="use the account that created the VM")
    permit = verify_permit(local, raw)
    if (permit.intent.verb, permit.intent.object_id) != (verb, object_id):
        raise DeniedError(f"the permit does not allow {verb} on {object_id[:40]}", hint="sign a permit for each request")
    if caller not in ("", permit.account_id):
        raise DeniedError("the permit was signed by another account", hint="sign the request with the same account")
    return permit


def target_nodes(local: LocalNode, account: str) -> list[tuple[str, str]]:
    """Return the node id and the name of each of an account's targets."""
    values = local.state.view.values(account)
    return [split_target_key(each.key) for each in values if each.key.startswith(KEY_PREFIX) and each.value is not None]


def has_target(local: LocalNode, node_id: str, account: str) -> bool:
    """Whether a node has one of an account's targets, and so may read that account's encrypted data."""
    return local.state.view.may_write(node_id) and node_id in dict(target_nodes(local, account))


def is_read_permitted(local: LocalNode, _peer: str, set_id: str, proof: bytes) -> bool:
    """Whether a peer has passed on the owner's permit, and so may fetch a set's objects to serve the owner."""
    try:
        object_id = parse_permit(proof).intent.object_id
        backups, permit = find_set(local, object_id), check_permit(local, proof, verb=READ_VERB, object_id=object_id)
        return (backups.set_id, backups.owner) == (set_id, permit.account_id)
    except FormationError:
        return False


def readable_point(local: LocalNode, request: RouteRequest) -> tuple[BackupSet, Point]:
    """Return the set and the point in the request's path, if the request has the owner's permit to read them."""
    backups, number = find_set(local, request.path["id"]), request.path["number"]
    permit = check_permit(local, request.permit, verb=READ_VERB, object_id=request.path["id"], caller=request.account_id)
    if permit.account_id != backups.owner:
        raise DeniedError(
            f"the backups of {own_name(backups.name)} belong to another account", hint="use the account that owns them"
        )
    point = next((point for point in backups.points if str(point.number) == number), None)
    if point is None:
        raise NotFoundError(
            f"{own_name(backups.name)} has no point {number[:20]!r}", hint=f"formation backup list {backups.set_id}"
        )
    return backups, point
