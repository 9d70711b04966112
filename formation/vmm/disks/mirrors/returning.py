"""Makes a folder equal to its copy in the mirror.

All files are fetched first. What is in their way, and what the copy lacks, is then renamed into a hidden directory, and they
are renamed to their paths. So nothing is deleted or half written, and an interrupted run can be repeated.

A file that a guest may have mounted must keep its inode. It is copied into the hidden directory, and then overwritten. A host
file has no directory that is offered, so its hidden directory is on the node's disk.
"""

from __future__ import annotations

import filecmp
import os
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count

from formation.core.errors import DecodeError, HostError
from formation.core.files.extents import next_data
from formation.core.linux.syscalls import OwnedFd, call
from formation.core.trees.entries import ROOT, Entry, ancestors, join, outermost, shown, tops
from formation.core.trees.wire import Message, Op
from formation.core.units import MIB, format_size
from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.devices.folders.paths import mount_points_in
from formation.vmm.disks.mirrors.messages import Job
from formation.vmm.disks.mirrors.remote import Remote, Saved
from formation.vmm.disks.mirrors.scan import (
    Limits,
    TooLargeError,
    entry_of,
    is_data,
    is_kept_attribute,
    is_unchanged,
    read_attributes,
    scan,
)

_SET_ID = stat.S_ISUID | stat.S_ISGID


