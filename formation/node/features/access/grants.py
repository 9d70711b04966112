"""The decisions that someone has made about one app's permissions. Pure."""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated

import msgspec
from msgspec.structs import replace

from formation.core.errors import ConflictError, UsageError
from formation.core.model.workload.host.access import PERMISSION_COUNT_MAX, is_covered, is_local, is_permission

_LIMIT = msgspec.Meta(max_length=PERMISSION_COUNT_MAX)


class Grant(msgspec.Struct, frozen=True, kw_only=True):
    """What an app is allowed, on one node or on all of its owner's."""

    allowed: Annotated[dict[str, int | None], _LIMIT] = {}
    """As in `Permissions`."""
    denied: Annotated[tuple[str, ...], _LIMIT] = ()
    """`up` no longer asks for these, unless a service requires them."""
    node_id: str = ""
    """The node on which it was first confirmed. The app prefers that node, whose host and LAN its files mean."""
    changed_ms: int = 0


def with_allowed(grant: Grant, permissions: Collection[str], *, user: int | None) -> Grant:
    """Add permissions. Raises `UsageError` if there are too many."""
    allowed = grant.allowed | dict.fromkeys(permissions, user)
    if len(allowed) > PERMISSION_COUNT_MAX:
        hint = "allow a whole network, such as 192.168.1.0/24, in place of its addresses"
        raise UsageError(f"an app can have at most {PERMISSION_COUNT_MAX} permissions", hint=hint)
    return replace(grant, allowed=allowed, denied=tuple(each for each in grant.denied if not is_covered(each, permissions)))


def with_denied(grant: Grant, permissions: Collection[str]) -> Grant:
    """Withdraw permissions and their parts. Raises `ConflictError` if a wider one would keep one of them in force."""
    allowed = {each: user for each, user in grant.allowed.items() if not is_covered(each, permissions)}
    for permission in permissions:
        if wider := next((each for each in allowed if is_covered(permission, (each,))), ""):
            hint = f"deny {wider}, and then allow only what the app needs"
            raise ConflictError(f"cannot deny {permission}: it is part of {wider}, which is allowed", hint=hint)
    return replace(grant, allowed=allowed, denied=tuple(dict.fromkeys((*grant.denied, *permissions)))[-PERMISSION_COUNT_MAX:])


def read_shared(value: bytes) -> Grant:
    """Decode a grant from another of the owner's nodes. That node cannot speak for a user or a device of this one."""
    try:
        grant = understood(msgspec.json.decode(value, type=Grant))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return Grant()
    return replace(grant, allowed={each: None for each in grant.allowed if not is_local(each)})


def understood(grant: Grant) -> Grant:
    """Leave out the permissions that only a later version knows."""
    allowed = {each: user for each, user in grant.allowed.items() if is_permission(each)}
    return replace(grant, allowed=allowed, denied=tuple(filter(is_permission, grant.denied)))
