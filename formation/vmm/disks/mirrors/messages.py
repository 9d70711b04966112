"""What a mirror stores about a folder, and what the node exchanges with a folder's worker. Pure."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

import msgspec

from formation.core.units import MIB
from formation.vmm.hypervisor.hardware import Owners

# Databases in one library, or directories that one folder leaves out.
PATH_COUNT_MAX = 256
# A status with the most paths.
STATUS_SIZE_MAX_BYTES = 2 * MIB
FRAME_SIZE_MAX_BYTES = 2 * STATUS_SIZE_MAX_BYTES
WHOLE = (b"",)
"""The `paths` of a folder that is mirrored whole."""

Paths = Annotated[tuple[Annotated[bytes, msgspec.Meta(max_length=4095)], ...], msgspec.Meta(max_length=PATH_COUNT_MAX)]


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The file `SHARE/status` of a mirror. The guest can change it, so it is untrusted. Later versions may add fields."""

    node_id: str = ""
    """The node whose folder it is a copy of."""
    is_complete: bool = False
    token: str = ""
    """Identifies the last complete content."""
    unchanged_before_ns: int = 0
    """A file that last changed before this time, by that node's clock, had its present content then."""
    paths: Paths = ()
    """The parts of the folder that it has. A path that has no file here had none in the folder."""
    excluded: Paths = ()
    """The parts of those that it lacks."""
    is_outgrown: bool = False
    """The folder was taken for state, but has become too large."""
    mount_points: Paths = ()
    """The directories whose files were on a file system of their own."""


def status_path(share: str) -> bytes:
    """Return the name of a folder's status in the mirror."""
    return f"{share}/status".encode()


def parse_status(data: bytes) -> Status:
    """A status that cannot be read is that of an incomplete copy."""
    try:
        return msgspec.json.decode(data, type=Status)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return Status()


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """What a worker knows of its folder."""

    share: str
    path: str
    owners: Owners
    node_id: str
    cache: str
    """The directory for the index. In the write-back of a host file, it keeps the replaced version instead."""
    status: Status
    is_state: bool
    is_file: bool = False
    """It is a host file, which the sandbox shows in a read-only directory as `SHARED_FILE`."""
    guessed_size_max_bytes: int = 0
    """Beyond this, it is a library after all; 0: its kind is no guess."""
    excluded: Paths = ()
    """The directories in it that are libraries, or another app's."""
    pinned: Paths = ()
    """The directories and files in it that a guest may have mounted, so that they must stay where they are."""
    opened: Paths = ()
    """The files in it that the app has open for writing."""
    room_bytes: int = 0
    """How much the mirror may grow."""
    may_write: bool = False
    keeps_folder: bool = False
    """A restore has left the folder as it is to be, so the copy is not written back."""


class Kind(IntEnum):
    """The first byte of a frame."""

    JOB = 1
    CATCH_UP = 2
    """Send what has changed, while the services run."""
    FINISH = 3
    """Send the rest, and mark the copy as complete."""
    SAVE = 4
    """Store the index for the next worker."""
    WRITE_BACK = 5
    DATA = 6
    """Bytes to or from the guest."""
    RECEIVE = 7
    """The worker waits for DATA."""
    PROGRESS = 8
    OUTCOME = 9


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a command."""

    error: str = ""
    hint: str = ""
    is_full: bool = False
    """The error is a lack of space for the mirror."""
    lacks_disk: bool = False
    """The error is that a file system inside the folder is not mounted."""
    sent_bytes: int = 0
    paths: Paths = ()
    mount_points: Paths = ()
    is_outgrown: bool = False
    unsteady: str = ""
    """A path that has kept changing, although the services were paused."""
    unread: str = ""
    """A path that could not be read."""
