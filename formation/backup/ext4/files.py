"""Reads the directories and files of an untrusted ext4 image through debugfs.

Requests name only inode numbers, so no name from the image or the user is ever interpreted. debugfs echoes each request before
its response, which delimits the responses of a batch. The methods block, and raise `DecodeError` for a damaged file system.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from tempfile import TemporaryFile

from formation.backup.ext4.tool import run_tool
from formation.core.errors import DecodeError

ROOT_INODE = 2
# A directory with about a million entries.
RESPONSE_SIZE_MAX_BYTES = 64 * 1024 * 1024
# PATH_MAX.
LINK_SIZE_MAX_BYTES = 4096
_LISTED = re.compile(rb"/(\d{1,10})/([0-7]{6})/(-?\d{1,10})/(-?\d{1,10})/([^/\0]{0,255})/(\d{0,18})/\n")
_MODIFIED = re.compile(rb"^ ?mtime: 0x([0-9a-f]{8})(?::([0-9a-f]{8}))?", re.MULTILINE)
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
    user: int = 0
    group: int = 0
    size_bytes: int = 0
    modified_s: int = 0
    """Set by `FileSystem.describe`, like `target`."""
    target: bytes = b""
    """Of a symbolic link."""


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
    return replace(entry, modified_s=modified_s, target=text.partition(_SHORT_LINK)[2][: entry.size_bytes * is_link])


@dataclass(frozen=True, slots=True)
class FileSystem:
    """An open image whose journal has been replayed."""

    _fd: int

    def list_directories(self, inodes: Sequence[int]) -> Iterator[list[Entry]]:
        """Yield the entries of each directory."""
        with self._run([f"ls -p <{inode}>" for inode in inodes]) as responses:
            for _ in inodes:
                yield parse_listing(responses.rest(after=b"/\n\n"))

    def describe(self, entries: Sequence[Entry]) -> list[Entry]:
        """Return the entries with their times and link targets."""
        with self._run([f"stat <{entry.inode}>" for entry in entries]) as responses:
            described = [parse_status(entry, responses.rest(after=b"\n")) for entry in entries]
        long_links = [entry for entry in described if stat.S_ISLNK(entry.mode) and not entry.target]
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

    @contextmanager
    def _run(self, requests: Sequence[str]) -> Iterator[_Responses]:
        lines = [f"{request}\n".encode() for request in (*requests, _LAST_REQUEST)]
        with TemporaryFile() as script:
            script.writelines(lines)
            script.seek(0)
            # -c skips the allocation bitmaps, which reading does not need.
            with run_tool(("debugfs", "-c", "-f", "-"), self._fd, stdin=script) as tool:
                output = tool.output()
                try:
                    yield _Responses(output, lines)
                    if any(output):
                        raise DecodeError("debugfs printed more than was requested")
                except DecodeError:
                    _check_errors(tool.errors)
                    raise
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
        """Return the rest of this response, which ends with `after`, and go to the next one."""
        end, start = after + b"debugfs: " + next(self._requests), 0
        while (at := self._buffer.find(end, start)) < 0:
            if len(self._buffer) > RESPONSE_SIZE_MAX_BYTES:
                raise DecodeError("a directory or an inode is too large")
            start = max(0, len(self._buffer) - len(end))
            self._fill()
        text = bytes(self._buffer[: at + len(after)])
        del self._buffer[: at + len(end)]
        return text

    def _fill(self) -> None:
        if not (chunk := next(self._output, b"")):
            raise DecodeError("a response of debugfs is incomplete")
        self._buffer += chunk
