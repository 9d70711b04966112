"""Runs the runtime's tools in a guest, and exchanges tar streams with it. The image needs no tool of its own."""

from __future__ import annotations

import io
import tarfile
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import NoReturn

from formation.client.session import GuestSession
from formation.core.errors import HostError
from formation.core.model.guest_exec import BUSYBOX, Kind, Program

PIECE_SIZE_BYTES = 256 * 1024
# Only the end of a tool's output is kept. The longest is a VM's secret variables, which must fit into one frame anyway.
_OUTPUT_SIZE_MAX_BYTES = 32 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Guest:
    """A guest that runs commands."""

    connect: Callable[[Program], AbstractContextManager[GuestSession]]
    note: Callable[[str], None] = lambda _text: None
    """Tells the user what was left out."""
    user: str = ""
    """Who runs the tools; empty: root."""
    is_confined: bool = False
    """Whether the tools run in the service's container, with only its rights, and not in the runtime around that."""

    def run(self, *arguments: str) -> bytes | None:
        """Run a busybox tool, and return its output, or None if it fails."""
        with self._start(*arguments) as session:
            session.send(Kind.END)
            status, stdout, _ = _finish(session)
        return None if status else stdout

    def is_directory(self, path: str) -> bool:
        """Whether a path is a directory, or a link to one."""
        return self.run("test", "-d", path) is not None

    def send_archive(self, folder: str, fill: Callable[[tarfile.TarFile], None], *, keeps_owners: bool) -> int:
        """Extract what `fill` adds to an archive in a directory, and return the number of bytes sent.

        Raises:
          FormationError: a source is unreadable, the guest cannot write, or the connection broke.
        """
        with self._start("tar", "-x", "--numeric-owner" if keeps_owners else "-o", "-f", "-", "-C", folder) as session:
            writer = _Writer(session)
            failed: list[Exception] = []

            def send() -> None:
                try:
                    with tarfile.open(
                        fileobj=writer, mode="w|", format=tarfile.GNU_FORMAT, bufsize=PIECE_SIZE_BYTES
                    ) as archive:
                        fill(archive)
                        # The guest's tar dates a directory before it writes its content, which changes that time.
                        for member in [each for each in archive.getmembers() if each.isdir()]:
                            archive.addfile(member)
                    session.send(Kind.END)
                except Exception as exc:  # noqa: BLE001 - the caller's thread raises it
                    failed.append(exc)
                    # SIGTERM ends the guest's tar, which ends `frames`.
                    session.send(Kind.SIGNAL, b"\x0f")

            threading.Thread(target=send, daemon=True).start()
            status, _, stderr = _finish(session)
        if failed and not isinstance(failed[0], BrokenPipeError):
            raise HostError(f"cannot read the files to copy: {failed[0]}", hint="the guest may have a partial copy")
        if status:
            _raise_guest_error(stderr, status)
        return writer.size_bytes

    @contextmanager
    def receive_archive(self, folder: str, name: str) -> Iterator[ArchiveStream]:
        """Yield the untrusted tar stream of one entry of a directory.

        Raises:
          FormationError: the entry is missing, the block found the archive invalid, or the connection broke.
        """
        with self._start("tar", "-c", "-f", "-", "-C", folder, "--", name) as session:
            reader, invalid = ArchiveStream(session), None
            try:
                yield reader
            except tarfile.TarError as exc:
                invalid = exc
            status, stderr = reader.finish()
        if status:
            _raise_guest_error(stderr, status)
        if invalid:
            raise HostError(f"the guest sent an invalid archive: {invalid}", hint="check whether the guest is out of memory")

    def _start(self, *arguments: str) -> AbstractContextManager[GuestSession]:
        # The agent knows its own tools by their exact path.
        program = f"/{BUSYBOX}" if self.is_confined else BUSYBOX
        return self.connect(Program(arguments=(program, *arguments), user=self.user))


class _Writer(io.RawIOBase):
    """A file object that writes to the stdin of the guest's tar."""

    def __init__(self, session: GuestSession) -> None:
        self._session = session
        self.size_bytes = 0

    def writable(self) -> bool:
        return True

    def write(self, data: bytes | bytearray | memoryview) -> int:  # type: ignore[override]
        if not self._session.write(bytes(data)):
            raise BrokenPipeError
        self.size_bytes += len(data)
        return len(data)


class ArchiveStream(io.RawIOBase):
    """A file object that reads the stdout of the guest's tar."""

    def __init__(self, session: GuestSession) -> None:
        self._frames = session.frames()
        self._rest = memoryview(b"")
        self._stderr = b""
        self._status: int | None = None
        self.size_bytes = 0

    def readable(self) -> bool:
        """See `io.RawIOBase`."""
        return True

    def read(self, size: int = -1) -> bytes:
        """Read exactly `size` bytes, or fewer at the end of the stream."""
        pieces, left = [], size
        while left and (self._rest or self._next()):
            piece, self._rest = self._rest[:left], self._rest[left:]
            pieces.append(piece)
            left -= len(piece)
        return b"".join(pieces)

    def finish(self) -> tuple[int, bytes]:
        """Drain the stream, and return the exit status and stderr."""
        while self._next():
            pass
        assert self._status is not None
        return self._status, self._stderr

    def _next(self) -> bool:
        while self._status is None:
            frame = next(self._frames)
            if frame.kind is Kind.EXIT:
                self._status = frame.data[0]
            elif frame.kind is Kind.ERROR_DATA:
                self._stderr = (self._stderr + frame.data)[-_OUTPUT_SIZE_MAX_BYTES:]
            else:
                self._rest = memoryview(frame.data)
                self.size_bytes += len(frame.data)
                return True
        return False


def _finish(session: GuestSession) -> tuple[int, bytes, bytes]:
    stdout = stderr = b""
    for frame in session.frames():
        if frame.kind is Kind.EXIT:
            return frame.data[0], stdout, stderr
        if frame.kind is Kind.ERROR_DATA:
            stderr = (stderr + frame.data)[-_OUTPUT_SIZE_MAX_BYTES:]
        else:
            stdout = (stdout + frame.data)[-_OUTPUT_SIZE_MAX_BYTES:]
    raise AssertionError("frames ends with EXIT")


def _raise_guest_error(stderr: bytes, status: int) -> NoReturn:
    lines = stderr.decode(errors="replace").strip().splitlines() or [f"status {status}"]
    raise HostError(f"copy failed in the guest: {lines[0].removeprefix('tar: ')}", hint="formation vm exec VM -- ls -l PATH")
