"""Events of backup sets, and the receipts that copy holders sign. The object id of each event is the set's id."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from formation.core.codec import Context, Verify, encode, sha256, signed_bytes, verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.errors import UsageError
from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, Writer
from formation.core.event.vm_status import HolderEvent
from formation.core.ids import NetworkId, public_key_of_node, vm_id_of
from formation.core.model.copies import COPY_COUNT_MAX, CopyStatus, ObjectId, PointRef, SealedKeys
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX
from formation.core.spec import VOLUME_COUNT_MAX

# The planned copy holders, the runner itself, and the target of a move.
HOLDER_COUNT_MAX = COPY_COUNT_MAX + 2
# More than a set can have.
NUMBER_COUNT_MAX = 512
# Several unrelated keyrings for each of two recipients.
SEALED_COUNT_MAX = 16
# The points of one set that all nodes together may keep for their restores.
NEEDED_COUNT_MAX = 16
# Receipts are bound to a set, not to a cluster, so that they stay valid in a recovered one.
_ANY_CLUSTER = NetworkId(bytes(32))

_Amount = Annotated[int, msgspec.Meta(ge=0, le=(1 << 62) - 1)]
_Number = Annotated[int, msgspec.Meta(ge=1, le=(1 << 48) - 1)]
_Numbers = Annotated[tuple[_Number, ...], msgspec.Meta(max_length=NUMBER_COUNT_MAX)]
_NodeId = Annotated[str, msgspec.Meta(max_length=64)]
_Holders = Annotated[tuple[_NodeId, ...], msgspec.Meta(max_length=HOLDER_COUNT_MAX)]
_Sealed = Annotated[tuple[SealedKeys, ...], msgspec.Meta(max_length=SEALED_COUNT_MAX)]
_DISK_COUNT_MAX = 1 + VOLUME_COUNT_MAX
_FURTHER_DISK_COUNT_MAX = APP_VM_VOLUME_COUNT_MAX - VOLUME_COUNT_MAX
_Name = Annotated[str, msgspec.Meta(max_length=63)]
_Image = Annotated[str, msgspec.Meta(max_length=71)]


class Receipt(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A node's signed statement that all objects of a point are on its disk."""

    node_id: _NodeId
    is_verified: bool
    """Whether the node also decrypted the point and found it whole."""
    signature: Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]


def sign_receipt(key: KeyPair, set_id: str, root: bytes, *, is_verified: bool) -> Receipt:
    """Sign a receipt with a node's key."""
    return Receipt(key.node_id, is_verified, key.sign(_receipt_bytes(set_id, root, is_verified)))


def is_receipt_valid(receipt: Receipt, set_id: str, root: bytes, *, verify: Verify = verify_ed25519) -> bool:
    """Whether the node that the receipt names signed it for this set and root."""
    try:
        public_key = public_key_of_node(receipt.node_id)
    except UsageError:
        return False
    return verify(public_key, _receipt_bytes(set_id, root, receipt.is_verified), receipt.signature)


def _receipt_bytes(set_id: str, root: bytes, is_verified: bool) -> bytes:
    return signed_bytes(Context.RECEIPT, network_id=_ANY_CLUSTER, payload=encode([set_id, root, is_verified]))


def import_set_id(owner: str, root: bytes) -> str:
    """Return the id of the set into which an account imports a point. It is derived, so that it cannot be a VM's id."""
    return vm_id_of(sha256(encode(["backup.imported", owner, root])))


def box_id(sealed: SealedKeys) -> bytes:
    """Return the id by which `KeysSealed.replaces` names a box."""
    return sha256(sealed.recipient + sealed.box)


class BackupEvent(Event, frozen=True, kw_only=True):
    """Base class of ordered changes to a backup set. They need no role, because a set outlives its VM's grants."""

    topic: ClassVar[Topic] = Topic.VM
    record: ClassVar[RecordKind] = RecordKind.VM
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    since: ClassVar[str] = "0.2.0"


class CopiesPlanned(BackupEvent, frozen=True, kw_only=True):
    """The runner chooses the nodes that are to hold a VM's points. The first such event creates the set."""

    verb, writer = "copies.planned", Writer.NODE

    fence: tuple[_Amount, _Amount]
    holders: _Holders
    sealed_keys: _Sealed = ()
    """Boxes to add: only if the keyring is new or rotated, or one of the owner's keys has no box."""


