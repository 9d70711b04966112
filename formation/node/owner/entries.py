"""An account's settings as a map in which the last write wins. Writes are ordered by a counter, not by a clock. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from itertools import groupby
from typing import Annotated

import msgspec

from formation.core.errors import UsageError

# Twice the longest URL.
VALUE_SIZE_MAX_BYTES = 8 * 1024
NAME_LENGTH_MAX = 256
# All settings travel in one message, so these limits apply to each kind.
KIND_SIZE_MAX_BYTES = 128 * 1024
ENTRY_COUNT_MAX = 128
# A node that has missed more removals than this may bring the oldest entries back.
REMOVAL_COUNT_MAX = 256
COUNTER_MAX = 1 << 53


class Kind(StrEnum):
    """The kinds that this version writes. A later one may send others."""

    ACCESS = "access"
    DASHBOARD = "dashboard"
    DESTINATION = "destination"
    HOME_ADDRESS = "home_address"
    INGRESS = "ingress"
    LOGIN = "login"
    NOTICE = "notice"


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One named document."""

    kind: Annotated[str, msgspec.Meta(max_length=NAME_LENGTH_MAX)]
    name: Annotated[str, msgspec.Meta(max_length=NAME_LENGTH_MAX)]
    counter: Annotated[int, msgspec.Meta(ge=0, le=COUNTER_MAX)]
    value: Annotated[bytes, msgspec.Meta(max_length=VALUE_SIZE_MAX_BYTES)] | None
    """None: the document was removed."""

    def __repr__(self) -> str:
        return f"Entry({self.kind!r}, {self.name!r}, {self.counter})"


def values_of(entries: Iterable[Entry], kind: str) -> dict[str, bytes]:
    """Return the documents of a kind by name."""
    return {entry.name: entry.value for entry in entries if entry.kind == kind and entry.value is not None}


def merged(entries: Iterable[Entry]) -> tuple[Entry, ...]:
    """Keep the newest entry of each name. The result does not depend on the order of the input."""
    ordered = sorted(entries, key=lambda one: (one.kind, one.counter, one.name, one.value is None, one.value))
    newest = {(entry.kind, entry.name): entry for entry in ordered}
    removals = (entry for entry in ordered if entry.value is None and newest[entry.kind, entry.name] is entry)
    for group in [list(dict.fromkeys(group)) for _, group in groupby(removals, key=lambda entry: entry.kind)]:
        for entry in group[:-REMOVAL_COUNT_MAX]:
            del newest[entry.kind, entry.name]
    return tuple(newest[key] for key in sorted(newest))


def written(entries: tuple[Entry, ...], kind: str, changes: Mapping[str, bytes | None]) -> tuple[Entry, ...]:
    """Set or remove documents. Raises UsageError if that exceeds a limit."""
    for name, value in changes.items():
        if len(name) > NAME_LENGTH_MAX or len(value or b"") > VALUE_SIZE_MAX_BYTES:
            hint = f"the limits are {NAME_LENGTH_MAX} characters for the name and {VALUE_SIZE_MAX_BYTES} bytes for the value"
            raise UsageError(f"cannot store the {kind} setting {name[:40]!r}: it is too large", hint=hint)
    counter = min(1 + max((entry.counter for entry in entries), default=0), COUNTER_MAX)
    result = merged((*entries, *(Entry(kind, name, counter, value) for name, value in changes.items())))
    values = values_of(result, kind).values()
    is_growing = len(values) > len(values_of(entries, kind))
    if is_growing and (len(values) > ENTRY_COUNT_MAX or sum(map(len, values)) > KIND_SIZE_MAX_BYTES):
        raise UsageError(f"cannot store another {kind} setting: the account has too many", hint="remove one first")
    return result
