"""Value types for API responses. Common fields are attributes, and `record` holds the whole response.

Unknown fields are accepted, because the node may be newer than this client.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from formation.api.vms import ShownVm
from formation.core.errors import UnavailableError


class Port(NamedTuple):
    """A guest port and the host port that it is published on."""

    guest_port: int
    transport: str
    host_port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class VmFacts:
    """A VM's state at the time of the request."""

    id: str
    name: str
    owner: str
    """The owner's account id."""
    phase: str
    """`running`, `stopped`, `failed`, …: `formation.core.spec.VmPhase`."""
    reason: str
    """Why the VM is in this phase; may be empty."""
    node: str
    """Name of the node that hosts the VM; empty until it is placed."""
    address: str
    """The address where `ports` are published."""
    ports: tuple[Port, ...]
    mesh_address: str
    """The IPv6 address where the owner's other VMs reach this one; may be empty."""
    mesh_ipv4: str = ""
    """The same for IPv4."""
    exit_status: int | None = None
    """How a job or service has ended since it was last started; None if it has not."""
    is_asleep: bool = False
    """Whether the VM is saved to disk until the next connection. Its `phase` stays `running`."""
    record: ShownVm
    """The whole response, as described in `schemas/openapi.json`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """An image that at least one node has."""

    digest: str
    name: str
    size_bytes: int
    builders: tuple[str, ...] = ()
    """Ids of the accounts that built or imported it; empty if none has recorded that."""
    platform: str = "linux/amd64"
    record: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """An event from the node's event stream."""

    verb: str
    """The kind of event, for example `vm.ready`. `gap` means that events were missed, and `record` says which."""
    object_id: str
    level: str
    """The confirmation level: `observed`, `certified` or `final`."""
    cursor: str
    """Pass this as `since` to resume after this event."""
    record: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Finished:
    """The result of a command that ran in a guest."""

    status: int
    """The exit status; 128 + n if signal n killed the command."""
    output: bytes
    errors: bytes


def vm_fields(record: Any) -> dict[str, Any]:
    """Extract the fields of `VmFacts` from an API record. Raises UnavailableError."""
    try:
        status = record["status"]
        return {
            "id": str(record["vm_id"]),
            "name": str(record["spec"]["name"]),
            "owner": str(record["owner"]),
            "phase": str(record["phase"]),
            "reason": str(record["reason"]),
            "node": str(record["node"]),
            "address": str(status["address"]),
            "ports": tuple(Port(int(guest), str(transport), int(host)) for guest, transport, host in status["ports"]),
            "mesh_address": str(record.get("mesh_address", "")),
            "mesh_ipv4": str(record.get("mesh_ipv4", "")),
            "exit_status": status.get("exit_status"),
            "is_asleep": bool(status.get("is_asleep")),
            "record": record,
        }
    except (TypeError, KeyError, ValueError) as exc:
        raise UnavailableError(
            f"the node returned a malformed VM record: {exc!r}", hint="check that the node runs the same version of Formation"
        ) from exc


def image_of(record: Any) -> Image:
    """Convert an API record to an `Image`. Raises UnavailableError."""
    try:
        return Image(
            digest=str(record["digest"]),
            name=str(record["name"]),
            size_bytes=int(record["size_bytes"]),
            platform=f"linux/{record.get('architecture', 'amd64')}",
            builders=tuple(str(each["account"]) for each in record.get("builders", ())),
            record=record,
        )
    except (TypeError, KeyError, ValueError, AttributeError) as exc:
        raise UnavailableError(
            f"the node returned a malformed image record: {exc!r}",
            hint="check that the node runs the same version of Formation",
        ) from exc
