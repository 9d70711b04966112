"""A path in the backup of a host folder, in the terms in which the files of volumes are listed and copied."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory

from formation.apps.backups.browse import is_in_mirror
from formation.backup.ext4.files import Entry
from formation.backup.folders.browse import copy_from_folder, find_folder, list_folder
from formation.backup.folders.snapshot import remove
from formation.backup.keyring import Keyring
from formation.backup.target.record import AppBackup, SavedFolder
from formation.backup.target.storage import Storage
from formation.client.backups.file_copy import Copied, check_target, copy_out
from formation.client.backups.files import read_chunks
from formation.client.backups.guest_files import GuestFile, GuestFiles, locate, mounts_of, scratch_folder
from formation.core.errors import NotFoundError, UsageError
from formation.core.files.atomic_write import disk_errors

_TYPES = {"dir": stat.S_IFDIR, "file": stat.S_IFREG, "symlink": stat.S_IFLNK}


def folder_at(backup: AppBackup, name: str, path: PurePosixPath) -> tuple[SavedFolder, str] | None:
    """Return the folder whose snapshot has a path, and the path within it.

    An app's paths are the host's, and a VM's the guest's.
    """
    if (found := _folder_at(backup, name, path)) is None:
        return None
    folder, inner = found
    # A library inside a state folder has a snapshot of its own.
    is_library = folder.snapshots and not any(f"{inner}/".startswith(f"{part}/") for part in folder.mirrored)
    return found if is_library or not is_in_mirror(backup, name, path) else None


def _folder_at(backup: AppBackup, name: str, path: PurePosixPath) -> tuple[SavedFolder, str] | None:
    if name == backup.app:
        return find_folder(backup, str(path))
    folders = {each.share: each for each in backup.folders}
    disks = [*folders, *(each.name for each in backup.volumes)]
    specs = [each.spec for each in backup.release.services if each.spec.name == name]
    for spec in specs:
        disk, inner = locate(mounts_of(spec, disks), path)
        if disk in folders:
            return folders[disk], str(inner).lstrip("/")
    return None


def databases_in(backup: AppBackup, folder: SavedFolder, inner: str) -> tuple[PurePosixPath, ...]:
    """Return the host's paths of the libraries' databases that the mirror has below a path of a folder."""
    paths: set[PurePosixPath] = set()
    for library in backup.folders:
        if library.node_id == folder.node_id and not library.is_mirrored:
            paths.update(PurePosixPath(library.path, part) for part in library.mirrored)
    top = PurePosixPath(folder.path, inner)
    return tuple(sorted(path for path in paths if top in path.parents and ".." not in path.parts))


@dataclass(frozen=True, slots=True)
class FolderPath:
    """A file or a directory."""

    storage: Storage
    keyring: Keyring
    folder: SavedFolder
    inner: str
    databases: tuple[PurePosixPath, ...] = ()
    """The host's paths in it that `open_volumes` has from one moment. The snapshot has read them while they changed."""
    open_volumes: Callable[[], AbstractContextManager[GuestFiles]] | None = None

    def entries(self) -> Iterator[GuestFile]:
        """Yield those of a directory, or the one of a file, with their paths on the host."""
        for each in list_folder(self.storage, self.keyring, self.folder, self.inner):
            entry = Entry(
                name=os.fsencode(each.name),
                inode=0,
                mode=_TYPES.get(each.type, 0) | stat.S_IMODE(each.mode),
                user=each.uid,
                group=each.gid,
                size_bytes=each.size,
                modified_s=each.mtime_ms // 1000,
            )
            yield GuestFile(PurePosixPath(self.folder.path, each.path), self.folder.path, entry)

    def copy(self, target: Path, *, replaces: bool = False) -> Copied:
        """Create `target`, as `copy_out` does."""
        check_target(target, is_directory=False, replaces=replaces)
        with disk_errors(target), TemporaryDirectory(prefix=".formation-", dir=target.absolute().parent) as work:
            copy = Path(work, "copy")
            copied = Copied(damaged=copy_from_folder(self.storage, self.keyring, self.folder, self.inner, copy))
            if not os.path.lexists(copy):
                raise NotFoundError(f"{self} is damaged in this backup", hint="choose another backup with --at TIME")
            self._replace_databases(copy, copied)
            for directory, _, names in os.walk(work):
                copied.file_count += len(names)
                copied.size_bytes += sum(Path(directory, name).lstat().st_size for name in names)
            check_target(target, is_directory=stat.S_ISDIR(copy.lstat().st_mode), replaces=replaces)
            copy.replace(target)
        return copied

    def _replace_databases(self, copy: Path, copied: Copied) -> None:
        """Replace the databases in a copy by the mirror's. A path that the mirror lacks, such as a journal's, is removed."""
        if not self.databases or self.open_volumes is None:
            return
        with self.open_volumes() as files:
            for path in self.databases:
                place = copy.resolve() / path.relative_to(str(self))
                if copy.is_symlink() or place.parent != place.parent.resolve():
                    continue
                remove(place)
                copied.damaged = [each for each in copied.damaged if not PurePosixPath(each).is_relative_to(path)]
                source = files.find(str(path))
                if not source.disk:
                    continue
                place.parent.mkdir(parents=True, exist_ok=True)
                try:
                    copied.damaged += copy_out(files, source, place).damaged
                except NotFoundError:
                    copied.damaged.append(str(path))

    def content(self) -> Iterator[bytes]:
        """Yield the content of a regular file."""
        listed = [(str(each.path), stat.S_IFMT(each.entry.mode)) for each in self.entries()]
        if listed != [(str(self), stat.S_IFREG)]:
            raise UsageError(f"{self} is not a regular file", hint="give a name instead of -")
        with scratch_folder() as scratch:
            self.copy(scratch / "file")
            with disk_errors(scratch), (scratch / "file").open("rb") as file:
                yield from read_chunks(file, str(self))

    def __str__(self) -> str:
        return str(PurePosixPath(self.folder.path, self.inner))
