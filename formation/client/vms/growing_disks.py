"""Lets the disks of a new VM grow if nobody has stated their size, and every member can do that."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from formation.api.node import ShownNode
from formation.client.vm_request import nodes_older_than
from formation.core.event import VmRequested
from formation.releases import Capability

UNSTATED_DISK_GIB = 1
"""An image records this if it has no `DISK`."""


def with_growing_root(request: VmRequested, nodes: Iterable[ShownNode]) -> VmRequested:
    """Return a request whose root disk grows, unless its image states a size. Call it if the user has stated none."""
    is_fixed = request.disk_gib != UNSTATED_DISK_GIB or nodes_older_than(Capability.SIZING.since, nodes)
    return request if is_fixed else replace(request, is_root_growing=True)
