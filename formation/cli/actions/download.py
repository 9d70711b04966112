"""Downloads an export from a node into a file."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable
from pathlib import Path

from formation.cli.framework.context import Cli
from formation.core.errors import HostError, UnavailableError

# Checkpoints are at least a minute apart and a download takes seconds, so a third failure has another cause.
EXPORT_TRY_COUNT = 3


def download(cli: Cli, path: str, file: Path) -> int:
    """Download a file from the node atomically, with retries, and return its size in bytes."""
    for left in range(EXPORT_TRY_COUNT - 1, -1, -1):
        try:
            return save_download(cli.client.stream(path), file)
        except UnavailableError:
            # The node may have stored a newer checkpoint while it was sending the previous one.
            if left == 0:
                raise
    raise AssertionError("the last try returns or raises")


def save_download(chunks: Iterable[bytes], file: Path) -> int:
    """Write a file atomically, and return its size in bytes."""
    size_bytes = 0
    try:
        with tempfile.NamedTemporaryFile("wb", dir=file.absolute().parent, prefix=f".{file.name}.", delete=False) as part:
            try:
                for chunk in chunks:
                    part.write(chunk)
                    size_bytes += len(chunk)
                part.flush()
                os.fsync(part.fileno())
                os.replace(part.name, file)
            except BaseException:
                os.unlink(part.name)
                raise
    except OSError as exc:
        raise HostError(f"cannot write {file}: {exc.strerror or exc}", hint="check the directory and its free space") from exc
    return size_bytes
