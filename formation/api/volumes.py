"""Volumes: the named ones, and those that belong to a VM."""

from typing import Literal, NotRequired, TypedDict

from formation.api import Operation
from formation.api.records import DiskFillJson
from formation.api.vms import FullDisk

VolumeState = Literal["new", "attaching", "attached", "releasing", "detached", "recovered", "lost"]


class ShownCopy(TypedDict):
    """The newest point that contains a volume."""

    set_id: str
    number: int
    taken_ms: int
    holders: list[str]
    """The names of the nodes that store it. It outlives the volume's node only if one of them is another node."""
    is_current: bool | None
    """Whether it has the last write to a detached volume; null in any other state."""


class VolumeUser(TypedDict):
    """A container that mounts a volume of its app VM."""

    vm_id: str
    vm: str
    path: str
    is_read_only: bool


class ShownVolume(TypedDict):
    """A volume, as seen from this node."""

    volume_id: str
    """`VM_ID.NAME` for a VM's own volume."""
    name: str
    owner: str
    is_named: bool
    """False: the volume belongs to its VM, and is deleted with it."""
    size_gib: int
    is_growing: NotRequired[bool]
    """Whether it grows as it fills, so that `size_gib` is only a minimum."""
    state: VolumeState
    """See docs/reference/volumes.md."""
    created_ms: int
    vm_id: str
    vm: str
    """The name of the VM to which it is attached, or of the only container that mounts it. `vm_id` is the same one."""
    path: str
    is_read_only: bool
    node_id: str
    node: str
    """The name of the node that has its data."""
    is_node_up: bool
    disk_id: str
    """The id under which `/v1/disks` has a detached volume."""
    used_mib: int
    """The space that a detached volume takes."""
    written_ms: int
    """The last write to a detached volume."""
    only_on: list[str]
    """The ids of the nodes to which it is restricted."""
    copy: ShownCopy | None
    use: NotRequired[DiskFillJson | None]
    """How full an attached volume is; null if that is unknown."""
    warnings: NotRequired[list[FullDisk]]
    architecture: NotRequired[str]
    """The architecture to which a named volume's data binds its VMs. Absent: it has no data."""
    services: NotRequired[list[VolumeUser]]
    """Present if it is attached to an app VM."""
    app_vm_id: NotRequired[str]
    """That VM."""


def holder_id(volume: ShownVolume) -> str:
    """Return the id of the VM that has a volume as one of its disks; empty if it is detached."""
    return volume.get("app_vm_id", volume["vm_id"])


LIST_VOLUMES = Operation("GET", "/v1/volumes", list[ShownVolume])
GET_VOLUME = Operation("GET", "/v1/volumes/{id}", ShownVolume)
