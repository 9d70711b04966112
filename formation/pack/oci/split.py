"""Spreads an image's files over several trees, when they are too large for the layers in which they came."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from formation.pack.oci.merge import Directory, File, Name


def split_files(root: Directory, *, size_of: Callable[[File], int], size_max_bytes: int, count_max: int) -> list[Directory]:
    """Return up to `count_max` trees of similar size that give the snapshot `root` when stacked. Hard links stay together."""
    size_by_file = {file: size_of(file) for file in _files(root)}
    # One more than the minimum, because files do not divide evenly.
    sizes = [0] * min(count_max, sum(size_by_file.values()) // size_max_bytes + 2)
    index_of: dict[File, int] = {}
    for file in sorted(size_by_file, key=lambda file: -size_by_file[file]):
        index_of[file] = sizes.index(min(sizes))
        sizes[index_of[file]] += size_by_file[file]
    parts = (_part(root, index_of, index) for index in range(len(sizes)))
    return [part for part in parts if part.entries]


def _files(directory: Directory) -> Iterator[File]:
    for _, entry in sorted(directory.entries.items()):
        if isinstance(entry, Directory):
            yield from _files(entry)
        elif entry is not None:
            yield entry.file


def _part(directory: Directory, index_of: Mapping[File, int], index: int) -> Directory:
    """Return one tree's files with their parents. The first tree has every directory, including the empty ones."""
    entries: dict[str, Directory | Name | None] = {}
    for name, entry in directory.entries.items():
        if isinstance(entry, Directory):
            part = _part(entry, index_of, index)
            if part.entries or index == 0:
                entries[name] = part
        elif entry is not None and index_of[entry.file] == index:
            entries[name] = entry
    return replace(directory, entries=entries)
