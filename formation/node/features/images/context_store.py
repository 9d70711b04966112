"""A content-addressed cache of build context files, so that clients upload only what the node lacks.

`contexts/HEX` is a complete file named by its SHA-256, and `contexts/HEX.part` is a partial upload.

Rules: (1) a file gets its final name by rename, after its digest is verified; (2) no file of a context is evicted between
its offer and its build; (3) a Formfile is deleted after its build, because it may contain a password.
"""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio

from formation.core.errors import HostError, NotFoundError, UsageError
from formation.core.model.build_context import CONTEXT_COUNT_MAX, FILE_HEAD_SIZE_BYTES, ContextItem, check_items
from formation.core.units import KIB, MIB, format_size
from formation.node.http.route import API_HINT
from formation.node.scratch import is_own_scratch, scratch_directory
from formation.pack.store.caches import TEMPORARY, WEEK_S, Cache, Caches

# A client has this long to upload a context and start its build. Afterwards, the cached files may be evicted.
UPLOAD_TIME_MAX_S = 3600.0
# The disk also holds the VMs and the replicated state, so an upload must not fill it.
FREE_DISK_MIN_BYTES = 512 * MIB
LIST_SIZE_MAX_BYTES = CONTEXT_COUNT_MAX * 256
# Contexts being uploaded or built. The largest file list takes about 20 MB.
OPEN_COUNT_MAX = 8
# Batch writes, because each one costs a switch to a thread.
_WRITE_SIZE_BYTES = 1024 * KIB


@dataclass(frozen=True, slots=True)
class MissingFile:
    """A file that the client must upload."""

    content: str
    """SHA-256 in hex."""
    offset: int
    """Bytes already received."""
    size_bytes: int


class ContextStore:
    """The build contexts in a node's data directory. Their files are evicted through `caches`."""

    def __init__(self, data_dir: Path, caches: Caches) -> None:
        self._data_dir, self._directory, self._caches = data_dir, data_dir / "contexts", caches
        self._awaited: dict[str, tuple[float, frozenset[str]]] = {}
        """For each open context whose build has not ended: the time of its offer or last upload, and its files."""
        self._open: dict[str, tuple[ContextItem, ...]] = {}
        self._receiving = trio.Lock()
        uploads = Cache(name="uploaded files", directory=self._directory, idle_max_s=WEEK_S, is_needed=self._is_awaited)
        scratch = Cache(name=TEMPORARY, directory=data_dir, pattern="context-*", idle_max_s=0.0, is_needed=is_own_scratch)
        caches.add((uploads, scratch))

    def _is_awaited(self, path: Path) -> bool:
        is_receiving, now_s = self._receiving.locked(), time.monotonic()
        awaited = tuple(self._awaited.values())
        return any(path.stem in files and (is_receiving or now_s < at_s + UPLOAD_TIME_MAX_S) for at_s, files in awaited)

    def _await_build(self, context_id: str) -> None:
        if items := self._open.get(context_id):
            self._awaited[context_id] = time.monotonic(), frozenset(item.content for item in items if item.kind == "file")

    async def offer(self, chunks: AsyncIterator[bytes]) -> tuple[str, tuple[MissingFile, ...]]:
        """Receive a context's file list, and return the context id and the missing files.

        Raises:
          UsageError: the list is invalid or too large.
          HostError: the disk is full or failed.
        """
        data = bytearray()
        async for chunk in chunks:
            data += chunk
            if len(data) > LIST_SIZE_MAX_BYTES:
                raise UsageError("the build context's file list is too long", hint="add unneeded files to .formignore")
        items = await trio.to_thread.run_sync(_parse, bytes(data))
        context_id = hashlib.sha256(data).hexdigest()
        self._open.pop(context_id, None)
        self._open[context_id] = items
        while len(self._open) > OPEN_COUNT_MAX:
            oldest = next(iter(self._open))
            del self._open[oldest]
            self._awaited.pop(oldest, None)
        self._await_build(context_id)
        async with self._caches.using():
            return context_id, await trio.to_thread.run_sync(self._find_missing, items)

    async def receive(self, context_id: str, chunks: AsyncIterator[bytes]) -> int:
        """Receive files of a context, and return the byte count. Partial uploads are kept after a failure.

        Raises:
          NotFoundError: the context is unknown.
          UsageError: a file is not in the context or does not match its digest.
          HostError: the disk is full or failed.
        """
        sizes = {item.content: item.size_bytes for item in self._items(context_id) if item.kind == "file"}
        source = _Source(chunks)
        # Concurrent uploads of the same file would write to the same path.
        async with self._receiving:
            while head := await source.take(FILE_HEAD_SIZE_BYTES):
                content, offset = head[:32].hex(), int.from_bytes(head[32:], "big")
                if content not in sizes or offset > sizes[content]:
                    raise UsageError("an uploaded file is not part of the build context", hint="run the build again")
                await self._receive_file(content, offset, sizes[content], source)
            self._await_build(context_id)
        return source.received_bytes

    @asynccontextmanager
    async def opened(self, context_id: str, *, formfile: str) -> AsyncIterator[Path]:
        """Yield a temporary directory with the context's files. On exit, delete it and the cached Formfile.

        Raises:
          NotFoundError: the context is unknown or incomplete.
          HostError: the disk is full or failed.
        """
        items = self._items(context_id)
        async with scratch_directory(self._data_dir) as directory:
            try:
                await trio.to_thread.run_sync(self._lay_out, items, directory)
                yield directory
                if any(item.path == formfile for item in items):
                    # Without its Formfile, the context needs a new offer anyway, and a long file list takes much memory.
                    self._open.pop(context_id, None)
            finally:
                self._awaited.pop(context_id, None)
                for item in items:
                    if item.path == formfile:
                        (self._directory / item.content).unlink(missing_ok=True)

    def _items(self, context_id: str) -> tuple[ContextItem, ...]:
        try:
            return self._open[context_id]
        except KeyError:
            raise NotFoundError(f"unknown build context {context_id[:19]!r}", hint="run the build again") from None

    def _find_missing(self, items: Sequence[ContextItem]) -> tuple[MissingFile, ...]:
        """Return the missing files, and mark the cached ones as used. Blocks."""
        wanted = {item.content: item.size_bytes for item in items if item.kind == "file"}
        missing = []
        with _disk():
            self._directory.mkdir(mode=0o700, exist_ok=True)
            for content, size_bytes in wanted.items():
                try:
                    os.utime(self._directory / content)
                except FileNotFoundError:
                    partial_file = self._part(content)
                    offset = partial_file.stat().st_size if partial_file.exists() else 0
                    missing.append(MissingFile(content, min(offset, size_bytes), size_bytes))
            free_bytes = shutil.disk_usage(self._directory).free
        needed_bytes = sum(one.size_bytes - one.offset for one in missing)
        if needed_bytes > MIB and needed_bytes + FREE_DISK_MIN_BYTES > free_bytes:
            raise HostError(
                f"the build context needs {format_size(needed_bytes)}, and the node's disk has {format_size(free_bytes)} free",
                hint="free space with formation image prune, or add unneeded files to .formignore",
            )
        return tuple(missing)

    def _part(self, content: str) -> Path:
        return self._directory / f"{content}.part"

    async def _receive_file(self, content: str, offset: int, size_bytes: int, source: _Source) -> None:
        path = self._part(content)
        with _disk():
            file = path.open("r+b" if offset else "wb")
        with file:
            with _disk():
                if offset != os.fstat(file.fileno()).st_size:
                    raise UsageError(
                        "cannot resume the upload: the offset does not match the bytes received so far",
                        hint="run the build again",
                    )
                file.seek(offset)
            left = size_bytes - offset
            while left:
                data = await source.take_some(min(left, _WRITE_SIZE_BYTES))
                with _disk():
                    await trio.to_thread.run_sync(file.write, data)
                left -= len(data)
        await trio.to_thread.run_sync(self._finish, content)

    def _finish(self, content: str) -> None:
        path = self._part(content)
        with _disk():
            with path.open("rb") as file:
                is_right = hashlib.file_digest(file, "sha256").hexdigest() == content
            if not is_right:
                path.unlink()
                raise UsageError(
                    "a file of the build context changed during the upload",
                    hint="run the build again when nothing is writing to the file",
                )
            path.replace(self._directory / content)

    def _lay_out(self, items: Sequence[ContextItem], directory: Path) -> None:
        """Build the context's tree in an empty directory. `check_items` guarantees that no path leads through a
        link or file.
        """
        with _disk():
            for item in items:
                place = directory / item.path
                if item.kind == "directory":
                    place.mkdir(parents=True, exist_ok=True)
                    continue
                place.parent.mkdir(parents=True, exist_ok=True)
                if item.kind == "link":
                    place.symlink_to(item.content)
                elif item.is_executable:
                    # Copy instead of linking: a hard link shares its mode with non-executable uses of the same content.
                    shutil.copyfile(self._directory / item.content, place)
                    place.chmod(0o755)
                else:
                    place.hardlink_to(self._directory / item.content)


