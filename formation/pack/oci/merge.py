"""Merges a container image's layers into an in-memory file tree, without I/O.

Layers are applied as a container runtime applies them: paths are resolved through the links that exist so far, and cannot leave
the view. Output trees are the *difference* between two snapshots. Several layers can therefore become one tree, hostile names
and links are validated before anything is written, and whiteouts appear only where a lower tree has a file.

Snapshots are copy-on-write: a directory is copied when it is first changed after `snapshot`.

Layer rules (OCI image specification 1.1, layer.md):

1. `.wh.NAME` removes NAME and `.wh..wh..opq` empties its directory. Both affect only lower layers, whatever the order.
2. A repeated directory keeps its content. Anything else replaces what was there.
3. A hard link shares the file that it names, even one from a lower layer.

Device nodes are left out, because only root could create them. Guests have their own /dev.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field, replace
from typing import Literal

from formation.core.errors import UsageError
from formation.core.units import MIB, format_size
from formation.pack.oci.tar import NAME_SIZE_MAX_BYTES, TarMember

# As many as `erofs_reader` accepts in a layer. The largest public images have about 300,000 files.
ENTRY_COUNT_MAX = 1_000_000
# The total size of names, link targets and attributes; 30 MB in such an image.
TEXT_SIZE_MAX_BYTES = 256 * MIB
# NAME_MAX of Linux.
PART_SIZE_MAX_BYTES = 255
# What EROFS can store, which is one byte less than XATTR_SIZE_MAX of Linux.
ATTRIBUTE_SIZE_MAX_BYTES = 0xFFFF
# Bounds the recursion. JavaScript projects nest about 40 deep.
DEPTH_MAX = 200
# The largest valid uid or gid. To `chown`, 2**32 - 1 means "unchanged".
OWNER_ID_MAX = 2**32 - 2
# MAXSYMLINKS of Linux.
FOLLOW_COUNT_MAX = 40
# Path components per lookup, including those of links. Otherwise 40 links could each add 2,000.
STEP_COUNT_MAX = 400

_WHITEOUT = ".wh."
_OPAQUE = ".wh..wh..opq"
# aufs metadata, such as `.wh..wh.plnk` and `.wh..wh.aufs`.
_AUFS = ".wh..wh."


@dataclass(eq=False, slots=True, kw_only=True)
class File:
    """Anything other than a directory. Hard links share one instance."""

    kind: Literal["file", "link", "pipe"]
    mode: int
    user_id: int
    group_id: int
    attributes: Mapping[str, bytes]
    modified_s: int = 0
    target: str = ""
    """A symbolic link's target."""
    content: int = 0
    """The number under which a regular file's content is stored."""


@dataclass(eq=False, slots=True)
class Name:
    """A directory entry for a file."""

    file: File
    layer: int
    """The layer that created the entry."""


