"""Temporary directories for builds, imports and downloads."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from formation.core.files.os_errors import host_errors

# Tells this process's scratch directories from those that a crash left.
_SCRATCH_PREFIX = f"context-{secrets.token_hex(4)}-"


def is_own_scratch(path: Path) -> bool:
    """Whether this process has made the directory."""
    return path.name.startswith(_SCRATCH_PREFIX)


@asynccontextmanager
async def scratch_directory(parent: Path) -> AsyncIterator[Path]:
    """Yield a temporary directory for a build context, or raise `HostError` if it cannot be created."""
    with host_errors("cannot store the build context", hint="check free space on the node's disk"):
        directory = TemporaryDirectory(prefix=_SCRATCH_PREFIX, dir=parent, ignore_cleanup_errors=True)
    try:
        yield Path(directory.name)
    finally:
        # Deleting tens of thousands of files would block the event loop for seconds.
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(directory.cleanup)
