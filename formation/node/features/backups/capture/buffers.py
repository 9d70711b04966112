"""Holds the objects of a tree between the writer's threads and the target. All methods block."""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from tempfile import TemporaryFile

from formation.backup import objects
from formation.backup.store import storage_errors, write_at
from formation.core.errors import NotFoundError
from formation.vmm.hypervisor.process.disk_files import check_scratch_space


class Spool:
    """Objects in a file without a name, whose space returns even if the node is killed. The caller must close it."""

    def __init__(self, folder: Path) -> None:
        self.size_bytes = 0
        self._folder = folder
        self._extents: dict[bytes, tuple[int, int]] = {}
        with storage_errors("write to", folder):
            self._file = TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 - see close

    def close(self) -> None:
        """Free the space."""
        self._file.close()

    def ids(self) -> list[bytes]:
        """Return the ids in the order in which they were added."""
        return list(self._extents)

    def add(self, added: Mapping[bytes, bytes]) -> None:
        """Store objects by their ids, or raise `HostError` if the disk is nearly full."""
        check_scratch_space(self._folder)
        with storage_errors("write to", self._folder):
            for object_id, data in added.items():
                write_at(self._file.fileno(), data, self.size_bytes)
                self._extents[object_id] = (self.size_bytes, len(data))
                self.size_bytes += len(data)

    def get(self, object_id: bytes) -> bytes:
        """Return a verified object, or raise `NotFoundError`."""
        offset, size_bytes = self._extents.get(object_id, (0, 0))
        with storage_errors("read", self._folder):
            data = os.pread(self._file.fileno(), size_bytes, offset)
        if objects.object_id(data) != object_id:
            raise NotFoundError(f"a temporary file in {self._folder} has lost data", hint="check that disk with dmesg")
        return data

    def get_all(self, ids: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return several objects by their ids."""
        return {object_id: self.get(object_id) for object_id in ids}


class Outbox:
    """Implements `tree.ObjectSink`. It has the base's index, and keeps new objects in memory until they are taken."""

    def __init__(self, index: Spool) -> None:
        self._index = index
        self._lock = threading.Lock()
        self._by_thread: defaultdict[int, dict[bytes, bytes]] = defaultdict(dict)
        """A thread writes one leaf page at a time, and a restore reads that page's blocks together."""

    def get(self, object_id: bytes) -> bytes:
        """Return an index page of the base."""
        return self._index.get(object_id)

    def has(self, object_id: bytes) -> bool:
        """Return False, because only the coordinator knows which blocks the target has."""
        return False

    def put(self, data: bytes) -> bytes:
        """Keep an object, and return its id."""
        object_id = objects.object_id(data)
        with self._lock:
            self._by_thread[threading.get_ident()][object_id] = data
        return object_id

    def sync(self) -> None:
        """Do nothing, because objects become durable at the target."""

    def take(self) -> dict[bytes, bytes]:
        """Remove and return the objects."""
        with self._lock:
            taken: dict[bytes, bytes] = {}
            for of_thread in self._by_thread.values():
                taken.update(of_thread)
            self._by_thread.clear()
        return taken
