"""Decides who may make this machine install code, which is more than any other role may do.

Rules:
1. Only a key counts that a file of the node's user names: `node.upgraders`, or by default the one that set the machine up.
   Whoever can open the API socket can become an owner, and admins include a trusted inviter, so neither role counts.
2. The replicated state can only take that right away, by a rotation. Voters could forge a checkpoint that gives an account
   another key, so the key is compared, and not the account.
3. A request signs this node's id and its current challenge. It therefore starts one command at most, on this machine only.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.api.upgrade import INSTALL_VERB, READ_VERB, UNDO_VERB
from formation.core.codec import decode
from formation.core.crypto.ownership import OWNERSHIP_FILE_NAME, Ownership
from formation.core.errors import DecodeError, DeniedError, UsageError
from formation.core.files.formats import read_file
from formation.core.ids import account_id_of
from formation.node.features.upgrade.runner import THERE_HINT
from formation.node.http.route import CLIENT_VERSION_HINT
from formation.node.proxy.permit import verify_permit
from formation.node.queries.local import LocalNode


class Read(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a permit to read the report."""


class Undo(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a permit to return to the previous version."""

    challenge: str


class Install(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a permit to install one wheel."""

    challenge: str
    digest: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    """The file's SHA-256."""


_BODIES: dict[str, type[Read | Undo | Install]] = {READ_VERB: Read, UNDO_VERB: Undo, INSTALL_VERB: Install}


def authorise(local: LocalNode, raw: bytes, *, challenge: str) -> Read | Undo | Install:
    """Verify a permit, and return what it asks for. Raises DeniedError, UsageError or HostError."""
    permit = verify_permit(local, raw)
    intent, name = permit.intent, local.settings.name
    if intent.verb not in _BODIES or intent.object_id != local.node_id:
        raise DeniedError("the permit was signed for a different operation", hint=CLIENT_VERSION_HINT)
    if local.settings.upgraders == frozenset():
        raise DeniedError(f"{name} accepts no upgrades from other machines", hint=THERE_HINT)
    if account_id_of(intent.key) not in (local.settings.upgraders or _first_owner(local)):
        raise DeniedError(f"your key may not install code on {name}", hint=THERE_HINT)
    try:
        wanted = decode(intent.body, _BODIES[intent.verb])
    except DecodeError as exc:
        raise UsageError(f"invalid permit for an upgrade: {exc.message}", hint=CLIENT_VERSION_HINT) from exc
    if not isinstance(wanted, Read) and wanted.challenge != challenge:
        raise DeniedError(f"the request has been used, or {name} has restarted since", hint="run the command again")
    return wanted


def _first_owner(local: LocalNode) -> set[str]:
    """Return the id of the key with which `formation init` or `formation join` has set this machine up, if any."""
    first = read_file(local.settings.data_dir / OWNERSHIP_FILE_NAME, Ownership, fix="run formation init on that machine")
    return {account_id_of(first.key)} if first is not None and first.is_for(local.node_id) else set()