class PointRecorded(BackupEvent, frozen=True, kw_only=True):
    """The runner records a point that at least one node has stored."""

    verb, writer = "point.recorded", Writer.NODE

    fence: tuple[_Amount, _Amount]
    root: ObjectId
    taken_ms: _Amount
    size_bytes: _Amount
    image: _Image
    receipts: Annotated[tuple[Receipt, ...], msgspec.Meta(max_length=HOLDER_COUNT_MAX)]
    disks: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=_DISK_COUNT_MAX)] = ()
    """The names of the disks in the point."""
    further_disks: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=_FURTHER_DISK_COUNT_MAX)] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    """Those of an app VM that exceed the limit of `disks`."""

    @property
    def all_disks(self) -> tuple[str, ...]:
        """The names in both fields."""
        return (*self.disks, *(self.further_disks or ()))

    @property
    def container_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.further_disks,)

    def with_disks(self, names: tuple[str, ...]) -> PointRecorded:
        """Return the event with these as `all_disks`."""
        first, further = names[:_DISK_COUNT_MAX], names[_DISK_COUNT_MAX:]
        return msgspec.structs.replace(self, disks=first, further_disks=further or msgspec.UNSET)


class SnapshotSaved(BackupEvent, frozen=True, kw_only=True):
    """The runner of an app VM records the point that is a container's snapshot. The object is the container."""

    verb, writer, since = "snapshot.saved", Writer.NODE, "0.4.0"

    revision: _Amount
    """That of the `SnapshotWish`."""
    number: _Number


class DiskReturned(BackupEvent, frozen=True, kw_only=True):
    """The runner has restored a container's root, an app VM's unnamed volume or a clone's volume. The object is that VM."""

    verb, writer, since = "disk.returned", Writer.NODE, "0.4.0"

    name: _Name
    point: PointRef


class GrowthInherited(BackupEvent, frozen=True, kw_only=True):
    """The runner has found growing disks in the point that a client of version 0.2.0 restores. The object is the new VM."""

    verb, writer, since = "growth.inherited", Writer.NODE, "0.4.0"

    disks: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=_DISK_COUNT_MAX)]


class CopyReported(HolderEvent, frozen=True, kw_only=True):
    """The runner reports that copies are late or in progress, or that they no longer are. The phase is unchanged."""

    verb, topic, since = "copy.reported", Topic.VM, "0.2.0"

    trace_id: str = ""
    generation: int = 0
    status: CopyStatus


class PointsHeld(BackupEvent, frozen=True, kw_only=True):
    """A planned copy holder has fetched or repaired these points."""

    verb, writer = "points.held", Writer.NODE

    numbers: _Numbers


class PointsLost(BackupEvent, frozen=True, kw_only=True):
    """A copy holder no longer has these points whole."""

    verb, writer = "points.lost", Writer.NODE

    numbers: _Numbers


class PointsNeeded(BackupEvent, frozen=True, kw_only=True):
    """A node names all of a set's points from which it is still restoring disks. They are kept, and it may read them."""

    verb, writer, since = "points.needed", Writer.NODE, "0.4.0"

    numbers: Annotated[tuple[_Number, ...], msgspec.Meta(max_length=NEEDED_COUNT_MAX)]


class HoldersChosen(BackupEvent, frozen=True, kw_only=True):
    """A copy holder chooses the nodes that are to hold a set that has no runner."""

    verb, writer = "holders.chosen", Writer.NODE

    holders: _Holders


class KeysSealed(BackupEvent, frozen=True, kw_only=True):
    """The owner, or a node that has a set's keyring, seals it to the owner's current keys."""

    verb, writer = "keys.sealed", Writer.ANY

    sealed_keys: _Sealed
    replaces: Annotated[tuple[ObjectId, ...], msgspec.Meta(max_length=1024)] = ()
    """The `box_id` of each box to remove, because the new ones include its keys. Only the owner may remove boxes."""


class PointNamed(BackupEvent, frozen=True, kw_only=True):
    """The owner names a point, which is then kept until it is removed."""

    verb, writer = "point.named", Writer.ACCOUNT

    number: _Number
    name: _Name
    """A DNS label, unique within the set. Empty: the retention rule applies to the point again.

    If the newest point has another name already, a point with the same content is added. Any other named point is not renamed.
    """


class PointRemoved(BackupEvent, frozen=True, kw_only=True):
    """The owner deletes a point."""

    verb, writer = "point.removed", Writer.ACCOUNT

    number: _Number


class BackupSetRemoved(BackupEvent, frozen=True, kw_only=True):
    """The owner deletes all points of a set."""

    verb, writer = "backups.removed", Writer.ACCOUNT


class BackupImported(BackupEvent, frozen=True, kw_only=True):
    """An account imports an exported point as a set of its own. The object id is `import_set_id`."""

    verb, writer = "backup.imported", Writer.ACCOUNT

    name: _Name
    sealed_keys: _Sealed
    root: ObjectId
    taken_ms: _Amount
    size_bytes: _Amount
    image: _Image
    receipt: Receipt
    only_on: tuple[str, ...] = ()
    """The only nodes that may have the set's keys. Empty: any node."""
