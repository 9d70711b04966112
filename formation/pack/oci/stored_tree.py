"""Encodes a snapshot of merged files, so that an image's next version continues from it.

Each directory's entries are encoded by themselves, and decoded only when they are first used. A new top layer therefore costs
time for the directories that it changes, and not for all files below it. Names are bytes, because they need not be UTF-8.
"""

from __future__ import annotations

from collections import UserDict
from collections.abc import Mapping
from functools import cached_property
from typing import Literal

import msgspec

from formation.pack.oci.merge import Directory, File, MergeState, Name

# No view has this state, so a stored directory is copied before it is changed.
_FROZEN = -1


class _File(msgspec.Struct, array_like=True, tag=0, gc=False):
    kind: Literal["file", "link", "pipe"]
    mode: int
    user_id: int
    group_id: int
    attributes: dict[bytes, bytes]
    modified_s: int
    target: bytes
    content: int
    layer: int


class _Directory(msgspec.Struct, array_like=True, tag=1, gc=False):
    mode: int
    user_id: int
    group_id: int
    attributes: dict[bytes, bytes]
    modified_s: int
    layer: int
    cleared: int
    entries: bytes


class _Tree(msgspec.Struct, array_like=True):
    root: _Directory
    layer: int
    entry_count: int
    text_bytes: int
    devices: list[bytes]
    layer_bounds: list[int]


_ENTRIES = msgspec.msgpack.Decoder(dict[bytes, _File | _Directory])


def encode_tree(state: MergeState, layer_bounds: list[int]) -> bytes:
    """Encode a merged view, and the numbers at which the members of its layers begin and end."""
    devices = sorted(_encoded("/".join(parts)) for parts in state.devices)
    tree = _Tree(_stored_directory(state.root), state.layer, state.entry_count, state.text_bytes, devices, layer_bounds)
    return msgspec.msgpack.encode(tree)


def decode_tree(data: bytes) -> tuple[MergeState, list[int]]:
    """Return the arguments of `encode_tree`. The caller has verified that the data is its result."""
    tree = msgspec.msgpack.decode(data, type=_Tree)
    state = MergeState(
        root=_directory(tree.root, {}),
        layer=tree.layer,
        entry_count=tree.entry_count,
        text_bytes=tree.text_bytes,
        devices=frozenset(tuple(_decoded(path).split("/")) for path in tree.devices),
    )
    return state, tree.layer_bounds


class _StoredEntries(UserDict[str, Directory | Name | None]):
    """A directory's entries. `files` has the tree's decoded files by their numbers, so that hard links share one."""

    def __init__(self, encoded: bytes, files: dict[int, File]) -> None:
        self.encoded, self._files = encoded, files

    @cached_property
    def data(self) -> dict[str, Directory | Name | None]:  # type: ignore[override]
        return {_decoded(name): self._entry(each) for name, each in _ENTRIES.decode(self.encoded).items()}

    def _entry(self, stored: _File | _Directory) -> Directory | Name:
        if isinstance(stored, _Directory):
            return _directory(stored, self._files)
        file = File(
            kind=stored.kind,
            mode=stored.mode,
            user_id=stored.user_id,
            group_id=stored.group_id,
            attributes=_attributes(stored.attributes),
            modified_s=stored.modified_s,
            target=_decoded(stored.target),
            content=stored.content,
        )
        return Name(self._files.setdefault(stored.content, file), stored.layer)


def _directory(stored: _Directory, files: dict[int, File]) -> Directory:
    return Directory(
        mode=stored.mode,
        user_id=stored.user_id,
        group_id=stored.group_id,
        attributes=_attributes(stored.attributes),
        modified_s=stored.modified_s,
        layer=stored.layer,
        cleared=stored.cleared,
        state=_FROZEN,
        entries=_StoredEntries(stored.entries, files),
    )


def _stored_directory(directory: Directory) -> _Directory:
    if isinstance(directory.entries, _StoredEntries):
        encoded = directory.entries.encoded
    else:
        entries: dict[bytes, _File | _Directory] = {}
        for name, entry in directory.entries.items():
            assert entry is not None
            entries[_encoded(name)] = _stored_directory(entry) if isinstance(entry, Directory) else _stored_file(entry)
        encoded = msgspec.msgpack.encode(entries)
    owner, attributes = (directory.user_id, directory.group_id), _stored_attributes(directory.attributes)
    return _Directory(directory.mode, *owner, attributes, directory.modified_s, directory.layer, directory.cleared, encoded)


def _stored_file(name: Name) -> _File:
    file = name.file
    owner, attributes = (file.user_id, file.group_id), _stored_attributes(file.attributes)
    return _File(file.kind, file.mode, *owner, attributes, file.modified_s, _encoded(file.target), file.content, name.layer)


def _stored_attributes(attributes: Mapping[str, bytes]) -> dict[bytes, bytes]:
    return {_encoded(key): value for key, value in attributes.items()}


def _attributes(stored: Mapping[bytes, bytes]) -> dict[str, bytes]:
    return {_decoded(key): value for key, value in stored.items()}


def _encoded(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _decoded(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")