@dataclass(eq=False, slots=True, kw_only=True)
class Directory:
    """A directory. In a difference, an entry of None is a whiteout."""

    mode: int = 0o755
    user_id: int = 0
    group_id: int = 0
    attributes: Mapping[str, bytes] = field(default_factory=dict)
    modified_s: int = 0
    layer: int = 0
    """The last layer that set the directory's own metadata."""
    cleared: int = 0
    """The last layer that removed all lower layers' entries from it."""
    state: int = 0
    entries: MutableMapping[str, Directory | Name | None] = field(default_factory=dict)

    def looks_like(self, other: Directory) -> bool:
        """Whether owner, mode and attributes are the same."""
        return (self.mode, self.user_id, self.group_id, self.attributes) == (
            other.mode,
            other.user_id,
            other.group_id,
            other.attributes,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeState:
    """All that a merged view needs to apply further layers."""

    root: Directory
    layer: int
    entry_count: int
    text_bytes: int
    devices: frozenset[tuple[str, ...]]


class MergedFiles:
    """The merged view of an image's layers."""

    def __init__(self) -> None:
        self._root = Directory()
        self._state = self._layer = self._count = self._text_bytes = 0
        self._what = ""
        self._devices: set[tuple[str, ...]] = set()
        """The paths of the devices that were left out, to which hard links may lead."""

    def begin_layer(self, what: str) -> None:
        """Start the next layer. `what` names it in errors."""
        self._layer += 1
        self._what = what

    def snapshot(self) -> Directory:
        """Return an immutable snapshot of the view."""
        self._state += 1
        return self._root

    def save(self) -> MergeState:
        """Return the state between two layers."""
        return MergeState(
            root=self.snapshot(),
            layer=self._layer,
            entry_count=self._count,
            text_bytes=self._text_bytes,
            devices=frozenset(self._devices),
        )

    def restore(self, state: MergeState) -> None:
        """Continue from a saved state."""
        self._root, self._layer, self._devices = state.root, state.layer, set(state.devices)
        self._count, self._text_bytes = state.entry_count, state.text_bytes

    def apply(self, member: TarMember, *, content: int = 0) -> None:
        """Apply a member of the current layer. Raises UsageError if it is unsafe or exceeds a limit.

        `content` is the number under which a regular file's content is stored.
        """
        parts = self._parts(member.name)
        self._count_entry(len(member.name) + len(member.target) + sum(len(k) + len(v) for k, v in member.attributes.items()))
        if max(member.user_id, member.group_id) > OWNER_ID_MAX:
            raise self._refusal(member.name, "its owner id is out of range")
        for key, value in member.attributes.items():
            if _is_too_long(key) or "\0" in key or len(value) > ATTRIBUTE_SIZE_MAX_BYTES:
                raise self._refusal(member.name, "one of its extended attributes is invalid or too large")
        if not parts:
            if member.kind == "folder":
                self._describe(self._own_root(), member)
            return
        *above, name = parts
        directory = self._enter(above, member.name)
        self._devices.discard(tuple(parts))
        if name.startswith(_WHITEOUT):
            self._white_out(directory, name, member.name)
        elif member.kind == "device" or (member.kind == "hardlink" and tuple(self._parts(member.target)) in self._devices):
            self._devices.add(tuple(parts))
            directory.entries.pop(name, None)
        elif member.kind == "folder":
            self._describe(self._own_directory(directory, name), member)
        elif member.kind == "hardlink":
            directory.entries[name] = Name(self._linked(member), self._layer)
        else:
            file = File(
                kind=member.kind,
                mode=member.mode,
                user_id=member.user_id,
                group_id=member.group_id,
                attributes=member.attributes,
                modified_s=member.modified_s,
                target=self._target(member) if member.kind == "link" else "",
                content=content,
            )
            directory.entries[name] = Name(file, self._layer)

    def make_directory(self, path: str, mode: int) -> None:
        """Create a directory with at least this mode, unless a lower layer has it. Raises like `apply`."""
        directory = self._enter(self._parts(path), path)
        if directory.layer == self._layer:
            directory.mode |= mode

    # ---- names

    def _parts(self, path: str) -> list[str]:
        parts = [part for part in path.split("/") if part not in ("", ".")]
        if ".." in parts:
            raise self._refusal(path, "its path contains .. and may leave the image")
        if len(parts) > DEPTH_MAX or any(map(_is_too_long, parts)):
            raise self._refusal(path, "its path is too long or too deep")
        return parts

    def _target(self, member: TarMember) -> str:
        size_bytes = len(member.target.encode("utf-8", "surrogateescape"))
        if not 0 < size_bytes < NAME_SIZE_MAX_BYTES or "\0" in member.target:
            raise self._refusal(member.name, "its link target is empty or invalid")
        return member.target

    def _enter(self, parts: list[str], path: str) -> Directory:
        """Resolve `parts` through links to a writable directory, creating missing ones."""
        way = [self._own_root()]
        todo = parts[::-1]
        follow_count = step_count = 0
        while todo:
            name = todo.pop()
            step_count += 1
            if name == "..":
                # This comes from a link's target. The root's parent is the root.
                del way[max(1, len(way) - 1) :]
                continue
            entry = way[-1].entries.get(name)
            if isinstance(entry, Name):
                follow_count += 1
                if entry.file.kind != "link" or follow_count > FOLLOW_COUNT_MAX:
                    raise self._refusal(path, f"{name[:80]!r} in its path is not a directory")
                if entry.file.target.startswith("/"):
                    del way[1:]
                todo += [part for part in entry.file.target.split("/") if part not in ("", ".")][::-1]
                continue
            if entry is None and (_is_too_long(name) or "\0" in name):
                raise self._refusal(path, "it leads to a name that is invalid or too long")
            if entry is None:
                # One member can imply `DEPTH_MAX` directories.
                self._count_entry(len(name))
            way.append(self._own_directory(way[-1], name))
            if len(way) > DEPTH_MAX or step_count > STEP_COUNT_MAX:
                raise self._refusal(path, "resolving its path takes too many steps")
        return way[-1]

    def _linked(self, member: TarMember) -> File:
        """Return the file that a hard link names."""
        parts = self._parts(member.target)
        entry = self._enter(parts[:-1], member.name).entries.get(parts[-1]) if parts else None
        if not isinstance(entry, Name):
            raise self._refusal(member.name, f"it links to {member.target[:200]!r}, which is not an earlier file")
        return entry.file

    # ---- directories

    def _own_root(self) -> Directory:
        if self._root.state != self._state:
            self._root = replace(self._root, state=self._state, entries=dict(self._root.entries))
        return self._root

    def _own_directory(self, parent: Directory, name: str) -> Directory:
        """Return a writable directory at `name`, replacing any file there."""
        entry = parent.entries.get(name)
        if not isinstance(entry, Directory):
            entry = Directory(layer=self._layer, cleared=self._layer, state=self._state)
        elif entry.state != self._state:
            entry = replace(entry, state=self._state, entries=dict(entry.entries))
        parent.entries[name] = entry
        return entry

    def _describe(self, directory: Directory, member: TarMember) -> None:
        directory.mode, directory.user_id, directory.group_id = member.mode, member.user_id, member.group_id
        directory.attributes, directory.modified_s, directory.layer = member.attributes, member.modified_s, self._layer

    def _white_out(self, directory: Directory, name: str, path: str) -> None:
        if name == _OPAQUE:
            self._remove_older(directory)
        elif not name.startswith(_AUFS):
            victim = name.removeprefix(_WHITEOUT)
            if victim in ("", ".", ".."):
                raise self._refusal(path, "it would remove its own directory")
            entry = directory.entries.get(victim)
            if isinstance(entry, Directory):
                own = self._own_directory(directory, victim)
                self._remove_older(own)
                if own.entries or own.layer == self._layer:
                    return
            if entry is not None and entry.layer != self._layer:
                del directory.entries[victim]

    def _remove_older(self, directory: Directory) -> None:
        """Remove lower layers' entries from a directory. Only once per layer, or repeated whiteouts could take hours."""
        if directory.cleared == self._layer:
            return
        directory.cleared = self._layer
        for name, entry in list(directory.entries.items()):
            if isinstance(entry, Directory):
                own = self._own_directory(directory, name)
                self._remove_older(own)
                if own.entries:
                    continue
            if entry is not None and entry.layer != self._layer:
                del directory.entries[name]

    # ---- limits

    def _count_entry(self, text_bytes: int) -> None:
        self._count += 1
        self._text_bytes += text_bytes
        if self._count > ENTRY_COUNT_MAX or self._text_bytes > TEXT_SIZE_MAX_BYTES:
            raise UsageError(
                f"{self._what}: more than {ENTRY_COUNT_MAX} files, or {format_size(TEXT_SIZE_MAX_BYTES)} of names",
                hint="remove caches and source trees from the image",
            )

    def _refusal(self, path: str, why: str) -> UsageError:
        hint = "the image is malicious or was built by a faulty tool"
        return UsageError(f"{self._what}: {path[:200]!r} is not allowed: {why}", hint=hint)


def _is_too_long(name: str) -> bool:
    return len(name.encode("utf-8", "surrogateescape")) > PART_SIZE_MAX_BYTES


def difference(below: Directory | Name | None, above: Directory) -> Directory | None:
    """Return the overlay that turns `below` into `above`, or None if they are equal.

    Parents of a change are included, because overlayfs takes a directory's owner and mode from the top layer.
    """
    if below is above:
        return None
    old = below.entries if isinstance(below, Directory) else {}
    entries: dict[str, Directory | Name | None] = {}
    for name, entry in above.entries.items():
        was = old.get(name)
        if isinstance(entry, Directory):
            if (part := difference(was, entry)) is not None:
                entries[name] = part
        elif entry is not was:
            entries[name] = entry
    entries |= {name: None for name in old if name not in above.entries}
    if not entries and isinstance(below, Directory) and below.looks_like(above):
        return None
    return replace(above, entries=entries)
