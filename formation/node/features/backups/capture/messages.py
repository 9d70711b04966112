"""What the node that coordinates a backup exchanges with a node that has some of the disks. Pure.

The coordinator sends a `Task`. The other node then makes any number of calls, each of which gets a `Reply`, and ends the task
with a `Result` or a `Failure`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, Protocol, cast

import msgspec

from formation.backup.objects import DISK_COUNT_MAX, OBJECT_SIZE_MAX_BYTES
from formation.backup.target.key_box import KeyBox
from formation.core.codec import decode
from formation.core.model.copies import ObjectId, SealedKeys
from formation.core.model.workload.container import APP_VM_SHARE_COUNT_MAX
from formation.p2p.wire.rpc import ERROR_TEXT_LENGTH_MAX
from formation.vmm.copies.runner.captures import Step
from formation.vmm.disks.mirrors.session import Mirrored

# The blocks of one leaf page take 16 MiB.
ID_COUNT_MAX = 64
# The largest message has a root. `ID_COUNT_MAX` other index pages are smaller.
MESSAGE_SIZE_MAX_BYTES = OBJECT_SIZE_MAX_BYTES + 1024

_Ids = Annotated[tuple[ObjectId, ...], msgspec.Meta(max_length=ID_COUNT_MAX)]
_Text = Annotated[str, msgspec.Meta(max_length=ERROR_TEXT_LENGTH_MAX)]
_Amount = Annotated[int, msgspec.Meta(ge=0, le=1 << 56)]


class Base(msgspec.Struct, frozen=True, kw_only=True):
    """A tree at the target, against which the next one is written."""

    root: ObjectId
    token: _Text = ""
    """Identifies a capture since which the hypervisor knows the changes; empty: the disks are read in full."""
    is_damaged: bool = False
    """The target lacks some of its blocks, so the unchanged ones are offered too."""
    key_box: KeyBox | msgspec.UnsetType = msgspec.UNSET


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """One node's work on one VM, or on a volume that no VM has."""

    kind: Literal["flush", "precopy", "export", "point", "single point"]
    """`flush` only flushes the guest. `precopy` sends most changes while the guest writes, and `export` then sends the volumes
    as they are at the backup's moment. `point` records that moment in the cluster instead, and `single point` waits for no
    other VM."""
    owner: _Text
    subject: _Text
    """The id of the VM or volume."""
    target: _Text = ""
    base: Base | None = None
    earlier: Annotated[tuple[Base, ...], msgspec.Meta(max_length=DISK_COUNT_MAX)] | msgspec.UnsetType = msgspec.UNSET
    """The trees of other subjects, in which the target last got the volumes of this one."""
    permit: bytes = b""
    """The owner's permit. A node that has one of the owner's targets needs none."""

    @property
    def set_id(self) -> str:
        """The name of its objects on `/formation/objects/1`, which must have the form of a VM's id."""
        return "vm-" + self.subject.partition("-")[2]


class Tree(msgspec.Struct, frozen=True, kw_only=True):
    """The disks that a task has sent."""

    root: ObjectId
    token: _Text
    taken_ms: _Amount
    size_bytes: _Amount
    disks: dict[str, _Amount]
    """The stored size of each disk."""
    image: _Text
    sealed_keys: Annotated[tuple[SealedKeys, ...], msgspec.Meta(max_length=8)]
    key_box: KeyBox | msgspec.UnsetType = msgspec.UNSET


class Reached(msgspec.Struct, frozen=True, tag="reached"):
    """Calls `Coordinator.await_others`."""

    step: Step


class PagesWanted(msgspec.Struct, frozen=True, tag="pages"):
    """Calls `Coordinator.pages`."""

    ids: _Ids


class Offered(msgspec.Struct, frozen=True, tag="offered"):
    """Calls `Coordinator.take`. Until it replies, the coordinator can read these objects on `/formation/objects/1`."""

    ids: _Ids
    done_bytes: _Amount
    total_bytes: _Amount


class Reply(msgspec.Struct, frozen=True):
    """Lets the task continue."""

    pages: tuple[bytes, ...] = ()


class Result(msgspec.Struct, frozen=True, kw_only=True, tag="result"):
    """What a task has done. Most fields are those of its `Participant`."""

    warning: _Text = ""
    pause_ms: _Amount = 0
    tree: Tree | None = None
    point_number: _Amount = 0
    lacks_state: bool | msgspec.UnsetType = msgspec.UNSET
    mirrored: Annotated[tuple[Mirrored, ...], msgspec.Meta(max_length=APP_VM_SHARE_COUNT_MAX)] | msgspec.UnsetType = (
        msgspec.UNSET
    )


class Failure(msgspec.Struct, frozen=True, kw_only=True, tag="failure"):
    """The error that has ended a task."""

    code: _Text
    message: _Text
    hint: _Text
    is_interruption: bool
    """Another operation on the VM took precedence, so a new attempt should succeed."""


Call = Reached | PagesWanted | Offered


def decode_message(data: bytes) -> Call | Result | Failure:
    """Parse what a task has sent, or raise `DecodeError`."""
    message: Call | Result | Failure = decode(data, cast("Any", Call | Result | Failure), what="backup message")
    return message


class Coordinator(Protocol):
    """What a task needs from the coordinator, on the same node or through calls."""

    async def await_others(self, step: Step) -> None:
        """See `Participant`."""

    async def pages(self, ids: Sequence[bytes]) -> Sequence[bytes]:
        """Return those of these index pages that the target has."""

    async def take(self, objects: Mapping[bytes, bytes], done_bytes: int, total_bytes: int) -> None:
        """Store those of these objects that the target lacks, and note the task's progress."""
