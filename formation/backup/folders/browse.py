"""Reads the backup of a host folder with only the target and the key."""

from __future__ import annotations

import os
import posixpath
import stat
from pathlib import Path
from tempfile import TemporaryDirectory

from formation.backup.folders.files import recorded_files
from formation.backup.folders.restic import Restic
from formation.backup.folders.snapshot import Entry, Snapshot, extracted
from formation.backup.keyring import Keyring
from formation.backup.store import storage_errors
from formation.backup.target.record import AppBackup, SavedFolder, folder_password
from formation.backup.target.storage import Storage
from formation.core.errors import ConflictError, NotFoundError


def find_folder(backup: AppBackup, path: str) -> tuple[SavedFolder, str] | None:
    """Return the folder that contains a path of the host, and the path within it."""
    path = posixpath.normpath(path)
    around = (folder for folder in backup.folders if f"{path}/".startswith(f"{folder.path}/"))
    folder = max(around, key=lambda each: (bool(each.snapshots) or each.is_mirrored, len(each.path)), default=None)
    return None if folder is None else (folder, path[len(folder.path) + 1 :])


def list_folder(storage: Storage, keyring: Keyring, folder: SavedFolder, inner: str) -> list[Entry]:
    """Return the entries of a directory, or the one of a file."""
    if not (entries := list(_open(storage, keyring, folder).list(inner))):
        raise _not_found(folder, inner)
    return entries[1:] if entries[0].type == "dir" else entries


def copy_from_folder(storage: Storage, keyring: Keyring, folder: SavedFolder, inner: str, destination: Path) -> list[str]:
    """Copy a file or a tree to a new path. Return the host paths of the damaged files, which are left out."""
    if os.path.lexists(destination):
        raise ConflictError(f"{destination} exists", hint="choose another destination")
    with storage_errors("write to", destination), TemporaryDirectory(prefix=".formation-", dir=destination.parent) as scratch:
        target = Path(scratch).resolve()
        lost, copy = _open(storage, keyring, folder).extract([inner], target, salvages=True), extracted(target) / inner
        if os.path.lexists(copy) and copy.parent == copy.parent.resolve():
            _drop_privileges(target)
            copy.rename(destination)
        elif not lost:
            raise _not_found(folder, inner)
    return [posixpath.join(folder.path, path) for path in lost]


def _drop_privileges(tree: Path) -> None:
    """A copy that root makes must not give other users setuid programs or devices."""
    for path in (Path(directory, name) for directory, _, names in os.walk(tree) for name in names):
        mode = path.lstat().st_mode
        if stat.S_ISCHR(mode) or stat.S_ISBLK(mode):
            path.unlink()
        elif stat.S_ISREG(mode):
            # A change of owner, even to the same one, also removes a file's capabilities.
            os.chown(path, -1, -1)
            if mode & (stat.S_ISUID | stat.S_ISGID):
                path.chmod(mode & 0o777)


def _open(storage: Storage, keyring: Keyring, folder: SavedFolder) -> Snapshot:
    if folder.repository is None or not folder.snapshots:
        why = folder.error or "it was left out"
        raise NotFoundError(f"{folder.path} is not in this backup: {why}", hint="choose another backup with --at TIME")
    restic = Restic(files=recorded_files(storage, folder.repository), password=folder_password(keyring, folder.repository.name))
    return Snapshot(restic, folder.snapshots[0].id)


def _not_found(folder: SavedFolder, inner: str) -> NotFoundError:
    return NotFoundError(f"the backup has no {posixpath.join(folder.path, inner)}", hint="list it with formation backup ls")
