"""The keyrings on one node: `copy-keys/SET_ID.json`, which only the node's user can read."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import structlog
import trio

from formation.backup.keyring import Keyring
from formation.core.errors import DecodeError
from formation.core.files.atomic_write import disk_errors, replace_durably, sync_directory
from formation.core.files.formats import DamagedFileError, UnreadableFileError, encode_file, read_file
from formation.core.ids import is_vm_id

log = structlog.get_logger(__name__)

KEYS_FOLDER = "copy-keys"
"""Subdirectory of the VM manager's data directory."""
_FIX = "restore the file from a backup of this machine"


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldKeys:
    """The keyrings of one set."""

    keyrings: tuple[Keyring, ...] = ()
    """Oldest first. They are stored unmerged, because only those can be compared with the sealed keys in the state."""
    known_to: frozenset[str] = frozenset()
    """If this node created the last keyring: the node ids and account keys (in hex) that were given it. Otherwise empty."""


class _File(msgspec.Struct, frozen=True, kw_only=True):
    keyrings: tuple[bytes, ...]
    known_to: frozenset[str]


class KeyFiles:
    """The key files, cached in memory."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._held: dict[str, HeldKeys] = {}
        self._set_ids = {path.stem for path in folder.glob("*.json") if is_vm_id(path.stem)}

    def set_ids(self) -> tuple[str, ...]:
        """Return the sets of which this node has keys."""
        return tuple(sorted(self._set_ids))

    async def get(self, set_id: str) -> HeldKeys:
        """Return a set's keys; none if the file is missing or damaged. Raises `UnreadableFileError` if it is inaccessible."""
        if set_id in self._set_ids and set_id not in self._held:
            self._held.setdefault(set_id, await trio.to_thread.run_sync(self._read, set_id))
        return self._held.get(set_id, HeldKeys())

    async def readable(self) -> list[tuple[str, HeldKeys]]:
        """Return each set's id and keys, without the sets whose files are inaccessible."""
        found = []
        for set_id in self.set_ids():
            with suppress(UnreadableFileError):
                found.append((set_id, await self.get(set_id)))
        return found

    async def put(self, set_id: str, held: HeldKeys) -> None:
        """Replace a set's keys durably, or delete them if `held` has none. Raises `HostError`."""
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(self._write, set_id, held)
        if held.keyrings:
            self._held[set_id] = held
            self._set_ids.add(set_id)
        else:
            self._held.pop(set_id, None)
            self._set_ids.discard(set_id)

    def _read(self, set_id: str) -> HeldKeys:
        try:
            stored = read_file(self._path(set_id), _File, fix=_FIX) or _File(keyrings=(), known_to=frozenset())
            return HeldKeys(keyrings=tuple(map(Keyring.decode, stored.keyrings)), known_to=stored.known_to)
        except (DamagedFileError, DecodeError):
            # The cause is omitted because it may quote the file. The state has the keys, sealed to their owner.
            log.error("copies.keys_damaged", path=str(self._path(set_id)))
            return HeldKeys()

    def _write(self, set_id: str, held: HeldKeys) -> None:
        with disk_errors(self._folder):
            if not self._folder.is_dir():
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                sync_directory(self._folder.parent)
            if held.keyrings:
                stored = _File(keyrings=tuple(keyring.encode() for keyring in held.keyrings), known_to=held.known_to)
                replace_durably(self._path(set_id), encode_file(stored), mode=0o600)
            else:
                self._path(set_id).unlink(missing_ok=True)

    def _path(self, set_id: str) -> Path:
        assert is_vm_id(set_id), set_id
        return self._folder / f"{set_id}.json"
