"""Traversals of points that need no keys.

A page is valid at one position only, so trees are compared position by position, and memory does not grow with their size.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple, Protocol

from formation.backup.objects import BLOCK, LEAF_LEVEL, ROOT, Position, decode_header
from formation.core.errors import DecodeError, NotFoundError

# How many ids `walk` remembers in order to omit repeated blocks: about 3 MiB.
_RECENT_COUNT_MAX = 16_384


class Pages(Protocol):
    """The part of `ObjectStore` that reads an index."""

    def get(self, object_id: bytes) -> bytes:
        """Return the object, or raise `NotFoundError`."""


class Objects(Pages, Protocol):
    """The part that traversals use."""

    def has(self, object_id: bytes) -> bool:
        """Whether the object is stored."""


class Searchable(Objects, Protocol):
    """The part that finds missing objects."""

    def absent(self, ids: Collection[bytes]) -> set[bytes]:
        """Return those of a page's children that are not stored."""


class ObjectSource(Pages, Protocol):
    """The part that a restore uses."""

    def get_unverified(self, object_id: bytes) -> bytes:
        """Return what is stored, or nothing."""


class ObjectSink(Objects, Protocol):
    """The part that writing a point uses."""

    def put(self, data: bytes) -> bytes:
        """Store an object, and return its id."""

    def sync(self) -> None:
        """Complete a tree."""


class _Visit(NamedTuple):
    object_id: bytes
    position: Position
    complete: Collection[bytes]
    """The objects at this position in the complete trees."""


class MissingCursor:
    """Finds the absent objects of a tree. It continues where it stopped, so a whole fetch reads each page once."""

    def __init__(self, objects: Searchable, root: bytes, complete: Collection[bytes], *, index_only: bool) -> None:
        self._objects = objects
        self._index_only = index_only
        self._stack = [] if root in complete and objects.has(root) else [_Visit(root, ROOT, complete)]

    def next(self, limit: int) -> list[bytes]:
        """Return up to `limit` absent ids, starting with those of the previous call that are still absent."""
        absent: list[_Visit] = []
        ids: dict[bytes, None] = {}
        # The second bound applies when a disk repeats one block.
        while self._stack and len(ids) < limit and len(absent) < limit + _RECENT_COUNT_MAX:
            visit = self._stack.pop()
            if not (self._objects.has(visit.object_id) if visit.position == BLOCK else self._expand(visit)):
                absent.append(visit)
                ids[visit.object_id] = None
        self._stack.extend(reversed(absent))
        return list(ids)

    def _expand(self, visit: _Visit) -> bool:
        """Schedule a page's children. Returns whether the page is stored."""
        try:
            children = decode_header(self._objects.get(visit.object_id), visit.position).children
        except NotFoundError:
            return False
        if visit.position.level == LEAF_LEVEL and self._index_only:
            return True
        complete = _children_by_position(self._objects, visit.complete, visit.position)
        if visit.position.level == LEAF_LEVEL:
            absent = self._objects.absent(set(children.values()).difference(complete.get(BLOCK, ())))
            self._stack.extend(_Visit(child, BLOCK, ()) for child in reversed(children.values()) if child in absent)
            return True
        for slot, child in reversed(children.items()):
            position = visit.position.child(slot)
            others = complete.get(position, ())
            if child not in others:
                self._stack.append(_Visit(child, position, others))
        return True


def walk(objects: Objects, root: bytes, *, index_only: bool) -> Iterator[bytes]:
    """Implement `ObjectStore.walk`."""
    recent: set[tuple[bytes, Position]] = set()
    stack = [(root, ROOT)]
    while stack:
        object_id, position = stack.pop()
        if (object_id, position) in recent:
            continue
        if len(recent) >= _RECENT_COUNT_MAX:
            recent.clear()
        recent.add((object_id, position))
        yield object_id
        if position != BLOCK:
            children = decode_header(objects.get(object_id), position).children
            if position.level != LEAF_LEVEL or not index_only:
                stack.extend((child, position.child(slot)) for slot, child in reversed(children.items()))


def mark(objects: Objects, roots: Iterable[bytes], keep: Callable[[Collection[bytes]], None], *, index_only: bool) -> None:
    """Call `keep` with batches of the ids that the roots reach. Absent and malformed pages end their branch."""

    def visit(ids: Collection[bytes], position: Position) -> None:
        keep(ids)
        if position != BLOCK and not (index_only and position.level == LEAF_LEVEL):
            for child_position, children in _children_by_position(objects, ids, position).items():
                visit(children, child_position)

    visit(set(roots), ROOT)


def _children_by_position(objects: Objects, pages: Iterable[bytes], position: Position) -> dict[Position, set[bytes]]:
    found: dict[Position, set[bytes]] = {}
    for page in pages:
        try:
            children = decode_header(objects.get(page), position).children
        except (NotFoundError, DecodeError):
            continue
        if position.level == LEAF_LEVEL:
            found.setdefault(BLOCK, set()).update(children.values())
            continue
        for slot, child in children.items():
            found.setdefault(position.child(slot), set()).add(child)
    return found
