"""Reads a captured disk from QEMU's NBD server. All methods block.

The server is untrusted, so every length is bounded. One batch is read at a time: QEMU before 9.2 aborts when two reads of a
copy-before-write snapshot overlap.

QEMU 7.2 answers from the live disk instead of the scratch file when a request has a saved cluster before an unsaved one (a
wrong result of `hbitmap_status`). So each read covers one cluster, and a hole counts only if the scratch file has one too.
"""

from __future__ import annotations

import socket
import struct
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from heapq import merge

from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK
from formation.core.errors import HostError
from formation.core.units import GIB, KIB
from formation.vmm.guest.exit_reason import printable
from formation.vmm.hypervisor.capture import CaptureInterruptedError
from formation.vmm.hypervisor.qemu import nbd
from formation.vmm.hypervisor.qemu.nbd import ChunkType, Command, Option, OptionReply

# QEMU responds as fast as the node's disk does.
RESPONSE_DEADLINE_S = 60.0
# Lengths have 32 bits. QEMU looks for the holes of one request without serving its guest, so it must not be too large.
_WINDOW_SIZE_BYTES = GIB // 4
# QEMU takes requests below 2 GiB.
_TRIM_SIZE_BYTES = GIB
# The unit in which the filter saves data to a raw file.
_CLUSTER_SIZE_BYTES = 64 * KIB
# QEMU sends at most 1 MiB of extents.
_CHUNK_SIZE_MAX_BYTES = 1024 * 1024 + 4
# With a round trip for each block, the threads that encrypt would wait for a third of their time.
_BATCH_BLOCK_COUNT = 8
_RECEIVE_SIZE_BYTES = BLOCK_SIZE_BYTES + KIB
# Shorter runs of changed blocks are read without looking for holes in them.
_LONG_RUN_BLOCK_COUNT = 16
_OPTION_REPLY_COUNT_MAX = 16
_EXTENT = struct.Struct(">II")
_DONT_FRAGMENT = 1 << 2
_DONE = 1
_DIRTY = 1
_ZERO = 2


class _ReadAhead(threading.local):
    """The rest of a thread's last batch."""

    def __init__(self) -> None:
        self.blocks: dict[int, list[memoryview]] = {}


