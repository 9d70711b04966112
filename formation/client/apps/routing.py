"""Waits until the cluster sends traffic to a VM, which makes it safe to take the VM's predecessor away."""

from __future__ import annotations

from formation.api.apps import GET_ROUTING
from formation.client.node import Client
from formation.client.polling import poll


def await_routed(api: Client, vm_id: str, *, timeout_s: float) -> tuple[str, ...]:
    """Wait until the DNS answers and the ingress of every reachable member use a VM.

    Returns:
      The names of the nodes that still do not after `timeout_s`; empty if all do.

    Raises:
      FormationError: the VM does not exist, or the node is unreachable.
    """
    for routing in poll(lambda: api.fetch(GET_ROUTING, vm_id), timeout_s=timeout_s):
        if not routing["pending"]:
            break
    return tuple(routing["pending"])
