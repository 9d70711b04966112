"""Writes the binary indexes that kmod's `modprobe` reads instead of the text files. A node needs no `depmod` for them.

An index is a trie, in which a node follows its children. Source: kmod, libkmod/libkmod-index.c.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from itertools import groupby
from os.path import commonprefix

_HEADER = struct.Struct(">III")
_MAGIC, _VERSION = 0xB007_F457, 0x0002_0001
_HAS_PREFIX, _HAS_VALUES, _HAS_CHILDREN = 1 << 31, 1 << 30, 1 << 29


def kmod_index(pairs: Iterable[tuple[str, str]]) -> bytes:
    """Encode ASCII keys and their values. A key may occur several times."""
    data = bytearray(_HEADER.size)
    root = _append_node(data, sorted(pairs))
    _HEADER.pack_into(data, 0, _MAGIC, _VERSION, root)
    return bytes(data)


def _append_node(data: bytearray, pairs: Sequence[tuple[str, str]]) -> int:
    """Return the node's offset, with the flags that say which parts it has."""
    prefix = commonprefix([key for key, _ in pairs])  # noqa: RUF071 - the keys are no paths
    values = [value for key, value in pairs if key == prefix]
    longer = [(key.removeprefix(prefix), value) for key, value in pairs if key != prefix]
    children = {
        letter: _append_node(data, [(key[1:], value) for key, value in group])
        for letter, group in groupby(longer, key=lambda pair: ord(pair[0][0]))
    }
    reference = len(data) | _HAS_PREFIX
    data += prefix.encode() + b"\0"
    if children:
        reference |= _HAS_CHILDREN
        first, last = min(children), max(children)
        data += bytes((first, last))
        data += b"".join(struct.pack(">I", children.get(letter, 0)) for letter in range(first, last + 1))
    if values:
        reference |= _HAS_VALUES
        data += struct.pack(">I", len(values))
        data += b"".join(struct.pack(">I", priority) + value.encode() + b"\0" for priority, value in enumerate(values))
    return reference
