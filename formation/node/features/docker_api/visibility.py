"""Decides which services a reader may see. Pure."""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from formation.core.app import is_auxiliary
from formation.core.errors import DeniedError
from formation.core.ids import NodeId
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.core.spec.layout import options_of


class Labels(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What the replicated state does not have about a service."""

    of_service: dict[str, str]
    of_image: dict[str, str]
    exposed_ports: tuple[tuple[int, str], ...]
    started_ms: int
    """0: it does not run, or its node has yet to find it after a restart."""

    def __repr__(self) -> str:
        """Omit the values."""
        return "Labels()"


def is_reader(record: VmRecord) -> bool:
    """Whether a record is that of a container with a Docker socket."""
    return bool(record.spec.runs_in and options_of(record.spec).docker_sockets)


def is_copy(record: VmRecord) -> bool:
    """Whether a VM is part of a clone, a drill or a rehearsal. Its labels would claim the routes of its original."""
    return bool(record.spec.clone_of or record.spec.is_sealed)


def node_of(record: VmRecord) -> NodeId:
    """Return the node that has a VM's log and secrets, even if it is stopped; empty if there is none."""
    return NodeId(record.placement.node_id if record.placement else "")


def is_in_view(reader: VmRecord, record: VmRecord) -> bool:
    """Whether a VM is a service of the reader's owner. A copy sees nothing, and nothing sees it."""
    is_service = record.spec.app is not None and not is_auxiliary(record.spec)
    return is_service and record.owner == reader.owner and not is_copy(reader) and not is_copy(record)


def are_complete(labels: Labels, record: VmRecord, project: ProjectNames | None) -> bool:
    """Whether a service has its file's labels. A client before version 0.4.0 dropped them, and had no Docker socket."""
    if labels.of_service or is_reader(record):
        return True
    return project is not None and record.spec.app is not None and record.spec.app.service not in project.labelled


def is_believed(reader: VmRecord, record: VmRecord, *, own_nodes: Collection[str]) -> bool:
    """Whether a service's node may state its labels. They configure a proxy, and any member can claim an unrestricted VM."""
    return not own_nodes or node_of(record) in (*own_nodes, *record.spec.only_on, *reader.spec.only_on)


def check_may_read(reader: VmRecord, record: VmRecord, *, own_nodes: Collection[str]) -> None:
    """Raise `DeniedError` unless a service's labels and log may go to a reader's node.

    Args:
      own_nodes: the nodes that the account owns; empty if the service runs on someone else's, which does not know them.
    """
    if not (is_reader(reader) and is_in_view(reader, record)):
        raise DeniedError("a Docker socket shows only the services of its own account")
    # Any member can claim a reader without `only_on`, so its lease alone is no sign of the owner's trust.
    trusted = record.spec.only_on or own_nodes
    if trusted and node_of(reader) not in (*trusted, *reader.spec.only_on, node_of(record)):
        nodes = "the nodes in its only_on" if record.spec.only_on else "your own nodes"
        raise DeniedError(
            f"its labels and log stay on {nodes}, and {own_name(reader.spec.name)} runs on another",
            hint=f"name that node in the x-formation.only_on of {reader.spec.name}, and run formation up",
        )
