"""The client waits for a node that is slow to save a VM."""

from unittest.mock import Mock

import pytest

from formation.client.vms.sleep import REQUEST_COUNT_MAX, request_sleep_action
from formation.core.errors import UnavailableError
from formation.core.model.workload.sleep import SLOW_HINT

SLOW, LOST = UnavailableError("slow", hint=SLOW_HINT), UnavailableError("lost", hint="formation status")


def ask(*responses):
    return request_sleep_action(Mock(post=Mock(side_effect=responses)), "vm", "sleep", permit=b"")


def test_only_a_slow_request_is_repeated_and_not_for_ever():
    assert ask(SLOW, SLOW, {"vm_id": "vm"}) == {"vm_id": "vm"}
    for responses in ((LOST,), (SLOW,) * REQUEST_COUNT_MAX):
        with pytest.raises(UnavailableError):
            ask(*responses, {})
