"""Records of disk copies and backups in the replicated state.

A *point* is the content of all of a VM's disks at one moment, as a tree of encrypted objects. A VM's points form its *backup
set*, which outlives the VM. The *runner* is the node that has the VM's placement, and a *holder* is a node that stores a point.
A point at a holder other than the runner is a *copy*. A holder that also has the set's keys is a *standby*.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import msgspec

OBJECT_ID_SIZE_BYTES = 32
# Each copy is whole, so more of them cost more than they protect.
COPY_COUNT_MAX = 6
# Each point is one ordered operation.
COPY_EVERY_S_MIN = 5
COPY_EVERY_S_MAX = 86_400
COPY_EVERY_S_DEFAULT = 60
# Every node keeps the records of all points in memory.
HOURLY_COUNT_MAX = 72
DAILY_COUNT_MAX = 90
KEEP_DELETED_S_MAX = 366 * 86_400
KEEP_DELETED_S_DEFAULT = 7 * 86_400
IMPORTED_POINT_NAME = "imported"
VOLUME_HISTORY = "volume history"
"""The reason to keep a point of a deleted VM whose named volume lives on."""

ObjectId = Annotated[bytes, msgspec.Meta(min_length=OBJECT_ID_SIZE_BYTES, max_length=OBJECT_ID_SIZE_BYTES)]
"""The SHA-256 of an object's stored bytes."""


class CopyPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How a VM's disks are copied, and how long its points are kept."""

    count: Annotated[int, msgspec.Meta(ge=0, le=COPY_COUNT_MAX)] = 1
    """The number of other nodes that hold the points; 0: points are taken only on request."""
    every_s: Annotated[int, msgspec.Meta(ge=COPY_EVERY_S_MIN, le=COPY_EVERY_S_MAX)] = COPY_EVERY_S_DEFAULT
    hourly: Annotated[int, msgspec.Meta(ge=0, le=HOURLY_COUNT_MAX)] = 24
    """The number of hours of which one point is kept."""
    daily: Annotated[int, msgspec.Meta(ge=0, le=DAILY_COUNT_MAX)] = 7
    """The number of days of which one point is kept."""
    keep_deleted_s: Annotated[int, msgspec.Meta(ge=0, le=KEEP_DELETED_S_MAX)] = KEEP_DELETED_S_DEFAULT
    """How long the points outlive the VM."""


NO_COPIES = CopyPolicy(count=0)
"""The policy of a set whose VM has none."""


def is_automatic(policy: CopyPolicy | None) -> bool:
    """Whether a policy asks for points without a request."""
    return policy is not None and policy.count > 0


