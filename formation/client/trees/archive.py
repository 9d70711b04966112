"""Tar archives as the source of an import and the result of an export. Both are streamed."""

from __future__ import annotations

import gzip
import io
import stat
import tarfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from decimal import Decimal
from functools import partial
from itertools import chain
from types import MappingProxyType
from typing import IO, Any

from formation.client.trees.channel import Channel
from formation.client.trees.local import is_zero
from formation.client.trees.progress import Meter
from formation.client.trees.reading import Blocks, read_files
from formation.client.trees.staging import Staging
from formation.core.errors import UsageError
from formation.core.trees.entries import (
    DEFAULT_DIRECTORY,
    ENTRY_COUNT_MAX,
    ROOT,
    TIME_MAX_NS,
    Entry,
    Tree,
    ancestors,
    join,
    shown,
)
from formation.core.trees.wire import BLOCK_SIZE_BYTES, NAME_SIZE_MAX_BYTES

# A long name or a PAX header is read into memory. This leaves room for extended attributes.
HEADER_SIZE_MAX_BYTES = 16 * 2**20
_GZIP_MAGIC = b"\x1f\x8b"
_TYPES = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
    stat.S_IFIFO: tarfile.FIFOTYPE,
}
_KINDS = {member_type: kind for kind, member_type in _TYPES.items()}
_HEADER_TYPES = (tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK, tarfile.XHDTYPE, tarfile.XGLTYPE, tarfile.SOLARIS_XHDTYPE)
_ENCODING = {"encoding": "utf-8", "errors": "surrogateescape"}
_DEFAULT_ACL = b"system.posix_acl_default"
_NOTHING: Mapping[bytes, Any] = MappingProxyType({})

_Attributes = Mapping[bytes, bytes]


class _StrictMember(tarfile.TarInfo):
    """`tarfile` takes a truncated or damaged header for the end of the archive."""

    @classmethod
    def fromtarfile(cls, archive: tarfile.TarFile) -> _StrictMember:
        try:
            return super().fromtarfile(archive)
        except tarfile.EOFHeaderError:  # type: ignore[attr-defined]
            raise
        except tarfile.HeaderError as exc:
            raise tarfile.ReadError("it is truncated or damaged") from exc

    def _proc_member(self, archive: tarfile.TarFile) -> Any:
        """The method that `tarfile` offers to subclasses. It sees every header, before the data is read."""
        if self.size < 0 or (self.type in _HEADER_TYPES and self.size > HEADER_SIZE_MAX_BYTES):
            raise tarfile.ReadError("a header has an invalid size")
        return super()._proc_member(archive)  # type: ignore[misc]


class Archive:
    """A tar archive, possibly compressed, whose first header has been read. `name` is for messages."""

    def __init__(self, file: IO[bytes], name: str, *, may_be_empty: bool = False) -> None:
        self._name, self.may_be_empty = name, may_be_empty
        self.skipped: list[bytes] = []
        """Devices."""
        self.has_root = False
        with self._errors():
            buffered = io.BufferedReader(file, BLOCK_SIZE_BYTES)  # type: ignore[type-var]
            # tarfile would not verify the checksum.
            self._file = gzip.GzipFile(fileobj=buffered) if buffered.peek(2).startswith(_GZIP_MAGIC) else buffered
            options: dict[str, Any] = {"bufsize": BLOCK_SIZE_BYTES, "tarinfo": _StrictMember, **_ENCODING}
            self._tar: Any = tarfile.open(fileobj=self._file, mode="r|*", **options)  # noqa: SIM115 - the caller owns the file

    def stage(self, staging: Staging, *, accepts: Callable[[bytes], bool]) -> None:
        """Add all members whose first component is accepted. Directories that have no member belong to root."""
        staging.add(ROOT, DEFAULT_DIRECTORY)
        for member in self._members():
            path = self._path_of(member.name)
            if member.ischr() or member.isblk():
                self.skipped.append(path)
            elif accepts(path.partition(b"/")[0]):
                self._add_parents(staging, path)
                self._add(staging, path, member)

    def _members(self) -> Iterator[tarfile.TarInfo]:
        for _ in range(ENTRY_COUNT_MAX):
            with self._errors():
                if (member := self._tar.next()) is None:
                    while self._file.read(BLOCK_SIZE_BYTES):
                        pass
                    return
            self._tar.members.clear()
            yield member
        raise self._refusal(f"it has more than {ENTRY_COUNT_MAX} members")

    def _add_parents(self, staging: Staging, path: bytes) -> None:
        for parent in reversed(list(ancestors(path))):
            if parent not in staging.added:
                staging.add(parent, DEFAULT_DIRECTORY)
            elif not staging.added[parent].is_directory:
                raise self._refusal(f"{shown(path[:200])} lies in something that is not a directory")

    def _add(self, staging: Staging, path: bytes, member: tarfile.TarInfo) -> None:
        if path in staging.added and staging.added[path].is_directory and not member.isdir():
            raise self._refusal(f"{shown(path[:200])} is both a directory and a file")
        self.has_root |= path == ROOT
        if not member.islnk():
            staging.add(path, self._entry_of(member), partial(self._blocks, member))
        elif (first := self._path_of(member.linkname)) not in staging.added or staging.added[first].is_directory:
            raise self._refusal(f"{shown(path[:200])} is a hard link to a file that does not come before it")
        elif first != path:
            staging.add_link(path, first)

    def _entry_of(self, member: tarfile.TarInfo) -> Entry:
        kind = stat.S_IFREG if member.isreg() else _KINDS.get(member.type, 0)
        target = member.linkname.encode(**_ENCODING) * member.issym()
        is_valid = member.issym() == bool(target) and b"\0" not in target and len(target) <= NAME_SIZE_MAX_BYTES
        if not (kind and is_valid and 0 <= member.uid < 2**32 and 0 <= member.gid < 2**32 and 0 <= member.size < 2**63):
            raise self._refusal(f"{member.name[:200]!r} has an unknown type or an invalid field")
        time_ns = 0
        with suppress(ArithmeticError, ValueError):
            exact_ns = Decimal(member.pax_headers.get("mtime", member.mtime)) * 10**9
            time_ns = int(exact_ns) if abs(exact_ns) <= TIME_MAX_NS else 0
        return Entry(kind | member.mode & 0o7777, member.uid, member.gid, member.size * member.isreg(), time_ns, target)

    def _blocks(self, member: tarfile.TarInfo) -> Iterator[tuple[int, bytes]]:
        with self._errors():
            file = self._tar.extractfile(member)
        for offset in range(0, member.size, BLOCK_SIZE_BYTES):
            with self._errors():
                block = file.read(BLOCK_SIZE_BYTES)
            if not is_zero(block):
                yield offset, block

    def _path_of(self, name: str) -> bytes:
        parts = [part for part in name.encode(**_ENCODING).split(b"/") if part != b"."]
        if b".." in parts or "\0" in name:
            raise self._refusal(f"{name[:200]!r} lies outside its directory")
        return join(*parts)

    def _refusal(self, why: str) -> UsageError:
        return UsageError(f"cannot import {self._name}: {why}", hint="create the archive with: tar -C DIRECTORY -c .")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (tarfile.TarError, OSError, EOFError, zlib.error, ValueError, IndexError, OverflowError, RecursionError) as exc:
            raise self._refusal(f"it is not a complete tar archive ({str(exc)[:100]})") from exc


