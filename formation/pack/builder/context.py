"""Reads the parts of a build context that COPY names. No other file is looked at, so no other file can fail a build.

Links in a source's path are resolved inside the context by `follow_links`. The kernel never follows one.

Files that `.formignore` matches are left out. So are `.formignore` and the Formfile, which may contain a password.
"""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from formation.core.errors import UsageError
from formation.core.files.atomic_write import open_parent_directory, open_plain
from formation.core.files.containment import stays_inside
from formation.core.files.ignore import DOCKER_IGNORE_FILE, IGNORE_FILE, IGNORE_SIZE_MAX_BYTES, IgnoreRules, parse_ignored
from formation.core.files.user_file import open_user_file
from formation.core.model.build_context import CONTEXT_COUNT_MAX, PATH_LENGTH_MAX, ContextItem
from formation.core.units import KIB, MIB
from formation.pack.builder.links import follow_links
from formation.pack.builder.plan import ContextFile
from formation.pack.fs.disk_file import DiskFile

# Small files are read once and kept, up to this much in all. The others stay on disk and are read again for the layer.
_IN_MEMORY_SIZE_MAX_BYTES = 16 * MIB
_IN_MEMORY_FILE_SIZE_MAX_BYTES = 256 * KIB


@dataclass(frozen=True, slots=True, kw_only=True)
class ContextEntry:
    """The metadata of one path in a build context."""

    path: str
    """Relative and normalised."""
    kind: Literal["file", "directory", "link", "other"]
    """`other` is a device, pipe or socket, which is not copied."""
    executable: bool = False
    """Whether the owner's execute bit is set."""
    size_bytes: int = 0
    """Set only for regular files."""


def read_small_file(path: Path, *, size_max_bytes: int) -> bytes:
    """Read a regular file, up to `size_max_bytes` + 1 bytes so that the caller can detect an oversized one.

    Raises:
      UsageError: the path is unreadable or not a regular file.
    """
    hint = "give a Formfile, or a directory that contains one"
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            raise UsageError(f"{path} is not a file", hint=hint)
    except FileNotFoundError as exc:
        raise UsageError(
            f"no {path.name} in {path.parent}", hint="create one, or give its path: formation image build DIR --file PATH"
        ) from exc
    except OSError as exc:
        raise UsageError(f"cannot read {path}: {exc.strerror}", hint="check its owner and mode") from exc
    with open_user_file(path, hint=hint) as file:
        return file.read(size_max_bytes + 1)


def ignore_file_of(directory: Path) -> str:
    """The name of the ignore file that applies when a context is sent.

    As with Docker, only the client applies `.dockerignore`: the node cannot tell whether a `.formignore` took precedence.
    """
    return (
        DOCKER_IGNORE_FILE
        if not os.path.lexists(directory / IGNORE_FILE) and os.path.lexists(directory / DOCKER_IGNORE_FILE)
        else IGNORE_FILE
    )


