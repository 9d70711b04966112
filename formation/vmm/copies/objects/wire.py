"""Wire messages of the copy protocols, as specified in `schemas/p2p.cddl`. No I/O.

On `/formation/objects/1` the client sends an `Open` frame and then frames of concatenated object ids, without waiting. The
source responds to `Open` with a status byte and a frame, and to each id, in order, with a frame that is the object or is empty.

On `/formation/hold/1` the runner sends a `HoldRequest`. The holder sends `HoldUpdate`s, each as a status byte and a frame,
until one has a receipt or the status is an error.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.errors import DecodeError
from formation.core.event.copies import Receipt
from formation.core.model.copies import OBJECT_ID_SIZE_BYTES, ObjectId

OBJECTS_PROTOCOL = "/formation/objects/1"
HOLD_PROTOCOL = "/formation/hold/1"
# Fills 1 Gbit/s at a round trip of 100 ms with blocks that compress eightfold.
ID_COUNT_MAX = 512
IDS_SIZE_MAX_BYTES = ID_COUNT_MAX * OBJECT_ID_SIZE_BYTES
PROOF_SIZE_MAX_BYTES = 2048
# Reaches the lowest level of the index for two disks of 10 GiB.
HINT_COUNT_MAX = 48
REQUEST_SIZE_MAX_BYTES = PROOF_SIZE_MAX_BYTES + 256

# A set id becomes a directory name.
SetId = Annotated[str, msgspec.Meta(min_length=19, max_length=19, pattern="^vm-[a-z2-7]{16}$")]
Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 60)]


class Open(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Selects the set whose objects a stream reads; array of three."""

    set_id: SetId
    is_urgent: bool
    """Someone waits for the data. The source ignores this from a node that is only a holder."""
    proof: Annotated[bytes, msgspec.Meta(max_length=PROOF_SIZE_MAX_BYTES)]
    """A reason to read the set that the replicated state does not show; usually empty."""


class HoldRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Asks a node to pull a point and sign for it; array of five."""

    set_id: SetId
    root: ObjectId
    size_bytes: Size
    """Lets a holder refuse early. Limits are enforced on the bytes that arrive."""
    is_urgent: bool
    hints: Annotated[tuple[ObjectId, ...], msgspec.Meta(max_length=HINT_COUNT_MAX)]
    """The ids of the topmost index pages."""


class HoldUpdate(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The holder's progress; array of three."""

    done_bytes: Size
    total_bytes: Size
    """An estimate of the bytes that the holder has to pull."""
    receipt: Receipt | None


def split_ids(frame: bytes) -> list[bytes]:
    """Split a frame of object ids. Raises `DecodeError`."""
    if not frame or len(frame) % OBJECT_ID_SIZE_BYTES or len(frame) > IDS_SIZE_MAX_BYTES:
        raise DecodeError(f"{len(frame)} bytes are not a list of 1 to {ID_COUNT_MAX} object ids")
    return [frame[start : start + OBJECT_ID_SIZE_BYTES] for start in range(0, len(frame), OBJECT_ID_SIZE_BYTES)]
