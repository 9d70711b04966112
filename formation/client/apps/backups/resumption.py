"""Remembers the backup of an unfinished restore. By the next attempt, the newest one may have the mistake that it undoes."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from formation.api.accounts import GET_VALUE
from formation.client.apps.session import Session
from formation.client.intents import now_ms
from formation.core.errors import NotFoundError
from formation.core.model.activity import restore_key

# Long enough to repair a disk or a link.
LIFETIME_MS = 3 * 86_400_000


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """A restore's choice."""

    request: str
    """A digest of the time and the source as the user gave them."""
    until_ms: int
    started_ms: int


def remember(session: Session, attempt: Attempt | None) -> None:
    """Record an attempt, or forget the last one."""
    session.put(restore_key(session.name), None if attempt is None else msgspec.json.encode(attempt))


def resumed_ms(session: Session, request: str) -> int | None:
    """Return the time that an unfinished attempt with the same request has chosen."""
    with suppress(NotFoundError, msgspec.DecodeError):
        found = session.api.fetch(GET_VALUE, query={"account": session.owner, "key": restore_key(session.name)})
        attempt = msgspec.json.decode(found["text"] or "", type=Attempt)
        if attempt.request == request and abs(now_ms() - attempt.started_ms) < LIFETIME_MS:
            return attempt.until_ms
    return None
