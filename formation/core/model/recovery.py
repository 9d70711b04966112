"""What `formation recover` has yet to bring back, as entries in the account's key-value store.

The command writes them before its first change, and removes each when it is done. So an interrupted one stays a problem.
"""

from __future__ import annotations

from enum import StrEnum

from formation.core.codec import sha256

KEY_PREFIX = "recovery/"
ACCOUNT = "your account"
"""The name of the `Part.SETTINGS` that belong to no app."""
_DIGEST_LENGTH = 16


class Part(StrEnum):
    """A kind of thing that a recovery brings back. The value is what its owner calls it."""

    APP = "app"
    SETTINGS = "the settings of"
    TARGET = "backup target"
    DESTINATION = "notification destination"
    DOMAIN = "domain"
    HOME_ADDRESS = "home address"
    INGRESS = "the ingress role of"
    DEVICE = "VPN device"
    VM = "VM"
    URLS = "the URLs of"


def pending_key(part: Part, name: str) -> str:
    """Return the key of an entry, whose value is the name."""
    return f"{KEY_PREFIX}{part.name.lower()}/{sha256(name.encode()).hex()[:_DIGEST_LENGTH]}"


def begun_key(writer: str) -> str:
    """Return the key of the lasting entry that says that the recovery of a lost machine's backups has begun."""
    return f"{KEY_PREFIX}begun/{writer}"


def part_of(key: str) -> Part | None:
    """Return the kind of an entry; None for any other key."""
    return Part.__members__.get(key.split("/")[1].upper()) if key.startswith(KEY_PREFIX) else None
