"""Notices that an empty directory has taken the place of a folder, or of a file system inside it.

The mirror would otherwise drop those files, and so would each later backup and the copy on a second machine.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from formation.core.errors import HostError
from formation.core.trees.entries import join, outermost, parent_of, shown
from formation.vmm.devices.folders.hidden import NOT_DATA
from formation.vmm.devices.folders.paths import directory_identity, mount_points_in
from formation.vmm.disks.mirrors.messages import PATH_COUNT_MAX, Job


class DiskMissingError(HostError):
    """Nothing is mounted where a folder had a file system inside it."""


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
                    raise DiskMissingError(
                        f"nothing is mounted at {shown(point)}", hint="mount it, or remove that empty directory"
                    )

    def record(self, copied: Collection[bytes]) -> None:
        """Note the present directories as the origin of these paths."""
        with suppress(OSError):
            identity = directory_identity(self._root) if any(copied) else ""
            if (note := _Note(identity, filled_mount_points(self._root, copied))) != self._note:
                self._note = note
                self._path.write_bytes(msgspec.msgpack.encode(note))


def filled_mount_points(root: bytes, copied: Collection[bytes]) -> tuple[bytes, ...]:
    """Return the mount points in a folder below which the mirror has something."""
    points = set(mount_points_in(root))
    return tuple(sorted(points.intersection(map(parent_of, copied))))[:PATH_COUNT_MAX] if points else ()


def check_disks(root: bytes, job: Job) -> None:
    """Raise `HostError` if a write-back would put the files of an inner disk onto that of the folder, unless that is wanted.

    The node that has made the copy had the mount point, so its absence there means that the disk is gone for good.
    """
    for point in sorted(set(job.status.mount_points).difference(mount_points_in(root))):
        try:
            is_awaited = not os.listdir(join(root, point))
        except FileNotFoundError:
            is_awaited = job.status.node_id != job.node_id
        except NotADirectoryError:
            is_awaited = False
        if is_awaited and outermost(point, job.excluded) is None:
            raise DiskMissingError(
                f"nothing is mounted at {shown(point)}",
                hint="mount it, or put any file into that directory to use the folder's own disk",
            )


def is_empty(root: bytes) -> bool:
    """Whether a folder has no data."""
    with os.scandir(root) as entries:
        return all(os.fsdecode(entry.name) in NOT_DATA for entry in entries)
