"""Puts a VM to sleep or wakes it, through any node."""

from __future__ import annotations

from base64 import urlsafe_b64encode
from typing import Literal

from formation.api.vms import SLEEP_VM, WAKE_VM, ShownVm
from formation.client.node import Client
from formation.core.errors import UnavailableError
from formation.core.model.workload.sleep import SLOW_HINT

# Each takes 90 s, and a permit lasts ten minutes.
REQUEST_COUNT_MAX = 6

SleepAction = Literal["sleep", "wake"]
"""The last segment of the route. The permit's verb is `vm.sleep` or `vm.wake`."""


def request_sleep_action(api: Client, vm_id: str, action: SleepAction, *, permit: bytes) -> ShownVm:
    """Wait until the VM's node has carried out the action, and return the VM's record."""
    body = {"permit": urlsafe_b64encode(permit).decode()}
    left_count = REQUEST_COUNT_MAX
    while True:
        left_count -= 1
        try:
            return api.post(SLEEP_VM if action == "sleep" else WAKE_VM, vm_id, body=body)
        except UnavailableError as exc:
            if exc.hint != SLOW_HINT or not left_count:
                raise
