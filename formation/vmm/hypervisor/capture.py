"""The content of all of a VM's disks at one moment; see `Hypervisor.capture`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from formation.backup.source import DiskSource
from formation.core.errors import HostError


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


def marks_of(token: str) -> frozenset[str]:
    """Return the marks in a token."""
    return frozenset(token.split())