class ContextTree:
    """The files of a build context that its ignore file leaves visible.

    Args:
      is_uploaded: the directory came from a client, so no link may lead to a file of this host.

    Raises:
      UsageError: the ignore file is invalid. The methods raise it for an unreadable directory, a name that is not UTF-8, and
        too many files.
    """

    def __init__(self, directory: Path, *, formfile_path: Path, is_uploaded: bool) -> None:
        self._directory = directory
        self.ignore_file = IGNORE_FILE if is_uploaded else ignore_file_of(directory)
        self._ignored = _read_ignored(directory, self.ignore_file, is_uploaded=is_uploaded)
        real_path = os.path.relpath(os.path.realpath(formfile_path), os.path.realpath(directory))
        self._left_out = {IGNORE_FILE, os.path.relpath(formfile_path, directory), real_path}

    def follow(self, source: str) -> tuple[str, tuple[str, ...]]:
        """Return the path that a source leads to, and the links on the way."""
        return follow_links(source, self._link_at)

    def entry_at(self, path: str) -> ContextEntry | None:
        """Return an entry, or None if it is missing, excluded, or below a link."""
        entry = ContextEntry(path=".", kind="directory")
        parts = path.split("/") if path != "." else []
        for depth in range(1, len(parts) + 1):
            inner = "/".join(parts[:depth])
            try:
                found = _entry(inner, os.lstat(self._directory / inner)) if entry.kind == "directory" else None
            except FileNotFoundError:
                return None
            except OSError as exc:
                raise _unreadable(self._directory / inner, exc) from exc
            if found is None or self._hides(inner, is_folder=found.kind == "directory"):
                return None
            entry = found
        return entry

    def select(self, sources: Iterable[str]) -> tuple[ContextEntry, ...]:
        """List the sources, the links that lead to them, and the content of their directories, sorted by path."""
        found: dict[str, ContextEntry] = {}
        for source in dict.fromkeys(sources):
            path, links = self.follow(source)
            found |= {link: ContextEntry(path=link, kind="link") for link in links}
            top = self.entry_at(path)
            for entry in self._walk(top) if top is not None else ():
                found[entry.path] = entry
                if len(found) > CONTEXT_COUNT_MAX + 1:
                    raise UsageError(
                        f"the build context has more than {CONTEXT_COUNT_MAX} files",
                        hint=f"list unneeded files in {self.ignore_file}",
                    )
        found.pop(".", None)
        for entry in found.values():
            if entry.kind != "other":
                _check_name(entry.path)
        return tuple(found[path] for path in sorted(found))

    def _walk(self, top: ContextEntry) -> Iterator[ContextEntry]:
        yield top
        pending = [top.path] if top.kind == "directory" else []
        while pending:
            parent = pending.pop()
            try:
                with os.scandir(self._directory / parent) as children:
                    for child in children:
                        path = child.name if parent == "." else f"{parent}/{child.name}"
                        if not self._hides(path, is_folder=child.is_dir(follow_symlinks=False)):
                            entry = _entry(path, child.stat(follow_symlinks=False))
                            pending += [path] if entry.kind == "directory" else []
                            yield entry
            except OSError as exc:
                raise _unreadable(self._directory / parent, exc) from exc

    def _hides(self, path: str, *, is_folder: bool) -> bool:
        return path in self._left_out or self._ignored.hides(path, is_folder=is_folder)

    def _link_at(self, path: str) -> str | None:
        entry = self.entry_at(path)
        return os.readlink(self._directory / path) if entry is not None and entry.kind == "link" else None


def read_context(directory: Path, *, formfile_path: Path, sources: Iterable[str]) -> tuple[ContextFile, ...]:
    """Read what `ContextTree.select` lists in an uploaded context, except devices, pipes and sockets.

    Raises:
      UsageError: a file is unreadable, a name is not UTF-8, or there are too many files.
    """
    files: list[ContextFile] = []
    size_bytes = 0
    for entry in ContextTree(directory, formfile_path=formfile_path, is_uploaded=True).select(sources):
        if entry.kind == "other":
            continue
        try:
            room_bytes = min(_IN_MEMORY_SIZE_MAX_BYTES - size_bytes, _IN_MEMORY_FILE_SIZE_MAX_BYTES)
            with open_parent_directory(entry.path, below=directory) as directory_fd:
                file = _read(directory, entry, directory_fd, room_bytes=max(0, room_bytes))
        except OSError as exc:
            raise _unreadable(directory / entry.path, exc) from exc
        size_bytes += len(file.data)
        files.append(file)
    return tuple(files)


def describe_context(directory: Path, paths: Iterable[str]) -> tuple[ContextItem, ...]:
    """List these paths with their hashes, sorted by path, so that the node can request only those that it lacks.

    Raises:
      UsageError: a path is unreadable or a device.
    """
    return tuple(_describe(directory, path) for path in sorted(set(paths)))


