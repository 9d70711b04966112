"""Resolves the nodes to which a VM is restricted, and sends its secrets only to them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from formation.api.node import LIST_NODES
from formation.client.node import Client
from formation.core.errors import UnavailableError, UsageError
from formation.core.ids import digest_of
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


def send_secrets(api: Client, data: bytes, only_on: Sequence[str] = ()) -> str:
    """Upload encoded secrets and return their digest. With `only_on`, only those nodes can read and store them.

    A named node that is down gets the secrets from the others when it returns.

    Raises:
      UnavailableError: none of the named nodes is reachable.
    """
    from formation.core.crypto.sealed_box import seal

    if not only_on:
        return api.post_secrets(data)
    failures = []
    for node_id in only_on:
        try:
            api.post_sealed_secrets(node_id, seal(data, node_id))
        except UnavailableError as exc:
            failures.append(exc.message)
    if len(failures) == len(only_on):
        raise UnavailableError(
            f"no named node can store the VM's secrets, so nothing was created: {failures[0]}",
            hint="start one of the nodes that the VM is restricted to, then try again",
        )
    return digest_of(data)
