"""Uploads a build context: only the files that the build uses, and only the parts that the node does not have."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

import msgspec

from formation.api.image_jobs import OFFER_CONTEXT, UPLOAD_FILES
from formation.client.images.session import ImageSession, OnLine, ProgressLine
from formation.core.errors import UnavailableError, UsageError
from formation.core.files.atomic_write import open_parent_directory, open_plain
from formation.core.model.build_context import CONTEXT_COUNT_MAX, CONTEXT_SIZE_MAX_BYTES, ContextItem
from formation.core.units import KIB, MIB, format_size

_CHUNK_SIZE_BYTES = 256 * KIB
# A connection that breaks this often during one upload will keep breaking.
ATTEMPT_COUNT_MAX = 5
_PAUSE_S = 1.0
# Progress is reported after this many bytes, because drawing it is slower than hashing a chunk.
_TICK_SIZE_BYTES = 4 * MIB


class _ByteProgress:
    """Reports how much of `total_bytes` is done."""

    def __init__(self, on_line: OnLine, what: str, *, total_bytes: int) -> None:
        self._on_line, self._what, self._total_bytes, self._done_bytes = on_line, what, total_bytes, 0

    def add(self, size_bytes: int) -> None:
        before_bytes = self._done_bytes
        self._done_bytes += size_bytes
        if not before_bytes or self._done_bytes // _TICK_SIZE_BYTES > before_bytes // _TICK_SIZE_BYTES:
            self._on_line(ProgressLine("bytes", self._what, self._done_bytes, self._total_bytes))


def describe_files(directory: Path, files: Sequence[Path], on_line: OnLine) -> tuple[ContextItem, ...]:
    """Hash files, links and directories below `directory`. Raises UsageError if they are unreadable or too large."""
    items = []
    try:
        total_bytes = sum(path.lstat().st_size for path in files)
        if total_bytes > CONTEXT_SIZE_MAX_BYTES or len(files) > CONTEXT_COUNT_MAX:
            raise UsageError(
                f"cannot upload {format_size(total_bytes)} in {len(files)} files; "
                f"the limit is {format_size(CONTEXT_SIZE_MAX_BYTES)} in {CONTEXT_COUNT_MAX} files",
                hint="list unneeded files in .formignore; for an image, compress the archive or use a registry",
            )
        meter = _ByteProgress(on_line, "checksum", total_bytes=total_bytes)
        for name in sorted(str(path.relative_to(directory)) for path in files):
            if (directory / name).is_symlink():
                # `docker save` links a layer that occurs twice.
                items.append(ContextItem(name, "link", content=str((directory / name).readlink())))
                continue
            if (directory / name).is_dir():
                items.append(ContextItem(name, "directory"))
                continue
            digest = hashlib.sha256()
            with _open(directory, name) as file:
                while data := file.read(_CHUNK_SIZE_BYTES):
                    digest.update(data)
                    meter.add(len(data))
                is_executable = bool(os.fstat(file.fileno()).st_mode & 0o100)
                items.append(ContextItem(name, "file", is_executable, file.tell(), digest.hexdigest()))
    except OSError as exc:
        raise UsageError(f"cannot read {exc.filename or directory}: {exc.strerror}", hint="check its owner and mode") from exc
    return tuple(items)


def send_context(session: ImageSession, directory: Path, items: Sequence[ContextItem], on_line: OnLine) -> str:
    """Upload `items` (sorted by path) from `directory`, and return the context's id. An interrupted upload resumes.

    Raises:
      UsageError: a file is unreadable or changed during the upload.
      UnavailableError: the connection broke repeatedly.
    """
    listed = b"".join(msgspec.json.encode(item) + b"\n" for item in items)
    files = {item.content: item for item in items if item.kind == "file"}
    sent_bytes = 0
    for attempt in range(1, ATTEMPT_COUNT_MAX + 1):
        try:
            context_id, missing = _offer(session, listed)
            if not missing:
                if (size_bytes := sum(item.size_bytes for item in items)) >= MIB:
                    on_line(ProgressLine("sent", f"sent {format_size(sent_bytes)} of {format_size(size_bytes)}"))
                return context_id
            wanted = [(files[content], offset) for content, offset in missing]
            list(session.lines(UPLOAD_FILES, {"context": context_id}, read_files(directory, wanted, on_line)))
            sent_bytes += sum(item.size_bytes - offset for item, offset in wanted)
        except UnavailableError:
            if attempt == ATTEMPT_COUNT_MAX:
                raise
            time.sleep(_PAUSE_S)
    raise UsageError(f"{directory} changed during the upload", hint="build again when no process is writing to it")


def _offer(session: ImageSession, listed: bytes) -> tuple[str, list[tuple[str, int]]]:
    """Send the file list. Return the context id and the (SHA-256, offset) of each file that is missing."""
    lines = list(session.lines(OFFER_CONTEXT, {}, (listed,)))
    if not lines or "result" not in lines[-1]:
        raise UnavailableError("the node ended the upload without a result", hint="see formation node logs, then build again")
    return lines[-1]["result"]["context"], [file for line in lines for file in line.get("missing", ())]


def read_files(directory: Path, wanted: Sequence[tuple[ContextItem, int]], on_line: OnLine) -> Iterator[bytes]:
    """Yield the body of `POST /v1/images/files`: each file from its offset. Raises UsageError if a file has changed."""
    meter = _ByteProgress(on_line, "upload", total_bytes=sum(item.size_bytes - offset for item, offset in wanted))
    for item, offset in wanted:
        with _open(directory, item.path) as file:
            yield bytes.fromhex(item.content) + offset.to_bytes(8, "big")
            file.seek(offset)
            left = item.size_bytes - offset
            while left:
                data = file.read(min(left, _CHUNK_SIZE_BYTES))
                if not data:
                    raise _changed(item.path, "it became shorter")
                left -= len(data)
                yield data
                meter.add(len(data))


def _open(directory: Path, path: str) -> BinaryIO:
    """Open a file without following symlinks, so that a writer to the directory cannot make us upload another file."""
    try:
        with open_parent_directory(path, below=directory) as folder_fd:
            return open_plain(path.rpartition("/")[2], folder_fd=folder_fd)
    except OSError as exc:
        raise _changed(path, str(exc.strerror)) from exc


def _changed(path: str, why: str) -> UsageError:
    return UsageError(f"{path} changed during the upload: {why}", hint="build again when no process is writing to it")
