"""Wire messages of live migration, as specified in `schemas/p2p.cddl`.

On `/formation/migrate/1` the source sends two requests, each answered by a status byte and a frame. Each
`/formation/migrate-data/1` stream carries one hypervisor channel: a `Channel` frame, then raw bytes in both directions.
`/formation/migrated/1` and `/formation/disk-receipt/1` are single requests. `/formation/migrate-check/1` and
`/formation/migrate-reserve/1` each take one request in the form of `/formation/migrate/1`.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.ids import NodeId
from formation.core.spec import VmRecord

PROTOCOL = "/formation/migrate/1"
DATA_PROTOCOL = "/formation/migrate-data/1"
ASK_PROTOCOL = "/formation/migrated/1"
RECEIPT_PROTOCOL = "/formation/disk-receipt/1"
CHECK_PROTOCOL = "/formation/migrate-check/1"
RESERVE_PROTOCOL = "/formation/migrate-reserve/1"
# The flags of a recent CPU take 3 KiB.
PREFLIGHT_SIZE_MAX_BYTES = 16 * 1024
# How long a target keeps capacity for a VM after a request. It covers several lost renewals, or the transfer of the lease.
RESERVATION_S = 60.0
# The target may have to fetch the image first: its own limit for that, plus a margin.
PREPARE_TIMEOUT_S = 630.0
# A fence, a point and the names of a VM's disks.
RECEIPT_SIZE_MAX_BYTES = 4096
MOVING_TO = "it moves to "
"""Prefix of the source's last status reason, which the target of a migration inherits."""
# An id, three numbers and two short strings.
FRAME_SIZE_MAX_BYTES = 512
TOKEN_SIZE_BYTES = 16
MS_MAX = (1 << 48) - 1

VmIdText = Annotated[str, msgspec.Meta(max_length=32)]
Height = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=MS_MAX)]
Token = Annotated[bytes, msgspec.Meta(min_length=TOKEN_SIZE_BYTES, max_length=TOKEN_SIZE_BYTES)]


class PlacementRef(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Identifies a placement; array of three. As a request on `/formation/migrated/1`, its response is a CBOR boolean."""

    vm_id: VmIdText
    height: Height
    index: Height
    """`height` and `index` are the placement's fence."""

    def is_of(self, record: VmRecord | None, node_id: NodeId) -> bool:
        """Whether this is the VM's current, unexpired placement, and `node_id` holds it."""
        placement = record.placement if record is not None else None
        if placement is None or not placement.expires_ms:
            return False
        return (placement.node_id, placement.fence) == (node_id, (self.height, self.index))


class GuestCheck(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Asks whether a running guest could continue on the target. The response says why not in UTF-8, or is empty."""

    hold: PlacementRef
    hypervisor: Annotated[str, msgspec.Meta(max_length=64)]
    needs: bytes
    """The result of `BootedVm.describe_needs`."""


class Offer(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The source's first request; array of four. The response is a Token."""

    hold: PlacementRef
    generation: Height
    """The spec generation that the VM was booted for."""
    hypervisor: Annotated[str, msgspec.Meta(max_length=64)]
    """The source's hypervisor, for example `qemu/kvm`. The drivers check further compatibility themselves."""
    recipe: Annotated[str, msgspec.Meta(max_length=64)]
    """The guest's `boot_digest` in hex; empty if unknown."""


class TransferDone(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The source's second request: the guest is paused and fully sent; array of two. An empty response acknowledges it."""

    took_ms: Milliseconds
    """Time since the migration started."""
    stood_ms: Milliseconds
    """The part of that time for which the guest was paused."""


class Channel(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The header of a data stream; array of two."""

    token: Token
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    """The driver's name for the channel."""


class Seed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The second frame on the `seed` channel; array of one."""

    point: Annotated[int, msgspec.Meta(ge=1, le=(1 << 48) - 1)]
    """The number of a point of the VM that the target holds."""
