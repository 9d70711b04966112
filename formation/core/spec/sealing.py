"""The marks of a clone's VMs. Pure, and part of the replicated rules.

Whatever else a sealed VM's spec says, its node enforces these rules:

1. It is *offline*: it connects to nothing outside the mesh, and resolves no public name. It answers on its published ports.
2. On the mesh, it communicates only with the sealed VMs of its own app.
3. Its shared directories are read-only on the host. The guest keeps its changes to them until its next boot.

The schedules of a clone never fire, whether or not it is sealed.
"""

from __future__ import annotations

from typing import TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.model.workload.guest import GuestOptions
from formation.core.share import ShareSpec
from formation.core.spec.records import Definition, PortMap, VmRecord, VmSpec

_Defined = TypeVar("_Defined", VmSpec, Definition)


def as_clone(spec: VmSpec, *, of: str, is_sealed: bool = True) -> VmSpec:
    """Mark a spec as part of a clone of the app `of`, and let its node choose its host ports."""
    return replace(
        spec,
        clone_of=of,
        is_sealed=is_sealed or UNSET,
        publish=_on_free_ports(spec.publish),
        local_ports=_on_free_ports(spec.local_ports),
    )


def is_sealed_clone(spec: VmSpec) -> bool:
    """Whether a VM can neither affect anything outside its app, nor take another VM's resources or ports."""
    return bool(spec.clone_of and spec.is_sealed) and not any(port.host_port for port in spec.host_ports)


def as_offline(defined: _Defined) -> _Defined:
    """Return a definition whose service can connect only to the members of its networks."""
    return replace(defined, guest=replace(defined.guest or GuestOptions(), is_offline=True))


def is_offline(spec: VmSpec) -> bool:
    """Whether a VM or container may connect only over the mesh."""
    return bool(spec.is_sealed or (spec.guest and spec.guest.is_offline))


def host_shares(spec: VmSpec) -> tuple[ShareSpec, ...]:
    """Return a VM's shares with the access that its host gives it."""
    return tuple(replace(share, is_read_only=True) for share in spec.shares) if spec.is_sealed else spec.shares


def seal_of(record: VmRecord) -> str:
    """Return what a sealed VM has in common with exactly those that it may communicate with; empty if it is not sealed."""
    if not record.spec.is_sealed:
        return ""
    return f"{record.owner}/{record.spec.app.app}" if record.spec.app else record.vm_id


def _on_free_ports(ports: tuple[PortMap, ...]) -> tuple[PortMap, ...]:
    return tuple(dict.fromkeys(replace(port, host_port=0) for port in ports))
