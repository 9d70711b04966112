"""Activities: what a client is doing now, as entries in its account's key-value store.

An entry expires unless its client renews it, so nothing has to clean up after a client that was killed.
"""

from __future__ import annotations

import msgspec

KEY_PREFIX = "activity/"
# Clients renew an entry far more often, so a later expiry comes from a wrong clock.
LEFT_MS_MAX = 3_600_000


class Activity(msgspec.Struct, frozen=True, kw_only=True):
    """An entry's value, which is stored as JSON."""

    until_ms: int = 0
    """When it expires, by its client's clock."""
    command: str = ""
    """The command that resumes it."""
    stopped: tuple[str, ...] = ()
    """The services that a release leaves stopped. Once it has stopped or deleted others, their records no longer tell."""

    def is_live(self, now_ms: int) -> bool:
        """Whether its client may still be at work."""
        return 0 < self.until_ms - now_ms <= LEFT_MS_MAX


def release_key(app: str) -> str:
    """Return the key of the activity that applies an app's newest release."""
    return f"{KEY_PREFIX}release/{app}"


def restore_key(app: str) -> str:
    """Return the key under which an unfinished restore of an app keeps its choice."""
    return f"{KEY_PREFIX}restore/{app}"


def rollout_key(service: str) -> str:
    """Return the key of a service's rolling update, during which the nodes run at least two replicas."""
    return f"{KEY_PREFIX}rollout/{service}"


def parse_activity(value: bytes | None) -> Activity:
    """Decode an untrusted value. One that is missing or invalid has expired."""
    try:
        return msgspec.json.decode(value or b"{}", type=Activity)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return Activity()
