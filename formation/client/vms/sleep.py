"""Puts a VM to sleep or wakes it, through any node."""

from __future__ import annotations

from base64 import urlsafe_b64encode
from typing import Any, Literal

from formation.client.node import Client, segment
from formation.core.errors import UnavailableError
from formation.core.model.workload.sleep import SLOW_HINT

# Longer than the node's own limit, so that its error arrives first.
REQUEST_TIMEOUT_S = 150.0
# Each takes 90 s, and a permit lasts ten minutes.
REQUEST_COUNT_MAX = 6

SleepAction = Literal["sleep", "wake"]
"""The last segment of the route. The permit's verb is `vm.sleep` or `vm.wake`."""


def request_sleep_action(api: Client, vm_id: str, action: SleepAction, *, permit: bytes) -> dict[str, Any]:
    """Wait until the VM's node has carried out the action, and return the VM's record."""
    body = {"permit": urlsafe_b64encode(permit).decode()}
    left_count = REQUEST_COUNT_MAX
    while True:
        left_count -= 1
        try:
            return dict(api.post_json(f"/v1/vms/{segment(vm_id)}/{action}", body, timeout_s=REQUEST_TIMEOUT_S))
        except UnavailableError as exc:
            if exc.hint != SLOW_HINT or not left_count:
                raise
