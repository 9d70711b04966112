"""Records of named volumes, which belong to an account and outlive the VMs that use them.

Attaching a volume reserves it for one VM. That VM's node then *takes* it: the file becomes one of the VM's disks, and follows
the VM. When the volume is detached or the VM is deleted, the node *releases* it: the file becomes a retained set there.
"""

from __future__ import annotations

import base64
import hashlib
from typing import Annotated

import msgspec

from formation.core.model.copies import PointRef

VolumeId = Annotated[str, msgspec.Meta(max_length=20)]
DiskId = Annotated[str, msgspec.Meta(max_length=15)]
"""The id of a retained set."""


class Release(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A volume's file that a node must still move out of a VM's directory."""

    node_id: str
    vm_id: str
    disk_id: str
    """The retained set that the file becomes."""
    previous_disk_id: str
    """The retained set that still has the file if the node has not finished taking the volume, or the VM's recovery."""


class VolumeRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A named volume's record in the replicated state."""

    volume_id: str
    owner: str
    """AccountId."""
    name: str
    """Unique within the account. It is also the name of the disk in a VM."""
    size_gib: int
    created_ms: int
    vm_id: str = ""
    """The VM to which the volume is attached; empty: none."""
    taken_ms: int = 0
    """When that VM's node took the volume, by its clock; 0: the data is not among the disks of an attached VM."""
    node_id: str = ""
    """The node that has the data while the volume is not taken; empty: none."""
    disk_id: str = ""
    """The retained set on that node; empty: the volume has never been released with data, so a new file may be created."""
    releases: tuple[Release, ...] = ()
    """Unfinished releases. Those with another `disk_id` were given up by a recovery, and their files become retained disks."""
    used_mib: int = 0
    """The space that the file took at its last release."""
    written_ms: int = 0
    """The last write before that release, by the node's clock; 0: unknown."""
    only_on: tuple[str, ...] = ()
    """The restriction of the last VM that used the volume. It binds the next one."""
    point: PointRef | None = None
    """The newest point that contains the volume. It does not expire."""
    is_removed: bool = False
    """The owner has removed the volume. The record stays until its node has deleted the file."""
    is_growing: bool | msgspec.UnsetType = msgspec.UNSET
    """See `VolumeSpec`."""
    architecture: str | msgspec.UnsetType = msgspec.UNSET
    """That of the VM that wrote its data. Absent: amd64. It binds the next VM unless `is_given_up`."""
    is_returning: bool | msgspec.UnsetType = msgspec.UNSET
    """Its app VM is to take it from `point`. Any node can do that, so `node_id` does not prevent a failover."""
    source_name: str | msgspec.UnsetType = msgspec.UNSET
    """A clone's volume borrows `point` from the original until it has a file. This is the name of its disk there."""
    discards_point: bool | msgspec.UnsetType = msgspec.UNSET
    """The borrowed point was taken only for the clone, of a VM without backups, and is removed afterwards."""

    @property
    def release(self) -> Release | None:
        """The release that must finish before another VM can use the volume."""
        return next((release for release in self.releases if release.disk_id == self.disk_id), None)

    @property
    def is_lost(self) -> bool:
        """Whether the volume had data, but no node is known to have it."""
        return bool(self.disk_id) and not self.node_id and not self.taken_ms

    @property
    def is_given_up(self) -> bool:
        """Whether a VM that lacks the volume's file may create a new one, as after `volume recover --empty`."""
        return not (self.node_id or self.disk_id or self.point)


def volume_id_of(intent_digest: bytes) -> str:
    """Derive a volume's id from the digest of the intent that creates it."""
    return "vol-" + base64.b32encode(intent_digest[:10]).decode().lower()


def release_disk_id(volume_id: str, stamp: tuple[int, bytes]) -> str:
    """Return the id of the retained set for the release that the operation with this stamp causes.

    Each release has its own, so a file that an earlier one left behind is never mistaken for the volume.
    """
    digest = hashlib.sha256(volume_id.encode() + stamp[1]).digest()
    return "disk-" + base64.b32encode(digest)[:10].decode().lower()
