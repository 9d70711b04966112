"""What a workflow keeps in the replicated state for its runners. Every node can read it, so it holds no secret."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any, TypeVar

import msgspec

from formation.core.errors import DecodeError
from formation.core.event.packing import pack, unpack
from formation.core.model.workload.workflow import Workflow

__all__ = ["Journal", "pack", "unpack"]

T = TypeVar("T")


class Journal:
    """Named entries that outlast a runner. `store` makes their encoding durable."""

    def __init__(self, data: bytes = b"", store: Callable[[bytes], None] = lambda _: None) -> None:
        self._entries = unpack(data, dict[str, Any]) if data else {}
        self._store, self._prefix = store, ""

    def load(self, name: str, kind: type[T]) -> T | None:
        """Return an entry, if there is one. Raises `DecodeError`."""
        value = self._entries.get(self._prefix + name)
        return None if value is None else unpack(pack(value), kind)

    def save(self, name: str, value: object) -> None:
        """Store an entry durably, or remove it with None."""
        plain = msgspec.json.decode(msgspec.json.encode(value, order="deterministic"))
        entries = self._entries | {self._prefix + name: plain}
        self._replace({key: each for key, each in entries.items() if each is not None})

    def part(self, name: str) -> Journal:
        """Return a namespace of this journal."""
        part = copy(self)
        part._prefix = f"{self._prefix}{name}/"
        return part

    def clear(self) -> None:
        """Remove all entries of this namespace."""
        self._replace({key: each for key, each in self._entries.items() if not key.startswith(self._prefix)})

    def encode(self) -> bytes:
        """Return the whole journal as a workflow stores it."""
        return pack(self._entries)

    def _replace(self, entries: dict[str, Any]) -> None:
        if entries != self._entries:
            self._store(pack(entries))
            # All parts share this dictionary.
            self._entries.clear()
            self._entries.update(entries)


def read_journal(workflow: Workflow) -> Journal:
    """Return a copy of a workflow's journal, whose changes are not stored. One that cannot be decoded is empty."""
    try:
        return Journal(workflow.journal)
    except DecodeError:
        return Journal()
