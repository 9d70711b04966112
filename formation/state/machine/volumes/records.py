"""Named volumes in the final state. `rules` changes them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from formation.core.model.volume import VolumeRecord


class Volumes:
    """Final-state section with all named volumes, by id."""

    name = "volume"

    def __init__(self) -> None:
        self.dirty: set[str] = set()
        self.records: dict[str, VolumeRecord] = {}
        """Includes removed volumes whose files may still exist."""
        self._named: dict[tuple[str, str], str] = {}
        self._of_vm: dict[str, set[str]] = {}
        self._of_set: dict[str, set[str]] = {}

    def named(self, owner: str, name: str) -> VolumeRecord | None:
        """Return an account's volume, unless it is removed."""
        return self.records.get(self._named.get((owner, name), ""))

    def of_vm(self, vm_id: str) -> tuple[VolumeRecord, ...]:
        """Return the volumes that are attached to a VM, or that it has not released yet."""
        return tuple(self.records[volume_id] for volume_id in sorted(self._of_vm.get(vm_id, ())))

    def of_set(self, set_id: str) -> Iterator[VolumeRecord]:
        """Yield the volumes whose newest point is in a backup set."""
        return (self.records[volume_id] for volume_id in self._of_set.get(set_id, ()))

    def put(self, record: VolumeRecord) -> None:
        """Add or replace a record."""
        self.drop(record.volume_id)
        self.records[record.volume_id] = record
        if not record.is_removed:
            self._named[record.owner, record.name] = record.volume_id
        for index, key in self._keys_of(record):
            index.setdefault(key, set()).add(record.volume_id)

    def drop(self, volume_id: str) -> None:
        """Remove a record, if it exists."""
        self.dirty.add(volume_id)
        record = self.records.pop(volume_id, None)
        if record is None:
            return
        if not record.is_removed:
            del self._named[record.owner, record.name]
        for index, key in self._keys_of(record):
            index[key].remove(volume_id)
            if not index[key]:
                del index[key]

    def _keys_of(self, record: VolumeRecord) -> Iterator[tuple[dict[str, set[str]], str]]:
        for vm_id in {record.vm_id, *(release.vm_id for release in record.releases)} - {""}:
            yield self._of_vm, vm_id
        if record.point is not None:
            yield self._of_set, record.point.set_id

    def dump(self, volume_id: str) -> Any:
        """Return a record as plain values, or None."""
        return msgspec.to_builtins(self.records.get(volume_id))

    def load(self, _volume_id: str, value: Any) -> None:
        """Load a value produced by `dump`."""
        self.put(msgspec.convert(value, VolumeRecord))
