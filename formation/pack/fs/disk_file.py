"""A file of the build context that stays on disk, so that a build needs no memory for its content."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from formation.core.errors import UsageError
from formation.core.files.atomic_write import open_parent_directory, open_plain
from formation.core.units import MIB

_READ_SIZE_BYTES = 1 * MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskFile:
    """A file's location, and its size and hash when the build started."""

    context_dir: Path
    path: str
    """Relative and normalised."""
    size_bytes: int
    sha256: bytes

    def chunks(self) -> Iterator[bytes]:
        """The content, read without following a symbolic link. Blocks.

        Raises:
          UsageError: the file has changed. Cache keys come from `sha256`, so other content must not be built.
        """
        digest, left_bytes = hashlib.sha256(), self.size_bytes
        try:
            with (
                open_parent_directory(self.path, below=self.context_dir) as directory_fd,
                open_plain(self.path.rpartition("/")[2], folder_fd=directory_fd) as file,
            ):
                while left_bytes and (data := file.read(min(left_bytes, _READ_SIZE_BYTES))):
                    digest.update(data)
                    left_bytes -= len(data)
                    yield data
        except OSError as exc:
            raise UsageError(f"cannot read {self.path} of the build context: {exc.strerror}", hint="build again") from exc
        if digest.digest() != self.sha256:
            raise UsageError(f"{self.path} changed during the build", hint="build again when nothing writes to it")


@dataclass(frozen=True, slots=True, kw_only=True)
class Content:
    """The content of a file or link, in memory or on disk."""

    data: bytes = b""
    """A file's content or a link's target."""
    on_disk: DiskFile | None = None
    """Set instead of `data` for a file that stays on disk."""

    @property
    def size_bytes(self) -> int:
        """The size of the file's content."""
        return self.on_disk.size_bytes if self.on_disk else len(self.data)

    @property
    def sha256(self) -> bytes:
        """The SHA-256 hash of the file's content."""
        return self.on_disk.sha256 if self.on_disk else hashlib.sha256(self.data).digest()

    def chunks(self) -> Iterable[bytes]:
        """Return the content in pieces of bounded size."""
        return self.on_disk.chunks() if self.on_disk else (self.data,)