@dataclass(eq=False, repr=False)
class NbdDisk:
    """A `DiskSource` behind an NBD connection, of which it takes ownership. Call `prepare` first."""

    sock: socket.socket
    _: KW_ONLY
    name: str
    size_bytes: int
    bitmap: str
    """The exported dirty bitmap that lists the changed blocks; empty to read all data."""
    check: Callable[[], None]
    """Called before each batch; raises `HostError` to abandon the capture."""
    saved_blocks: Callable[[], Iterable[int]]
    """Yields the blocks that have data in the scratch file, in ascending order."""
    reads_ahead: bool = True
    """False for an incomplete disk, where a block that nobody has asked for may have to be fetched."""

    def __post_init__(self) -> None:
        self.is_incremental = bool(self.bitmap)
        self._context = f"qemu:dirty-bitmap:{self.bitmap}" if self.bitmap else "base:allocation"
        self._unread = memoryview(b"")
        self._ahead = _ReadAhead()
        self._lock = threading.Lock()
        self._runs: list[range] = []
        self._data_runs = self._runs
        """The parts of `_runs` that are not known to be zeros."""
        self.sock.settimeout(RESPONSE_DEADLINE_S)

    def prepare(self, export: str) -> None:
        """Open the export, list the blocks to read, and tell QEMU that it need not preserve the others."""
        with self._talking():
            self._handshake(export)
            self._list_blocks(0, self.size_bytes)
            if not self.is_incremental:
                self._runs = self._data_runs = self._with_saved_blocks(self._runs)
            at = 0
            for run in self._runs:
                self._trim(at, run.start * BLOCK_SIZE_BYTES)
                at = run.stop * BLOCK_SIZE_BYTES
            self._trim(at, self.size_bytes)

    @property
    def may_have_holes(self) -> bool:
        """Whether `skip_holes` is worth a second connection."""
        return self.is_incremental and any(len(run) >= _LONG_RUN_BLOCK_COUNT for run in self._runs)

    def skip_holes(self, probe: NbdDisk, export: str) -> None:
        """Find the changed blocks that are holes, through a new connection without a bitmap, so that they need no read.

        A guest that trims a file system changes all of its free space.
        """
        with probe._talking():
            probe._handshake(export)
            for run in self._runs:
                if len(run) >= _LONG_RUN_BLOCK_COUNT:
                    probe._list_blocks(run.start * BLOCK_SIZE_BYTES, min(run.stop * BLOCK_SIZE_BYTES, self.size_bytes))
                else:
                    probe._runs.append(run)
        self._data_runs = self._with_saved_blocks(probe._runs)

    def blocks(self) -> Iterator[int]:
        """See `DiskSource`."""
        return (block for run in self._runs for block in run)

    def read(self, block: int) -> bytes:
        """See `DiskSource`."""
        if self._is_hole(block):
            return ZERO_BLOCK[: self.size_bytes - block * BLOCK_SIZE_BYTES]
        if block not in self._ahead.blocks:
            self.check()
            following = range(block + 1, block - block % _BATCH_BLOCK_COUNT + _BATCH_BLOCK_COUNT) if self.reads_ahead else ()
            self._ahead.blocks = self._read_blocks([block, *(each for each in following if _is_in(self._data_runs, each))])
        return b"".join(self._ahead.blocks.pop(block))

    def _read_blocks(self, blocks: list[int]) -> dict[int, list[memoryview]]:
        """Return the clusters of each block."""
        offsets = {
            block: range(block * BLOCK_SIZE_BYTES, min((block + 1) * BLOCK_SIZE_BYTES, self.size_bytes), _CLUSTER_SIZE_BYTES)
            for block in blocks
        }
        awaited = {start: min(_CLUSTER_SIZE_BYTES, self.size_bytes - start) for each in offsets.values() for start in each}
        clusters: dict[int, memoryview] = {}
        with self._talking():
            self._send(Command.READ, awaited.items(), flags=_DONT_FRAGMENT)
            while awaited:
                reply = self._receive_reply(ChunkType.OFFSET_DATA)
                start, data = int.from_bytes(reply[:8]), reply[8:]
                if awaited.pop(start, None) != len(data):
                    raise self._invalid("another block")
                clusters[start] = data
        return {block: [clusters[start] for start in starts] for block, starts in offsets.items()}

    def close(self) -> None:
        """End the connection, and with it any call in another thread."""
        with suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)
        with self._lock:
            self.sock.close()

    def _is_hole(self, block: int) -> bool:
        return _is_in(self._runs, block) and not _is_in(self._data_runs, block)

    def _with_saved_blocks(self, runs: list[range]) -> list[range]:
        """Add the saved blocks to runs that were just listed. The filter saves a block before the guest can make it a hole."""
        saved = (range(block, block + 1) for block in self.saved_blocks())
        merged: list[range] = []
        for run in merge(runs, saved, key=lambda run: run.start):
            _add_run(merged, run)
        return merged

    @contextmanager
    def _talking(self) -> Iterator[None]:
        """Hold the connection. After any failure, requests and replies may be out of step, so it is closed."""
        with self._lock:
            try:
                yield
            except TimeoutError as exc:
                self.sock.close()
                raise HostError(f"QEMU did not send disk {self.name} in time", hint="check the node's disk with dmesg") from exc
            except OSError as exc:
                self.sock.close()
                raise CaptureInterruptedError(f"the VM stopped or changed while disk {self.name} was being read") from exc
            except HostError:
                self.sock.close()
                raise

    def _handshake(self, export: str) -> None:
        if not self._receive(len(nbd.GREETING) + 2).startswith(nbd.GREETING):
            raise self._invalid("no NBD greeting")
        self.sock.sendall(nbd.FIXED_NEWSTYLE.to_bytes(4))
        self._negotiate(Option.STRUCTURED_REPLY, b"")
        contexts = _counted(export) + (1).to_bytes(4) + _counted(self._context)
        if OptionReply.META_CONTEXT not in self._negotiate(Option.SET_META_CONTEXT, contexts):
            raise self._invalid("no list of blocks")
        self._negotiate(Option.GO, _counted(export) + bytes(2))

    def _negotiate(self, option: Option, data: bytes) -> list[int]:
        """Send an option, and return the types of the replies before its acknowledgement."""
        self.sock.sendall(nbd.OPTION.pack(nbd.OPTION_MAGIC, option, len(data)) + data)
        kinds: list[int] = []
        while len(kinds) < _OPTION_REPLY_COUNT_MAX:
            magic, _, kind, size_bytes = nbd.OPTION_REPLY.unpack(self._receive(nbd.OPTION_REPLY.size))
            if magic != nbd.OPTION_REPLY_MAGIC or size_bytes > nbd.OPTION_SIZE_MAX_BYTES:
                break
            self._receive(size_bytes)
            if kind == OptionReply.ACK:
                return kinds
            if kind not in (OptionReply.INFO, OptionReply.META_CONTEXT):
                break
            kinds.append(kind)
        raise self._invalid(f"no acknowledgement of {option.name}")

    def _list_blocks(self, at: int, end: int) -> None:
        while at < end:
            at = self._list_window(at, min(at + _WINDOW_SIZE_BYTES, end))

    def _list_window(self, at: int, end: int) -> int:
        """Note the blocks to read from this offset on, and return the offset at which to continue."""
        extents = self._request(Command.BLOCK_STATUS, at, end - at, ChunkType.BLOCK_STATUS)[4:]
        if not extents or len(extents) % _EXTENT.size:
            raise self._invalid("a malformed list of blocks")
        for size_bytes, flags in _EXTENT.iter_unpack(extents):
            if not size_bytes or at >= end:
                raise self._invalid("a malformed list of blocks")
            start, at = at, min(at + size_bytes, end)
            if flags & _DIRTY if self.is_incremental else not flags & _ZERO:
                _add_run(self._runs, range(start // BLOCK_SIZE_BYTES, -(-at // BLOCK_SIZE_BYTES)))
        return at

    def _trim(self, start: int, end: int) -> None:
        for at in range(start, end, _TRIM_SIZE_BYTES):
            self._request(Command.TRIM, at, min(_TRIM_SIZE_BYTES, end - at), ChunkType.NONE)

    def _request(self, command: Command, at: int, size_bytes: int, expected: ChunkType) -> memoryview:
        self._send(command, [(at, size_bytes)])
        return self._receive_reply(expected)

    def _send(self, command: Command, extents: Iterable[tuple[int, int]], *, flags: int = 0) -> None:
        """Send a request for each offset and size. The replies may come in any order."""
        requests = (nbd.REQUEST.pack(nbd.REQUEST_MAGIC, flags, command, handle, *each) for handle, each in enumerate(extents))
        self.sock.sendall(b"".join(requests))

    def _receive_reply(self, expected: ChunkType) -> memoryview:
        """Return the payload of a reply, which has one chunk for each request that we make."""
        head = self._receive(nbd.SIMPLE_REPLY.size)
        if expected is ChunkType.NONE and head == nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, 0, 0):
            return memoryview(b"")
        if int.from_bytes(head[:4]) != nbd.CHUNK_MAGIC:
            raise self._invalid("an unexpected reply")
        _, chunk_flags, kind, _, length = nbd.CHUNK.unpack(head + self._receive(nbd.CHUNK.size - len(head)))
        if length > _CHUNK_SIZE_MAX_BYTES:
            raise self._invalid("an oversized reply")
        data = self._receive_view(length)
        if kind != expected or not chunk_flags & _DONE:
            # An error chunk has a number and a length before its text.
            why = printable(bytes(data[6:206]))
            raise HostError(
                f"QEMU could not preserve disk {self.name} for the capture: {why}", hint="free space on the node's disk"
            )
        return data

    def _receive(self, size_bytes: int) -> bytes:
        return bytes(self._receive_view(size_bytes))

    def _receive_view(self, size_bytes: int) -> memoryview:
        pieces = []
        while size_bytes:
            # Reading ahead takes a batch's replies in a few system calls, each of which gives up the GIL.
            if not (unread := self._unread or memoryview(self.sock.recv(_RECEIVE_SIZE_BYTES))):
                raise ConnectionResetError
            pieces.append(unread[:size_bytes])
            self._unread, size_bytes = unread[size_bytes:], size_bytes - len(pieces[-1])
        return pieces[0] if len(pieces) == 1 else memoryview(b"".join(pieces))

    def _invalid(self, what: str) -> HostError:
        return HostError(f"QEMU sent {what} for disk {self.name}", hint="see the node's log")


def _add_run(runs: list[range], run: range) -> None:
    """Append a run that starts no earlier than the last one, joining the two if they touch."""
    if runs and run.start <= runs[-1].stop:
        runs[-1] = range(runs[-1].start, max(runs[-1].stop, run.stop))
    else:
        runs.append(run)


def _is_in(runs: list[range], block: int) -> bool:
    index = bisect_right(runs, block, key=lambda run: run.start)
    return index > 0 and block in runs[index - 1]


def _counted(text: str) -> bytes:
    return len(text.encode()).to_bytes(4) + text.encode()