class _Source:
    """Buffers a stream of chunks for reads of a given size."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._chunks = chunks
        self._rest = b""
        self.received_bytes = 0

    async def take_some(self, size_max_bytes: int) -> bytes:
        """Return the next bytes, or raise `UsageError` if the stream has ended."""
        if not self._rest and not await self._fill():
            raise _interrupted()
        data, self._rest = self._rest[:size_max_bytes], self._rest[size_max_bytes:]
        return data

    async def take(self, size_bytes: int) -> bytes:
        """Return exactly `size_bytes` bytes, or b"" at the end of the stream."""
        while len(self._rest) < size_bytes:
            if not await self._fill():
                if self._rest:
                    raise _interrupted()
                return b""
        data, self._rest = self._rest[:size_bytes], self._rest[size_bytes:]
        return data

    async def _fill(self) -> bool:
        async for chunk in self._chunks:
            self.received_bytes += len(chunk)
            self._rest += chunk
            if chunk:
                return True
        return False


def _interrupted() -> UsageError:
    hint = "run the build again; the upload resumes where it stopped"
    return UsageError("the upload of the build context was interrupted", hint=hint)


def _parse(data: bytes) -> tuple[ContextItem, ...]:
    try:
        items = tuple(msgspec.json.decode(line, type=ContextItem) for line in data.splitlines())
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise UsageError(f"invalid file list for the build context: {exc}", hint=API_HINT) from exc
    check_items(items)
    return items


@contextmanager
def _disk() -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as exc:
        raise NotFoundError(
            "a file of the build context is missing on the node", hint="run the build again; only missing files are uploaded"
        ) from exc
    except OSError as exc:
        hint = (
            "check free space on the node's disk"
            if exc.errno in (errno.ENOSPC, errno.EDQUOT)
            else "formation node logs may show the cause"
        )
        raise HostError(f"cannot store the build context: {exc.strerror}", hint=hint) from exc
