"""Resolves the nodes to which a VM is restricted."""

from __future__ import annotations

from collections.abc import Iterable

from formation.api.node import LIST_NODES
from formation.client.node import Client
from formation.core.errors import UsageError
from formation.core.model.restriction import resolve_nodes


def resolve_only_on(api: Client, nodes: Iterable[str]) -> tuple[str, ...]:
    """Resolve node names, ids and id prefixes to the ids that the owner signs.

    Raises:
      NotFoundError, ConflictError: a name matches no node, or several.
      UsageError: `nodes` is a string, or has too many nodes.
    """
    if isinstance(nodes, str):
        raise UsageError("only_on: expected a list of nodes, found a string", hint=f"write [{nodes!r}]")
    wanted = tuple(nodes)
    rows = api.fetch(LIST_NODES) if wanted else ()
    return resolve_nodes(wanted, ((node["node_id"], node["name"]) for node in rows))
