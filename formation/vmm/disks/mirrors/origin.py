"""Notices that an empty directory has taken the place of a folder, or of a file system inside it.

The mirror would otherwise drop those files, and so would each later backup and the copy on a second machine.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from formation.client.trees.entries import join, outermost, parent_of, shown
from formation.core.errors import HostError
from formation.vmm.devices.folders.hidden import NOT_DATA
from formation.vmm.devices.folders.paths import directory_identity, mount_points_in


class _Note(msgspec.Struct, frozen=True):
    """It names only the directories of which the mirror has files."""

    identity: str = ""
    mount_points: tuple[bytes, ...] = ()


class Origin:
    """Where the files of a folder's last complete copy came from. Without its file at `path`, all checks pass."""

    def __init__(self, root: bytes, path: Path) -> None:
        self._root, self._path, self._note = root, path, _Note()
        with suppress(OSError, msgspec.DecodeError):
            self._note = msgspec.msgpack.decode(path.read_bytes(), type=_Note)

    def check_folder(self) -> None:
        """Raise `HostError` if the folder is another directory, and empty."""
        if self._note.identity and is_empty(self._root) and directory_identity(self._root) != self._note.identity:
            raise HostError(
                "an empty directory has taken its place",
                hint="mount its disk, or restore the app; to start again without its files, put any file into it",
            )

    def check_mounts(self, excluded: Collection[bytes]) -> None:
        """Raise `HostError` if a file system in it has left only its empty mount point."""
        for point in sorted(set(self._note.mount_points).difference(mount_points_in(self._root))):
            with suppress(OSError):
                if outermost(point, excluded) is None and not os.listdir(join(self._root, point)):
                    raise HostError(f"nothing is mounted at {shown(point)}", hint="mount it, or remove that empty directory")

    def record(self, copied: Collection[bytes]) -> None:
        """Note the present directories as the origin of these paths."""
        with suppress(OSError):
            filled = {parent_of(path) for path in copied if path}
            points = tuple(sorted(filled.intersection(mount_points_in(self._root))))
            if (note := _Note(directory_identity(self._root) if filled else "", points)) != self._note:
                self._note = note
                self._path.write_bytes(msgspec.msgpack.encode(note))


def is_empty(root: bytes) -> bool:
    """Whether a folder has no data."""
    with os.scandir(root) as entries:
        return all(os.fsdecode(entry.name) in NOT_DATA for entry in entries)
