"""Downloads an export from a node into a file."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from formation.cli.framework.context import Cli
from formation.core.errors import UnavailableError
from formation.core.files.atomic_write import write_stream

# Checkpoints are at least a minute apart and a download takes seconds, so a third failure has another cause.
EXPORT_TRY_COUNT = 3


def download(cli: Cli, path: str, file: Path) -> int:
    """Download a file from the node atomically, with retries, and return its size in bytes."""
    for _ in range(EXPORT_TRY_COUNT - 1):
        # The node may have stored a newer checkpoint while it was sending the previous one.
        with suppress(UnavailableError):
            return write_stream(cli.client.stream(path), file)
    return write_stream(cli.client.stream(path), file)
