"""Waits until the cluster sends traffic to a VM, which makes it safe to take the VM's predecessor away."""

from __future__ import annotations

import time

from formation.api.apps import GET_ROUTING
from formation.client.node import Client

POLL_INTERVAL_S = 0.25


def await_routed(api: Client, vm_id: str, *, timeout_s: float) -> tuple[str, ...]:
    """Wait until the DNS answers and the ingress of every reachable member use a VM.

    Returns:
      The names of the nodes that still do not after `timeout_s`; empty if all do.

    Raises:
      FormationError: the VM does not exist, or the node is unreachable.
    """
    deadline_s = time.monotonic() + timeout_s
    while True:
        pending = tuple(api.fetch(GET_ROUTING, vm_id)["pending"])
        if not pending or time.monotonic() >= deadline_s:
            return pending
        time.sleep(POLL_INTERVAL_S)