def _describe(directory: Path, path: str) -> ContextItem:
    name = path.rpartition("/")[2]
    try:
        with open_parent_directory(path, below=directory) as folder_fd:
            entry = _entry(path, os.stat(name, dir_fd=folder_fd, follow_symlinks=False))
            if entry.kind == "link":
                return ContextItem(path, "link", content=_link_target(os.readlink(name, dir_fd=folder_fd)).decode())
            if entry.kind == "directory":
                return ContextItem(path, "directory")
            if entry.kind == "other":
                raise _no_file(path)
            with open_plain(name, folder_fd=folder_fd) as file:
                content = hashlib.file_digest(file, "sha256").hexdigest()  # type: ignore[call-overload] # a plain file
                return ContextItem(path, "file", entry.executable, os.fstat(file.fileno()).st_size, content)
    except OSError as exc:
        raise _unreadable(directory / path, exc) from exc


def _unreadable(path: Path, exc: OSError) -> UsageError:
    return UsageError(
        f"cannot read {path} of the build context: {exc.strerror}",
        hint=f"fix its owner and mode, or list it in {IGNORE_FILE}",
    )


def _entry(path: str, status: os.stat_result) -> ContextEntry:
    if stat.S_ISLNK(status.st_mode):
        return ContextEntry(path=path, kind="link")
    if stat.S_ISDIR(status.st_mode):
        return ContextEntry(path=path, kind="directory")
    if not stat.S_ISREG(status.st_mode):
        return ContextEntry(path=path, kind="other")
    return ContextEntry(path=path, kind="file", executable=bool(status.st_mode & 0o100), size_bytes=status.st_size)


def _check_name(path: str) -> None:
    hint = f"rename it, or list it in {IGNORE_FILE}"
    try:
        path.encode()
    except UnicodeEncodeError as exc:
        raise UsageError(f"the build context has a file whose name is not UTF-8: {os.fsencode(path)!r}", hint=hint) from exc
    if len(path) > PATH_LENGTH_MAX:
        raise UsageError(f"the build context has a path of more than {PATH_LENGTH_MAX} characters: {path[:80]}…", hint=hint)


def _read(directory: Path, entry: ContextEntry, directory_fd: int, *, room_bytes: int) -> ContextFile:
    path, name = entry.path, entry.path.rpartition("/")[2]
    if entry.kind == "link":
        return ContextFile(path=path, kind="link", data=_link_target(os.readlink(name, dir_fd=directory_fd)))
    if entry.kind == "directory":
        return ContextFile(path=path, kind="directory")
    with open_plain(name, folder_fd=directory_fd) as file:
        data = file.read(room_bytes + 1)
        if len(data) <= room_bytes:
            return ContextFile(path=path, kind="file", executable=entry.executable, data=data)
        file.seek(0)
        digest = hashlib.file_digest(file, "sha256").digest()  # type: ignore[call-overload] # a plain file
        on_disk = DiskFile(context_dir=directory, path=path, size_bytes=file.tell(), sha256=digest)
    return ContextFile(path=path, kind="file", executable=entry.executable, on_disk=on_disk)


def _no_file(path: str) -> UsageError:
    return UsageError(f"{path} in the build context is a device, pipe or socket", hint=f"list it in {IGNORE_FILE}")


def _link_target(target: str) -> bytes:
    """Validate a link's target, which may be absolute or missing: it has a meaning only in the image."""
    _check_name(target)
    return target.encode()


def _read_ignored(directory: Path, name: str, *, is_uploaded: bool) -> IgnoreRules:
    path = directory / name
    if not os.path.lexists(path):
        return IgnoreRules()
    if is_uploaded and not stays_inside(path, directory):
        raise UsageError(f"{name} is a link that points outside the build context", hint="upload the file itself")
    if not path.is_file():
        raise UsageError(f"{path} is not a file, nor a link to one", hint="replace it with a file, or remove it")
    data = read_small_file(path, size_max_bytes=IGNORE_SIZE_MAX_BYTES)
    return parse_ignored(data, path=str(path), has_docker_rules=name == DOCKER_IGNORE_FILE)
