"""Safely unpacks a build context uploaded as a tar stream. `Unpacker` confines the paths; this module limits size and count."""

from __future__ import annotations

import contextlib
import errno
import tarfile
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import IO

import trio

from formation.core.errors import HostError, UsageError
from formation.core.files.os_errors import host_errors
from formation.core.files.safe_tar import Unpacker
from formation.core.model.build_context import CONTEXT_COUNT_MAX, CONTEXT_SIZE_MAX_BYTES
from formation.core.units import MIB, format_size

# Smaller uploads stay in memory.
SPOOL_SIZE_BYTES = 8 * MIB
# Errors caused by an inconsistent archive. Any other OSError is a host problem.
_ARCHIVE_ERRNOS = frozenset([errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENOENT, errno.ENAMETOOLONG, errno.ELOOP])


async def receive_context(chunks: AsyncIterator[bytes], directory: Path) -> None:
    """Unpack a tar stream into an empty directory.

    Raises:
      UsageError: the archive is invalid or too large, or a member would escape the directory.
      HostError: the disk is full or failed.
    """
    with tempfile.SpooledTemporaryFile(max_size=SPOOL_SIZE_BYTES, dir=str(directory.parent)) as spool:
        size_bytes = 0
        async for chunk in chunks:
            size_bytes += len(chunk)
            if size_bytes > CONTEXT_SIZE_MAX_BYTES:
                raise UsageError(
                    f"the build context is larger than {format_size(CONTEXT_SIZE_MAX_BYTES)}",
                    hint="add unneeded files to .formignore",
                )
            with host_errors("cannot store the build context", hint="check free space on the node's disk"):
                await trio.to_thread.run_sync(spool.write, chunk)
        spool.seek(0)
        await trio.to_thread.run_sync(_unpack, spool, directory)


def inside(directory: Path, name: str) -> Path:
    """Resolve a path inside the directory, or raise `UsageError` if it escapes."""
    try:
        path = (directory / name).resolve()
        # From Python 3.13, `resolve` accepts a loop.
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            path.stat()
    # The name contains a NUL, or symlinks form a loop.
    except (ValueError, RuntimeError, OSError):
        path = None
    if path is None or not path.is_relative_to(directory.resolve()):
        raise UsageError(f"{name[:200]!r} is outside the build context", hint="move the file into the context directory")
    return path


def _unpack(spool: IO[bytes], directory: Path) -> None:
    name = ""
    unpacked_bytes = 0
    unpacker = Unpacker(directory, what="build context")
    try:
        with tarfile.open(fileobj=spool, mode="r:") as archive:
            for count, member in enumerate(archive, start=1):
                name = member.name
                unpacked_bytes += max(0, member.size)
                # Sparse members can expand far beyond the uploaded size.
                if count > CONTEXT_COUNT_MAX or unpacked_bytes > CONTEXT_SIZE_MAX_BYTES:
                    raise UsageError(
                        "the unpacked build context exceeds the limit on size or file count",
                        hint="add unneeded files to .formignore",
                    )
                unpacker.write(archive, member)
            # tarfile treats a truncated or damaged header as the end. A real end is a block of zeros (pax, "ustar
            # Interchange").
            spool.seek(archive.offset)
            if spool.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
                raise tarfile.ReadError(f"damaged or truncated after {name[:200]!r}")
    except tarfile.TarError as exc:
        raise UsageError(
            f"the build context is not a tar stream: {exc}",
            hint="send an uncompressed tar archive, or use formation image build",
        ) from exc
    except OSError as exc:
        if exc.errno in _ARCHIVE_ERRNOS:
            raise unpacker.refusal(name, str(exc.strerror)) from exc
        raise HostError(f"cannot unpack the build context: {exc.strerror}", hint="check free space on the node's disk") from exc
    # tarfile raises these for crafted headers: bad numbers, NUL in names, dates beyond time_t, chains of long names.
    except (ValueError, LookupError, OverflowError, RecursionError) as exc:
        raise UsageError(
            f"the build context is not a tar stream: bad header after {name[:200]!r}",
            hint="send an uncompressed tar archive, or use formation image build",
        ) from exc
