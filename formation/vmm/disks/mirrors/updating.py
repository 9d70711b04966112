"""Brings a folder's copy in the mirror up to date.

A pass compares the folder with an *index* of what the mirror has, and sends the blocks that differ. It reads only files whose
inode has changed, or had changed just before it was last read. The index is a cache: without it, the guest lists the mirror.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from formation.core.errors import HostError
from formation.core.files.extents import may_have_holes, next_data
from formation.core.linux.syscalls import OwnedFd
from formation.core.trees.entries import ROOT, Entry, join, parent_of, shown, tops
from formation.core.trees.wire import NO_ENTRY, Op
from formation.core.units import MIB, format_size
from formation.vmm.disks.mirrors.databases import find_databases
from formation.vmm.disks.mirrors.messages import PATH_COUNT_MAX, WHOLE, Job, Outcome
from formation.vmm.disks.mirrors.origin import filled_mount_points
from formation.vmm.disks.mirrors.remote import MirrorFullError, Remote, encode_attributes
from formation.vmm.disks.mirrors.scan import GONE, Limits, Scan, TooLargeError, entry_of, is_unchanged, read_attributes, scan

# Four pages of most databases. The index then takes a thousandth of the data.
BLOCK_SIZE_BYTES = 16 * 1024
DIGEST_SIZE_BYTES = 16
READ_SIZE_BYTES = MIB
# A file may change again without a new time: the clocks of file systems tick up to this slowly, and a write is not instant.
UNSETTLED_NS = 2_000_000_000
# With more files, each scan would take seconds.
GUESSED_ENTRY_COUNT_MAX = 200_000
# The passes of one pause, if other programs than the paused services keep writing.
LAST_PASS_COUNT_MAX = 3
_ZEROS = bytes(BLOCK_SIZE_BYTES)
_ZERO_DIGEST = blake3(_ZEROS).digest(DIGEST_SIZE_BYTES)

_Signature = tuple[int, ...]


class _Known(msgspec.Struct, array_like=True, gc=False):
    """What the mirror has at a path."""

    kind: int
    signature: _Signature = ()
    """That of the file which was sent; empty: unknown."""
    size_bytes: int = 0
    """The size of the content that `digests` describes."""
    digests: bytes = b""
    """Those of a hole at the end may be missing."""
    is_unsettled: bool = False
    is_linked: bool = False
    """It may share its inode with another path of the mirror."""
    link_to: bytes = b""
    hole_bytes: int = 0
    """How much of its size has not counted towards that of the mirror."""


class _Index(msgspec.Struct):
    token: str = ""
    known: dict[bytes, _Known] = {}


class Update:
    """The passes over one folder. `cache` is the file of its index. The methods raise `FormationError` and `OSError`."""

    def __init__(self, root: bytes, cache: Path, job: Job, remote: Remote) -> None:
        self._root, self._cache, self._job, self._remote = root, cache, job, remote
        self._status = job.status
        """As it is in the mirror."""
        self._is_outgrown = bool(job.guessed_size_max_bytes) and job.status.is_outgrown
        self._databases = {*job.status.paths, *find_databases(root, job.opened)} - set(WHOLE)
        self._index: dict[bytes, _Known] | None = None
        self._equal: dict[bytes, Entry] = {}
        """The files whose digests are unknown, but which need not be sent if they are unchanged."""
        self._unread: set[bytes] = set()
        self._is_saved, self._read_bytes, self._room_bytes = True, 0, job.room_bytes

    def catch_up(self) -> Outcome:
        """Make one pass."""
        before_bytes = self._remote.sent_bytes
        self._send(self._scan())
        self._remote.wait()
        return Outcome(sent_bytes=self._remote.sent_bytes - before_bytes, paths=self._paths)

    def finish(self) -> Outcome:
        """Make passes until the folder has not changed during one, and mark the copy as complete."""
        found = self._scan()
        for _ in range(LAST_PASS_COUNT_MAX):
            began_ns = time.time_ns()
            self._send(found)
            found, before = self._scan(), found
            if (unsteady := next(_differences(before, found), None)) is None:
                break
        excluded = tuple(tops({*self._job.excluded, *self._unread}))
        if len(excluded) > PATH_COUNT_MAX:
            raise HostError(
                f"{len(self._unread)} paths in it cannot be read", hint="offer it with: sudo formation folder offer"
            )
        mount_points = filled_mount_points(self._root, self.copied)
        wanted = replace(self._status, node_id=self._job.node_id, is_complete=True, mount_points=mount_points)
        wanted = replace(wanted, paths=self._paths, excluded=excluded, is_outgrown=self._is_outgrown)
        if wanted != self._status:
            self._status = replace(wanted, token=os.urandom(16).hex(), unchanged_before_ns=began_ns - UNSETTLED_NS)
            self._remote.write_status(self._status)
            self._is_saved = False
        self._remote.wait()
        return Outcome(
            paths=self._paths,
            mount_points=mount_points,
            is_outgrown=self._is_outgrown,
            unsteady="" if unsteady is None else shown(unsteady),
            unread=shown(min(self._unread)) if self._unread else "",
        )

    def save(self) -> None:
        """Store the index. If that fails, the next worker has more to compare."""
        if not self._is_saved and self._status.is_complete:
            with suppress(OSError):
                part = self._cache.with_suffix(".part")
                with part.open("wb") as file:
                    file.write(msgspec.msgpack.encode(_Index(self._status.token, self._known)))
                    file.flush()
                    os.fsync(file.fileno())
                part.replace(self._cache)

    @property
    def copied(self) -> Collection[bytes]:
        """The paths that the mirror has."""
        return self._known.keys()

    @property
    def _paths(self) -> tuple[bytes, ...]:
        return WHOLE if self._job.is_state and not self._is_outgrown else tuple(tops(self._databases)[:PATH_COUNT_MAX])

    @property
    def _known(self) -> dict[bytes, _Known]:
        if self._index is None:
            self._index = self._load_index()
        return self._index

    def _load_index(self) -> dict[bytes, _Known]:
        status, cached = self._status, _Index()
        with suppress(OSError, msgspec.DecodeError):
            cached = msgspec.msgpack.decode(self._cache.read_bytes(), type=_Index)
        is_current = bool(status.token) and cached.token == status.token
        if is_current and status.is_complete:
            return cached.known
        known, self._is_saved = {}, False
        for path, (entry, _) in self._remote.list_tree().items():
            known[path] = _Known(entry.kind, is_linked=bool(entry.inode))
            # An interrupted pass has not touched what was complete before it, and has not changed since.
            was_complete = status.is_complete or (is_current and path in cached.known)
            if was_complete and status.node_id == self._job.node_id and not entry.inode:
                self._equal[path] = entry
        return known

    def _scan(self) -> Scan:
        job = self._job
        is_guessed = bool(job.guessed_size_max_bytes) and self._paths == WHOLE
        limits = Limits(entry_count=GUESSED_ENTRY_COUNT_MAX, size_bytes=job.guessed_size_max_bytes) if is_guessed else Limits()
        try:
            return scan(self._root, self._paths, job.excluded, limits)
        except TooLargeError:
            if not is_guessed:
                hint = "mount only the directories with its state, and make the rest a library"
                raise HostError(f"it has more than {Limits().entry_count} files", hint=hint) from None
        self._is_outgrown = True
        return self._scan()

    def _send(self, scanned: Scan) -> None:
        found, known = scanned.found, self._known
        self._unread = set(scanned.unread)
        gone = {path for path, each in known.items() if path not in found or stat.S_IFMT(found[path].st_mode) != each.kind}
        links = _hard_links(found)
        due = sorted(path for path, status in found.items() if path in gone or self._is_due(path, status, links))
        self._check_room(scanned, due, gone)
        for path in tops(gone):
            self._change(Op.REMOVE, path)
        for path in gone:
            del known[path]
        directories = {parent_of(path) for path in gone}
        for path in due:
            if self._send_entry(path, found[path], links.get(path, b"")):
                directories.add(path if stat.S_ISDIR(found[path].st_mode) else parent_of(path))
                directories.add(parent_of(path))
            if path in scanned.sparse and path in known:
                known[path].hole_bytes = max(0, known[path].size_bytes - scanned.sparse[path])
        # Their times come last, because each new entry changes them.
        for path in sorted(directories & found.keys() & known.keys()):
            if known[path].kind == stat.S_IFDIR:
                self._set_metadata(path, found[path])

    def _is_due(self, path: bytes, status: os.stat_result, links: dict[bytes, bytes]) -> bool:
        known = self._known.get(path)
        if self._job.is_file and path == ROOT:
            # Each sandbox has a new directory.
            return known is None
        return (
            known is None
            or known.is_unsettled
            or (known.signature, known.link_to) != (_signature(status), links.get(path, b""))
        )

    def _check_room(self, scanned: Scan, due: list[bytes], gone: set[bytes]) -> None:
        """The mirror must not take the space that the app's volumes need."""
        found, known = scanned.found, self._known
        sizes = {path: known[path].size_bytes - known[path].hole_bytes for path in {*due, *gone} & known.keys()}
        sizes |= {path: min(each.size_bytes, scanned.sparse.get(path, each.size_bytes)) for path, each in self._equal.items()}
        after_bytes = sum(scanned.stored_bytes(path) // found[path].st_nlink for path in due if found[path].st_nlink)
        growth_bytes = after_bytes - sum(sizes.get(path, 0) for path in {*due, *gone})
        if growth_bytes > max(0, self._room_bytes):
            raise MirrorFullError(
                f"its copy needs another {format_size(growth_bytes)}, which the node cannot spare",
                hint="free space on the disk of the node's data",
            )
        self._room_bytes -= growth_bytes

    def _send_entry(self, path: bytes, status: os.stat_result, link_to: bytes) -> bool:
        """Return whether the mirror has changed. A path that has gone or been replaced is left to the next pass."""
        kind = stat.S_IFMT(status.st_mode)
        try:
            if kind == stat.S_IFREG and not (link_to and link_to in self._known):
                return self._send_file(path)
            target = os.readlink(join(self._root, path)) if kind == stat.S_IFLNK else link_to
        except PermissionError:
            self._unread.add(path)
            return False
        except OSError as exc:
            if isinstance(exc, GONE) or exc.errno in (errno.ELOOP, errno.EINVAL, errno.ENXIO):
                return False
            raise
        if kind != stat.S_IFDIR:
            self._change(Op.REMOVE, path)
        self._change(Op.LINK if kind == stat.S_IFREG else Op.MAKE, path, target, entry=entry_of(status))
        self._known[path] = _Known(kind, _signature(status), is_linked=bool(link_to), link_to=link_to)
        return True

    def _send_file(self, path: bytes) -> bool:
        began_ns, sent_bytes = time.time_ns(), self._remote.sent_bytes
        with OwnedFd(os.open(join(self._root, path), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
            if not stat.S_ISREG((status := os.fstat(fd)).st_mode):
                return False
            signature, before = _signature(status), self._known.get(path, _Known(stat.S_IFREG))
            if before.is_linked and (before.link_to or before.signature[:2] != signature[:2]):
                self._change(Op.REMOVE, path)
                before = _Known(stat.S_IFREG)
            if (equal := self._equal.pop(path, None)) and is_unchanged(status, equal, self._status.unchanged_before_ns):
                digests = b"".join(digest for _, _, digest in self._blocks(fd, status.st_size, 0))
            else:
                digests = self._send_content(path, fd, status.st_size, before, is_known=signature == before.signature)
        if signature != before.signature or self._remote.sent_bytes != sent_bytes:
            self._set_metadata(path, status)
        self._known[path] = _Known(
            stat.S_IFREG,
            signature,
            status.st_size,
            digests,
            is_unsettled=status.st_ctime_ns > began_ns - UNSETTLED_NS,
            is_linked=status.st_nlink > 1,
        )
        self._is_saved = False
        return self._remote.sent_bytes != sent_bytes

    def _send_content(self, path: bytes, fd: int, size_bytes: int, before: _Known, *, is_known: bool) -> bytes:
        """Send the blocks that differ, and return the digests of all. A file that `is_known` may need no message at all."""
        digests, is_open, kept_bytes = bytearray(), not is_known, min(before.size_bytes, size_bytes)
        if is_open:
            self._change(Op.OPEN, path, size=kept_bytes)
        for offset, block, digest in self._blocks(fd, size_bytes, len(before.digests) // DIGEST_SIZE_BYTES):
            if digest != (before.digests[len(digests) : len(digests) + DIGEST_SIZE_BYTES] or _ZERO_DIGEST):
                if not is_open:
                    self._change(Op.OPEN, path, size=kept_bytes)
                    is_open = True
                self._remote.write(offset, bytes(block))
            digests += digest
        if is_open:
            self._change(Op.CLOSE, path, size=size_bytes)
        return bytes(digests)

    def _blocks(self, fd: int, size_bytes: int, count_min: int) -> Iterator[tuple[int, memoryview, bytes]]:
        """Yield each block's offset, content and digest. What a file has lost meanwhile reads as zeros.

        Holes are not read. Of one at the end, the blocks after the file's first `count_min` may be left out.
        """
        is_sparse = size_bytes > READ_SIZE_BYTES and may_have_holes(os.fstat(fd))
        for start in range(0, size_bytes, READ_SIZE_BYTES):
            length = min(READ_SIZE_BYTES, size_bytes - start)
            data_at = next_data(fd, start) if is_sparse else start
            if data_at is None and start >= count_min * BLOCK_SIZE_BYTES:
                return
            if data_at is None or data_at >= start + length:
                zeros = memoryview(_ZEROS)
                yield from ((start + at, zeros[: length - at], _ZERO_DIGEST) for at in range(0, length, BLOCK_SIZE_BYTES))
                self._remote.pipe.report(self._read_bytes)
                continue
            padded = memoryview(_read(fd, length, start).ljust(length + -length % BLOCK_SIZE_BYTES, b"\0"))
            for at in range(0, length, BLOCK_SIZE_BYTES):
                block = padded[at : at + BLOCK_SIZE_BYTES]
                yield start + at, block[: length - at], blake3(block).digest(DIGEST_SIZE_BYTES)
            self._read_bytes += length
            self._remote.pipe.report(self._read_bytes)

    def _set_metadata(self, path: bytes, status: os.stat_result) -> None:
        attributes = encode_attributes(read_attributes(join(self._root, path)))
        self._change(Op.SET, path, attributes, entry=entry_of(status))

    def _change(self, op: Op, path: bytes, data: bytes = b"", *, entry: Entry = NO_ENTRY, size: int | None = None) -> None:
        if self._status.is_complete or not self._status.node_id:
            self._status = replace(self._status, is_complete=False, node_id=self._status.node_id or self._job.node_id)
            self._remote.write_status(self._status)
        self._is_saved = False
        self._remote.change(op, path, data, entry=entry, size=size)


def _signature(status: os.stat_result) -> _Signature:
    """The first two fields identify the inode."""
    modified_ns = status.st_mtime_ns % (1 << 64)
    return (
        status.st_dev,
        status.st_ino,
        status.st_mode,
        status.st_uid,
        status.st_gid,
        status.st_size,
        modified_ns,
        status.st_ctime_ns,
    )


def _hard_links(found: dict[bytes, os.stat_result]) -> dict[bytes, bytes]:
    """Map each further name of a regular file to its first one."""
    first: dict[tuple[int, int], bytes] = {}
    links = {}
    for path in sorted(path for path, status in found.items() if status.st_nlink > 1 and stat.S_ISREG(status.st_mode)):
        if (name := first.setdefault((found[path].st_dev, found[path].st_ino), path)) != path:
            links[path] = name
    return links


def _differences(before: Scan, after: Scan) -> Iterator[bytes]:
    yield from before.found.keys() ^ after.found.keys()
    for path, status in after.found.items():
        # A directory above a database of a library has other entries too.
        if not stat.S_ISDIR(status.st_mode) and _signature(before.found.get(path, status)) != _signature(status):
            yield path


def _read(fd: int, size_bytes: int, offset: int) -> bytes:
    """A network file system may return less than there is."""
    data = os.pread(fd, size_bytes, offset)
    while len(data) < size_bytes and (more := os.pread(fd, size_bytes - len(data), offset + len(data))):
        data += more
    return data
