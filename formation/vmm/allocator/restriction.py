"""Explains why none of the nodes to which a VM is restricted can take it. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

NOT_NAMED = "is not one of the nodes that the VM is restricted to"


class NamedNode(NamedTuple):
    """A node that a VM's owner has named."""

    name: str
    is_member: bool


def no_named_node(only_on: Mapping[str, NamedNode], live_ids: Collection[str]) -> str:
    """Say what keeps each named node from running VMs.

    Args:
      live_ids: the reachable nodes. None of the named ones among them has a hypervisor.
    """

    def state_of(node_id: str, node: NamedNode) -> str:
        if not node.is_member:
            return "is not a member of the cluster"
        return "cannot run VMs" if node_id in live_ids else "is unreachable"

    states = "; ".join(f"{node.name} {state_of(node_id, node)}" for node_id, node in only_on.items())
    return f"{restricted_to(only_on.values())}: {states}; its owner can name other nodes with: formation vm update --only-on"


def restricted_to(nodes: Iterable[NamedNode]) -> str:
    """Describe a restriction."""
    return f"the VM is restricted to {', '.join(sorted(node.name for node in nodes))}"
