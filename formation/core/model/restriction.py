"""A VM's restriction to the nodes that its owner names (`VmSpec.only_on`).

A restriction is a tuple of node ids, and an empty one permits every node. Ids are public keys, so unlike names and labels no
other node can claim them. `state.machine.placement_rules` enforces the restriction on placements, and a named node gives the
VM's data only to other named nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.ids import PREFIX_LENGTH_MIN, is_node_id

# Every node stores the list, at 52 bytes for each id.
ONLY_ON_COUNT_MAX = 32
NODE_ID_LENGTH = 52
# The text that all node ids start with.
_ID_PREFIX = "12D3KooW"


def permits(only_on: Sequence[str], node_id: str) -> bool:
    """Whether a node may have the placement and data of a VM with this restriction."""
    return not only_on or node_id in only_on


def is_within(inner: Sequence[str], outer: Sequence[str]) -> bool:
    """Whether `outer` permits every node that `inner` permits."""
    return not outer or (bool(inner) and set(inner) <= set(outer))


def check_only_on(only_on: Sequence[str]) -> None:
    """Raise UsageError unless these are distinct node ids, and few enough."""
    if len(only_on) > ONLY_ON_COUNT_MAX:
        raise UsageError(f"only_on: too many nodes ({len(only_on)})", hint=f"name at most {ONLY_ON_COUNT_MAX}")
    if len(set(only_on)) != len(only_on):
        raise UsageError("only_on: duplicate node", hint="name each node once")
    for node_id in only_on:
        if not is_node_id(node_id):
            raise UsageError(f"only_on: {node_id[:80]!r} is not a node id", hint="formation node list -o wide shows the ids")


def resolve_nodes(wanted: Iterable[str], nodes: Iterable[tuple[str, str]]) -> tuple[str, ...]:
    """Resolve node names, ids and id prefixes to a restriction. A full id need not belong to a member yet.

    Args:
      nodes: the (id, name) of each node. Names are self-declared, so a name never takes precedence over another match.

    Raises:
      NotFoundError, ConflictError: a text matches no node, or several.
      UsageError: there are too many nodes.
    """
    known = tuple(nodes)
    only_on = tuple(sorted({_resolve_node(text, known) for text in wanted}))
    check_only_on(only_on)
    return only_on


def _resolve_node(text: str, nodes: Sequence[tuple[str, str]]) -> str:
    if is_node_id(text):
        return text
    is_prefix = len(text) >= len(_ID_PREFIX) + PREFIX_LENGTH_MIN
    found = sorted(node_id for node_id, name in nodes if name == text or (is_prefix and node_id.startswith(text)))
    if not found:
        raise NotFoundError(f"no node matches {text[:80]!r}", hint="formation node list -o wide shows names and ids")
    if len(found) > 1:
        raise ConflictError(
            f"{text!r} is ambiguous: it matches {len(found)} nodes: {', '.join(found[:5])}",
            hint="give the full id, which formation status prints on that node",
        )
    return found[0]
