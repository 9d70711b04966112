"""Stores the address book and manual bans in `peers.cbor` in the node's data directory.

The file is not essential: a damaged file is moved aside, write errors are logged, and the node continues.
"""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

import structlog
import trio

from formation.core.files.atomic_write import replace_durably
from formation.core.files.reserve import FILE_COUNT

# Ten times the size of a full address book.
FILE_SIZE_MAX_BYTES = 8 * 1024 * 1024

_logger = structlog.get_logger(__name__)


class PeerStore(Protocol):
    """Storage for the encoded address book."""

    async def load(self) -> bytes:
        """Return the saved data, or b"" if there is none or it cannot be read."""

    async def save(self, data: bytes) -> None:
        """Replace the saved data. Calls must not overlap. Never raises."""

    async def put_aside(self, why: str) -> None:
        """Move invalid saved data aside for inspection. Never raises."""


class FilePeerStore:
    """Implements `PeerStore`."""

    def __init__(self, path: Path) -> None:
        self._path = path

    async def load(self) -> bytes:
        """Implements `PeerStore`."""
        return await trio.to_thread.run_sync(self._load)

    async def save(self, data: bytes) -> None:
        """Implements `PeerStore`."""
        await trio.to_thread.run_sync(self._save, data)

    async def put_aside(self, why: str) -> None:
        """Implements `PeerStore`."""
        await trio.to_thread.run_sync(self._put_aside, why)

    def _load(self) -> bytes:
        try:
            with self._path.open("rb") as file:
                data = file.read(FILE_SIZE_MAX_BYTES + 1)
        except FileNotFoundError:
            return b""
        except OSError as exc:
            _logger.warning("peer book not read", path=str(self._path), error=exc.strerror)
            return b""
        if len(data) > FILE_SIZE_MAX_BYTES:
            self._put_aside(f"larger than {FILE_SIZE_MAX_BYTES} bytes")
            return b""
        return data

    def _save(self, data: bytes) -> None:
        try:
            replace_durably(self._path, data, mode=0o600, kept_count=FILE_COUNT)
        except OSError as exc:
            _logger.warning("peer book not written", path=str(self._path), error=exc.strerror)

    def _put_aside(self, why: str) -> None:
        aside = self._path.with_suffix(".damaged")
        _logger.warning("address book moved aside: peers must be discovered again", path=str(aside), why=why)
        try:
            self._path.replace(aside)
        except OSError as exc:
            _logger.warning("peer book not put aside", path=str(self._path), error=exc.strerror)


class MemoryPeerStore:
    """A `PeerStore` in memory."""

    def __init__(self, data: bytes = b"") -> None:
        self.data = data
        self.aside = b""

    async def load(self) -> bytes:
        """Implements `PeerStore`."""
        await trio.lowlevel.checkpoint()
        return self.data

    async def save(self, data: bytes) -> None:
        """Implements `PeerStore`."""
        await trio.lowlevel.checkpoint()
        self.data = data

    async def put_aside(self, why: str) -> None:
        """Implements `PeerStore`."""
        await trio.lowlevel.checkpoint()
        self.data, self.aside = b"", self.data
