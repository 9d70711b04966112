"""Reads the encrypted records and objects at targets, through the connected node or directly."""

from __future__ import annotations

import threading
from base64 import b64decode
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from formation.api.restores import OPEN_APP_BACKUP, READ_APP_BACKUP, READ_BACKUP_OBJECTS
from formation.apps.backups.catalog import Found, Source, Stored
from formation.backup.lazy_disk import ReadObjects
from formation.backup.target.history import parse_backup_name
from formation.backup.target.packs import Packs
from formation.backup.target.repository import broken_records, list_backups, packs_folder, read_record
from formation.backup.target.storage import Storage
from formation.client.backups.jobs import await_line
from formation.client.backups.targets import Targets
from formation.core.errors import FormationError


class NodeReader:
    """Reads through the connected node, which has the credentials of its targets."""

    def __init__(self, targets: Targets) -> None:
        self._targets = targets
        self._received: dict[Source, dict[str, bytearray]] = {}

    def records(self, source: Source, app: str = "") -> list[Stored]:
        """List the records of all apps. The node also sends those of `app`, which saves a connection for each."""
        files = defaultdict[str, bytearray](bytearray)
        truncated = []
        for line in self._targets.start(READ_APP_BACKUP, body={"source": source, "app": app}):
            files[line.get("record", "")] += b64decode(line.get("piece", ""))
            if name := parse_backup_name(line.get("truncated", "")):
                truncated.append(Stored(source, name, is_truncated=True))
        self._received[source] = files
        names = [parse_backup_name(text) for text in files[""].decode().split()]
        whole = [Stored(source, name) for name in names if name]
        return whole + truncated

    def read(self, stored: Stored) -> bytes:
        """Return a record that was listed."""
        return bytes(self._received[stored.source].get(str(stored.name)) or self._targets.read(stored.source, str(stored.name)))

    @contextmanager
    def objects(self, found: Found, _cache: Path) -> Iterator[ReadObjects]:
        """Provide the objects of a backup at one of the node's targets."""
        lines = self._targets.start(OPEN_APP_BACKUP, body={"target": found.source, "backup": found.name})
        handle = await_line(lines, "handle", None)["handle"]
        done = threading.Event()

        def keep_open() -> None:
            """Keep reading the response, because the node ends one that nobody reads."""
            with suppress(FormationError):
                while not done.is_set() and next(lines, None):
                    pass

        def read(ids: Collection[bytes]) -> dict[bytes, bytes]:
            objects = defaultdict[bytes, bytes](bytes)
            for line in self._targets.start(READ_BACKUP_OBJECTS, body={"handle": handle, "ids": list(ids)}):
                if "id" in line:
                    objects[b64decode(line["id"])] += b64decode(line["piece"])
            return objects

        threading.Thread(target=keep_open, name="open backup", daemon=True).start()
        try:
            yield read
        finally:
            done.set()


class DirectReader:
    """Reads one location from this machine, and writes nothing there. The methods are those of `NodeReader`."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage

    def records(self, source: Source, _app: str = "") -> list[Stored]:
        """List the records of all apps."""
        whole = [Stored(source, name) for name in list_backups(self.storage)]
        truncated = [Stored(source, name, is_truncated=True) for name in broken_records(self.storage)]
        return whole + truncated

    def read(self, stored: Stored) -> bytes:
        """Return a record."""
        return read_record(self.storage, stored.name)

    @contextmanager
    def objects(self, found: Found, cache: Path) -> Iterator[ReadObjects]:
        """Provide the objects of a backup. The index of its packs goes to the directory `cache`."""
        folder = packs_folder(found.backup.app, found.writer)
        with closing(Packs(self.storage, folder, cache / "packs.db", lambda: None)) as packs:
            packs.refresh()
            yield packs.read


Reader = NodeReader | DirectReader
