"""The content of all of a VM's disks at one moment; see `Hypervisor.capture`."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from formation.backup.source import DiskSource
from formation.core.errors import HostError

COPIES_READER = "point"
# Enough for six backup targets. Beyond that, the target that was served longest ago reads the disks in full.
OTHER_MARK_COUNT_MAX = 24
_READER_MARK = "reader:"
_OTHER_READER = "backup"


class CaptureInterruptedError(HostError):
    """A boot, a stop or another operation on the VM took precedence over a capture. Nothing is wrong; capture again later."""

    retryable = True

    def __init__(self, message: str, *, hint: str = "try again in a moment") -> None:
        super().__init__(message, hint=hint)


@dataclass(frozen=True, slots=True, kw_only=True)
class Capture:
    """The disks as a power cut would have left them. They can be read until the capture's context ends."""

    disks: Sequence[DiskSource]
    """The root disk, then the volumes by name."""
    taken_ms: int
    """The moment, in milliseconds since the Unix epoch."""
    pause_ms: int
    """How long the guest was held up."""
    token: str
    """The `since` of a later capture that is to yield only the changes after this one. It survives a node restart."""
    services_pause_ms: int = 0
    """How long the guest's services were paused, which includes `pause_ms`. Only a mirror needs that."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UnchangedDisk:
    """A `DiskSource` for a disk that has not changed since the previous point."""

    name: str
    size_bytes: int
    is_incremental: bool = True

    def blocks(self) -> Iterator[int]:
        """Yield nothing."""
        return iter(())

    def read(self, block: int) -> bytes:
        """Raise `HostError`, because the content was not captured."""
        raise HostError(f"block {block} of disk {self.name} was not captured", hint="capture the whole disk")


def make_token(marks: Iterable[str]) -> str:
    """Combine marks into a token. A mark is a word that identifies the state of one or more disks."""
    return " ".join(sorted(set(marks)))


def for_reader(token: str, reader: str) -> str:
    """Return a `since` for a reader other than the copies. One reader's captures do not expire the tokens of another."""
    marks = [mark for mark in marks_of(token) if not mark.startswith(_READER_MARK)]
    return make_token([*marks, _READER_MARK + _OTHER_READER + hashlib.sha256(reader.encode()).hexdigest()[:16]])


def reader_of(since: frozenset[str]) -> str:
    """Return a word without hyphens that identifies the reader of a capture."""
    return next((mark.removeprefix(_READER_MARK) for mark in since if mark.startswith(_READER_MARK)), COPIES_READER)


def expired_marks(marks: Sequence[str], since: frozenset[str], *, spare_count: int) -> list[str]:
    """Return the marks whose changes a driver stops tracking at a capture.

    Args:
      marks: oldest first. Each starts with its reader and a hyphen.
      spare_count: how many of this reader's marks stay besides those in `since`.
    """
    prefix = f"{reader_of(since)}-"
    own = [mark for mark in reversed(marks) if mark.startswith(prefix) and mark not in since]
    others = [mark for mark in reversed(marks) if mark.startswith(_OTHER_READER) and not mark.startswith(prefix)]
    return [mark for mark in (*own[spare_count:], *others[OTHER_MARK_COUNT_MAX:]) if mark not in since]


def marks_of(token: str) -> frozenset[str]:
    """Return the marks in a token."""
    return frozenset(token.split())