class PointRef(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Identifies a point."""

    set_id: Annotated[str, msgspec.Meta(max_length=32)]
    number: Annotated[int, msgspec.Meta(ge=1, le=(1 << 48) - 1)]


class Point(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A completed point: at least one holder has signed that all of its objects are on its disk."""

    number: int
    """Assigned in the final order, and never reused within the set. It continues those of a VM that this one has replaced."""
    fence: tuple[int, int]
    """The fence of the placement under which it was taken."""
    root: ObjectId
    taken_ms: int
    """When the disks had this content, by the runner's clock. It is never later than `recorded_ms`."""
    recorded_ms: int
    """When the point was recorded, in consensus time. This time decides retention."""
    size_bytes: int
    """The stored size of all of its objects, including those that other points share."""
    image: str
    """The digest of the image that the VM ran."""
    holders: tuple[str, ...]
    """NodeIds. Empty if every holder has since reported the point lost."""
    runner: str = ""
    """The NodeId that recorded it; empty for an import."""
    is_verified: bool = False
    """Whether a standby has decrypted it and found it whole."""
    name: str = ""
    """Set by the owner. A named point is kept until the owner removes it."""

    @property
    def copy_holders(self) -> tuple[str, ...]:
        """The holders other than the node that recorded the point."""
        return tuple(node_id for node_id in self.holders if node_id != self.runner)


class SealedKeys(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A set's keyring, encrypted to one of the owner's keys."""

    recipient: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    """An Ed25519 public key: the account's signing key or its recovery key."""
    box: Annotated[bytes, msgspec.Meta(max_length=2048)]


class SavedContainer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A service as it is in consecutive points of its app VM."""

    vm_id: str
    name: str
    image: str
    volumes: tuple[str, ...]
    """The disks of those points that it mounts."""
    first_number: int
    last_number: int

    def is_in(self, number: int) -> bool:
        """Whether the point with this number is one of them."""
        return self.first_number <= number <= self.last_number


class BackupSet(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The points of one VM, or of one imported file."""

    set_id: str
    """The VM's id, or an id of the same form for an import."""
    owner: str
    """AccountId."""
    name: str
    """The VM's last name."""
    only_on: tuple[str, ...] = ()
    """The VM's last restriction. No other node may have the keys."""
    policy: CopyPolicy = CopyPolicy()
    """The VM's last policy."""
    sealed_keys: tuple[SealedKeys, ...] = ()
    """Oldest first. A recipient may have several boxes, of which some may be rubbish; readers merge those that open."""
    sealed_by: tuple[str, ...] = ()
    """For each box, the NodeId that added it; empty for the owner."""
    holders: tuple[str, ...] = ()
    """The nodes that are to hold the points. The runner chooses them."""
    points: tuple[Point, ...] = ()
    """Oldest first."""
    last_number: int = 0
    """The highest number that a point has had."""
    newest_disks: tuple[str, ...] = ()
    """The names of the disks in the point with that number."""
    head: PointRef | None = None
    """The point from which the VM starts on a node that lacks its disks. It may be in another set of the same owner."""
    volumes_added: dict[str, int] = {}
    """For each of the VM's volumes, the spec revision that added it, or 0. An older point's volume of that name is another."""
    deleted_ms: int = 0
    """When the VM was deleted, in consensus time; 0: it exists. For an import, when it was imported."""
    former_volumes: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    """The id of each named volume that has left the VM, and `last_number` at that time. From feature level 0.4.0."""
    containers: tuple[SavedContainer, ...] | msgspec.UnsetType = msgspec.UNSET
    """The services in the points of an app VM, oldest first."""
    needed: dict[str, tuple[int, ...]] | msgspec.UnsetType = msgspec.UNSET
    """For each NodeId, the numbers of the points from which it is still restoring disks. From feature level 0.4.0."""

    @property
    def expires_ms(self) -> int:
        """When the points that are neither named nor in use are deleted, in consensus time; 0: the VM exists."""
        return self.deleted_ms and self.deleted_ms + self.policy.keep_deleted_s * 1000

    def point(self, number: int) -> Point | None:
        """Return the point with this number, if it is kept."""
        return next((point for point in self.points if point.number == number), None)

    def needed_by(self, node_id: str) -> tuple[int, ...]:
        """Return the numbers of the points from which a node is still restoring disks."""
        return (self.needed or {}).get(node_id, ())

    def images_of(self, point: Point) -> tuple[str, ...]:
        """Return the digests of all images that a point needs."""
        return (point.image, *(each.image for each in self.containers or () if each.is_in(point.number)))


RESTORING = "restoring"
"""The `CopyStatus.activity` of a VM whose disks have not all arrived."""
STRETCHED = "points are taken less often, so that the VM is paused for little of the time"
"""The `CopyStatus.problem` of a VM whose captures have paused it for too long."""


class CopyStatus(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the runner reports about copying. It reports only changes, so that an idle VM writes nothing."""

    behind_since_ms: int = 0
    """When the disks last equalled a copy, if that is more than two intervals ago; 0: the newest copy is current."""
    problem: Annotated[str, msgspec.Meta(max_length=256)] = ""
    """Why there are fewer current copies than the policy asks for; empty: there are enough."""
    activity: Annotated[str, msgspec.Meta(max_length=16)] = ""
    """`reading`, `sending` or `restoring`, during a long transfer."""
    done_bytes: int = 0
    total_bytes: int = 0

    @property
    def is_restore_stuck(self) -> bool:
        """Whether the rest of the VM's data is not arriving."""
        return self.activity == RESTORING and bool(self.problem)


class CopyState(StrEnum):
    """How well a VM's data would survive the loss of its node."""

    CURRENT = "current"
    DEGRADED = "degraded"
    """There is a current copy, but on fewer nodes, or less often, than the policy asks for."""
    STARTING = "starting"
    """The first copy is being made."""
    LATE = "late"
    """The newest good copy lacks writes that are more than two intervals old, or may lack them."""
    MISSING = "missing"
    """There is no good copy."""
    UNSET = "unset"
    """The VM has a volume, and its owner never chose a policy."""
    ALONE = "alone"
    """The cluster has no other node."""
    EMPTY = "empty"
    """The VM has no disks yet."""
    OFF = "off"
    """The owner chose no copies, or the VM has neither a policy nor a volume."""


class CopySummary(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The state of a VM's copies, as seen from one node."""

    state: CopyState
    cause: str
    """Why the state is not `current`; may be empty."""
    fix: str
    """What to do about it; may be empty."""
    point: int
    """The number of the newest good copy's point; 0: there is none."""
    taken_ms: int
    """When the disks had that point's content; 0: there is none."""
    holders: tuple[str, ...]
    """Names of the reachable nodes that have that point, other than the VM's own."""
    behind_since_ms: int
    """In the state `late`, the time from which writes may be missing from the copy; otherwise 0."""
    activity: str
    """`reading`, `sending` or `restoring`, during a long transfer."""
    done_bytes: int
    total_bytes: int
    point_count: int
    """The backups that are kept, including those on the VM's own node."""
    named_count: int
