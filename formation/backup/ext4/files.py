"""Reads the directories and files of an untrusted ext4 image through debugfs.

Requests name only inode numbers, so no name from the image or the user is ever interpreted. debugfs echoes each request before
its response, which delimits the responses of a batch. The methods block, and raise `DecodeError` for a damaged file system.
If parts of the image are known to be lost, they return what they can read instead, and `is_damaged` tells what to distrust.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from tempfile import TemporaryFile

from formation.backup.ext4.check import (
    BACKUP_SUPERBLOCK,
    SUPERBLOCK_OFFSET,
    SUPERBLOCK_SIZE_BYTES,
    USUAL_BLOCK_SIZE_BYTES,
    needs_replay,
    read_superblock,
    replay_journal,
)
from formation.backup.ext4.lost import LostRanges
from formation.backup.ext4.paging import Fill
from formation.backup.ext4.tool import Poll, keep_running, run_tool
from formation.core.errors import DecodeError

ROOT_INODE, JOURNAL_INODE = 2, 8
# A directory with about a million entries.
RESPONSE_SIZE_MAX_BYTES = 64 * 1024 * 1024
# PATH_MAX.
LINK_SIZE_MAX_BYTES = 4096
_LISTED = re.compile(rb"/(\d{1,10})/([0-7]{6})/(-?\d{1,10})/(-?\d{1,10})/([^/\0]{0,255})/(\d{0,18})/\n")
_MODIFIED = re.compile(rb"^ ?mtime: 0x([0-9a-f]{8})(?::([0-9a-f]{8}))?", re.MULTILINE)
# Data, a block of the extent tree, or extended attributes. An unwritten extent, marked `[u]`, has no content to lose.
_BLOCKS = re.compile(rb"(?:\([-\w]{1,42}\):|\nFile ACL: )([1-9]\d{0,19})(?:-(\d{1,20}))?")
_NO_TYPE = re.compile(rb"Inode: \d+ +Type: bad type")
_SHORT_LINK = b'\nFast link dest: "'
_GREETINGS = re.compile(rb"\Adebugfs \d.*\n|.*catastrophic mode.*\n")
# It prints nothing, and its echo ends the last response.
_LAST_REQUEST = "cd <2>"


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A directory entry."""

    name: bytes
    inode: int
    mode: int = stat.S_IFDIR | 0o755
    """0 if its inode is lost."""
    user: int = 0
    group: int = 0
    size_bytes: int = 0
    modified_s: int = 0
    """Set by `FileSystem.describe`, like `target`."""
    target: bytes = b""
    """The path to which a symbolic link points."""
    blocks: tuple[range, ...] = field(default=(), compare=False)
    """Where it is stored."""


def parse_listing(text: bytes) -> list[Entry]:
    """Parse the response to `ls -p`. The names are safe as one component of a path. Raises `DecodeError`."""
    entries, at = [], 0
    while found := _LISTED.match(text, at):
        (inode, mode, user, group, name, size), at = found.groups(), found.end()
        if int(inode) and name not in (b"", b".", b".."):
            entries.append(
                Entry(
                    name=name,
                    inode=int(inode),
                    mode=int(mode, 8) & 0xFFFF,
                    user=int(user),
                    group=int(group),
                    size_bytes=int(size or 0),
                )
            )
    if text[at:].strip():
        raise DecodeError("a directory has an invalid entry")
    return entries


def parse_status(entry: Entry, text: bytes) -> Entry:
    """Add what the response to `stat` says to an entry. Raises `DecodeError`."""
    is_link = stat.S_ISLNK(entry.mode)
    if (time := _MODIFIED.search(text)) is None or (is_link and entry.size_bytes > LINK_SIZE_MAX_BYTES):
        raise DecodeError(f"inode {entry.inode} is invalid")
    # The seconds are signed, and two bits beside the nanoseconds extend them beyond 2038.
    modified_s = (int(time[1], 16) ^ 1 << 31) - (1 << 31) + ((int(time[2] or b"0", 16) & 3) << 32)
    status, _, target = text.partition(_SHORT_LINK)
    return replace(
        entry,
        mode=0 if _NO_TYPE.match(status) else entry.mode,
        modified_s=modified_s,
        target=target[: entry.size_bytes] if is_link else b"",
        blocks=tuple(range(int(first), int(last or first) + 1) for first, last in _BLOCKS.findall(status)),
    )


