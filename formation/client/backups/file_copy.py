"""Copies a file or a tree out of a point. Every entry is created exclusively in a new directory, so no link is followed."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from formation.client.backups.guest_files import GuestFile, GuestFiles, damage_error
from formation.core.errors import ConflictError, DecodeError, UsageError
from formation.core.files.atomic_write import disk_errors
from formation.core.files.safe_tar import make_untrusted_link

# Removing a deeper tree after a failure would exhaust Python's stack.
DEPTH_MAX = 256


@dataclass(slots=True)
class Copied:
    """The totals of a copy."""

    file_count: int = 0
    size_bytes: int = 0
    skipped_count: int = 0
    """Sockets, pipes and devices."""
    damaged: list[str] = field(default_factory=list)
    """The files that were left out, and the directories that may lack some."""


def copy_out(files: GuestFiles, source: GuestFile, target: Path, *, replaces: bool = False) -> Copied:
    """Create `target`, which appears only when it is complete. Owners and special mode bits are not copied.

    Args:
      replaces: a file or link may replace a file or link.
    """
    check_target(target, is_directory=source.is_directory, replaces=replaces)
    if not source.entry.mode:
        raise damage_error(source)
    if stat.S_IFMT(source.entry.mode) not in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
        raise UsageError(f"{source.path} is a socket, a pipe or a device", hint="name a file or a directory")
    with disk_errors(target), TemporaryDirectory(prefix=".formation-", dir=target.absolute().parent) as work:
        copied = _copy_tree(files, source, Path(work, "copy"))
        if not os.path.lexists(Path(work, "copy")):
            raise damage_error(source)
        Path(work, "copy").replace(target)
    return copied


def check_target(target: Path, *, is_directory: bool, replaces: bool) -> None:
    """Raise `ConflictError` if something is in the way of a copy."""
    is_file = not is_directory and (target.is_symlink() or target.is_file())
    if os.path.lexists(target) and not (replaces and is_file):
        raise ConflictError(
            f"{target} already exists", hint="choose another name, or use --force" if is_file else "choose another name"
        )


def _copy_tree(files: GuestFiles, source: GuestFile, top: Path) -> Copied:
    """Copy one level at a time, so that the number of processes depends only on the depth."""
    copied, level, directories = Copied(), [source], dict[object, GuestFile]()

    def place(file: GuestFile) -> Path:
        return top / file.path.relative_to(source.path)

    while level := files.describe(level):
        for file in level:
            if file.is_directory:
                is_repeated = directories.setdefault((file.disk or file.path, file.entry.inode), file) is not file
                if is_repeated or len(file.path.parts) > DEPTH_MAX:
                    raise DecodeError(f"its directories form a loop, or have more than {DEPTH_MAX} levels")
                place(file).mkdir()
            elif files.is_damaged(file):
                continue
            elif stat.S_ISLNK(file.entry.mode):
                make_untrusted_link(place(file), os.fsdecode(file.entry.target))
                copied.file_count += 1
            elif not stat.S_ISREG(file.entry.mode):
                copied.skipped_count += 1
        for file, chunks in files.read(one for one in level if stat.S_ISREG(one.entry.mode) and not files.is_damaged(one)):
            _write_sparse(place(file), chunks)
            if files.is_damaged(file):
                place(file).unlink()
                continue
            _set_metadata(place(file), file)
            copied.file_count += 1
            copied.size_bytes += file.entry.size_bytes
        children = files.children([one for one in level if one.is_directory])
        copied.damaged += [str(one.path) for one in level if files.is_damaged(one)]
        level = children
    for file in directories.values():
        _set_metadata(place(file), file)
    return copied


def _write_sparse(path: Path, chunks: Iterable[bytes]) -> None:
    with path.open("xb") as file:
        for chunk in chunks:
            if chunk == bytes(len(chunk)):
                file.seek(len(chunk), os.SEEK_CUR)
            else:
                file.write(chunk)
        file.truncate()


def _set_metadata(path: Path, file: GuestFile) -> None:
    if file.disk:
        path.chmod(file.entry.mode & 0o777 | (0o700 if file.is_directory else 0))
        os.utime(path, (file.entry.modified_s, file.entry.modified_s))
