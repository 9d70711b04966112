"""Reads the console log of a VM on this node. A followed log ends when the VM stops, but not when it sleeps."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from functools import partial

import trio

from formation.node.queries.local import LocalNode
from formation.vmm.guest.console import LOG_SEGMENT_SIZE_MAX_BYTES, ConsoleStream
from formation.vmm.guest.streams import named_lines
from formation.vmm.guest.timestamps import lines_since, timed_chunk
from formation.vmm.service.guest_access import GuestAccess

# Adding timestamps to this many lines takes about 30 ms.
LOG_TAIL_LINES_MAX = 10_000
# For `tail=all`. Each line has at least one byte.
KEPT_LINES_MAX = 2 * LOG_SEGMENT_SIZE_MAX_BYTES
CHUNK_SIZE_BYTES = 16 * 1024
# How often a followed log checks whether its VM has woken. The lines that were written meanwhile come from the stored log.
WAKE_POLL_INTERVAL_S = 0.5


class LogReader:
    """One request for a log. Call `open`, read `chunks`, and call `aclose` in any case."""

    def __init__(
        self,
        local: LocalNode,
        guests: GuestAccess,
        vm_id: str,
        *,
        follow: bool,
        since_ms: int,
        is_timed: bool,
        names_streams: bool,
    ) -> None:
        self._local = local
        self._guests = guests
        self._vm_id = vm_id
        self._follow, self._since_ms, self._is_timed = follow, since_ms, is_timed
        self._names_streams = names_streams and is_timed
        self._stored = b""
        self._live: ConsoleStream | None = None
        self._was_asleep = False

    async def open(self, line_count: int) -> None:
        """Read the last lines, and attach to the console right after them if the log is followed. Raises `NotFoundError`."""
        self._was_asleep = self._guests.is_asleep(self._vm_id)
        if self._follow and not self._was_asleep:
            self._live = await self._guests.follow_log(self._vm_id, before_start=partial(self._read_stored, line_count))
        if self._live is None:
            await self._read_stored(line_count)

    async def chunks(self) -> AsyncGenerator[bytes, None]:
        """Yield the stored lines, and then any live output."""
        before = self._stored[-1:]
        yield self._take_stored()
        while True:
            while chunk := await self._receive(before):
                yield timed_chunk(chunk, self._local.now_ms(), before=before) if self._is_timed else chunk
                before = chunk
            if not (self._follow and (self._was_asleep or self._guests.is_asleep(self._vm_id))):
                return
            await self.aclose()
            self._since_ms = max(self._since_ms, self._local.now_ms() + 1)
            while self._guests.is_asleep(self._vm_id):  # noqa: ASYNC110 - watching must not involve the VM's worker
                await trio.sleep(WAKE_POLL_INTERVAL_S)
            await self.open(LOG_TAIL_LINES_MAX)
            if self._stored:
                before = self._stored[-1:]
                yield self._take_stored()

    async def aclose(self) -> None:
        """Detach from the console."""
        live, self._live = self._live, None
        if live is not None:
            await close_console(live)

    def _take_stored(self) -> bytes:
        """A log may be followed for months, and need not keep its first lines in memory."""
        stored, self._stored = self._stored, b""
        return stored

    async def _receive(self, before: bytes) -> bytes:
        if self._live is None:
            return b""
        chunk, changes = await self._live.receive_chunk()
        return named_lines(chunk, changes, continues_line=before[-1:] not in (b"", b"\n")) if self._names_streams else chunk

    async def _read_stored(self, line_count: int) -> None:
        if self._since_ms or self._is_timed:
            timed = await self._guests.read_log(self._vm_id, line_count, is_timed=True, names_streams=self._names_streams)
            self._stored = lines_since(timed, self._since_ms, is_timed=self._is_timed) if self._since_ms else timed
        else:
            self._stored = await self._guests.read_log(self._vm_id, line_count)


async def close_console(console: ConsoleStream) -> None:
    """Close a console stream, even in a cancelled task."""
    with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
        await console.aclose()
