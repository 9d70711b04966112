"""Disks that a node retains although no VM uses them."""

from typing import NotRequired, TypedDict

from formation.api import Operation
from formation.api.records import DiskSetJson

# The node's own limit for a stalled export or removal, plus time for its response.
STALL_S_MAX = 660.0


class RetainedDisks(DiskSetJson):
    """A set of retained disks, and its node."""

    sizes_gib: NotRequired[dict[str, int]]
    node_id: str
    node: str


class DiskList(TypedDict):
    """The retained disks of all nodes."""

    disks: list[RetainedDisks]
    unreachable: list[str]
    """The names of the nodes that did not respond."""


class RemovedDisks(TypedDict):
    """Retained disks that are deleted."""

    id: str


# The node waits five seconds for each group of nodes that do not respond.
LIST_DISKS = Operation("GET", "/v1/disks", DiskList, timeout_s=180.0)
REMOVE_DISKS = Operation("POST", "/v1/disks/{id}/remove", RemovedDisks, timeout_s=STALL_S_MAX)
