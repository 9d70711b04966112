"""A container image's files: their names in memory, and their content in a spool.

1. Layers that were converted before are restored from their `stored_tree`, which has their files without the content. A layer
is read again only if a new guest layer needs that content, as for a hard link into it.
2. Times are kept, because Python's compiled files and a web server's ETags depend on them.
"""

from __future__ import annotations

import os
import stat
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from formation.core.units import GIB
from formation.pack.fs.cpio import CpioEntry
from formation.pack.fs.erofs_content import CLUSTER_SIZE_BYTES, Content, Spool
from formation.pack.fs.erofs_writer import Inode, LayerWriter
from formation.pack.oci.blob import SpaceMeter
from formation.pack.oci.merge import Directory, File, MergedFiles
from formation.pack.oci.stored_tree import decode_tree, encode_tree
from formation.pack.oci.tar import TarMember, TarReader

# The total size of all unpacked layers. Machine learning images reach 15 GB.
CONTENT_SIZE_MAX_BYTES = 32 * GIB
_FILE_TYPES = {"file": stat.S_IFREG, "link": stat.S_IFLNK, "pipe": stat.S_IFIFO}

OpenLayer = Callable[[], AbstractContextManager[TarReader]]


class ImageFiles:
    """The files of the image named `what`. All methods block, and raise like `add_layer`.

    Args:
      directory: where `spool` is.
      on_bytes: called with the size of each piece of content that is read.
    """

    def __init__(self, spool: Spool, directory: Path, *, what: str, on_bytes: Callable[[int], None] = lambda _: None) -> None:
        self._spool, self._directory, self._what, self._on_bytes = spool, directory, what, on_bytes
        self._files = MergedFiles()
        self._count = 0
        """The members of all layers are numbered in sequence."""
        self._layers: list[tuple[int, OpenLayer]] = []
        """Each with the number of its first member."""
        self._contents: dict[int, Content] = {}
        self._meter = self._new_meter()

    def add_layer(self, open_layer: OpenLayer, *, what: str) -> None:
        """Apply the next layer.

        Raises:
          UsageError: the layer is corrupt, unsafe or exceeds a limit.
          HostError: the disk would become full.
          OSError: a disk error.
        """
        self._files.begin_layer(what)
        self._layers.append((self._count, open_layer))
        with open_layer() as reader:
            for member in reader:
                self._keep(self._count, reader, member, self._meter)
                self._apply(member)

    def save(self) -> bytes:
        """Return the files of the layers so far, without their content."""
        return encode_tree(self._files.save(), [*(first for first, _ in self._layers), self._count])

    def restore(self, saved: bytes, layers: Sequence[OpenLayer]) -> None:
        """Continue after these layers, of which `save` has returned the files."""
        state, (*firsts, self._count) = decode_tree(saved)
        self._files.restore(state)
        self._layers = list(zip(firsts, layers, strict=True))

    def add_entries(self, entries: Iterable[CpioEntry]) -> None:
        """Add root's files, and the directories that are missing, as the last layer."""
        self._files.begin_layer(self._what)
        for entry in entries:
            mode, data = stat.S_IMODE(entry.mode), entry.data
            if stat.S_ISDIR(entry.mode):
                self._files.make_directory(entry.name, mode)
                continue
            clusters = (data[at : at + CLUSTER_SIZE_BYTES] for at in range(0, len(data), CLUSTER_SIZE_BYTES))
            self._contents[self._count] = self._spool.add(clusters)
            self._apply(TarMember(name=entry.name, kind="file", mode=mode, user_id=0, group_id=0, size_bytes=len(data)))

    def snapshot(self) -> Directory:
        """Return a snapshot of the merged files."""
        return self._files.snapshot()

    def size_of(self, file: File) -> int:
        """Return the size of a file's content in a layer."""
        return self._content(file).stored_bytes if file.kind == "file" else 0

    def write_layer(self, part: Directory, path: Path, *, size_max_bytes: int) -> bool:
        """Write a `difference` as a new guest layer. Return False, and write nothing, if it is too large."""
        writer = LayerWriter(self._inode(part, {}))
        if writer.size_bytes > size_max_bytes:
            return False
        self._new_meter().count(writer.size_bytes)
        writer.write(path, self._spool)
        return True

    def discard_content(self) -> None:
        """Free the spool."""
        self._contents.clear()
        self._spool.clear()

    def _apply(self, member: TarMember) -> None:
        self._files.apply(member, content=self._count)
        self._count += 1

    def _new_meter(self) -> SpaceMeter:
        return SpaceMeter(self._directory, size_max_bytes=CONTENT_SIZE_MAX_BYTES, what=self._what)

    def _keep(self, number: int, reader: TarReader, member: TarMember, meter: SpaceMeter) -> None:
        if member.kind == "file":
            meter.count(member.size_bytes)
            self._contents[number] = self._spool.add(self._clusters(reader))

    def _clusters(self, reader: TarReader) -> Iterator[bytes]:
        for piece in reader.pieces(CLUSTER_SIZE_BYTES):
            self._on_bytes(len(piece))
            yield piece

    def _content(self, file: File) -> Content:
        if file.content not in self._contents:
            first, open_layer = self._layers[bisect_right(self._layers, file.content, key=lambda layer: layer[0]) - 1]
            meter = self._new_meter()
            with open_layer() as reader:
                for number, member in enumerate(reader, start=first):
                    self._keep(number, reader, member, meter)
        return self._contents[file.content]

    def _inode(self, directory: Directory, files: dict[File, Inode]) -> Inode:
        entries: dict[bytes, Inode] = {}
        for name, entry in directory.entries.items():
            if entry is None:
                inode = Inode(mode=stat.S_IFCHR)
            elif isinstance(entry, Directory):
                inode = self._inode(entry, files)
            else:
                inode = files[entry.file] = files.get(entry.file) or self._file_inode(entry.file)
            entries[os.fsencode(name)] = inode
        return _inode_of(directory, stat.S_IFDIR | directory.mode, entries)

    def _file_inode(self, file: File) -> Inode:
        mode = _FILE_TYPES[file.kind] | (0o777 if file.kind == "link" else file.mode)
        return _inode_of(file, mode, self._content(file) if file.kind == "file" else os.fsencode(file.target))


def _inode_of(entry: File | Directory, mode: int, data: Content | bytes | dict[bytes, Inode]) -> Inode:
    has_attributes = entry.attributes and (stat.S_ISREG(mode) or stat.S_ISDIR(mode))
    return Inode(
        mode=mode,
        user_id=entry.user_id,
        group_id=entry.group_id,
        modified_s=entry.modified_s,
        attributes=tuple(_kept_attributes(entry.attributes)) if has_attributes else (),
        data=data,
    )


def _kept_attributes(attributes: Mapping[str, bytes]) -> Iterator[tuple[str, bytes]]:
    """Others affect a host that builds on the layer: overlayfs's redirect it, and SELinux's are another host's labels."""
    for name, value in sorted(attributes.items()):
        if name == "security.capability" or (name.startswith("user.") and not name.startswith("user.overlay.")):
            yield name, value
