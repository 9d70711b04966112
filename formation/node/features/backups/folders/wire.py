"""The messages of a folder's worker, each in a frame. All but the last one get a frame in response.

Its own node responds, or passes them on unchanged to the node of the target.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.backup.folders.files import FILE_SIZE_MAX_BYTES
from formation.backup.folders.messages import FolderResult, FolderTask
from formation.backup.folders.snapshot import as_listed
from formation.core.errors import DecodeError, FormationError
from formation.vmm.hypervisor.hardware import Owners

FRAME_SIZE_MAX_BYTES = FILE_SIZE_MAX_BYTES + 1024
NAMED_COUNT_MAX = 200
"""How many paths a result names."""

_Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The first frame that a worker receives."""

    task: FolderTask
    path: str
    owners: Owners
    program: str
    cache: str


class ListFiles(msgspec.Struct, frozen=True, tag="list"):
    """The response is a JSON object with the size of each of the repository's files."""


class ReadFile(msgspec.Struct, frozen=True, tag="read"):
    """The response has the bytes."""

    path: str
    offset: _Size
    size_bytes: _Size


class WriteFile(msgspec.Struct, frozen=True, tag="write"):
    """The response is empty, and comes when the file is stored."""

    path: str
    data: bytes


class Progress(msgspec.Struct, frozen=True, tag="progress"):
    """The work has advanced. The response is empty."""

    done_bytes: _Size
    total_bytes: _Size


class Done(msgspec.Struct, frozen=True, tag="done"):
    """The task has succeeded."""

    result: FolderResult


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """The task has failed."""

    code: str
    message: str
    hint: str

    @classmethod
    def of(cls, error: FormationError) -> Failed:
        """Describe an error."""
        return cls(error.code, as_listed(error.message), as_listed(error.hint))


Request = ListFiles | ReadFile | WriteFile | Progress
Message = Request | Done | Failed
_DECODER: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode_message(message: Message) -> bytes:
    """Return a frame's payload."""
    return msgspec.msgpack.encode(message)


def decode_message(data: bytes) -> Message:
    """Parse a frame's payload, or raise `DecodeError`."""
    try:
        return _DECODER.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError(f"invalid message about a folder: {exc}") from exc
