"""Follows the links between services, or between their mounts. Pure."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import TypeVar

_Item = TypeVar("_Item", bound=Hashable)


def reachable(items: Iterable[_Item], edges: Mapping[_Item, Collection[_Item]]) -> set[_Item]:
    """Return these items, and all that the edges lead to from them."""
    found = set(items)
    todo = list(found)
    while todo:
        todo += (new := set(edges.get(todo.pop(), ())) - found)
        found |= new
    return found


def connected(items: Sequence[_Item], links: Iterable[Iterable[_Item]]) -> list[list[_Item]]:
    """Divide items into the groups that the links join, keeping their order."""
    edges = {item: set[_Item]() for item in items}
    for link in links:
        for first, second in pairwise(link):
            edges[first].add(second)
            edges[second].add(first)
    groups, remaining = [], list(items)
    while remaining:
        group = reachable(remaining[:1], edges)
        groups.append([item for item in remaining if item in group])
        remaining = [item for item in remaining if item not in group]
    return groups
