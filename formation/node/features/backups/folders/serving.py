"""Responds to a worker from a target. A worker may read its repository and, for a backup, add files. It can destroy nothing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ParamSpec, Protocol, TypeVar

import msgspec

from formation.backup.folders.files import Files, is_essential
from formation.backup.target.storage import Storage
from formation.core.errors import DeniedError
from formation.node.features.backups.folders import wire

P = ParamSpec("P")
T = TypeVar("T")


class TargetConnection(Protocol):
    """The use of one target."""

    @property
    def storage(self) -> Storage:
        """Its files."""

    async def run(self, work: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
        """Call a blocking function."""


@dataclass(slots=True, kw_only=True)
class FileService:
    """The target's side of one task."""

    connection: TargetConnection
    files: Files
    may_write: bool
    report: Callable[[int, int], None]
    """Takes the bytes done and their total."""
    read_bytes: int = 0
    sent_bytes: int = 0
    total_bytes: int = 0

    async def respond(self, request: wire.Request) -> bytes:
        """Return the response to a request."""
        match request:
            case wire.ListFiles():
                return msgspec.json.encode(self.files.sizes)
            case wire.Progress(done_bytes, total_bytes):
                self.total_bytes = total_bytes
                self.report(done_bytes if self.may_write else min(self.read_bytes, total_bytes), total_bytes)
            case wire.ReadFile(path, offset, size_bytes):
                data = await self.connection.run(self.files.read, path, offset, size_bytes)
                self.read_bytes += len(data)
                if not self.may_write:
                    self.report(min(self.read_bytes, self.total_bytes), self.total_bytes)
                return data
            case wire.WriteFile(path, data):
                if not self.may_write or is_essential(path):
                    raise DeniedError("its node tried to change the stored backups", hint="formation node logs")
                if path not in self.files.sizes:
                    await self.connection.run(self.files.write, path, data)
                    self.sent_bytes += len(data)
        return b""