class FileSystem:
    """An open image. With `fill`, it is fetched as it is read, and `lost` may grow meanwhile."""

    def __init__(self, fd: int, lost: LostRanges, *, fill: Fill | None = None, poll: Poll = keep_running) -> None:
        self.lost = lost
        self._fd, self._fill, self._poll = fd, fill, poll
        if fill is not None:
            fill(SUPERBLOCK_OFFSET, SUPERBLOCK_SIZE_BYTES)
        superblock = read_superblock(fd)
        self._block_size_bytes = superblock.block_size_bytes if superblock else USUAL_BLOCK_SIZE_BYTES

    def replay(self) -> bool:
        """Replay the journal, which reading requires. Returns False if some of its changes may be missing."""
        if not needs_replay(self._fd):
            return not self._lacks_superblock()
        with suppress(DecodeError):
            if replay_journal(self._fd, self._poll, self._fill):
                return not (self.lost and self.is_damaged(*self.describe([Entry(name=b"", inode=JOURNAL_INODE)])))
        return False

    def is_damaged(self, entry: Entry) -> bool:
        """Whether a described file has lost anything. With `fill`, that is certain only once the file has been read."""
        size = self._block_size_bytes
        return not entry.mode or any(self.lost.overlaps(each.start * size, each.stop * size) for each in entry.blocks)

    def list_directories(self, inodes: Sequence[int]) -> Iterator[list[Entry]]:
        """Yield the entries of each directory."""
        for text in self._responses([f"ls -p <{inode}>" for inode in inodes], after=b"/\n\n"):
            yield parse_listing(text)

    def describe(self, entries: Sequence[Entry]) -> list[Entry]:
        """Return the entries with their times, blocks and link targets."""
        texts = self._responses([f"stat <{entry.inode}>" for entry in entries], after=b"\n")
        described = [
            parse_status(entry, text) if text else replace(entry, mode=0) for entry, text in zip(entries, texts, strict=True)
        ]
        long_links = [entry for entry in described if stat.S_ISLNK(entry.mode) and not (entry.target or self.is_damaged(entry))]
        targets = {entry: b"".join(chunks) for entry, chunks in zip(long_links, self.read(long_links), strict=True)}
        return [replace(entry, target=targets.get(entry, entry.target).partition(b"\0")[0]) for entry in described]

    def read(self, entries: Sequence[Entry]) -> Iterator[Iterator[bytes]]:
        """Yield the content of each file. Read each to its end; all are valid only once this iterator has ended."""
        if not entries:
            return
        with self._run([f"cat <{entry.inode}>" for entry in entries]) as responses:
            for entry in entries:
                yield responses.take(entry.size_bytes)
                if responses.rest():
                    raise DecodeError(f"inode {entry.inode} is longer than its size")

    def _responses(self, requests: Sequence[str], *, after: bytes) -> Iterator[bytes]:
        """Yield each response. The batch starts again, without checksums, at the request that meets the first lost block."""
        was_whole, done_count = not self.lost, 0
        if not requests:
            return
        with self._run(requests) as responses:
            for _ in requests:
                text = responses.rest(after=after)
                if not (was_whole and self.lost):
                    done_count += 1
                    yield text
        yield from self._responses(requests[done_count:], after=after)

    def _lacks_superblock(self) -> bool:
        return bool(self.lost) and read_superblock(self._fd) is None

    @contextmanager
    def _run(self, requests: Sequence[str]) -> Iterator[_Responses]:
        lines = [f"{request}\n".encode() for request in (*requests, _LAST_REQUEST)]
        with TemporaryFile() as script:
            script.writelines(lines)
            script.seek(0)
            # -c skips the allocation bitmaps, which reading does not need.
            command = ["debugfs", "-c", "-f", "-"]
            if self.lost:
                command.append("-n")
            if self._lacks_superblock():
                command += ["-s", str(BACKUP_SUPERBLOCK), "-b", str(USUAL_BLOCK_SIZE_BYTES)]
            with run_tool(command, self._fd, stdin=script, poll=self._poll, fill=self._fill) as tool:
                output = tool.output()
                try:
                    yield _Responses(output, lines)
                    if any(output):
                        raise DecodeError("debugfs printed more than was requested")
                except DecodeError:
                    _check_errors(tool.errors)
                    raise
                if not self.lost:
                    _check_errors(tool.errors)


def _check_errors(errors: bytes) -> None:
    """Debugfs exits with status 0 after a failed request."""
    if lines := _GREETINGS.sub(b"", errors).strip().splitlines():
        raise DecodeError(ascii(lines[0][:200].decode(errors="replace").strip())[1:-1])


class _Responses:
    """The output of a batch, positioned in one of its responses."""

    def __init__(self, output: Iterator[bytes], requests: Iterable[bytes]) -> None:
        self._output, self._requests, self._buffer = output, iter(requests), bytearray()
        self.rest()

    def take(self, size_bytes: int) -> Iterator[bytes]:
        while size_bytes:
            if not self._buffer:
                self._fill()
            chunk = bytes(self._buffer[:size_bytes])
            del self._buffer[: len(chunk)]
            size_bytes -= len(chunk)
            yield chunk

    def rest(self, *, after: bytes = b"") -> bytes:
        """Return the rest of this response, which is blank or ends with `after`, and go to the next one."""
        echo = b"debugfs: " + next(self._requests)
        for blank in (echo, b"\n" + echo):
            if self._skip(blank):
                return b""
        end, start = after + echo, 0
        while (at := self._buffer.find(end, start)) < 0:
            if len(self._buffer) > RESPONSE_SIZE_MAX_BYTES:
                raise DecodeError("a directory or an inode is too large")
            start = max(0, len(self._buffer) - len(end))
            self._fill()
        text = bytes(self._buffer[: at + len(after)])
        del self._buffer[: at + len(end)]
        return text

    def _skip(self, text: bytes) -> bool:
        """Consume the text, if the output continues with it."""
        while len(self._buffer) < len(text) and text.startswith(self._buffer):
            self._fill()
        if is_next := self._buffer.startswith(text):
            del self._buffer[: len(text)]
        return is_next

    def _fill(self) -> None:
        if not (chunk := next(self._output, b"")):
            raise DecodeError("a response of debugfs is incomplete")
        self._buffer += chunk