class WriteBack:
    """One run. `base` is the directory that gets the hidden one. It raises `FormationError` and `OSError`."""

    def __init__(self, root: bytes, job: Job, remote: Remote, *, base: bytes) -> None:
        self._root, self._base, self._job, self._remote = root, base, job, remote
        self._fixed = {*job.pinned, *mount_points_in(root)}
        """The paths that cannot be renamed, or that would leave a guest with the old file or directory."""
        self._hidden = join(base, os.fsencode(REPLACED))
        self._incoming = join(self._hidden, b"incoming")
        self._kept = b""
        self._fetched_bytes = 0

    def run(self) -> None:
        """Do it."""
        saved, present, untouched = self._compare()
        try:
            staged = self._stage(saved, present)
            _sync(self._base)
            for path in sorted(self._fixed & staged.keys() & present.keys()):
                if stat.S_ISREG(present[path].st_mode):
                    self._overwrite(path, staged.pop(path))
            for path in tops(
                {path for path in present if path in staged or self._differs(path, present[path], saved)} - untouched
            ):
                self._keep(path)
            for path in sorted(saved):
                self._place(path, saved[path].entry, staged.get(path))
                self._remote.pipe.report(self._fetched_bytes)
        finally:
            shutil.rmtree(self._incoming, ignore_errors=True)
            with suppress(OSError):
                os.rmdir(self._hidden)
        for path in sorted(saved, reverse=True):
            if self._is_mirrored(path) or path not in present:
                _set_metadata(join(self._root, path), saved[path])
        _sync(self._root)

    def _compare(self) -> tuple[dict[bytes, Saved], dict[bytes, os.stat_result], set[bytes]]:
        """Return what the copy has, what the folder has, and the paths of the folder that must stay."""
        job, listed = self._job, self._remote.list_tree()
        if not (b"" in listed and listed[b""].entry.is_directory):
            raise DecodeError("its copy has no files")
        excluded = {*job.status.excluded, *job.excluded, *(path for path in self._fixed if path not in listed)}
        try:
            scanned = scan(self._root, job.status.paths, excluded, Limits())
        except TooLargeError:
            raise HostError("it has too many files", hint="move those that are not the app's state elsewhere") from None
        excluded |= scanned.unread
        saved = {
            path: each
            for path, each in listed.items()
            if each.entry.is_portable and is_data(path) and outermost(path, excluded) is None
        }
        untouched = {each for path in excluded for each in (path, *ancestors(path))}
        untouched.update(path for path in scanned.found if not self._is_mirrored(path))
        return saved, scanned.found, untouched

    def _is_mirrored(self, path: bytes) -> bool:
        """The directories above a library's databases are not, nor is the one in which the sandbox shows a host file."""
        return outermost(path, self._job.status.paths) is not None and not (self._job.is_file and path == ROOT)

    def _differs(self, path: bytes, status: os.stat_result, saved: dict[bytes, Saved]) -> bool:
        """Compare all but the content of a regular file, and the metadata."""
        if path not in saved or stat.S_IFMT(status.st_mode) != saved[path].entry.kind:
            return True
        return stat.S_ISLNK(status.st_mode) and os.readlink(join(self._root, path)) != saved[path].entry.target

    def _stage(self, saved: dict[bytes, Saved], present: dict[bytes, os.stat_result]) -> dict[bytes, bytes]:
        """Fetch the regular files that differ, and return where each one is."""
        status = self._job.status
        before_ns = status.unchanged_before_ns if status.node_id == self._job.node_id else 0
        files = (path for path in sorted(saved) if saved[path].entry.is_file)
        doubted = [
            path for path in files if path not in present or not is_unchanged(present[path], saved[path].entry, before_ns)
        ]
        # A file with several names is fetched once, by the first of them.
        by_inode: dict[int | bytes, list[bytes]] = {}
        for path in doubted:
            by_inode.setdefault(saved[path].entry.inode or path, []).append(path)
        names = {paths[0]: paths for paths in by_inode.values()}
        if not self._has_space(sum(saved[path].entry.size_bytes for path in names)):
            names = self._without_equal(names, saved, present)
        self._make_hidden()
        shutil.rmtree(self._incoming, ignore_errors=True)
        os.mkdir(self._incoming, 0o700)
        staged: dict[bytes, bytes] = {}
        for number, (path, messages) in enumerate(self._remote.read(sorted(names))):
            fetched = join(self._incoming, b"%d" % number)
            self._write(path, fetched, saved[path].entry.size_bytes, messages)
            staged |= self._stage_names(names[path], fetched, present)
        return staged

    def _stage_names(self, names: list[bytes], fetched: bytes, present: dict[bytes, os.stat_result]) -> dict[bytes, bytes]:
        """Provide a file for each name that needs one. If the folder has that content at one name, the others link to it."""
        alike = (path for path in names if path in present and _has_content(join(self._root, path), present[path], fetched))
        if (equal := next(alike, None)) is not None:
            others = [path for path in names if not _is_same_file(present, path, equal)]
            # It may be on another file system inside the folder.
            with suppress(OSError):
                staged = _link(join(self._root, equal), others, prefix=fetched + b"-equal")
                os.unlink(fetched)
                return staged
        return {names[0]: fetched} | _link(fetched, names[1:], prefix=fetched)

    def _without_equal(
        self, names: dict[bytes, list[bytes]], saved: dict[bytes, Saved], present: dict[bytes, os.stat_result]
    ) -> dict[bytes, list[bytes]]:
        """Leave out the files that the folder has, without storing any. Raises `HostError` if the rest does not fit."""
        equal, needed_bytes = set(), 0
        for path, messages in self._remote.read(sorted(names)):
            entry = saved[path].entry
            is_equal = all(_is_same_file(present, each, path) for each in names[path]) and stat.S_ISREG(present[path].st_mode)
            is_equal = is_equal and present[path].st_size == entry.size_bytes
            data_bytes = end = 0
            for offset, data in self._blocks(path, entry.size_bytes, messages):
                is_equal = is_equal and _has_block(join(self._root, path), end, offset, data)
                data_bytes, end = data_bytes + len(data), offset + len(data)
            if is_equal and _has_block(join(self._root, path), end, entry.size_bytes, b""):
                equal.add(path)
            else:
                needed_bytes += data_bytes
        if not self._has_space(needed_bytes):
            free = format_size(shutil.disk_usage(self._base).free)
            disk = "the disk of the node's data" if self._job.is_file else "its disk"
            raise HostError(f"it needs {format_size(needed_bytes)}, and {disk} has {free} free", hint="free some space there")
        return {path: paths for path, paths in names.items() if path not in equal}

    def _blocks(self, path: bytes, size_bytes: int, messages: Iterator[Message]) -> Iterator[tuple[int, bytes]]:
        """Yield the offset and the data of each block that is not all zeros."""
        if (first := next(messages, None)) is None or first.op is not Op.ENTRY:
            raise DecodeError(f"its copy lacks {shown(path)}")
        end = 0
        for message in messages:
            if message.op is not Op.BLOCK or not end <= message.entry.size_bytes <= size_bytes - len(message.data):
                raise DecodeError("the guest has sent an invalid block")
            yield message.entry.size_bytes, message.data
            end = message.entry.size_bytes + len(message.data)
            self._remote.pipe.report(self._fetched_bytes)

    def _write(self, path: bytes, destination: bytes, size_bytes: int, messages: Iterator[Message]) -> None:
        with open(os.open(destination, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            for offset, data in self._blocks(path, size_bytes, messages):
                file.seek(offset)
                self._fetched_bytes += file.write(data)
            file.truncate(size_bytes)

    def _place(self, path: bytes, entry: Entry, staged: bytes | None) -> None:
        destination = join(self._root, path)
        if os.path.lexists(destination):
            if staged is None and stat.S_IFMT(os.lstat(destination).st_mode) == entry.kind:
                return
            self._keep(path)
        if staged is not None:
            shutil.move(os.fsdecode(staged), os.fsdecode(destination), copy_function=_copy_durably)
        elif entry.is_directory:
            os.mkdir(destination, 0o700)
        elif entry.kind == stat.S_IFLNK:
            os.symlink(entry.target, destination)
        elif entry.kind == stat.S_IFIFO:
            os.mkfifo(destination, 0o600)
        else:
            raise HostError(f"{shown(path)} was removed meanwhile", hint="stop the other programs that use the folder")

    def _overwrite(self, path: bytes, staged: bytes) -> None:
        with open(os.open(join(self._root, path), os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK), "r+b") as file:
            # An empty file has nothing to lose. A restore creates one in place of a missing host file.
            if os.fstat(file.fileno()).st_size:
                name = os.fsencode(os.path.basename(self._job.path)) if self._job.is_file else path
                _copy_durably(os.fsdecode(join(self._root, path)), os.fsdecode(self._kept_path(name)))
                _sync(self._base)
            with open(staged, "rb") as source:
                while data := source.read(MIB):
                    file.write(data)
                    self._remote.pipe.report(self._fetched_bytes)
            file.truncate()
            os.fsync(file.fileno())

    def _keep(self, path: bytes) -> None:
        shutil.move(os.fsdecode(join(self._root, path)), os.fsdecode(self._kept_path(path)), copy_function=_copy_durably)
        self._remote.pipe.report(self._fetched_bytes)

    def _kept_path(self, path: bytes) -> bytes:
        """Return where the replaced version of a path goes, and create the directories above that."""
        if not self._kept:
            now = join(self._hidden, time.strftime("%Y-%m-%dT%H-%M-%SZ", time.gmtime()).encode())
            names = (now + (b"-%d" % number if number else b"") for number in count())
            self._kept = next(name for name in names if not os.path.lexists(name))
        for directory in reversed(list(ancestors(path))):
            self._make_owned(join(self._kept, directory))
        return join(self._kept, path)

    def _make_hidden(self) -> None:
        self._make_owned(self._hidden)
        if not stat.S_ISDIR(os.lstat(self._hidden).st_mode):
            raise HostError(f"{REPLACED} in it is not a directory", hint="remove that")

    def _make_owned(self, directory: bytes) -> None:
        """A service that walks its folder must be able to enter what it finds there."""
        with suppress(FileExistsError):
            os.mkdir(directory, 0o700)
            with suppress(OSError):
                os.chown(directory, (owner := os.stat(self._base)).st_uid, owner.st_gid)

    def _has_space(self, size_bytes: int) -> bool:
        usage = shutil.disk_usage(self._base)
        return not usage.total or usage.free >= size_bytes


def _sync(directory: bytes) -> None:
    with OwnedFd(os.open(directory, os.O_RDONLY)) as fd:
        call("syncfs", fd)


def _is_same_file(present: dict[bytes, os.stat_result], path: bytes, other: bytes) -> bool:
    return path in present and other in present and os.path.samestat(present[path], present[other])


def _link(source: bytes, paths: list[bytes], *, prefix: bytes) -> dict[bytes, bytes]:
    """Make a hard link for each path, and return where it is."""
    links = {path: b"%s-%d" % (prefix, number) for number, path in enumerate(paths)}
    for link in links.values():
        os.link(source, link)
    return links


def _has_content(path: bytes, status: os.stat_result, other: bytes) -> bool:
    with suppress(OSError):
        return stat.S_ISREG(status.st_mode) and filecmp.cmp(path, other, shallow=False)
    return False


def _has_block(path: bytes, start: int, offset: int, data: bytes) -> bool:
    """Whether a file has zeros from `start` to `offset`, and `data` there."""
    with suppress(OSError), OwnedFd(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
        while start < offset and (at := next_data(fd, start)) is not None and at < offset:
            size_bytes = min(MIB, offset - at)
            if os.pread(fd, size_bytes, at) != bytes(size_bytes):
                return False
            start = at + size_bytes
        return os.pread(fd, len(data), offset) == data
    return False


def _copy_durably(source: str, destination: str) -> None:
    """Copy a file that is deleted or overwritten next."""
    shutil.copy2(source, destination, follow_symlinks=False)
    with OwnedFd(os.open(destination, os.O_RDONLY)) as fd:
        os.fsync(fd)


def _set_metadata(path: bytes, saved: Saved) -> None:
    """Change only what differs. Some file systems have no owners or attributes, and some users have only one id."""
    entry, present = saved.entry, entry_of(os.lstat(path))
    if present.owner != entry.owner:
        with suppress(OSError):
            os.lchown(path, entry.uid, entry.gid)
    if entry.is_file or entry.is_directory:
        with suppress(PermissionError), OwnedFd(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
            _set_attributes(path, fd, saved)
            if os.fstat(fd).st_mode != entry.mode:
                os.fchmod(fd, stat.S_IMODE(entry.mode) & ~(_SET_ID if entry.is_file else 0))
    elif entry.kind == stat.S_IFIFO:
        with suppress(PermissionError):
            os.chmod(path, entry.mode & 0o777)
    if present.modified_ns != entry.modified_ns:
        with suppress(PermissionError):
            os.utime(path, ns=(entry.modified_ns, entry.modified_ns), follow_symlinks=False)


def _set_attributes(path: bytes, fd: int, saved: Saved) -> None:
    if saved.attributes is None:
        return
    present = read_attributes(path)
    for name in present.keys() - saved.attributes.keys():
        with suppress(OSError):
            os.removexattr(fd, name)
    for name, value in saved.attributes.items():
        if is_kept_attribute(name) and present.get(name) != value:
            with suppress(OSError):
                os.setxattr(fd, name, value)