def write_archive(
    channel: Channel,
    subpath: bytes,
    tree: Tree,
    write: Callable[[bytes], object],
    *,
    root: bytes = ROOT,
    attributes: Mapping[bytes, _Attributes] = _NOTHING,
) -> None:
    """Write a guest's tree as a PAX archive. A file that disappears meanwhile is left out.

    Args:
      root: the tree's name in the archive.
      attributes: the extended attributes, by path.
    """
    # Each directory is followed by all of its content, or tar would not restore its time.
    paths, first_names = sorted(tree, key=lambda path: path.split(b"/")), dict[int | bytes, bytes]()
    for path in paths:
        if tree[path].is_file:
            first_names.setdefault(tree[path].inode or path, path)
    files, missing = read_files(channel, subpath, first_names.values()), set()

    def header(path: bytes, entry: Entry, member_type: bytes, target: bytes, *, has_default_acl: bool = False) -> bytes:
        name = join(root, path) or (b"." if entry.is_directory else subpath)
        own = {key: value for key, value in attributes.get(path, _NOTHING).items() if has_default_acl or key != _DEFAULT_ACL}
        return _header(name, entry, member_type, target, own)

    for path in paths:
        channel.meter.tick()
        entry = tree[path]
        if not entry.is_file:
            write(header(path, entry, _TYPES[entry.kind], entry.target))
        elif (first := first_names[entry.inode or path]) != path:
            write(b"" if first in missing else header(path, entry, tarfile.LNKTYPE, join(root, first)))
        else:
            _, now, blocks = next(files)
            if now is None:
                missing.add(path)
                continue
            write(header(path, now, tarfile.REGTYPE, b""))
            _write_content(blocks, now.size_bytes + -now.size_bytes % tarfile.BLOCKSIZE, write, channel.meter)
    next(files, None)
    # These come last, or a directory's content would inherit them.
    for path, own in attributes.items():
        if _DEFAULT_ACL in own and tree[path].is_directory:
            write(header(path, tree[path], tarfile.DIRTYPE, b"", has_default_acl=True))
    write(bytes(2 * tarfile.BLOCKSIZE))


def _header(name: bytes, entry: Entry, member_type: bytes, target: bytes, attributes: _Attributes) -> bytes:
    member = tarfile.TarInfo(name.decode(**_ENCODING))
    member.type, member.linkname, member.mode = member_type, target.decode(**_ENCODING), entry.mode & 0o7777
    member.uid, member.gid, member.mtime = entry.uid, entry.gid, entry.modified_ns // 10**9
    member.size = entry.size_bytes if member_type == tarfile.REGTYPE else 0
    # A `=` would end the key, and PAX has no way to escape it.
    named = ((b"SCHILY.xattr." + key, value) for key, value in attributes.items() if b"=" not in key)
    headers = {key.decode(**_ENCODING): value.decode(**_ENCODING) for key, value in named}
    if entry.modified_ns % 10**9:
        headers["mtime"] = f"{Decimal(entry.modified_ns).scaleb(-9):f}"
    member.pax_headers = headers
    return member.tobuf(tarfile.PAX_FORMAT, **_ENCODING)


def _write_content(blocks: Blocks, size_bytes: int, write: Callable[[bytes], object], meter: Meter) -> None:
    end = 0
    for offset, block in chain(blocks, [(size_bytes, b"")]):
        for start in range(end, offset, BLOCK_SIZE_BYTES):
            write(zeros := bytes(min(BLOCK_SIZE_BYTES, offset - start)))
            meter.tick(len(zeros))
        write(block)
        meter.tick(len(block))
        end = offset + len(block)
