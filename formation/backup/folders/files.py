"""The files of a restic repository at a target.

Paths are those of restic's REST protocol, such as `data/NAME`. Each name except `config` is the SHA-256 of the file's content.
The target has restic's default layout, so restic alone can read it. Source: restic, "Design", "Repository Layout".
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping
from typing import Protocol

from formation.backup.target.record import FolderRepository
from formation.backup.target.storage import PARTIAL_SUFFIX, DeletionDeniedError, Storage, read_marker, read_or_nothing
from formation.core.errors import DecodeError
from formation.core.units import MIB

FOLDER = "folders"
CONFIG = "config"
# A pack has about 16 MiB, but the listing of one huge directory is never split.
FILE_SIZE_MAX_BYTES = 256 * MIB
_OBSOLETE = ".obsolete"
_PATH = re.compile(r"config|(data|index|keys|snapshots)/[0-9a-f]{64}")


class Files(Protocol):
    """A repository's files. Threads may share it, and its methods raise `FormationError`."""

    sizes: dict[str, int]

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """Return a range of a file."""

    def write(self, path: str, data: bytes) -> None:
        """Store a file."""

    def delete(self, path: str) -> None:
        """Delete a file."""


def is_essential(path: str) -> bool:
    """Whether nothing can be decrypted without this file."""
    return path == CONFIG or path.startswith("keys/")


def has_own_name(path: str, data: bytes) -> bool:
    """Whether a file's content is that which its name states."""
    return path == CONFIG or path.endswith(f"/{hashlib.sha256(data).hexdigest()}")


class StoredFiles:
    """Implements `Files` on a target, which it lists once."""

    def __init__(self, storage: Storage, name: str) -> None:
        self._storage, self._folder = storage, f"{FOLDER}/{name}"
        self.marker = read_marker(storage)
        paths = {CONFIG: CONFIG}
        for kind in ("index", "keys", "snapshots"):
            paths |= {file: f"{kind}/{file}" for file in storage.list(f"{self._folder}/{kind}")}
        listed = {paths.get(file, f"data/{file}"): size for file, size in storage.list(self._folder).items()}
        self.sizes = {path: size for path, size in listed.items() if _PATH.fullmatch(path)}
        self.obsolete = {f"index/{file.removesuffix(_OBSOLETE)}" for file in paths if file.endswith(_OBSOLETE)}
        """Replaced index files that the target would not delete."""
        self.partial = [path for path in listed.keys() - self.sizes if _PATH.fullmatch(path.removesuffix(PARTIAL_SUFFIX))]
        """What interrupted uploads have left."""

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """See `Files`."""
        size_bytes = min(size_bytes, self.sizes.get(path, 0) - offset, FILE_SIZE_MAX_BYTES)
        return self._storage.read(self._stored(path), offset, size_bytes) if size_bytes > 0 else b""

    def read_whole(self, path: str) -> bytes:
        """Return a file, or nothing if the target serves other files but not this one."""
        return read_or_nothing(self._storage, self._stored(path), min(self.sizes[path], FILE_SIZE_MAX_BYTES))

    def write(self, path: str, data: bytes) -> None:
        """See `Files`."""
        if not (_PATH.fullmatch(path) and has_own_name(path, data)):
            raise DecodeError("restic sent a file that does not match its name", hint="test the memory of the folder's machine")
        self._storage.write(self._stored(path), [data])
        self.sizes[path] = len(data)

    def delete(self, path: str) -> None:
        """See `Files`."""
        self._storage.delete(self._stored(path))
        self.sizes.pop(path, None)

    def retire(self, path: str) -> None:
        """Delete an index file, or else mark it, so that no reader follows it to a damaged pack."""
        try:
            self.delete(path)
        except DeletionDeniedError:
            self._storage.write(self._stored(path) + _OBSOLETE, [b"This index is replaced.\n"])
            self.obsolete.add(path)

    def _stored(self, path: str) -> str:
        kind, _, name = path.partition("/")
        return f"{self._folder}/data/{name[:2]}/{name}" if kind == "data" else f"{self._folder}/{path}"


class Draft:
    """Implements `Files` on top of others, and keeps all changes in memory. It is meant for indexes, not for data."""

    def __init__(self, below: Files) -> None:
        self._below, self.sizes = below, dict(below.sizes)
        self.written: dict[str, bytes] = {}

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """See `Files`."""
        if path in self.written:
            return self.written[path][offset : offset + size_bytes]
        return self._below.read(path, offset, size_bytes)

    def write(self, path: str, data: bytes) -> None:
        """See `Files`."""
        self.written[path], self.sizes[path] = data, len(data)

    def delete(self, path: str) -> None:
        """See `Files`."""
        self.written.pop(path, None)
        self.sizes.pop(path, None)


class UsableFiles:
    """Implements `Files` without the `hidden` ones, and with known copies of the essential ones. Changes reach the target."""

    def __init__(self, below: Files, essentials: Mapping[str, bytes], hidden: Collection[str]) -> None:
        self._below, self._essentials = below, essentials
        self.sizes = {path: size for path, size in below.sizes.items() if path not in hidden and not is_essential(path)}
        self.sizes |= {path: len(data) for path, data in essentials.items()}

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """See `Files`."""
        if path in self._essentials:
            return self._essentials[path][offset : offset + size_bytes]
        return self._below.read(path, offset, size_bytes)

    def write(self, path: str, data: bytes) -> None:
        """See `Files`."""
        self._below.write(path, data)
        self.sizes[path] = len(data)

    def delete(self, path: str) -> None:
        """See `Files`."""
        self._below.delete(path)
        self.sizes.pop(path, None)


def recorded_files(storage: Storage, repository: FolderRepository) -> Files:
    """Open the repository that a backup's record names."""
    stored = StoredFiles(storage, repository.name)
    return UsableFiles(stored, repository.essentials, {*repository.damaged, *stored.obsolete})
