"""Builds a VM's copy policy from options, and gives a new VM with a volume the default one."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from formation.api.node import ShownNode
from formation.api.records import CopyPolicyJson
from formation.client.vm_request import nodes_older_than, request_event
from formation.core.errors import UsageError
from formation.core.event import VmCopiesSet, VmRequested
from formation.core.model.copies import (
    COPY_COUNT_MAX,
    COPY_EVERY_S_MAX,
    COPY_EVERY_S_MIN,
    DAILY_COUNT_MAX,
    HOURLY_COUNT_MAX,
    KEEP_DELETED_S_MAX,
    CopyPolicy,
)

RANGES = {
    "count": (0, COPY_COUNT_MAX),
    "every_s": (COPY_EVERY_S_MIN, COPY_EVERY_S_MAX),
    "hourly": (0, HOURLY_COUNT_MAX),
    "daily": (0, DAILY_COUNT_MAX),
    "keep_deleted_s": (0, KEEP_DELETED_S_MAX),
}
"""The lowest and highest value of each field of `CopyPolicy`."""
# The Python client's argument for each field.
_ARGUMENTS = {"count": "copies", "every_s": "copy_every_s", "hourly": "keep_hourly", "daily": "keep_daily"}


def changed_copy_policy(before: CopyPolicy | CopyPolicyJson | None, **changes: int | None) -> CopyPolicy:
    """Return a policy with these fields changed. None keeps a field, or its default if there was no policy.

    Raises:
      UsageError: a value is out of range.
    """
    given = {name: value for name, value in changes.items() if value is not None}
    for name, value in given.items():
        low, high = RANGES[name]
        if type(value) is not int or not low <= value <= high:
            raise UsageError(f"{_ARGUMENTS.get(name, name)}: {value!r} is out of range", hint=f"give {low} to {high}")
    return msgspec.structs.replace(msgspec.convert(before or {}, CopyPolicy), **given)


def with_default_copies(request: VmRequested, nodes: Iterable[ShownNode]) -> VmRequested:
    """Add the default policy to the request for a VM that has a volume and no policy, unless a member is too old for it."""
    spec = request.spec
    if spec.copies is not None or not spec.volumes or nodes_without_copies(nodes):
        return request
    return request_event(**msgspec.structs.asdict(request) | {"copies": CopyPolicy()})


def nodes_without_copies(nodes: Iterable[ShownNode]) -> list[str]:
    """Return the names of the members whose version does not know copies."""
    return nodes_older_than(VmCopiesSet.since, nodes)
