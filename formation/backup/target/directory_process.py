"""Uses a `Directory` from a child process, so that the node never has a file open on a mount that hangs.

A thread is not enough. On NFS and FUSE, closing any copy of a descriptor waits for the server, so one open file would block
every program that the node starts, and the node's exit. Each call passes the child a new socket.
"""

from __future__ import annotations

import os
import pickle
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from io import BufferedRWPair
from pathlib import Path
from typing import Any, cast

from formation.backup.store import start_writeback
from formation.backup.target.storage import Directory, Disk
from formation.core.errors import FormationError, UnavailableError
from formation.core.units import KIB

# It stays in the CPU's cache on its way to the file.
CHUNK_SIZE_BYTES = 256 * KIB
_START = f"import sys; sys.path.insert(0, sys.argv[1]); from {__name__} import serve; serve(sys.argv[2])"


class DirectoryProcess:
    """Implements `Storage`. The child starts with the first call, and ends when its standard input is closed."""

    def __init__(self, location: str) -> None:
        self.location = location
        self._control, self._childs_end = socket.socketpair()
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    def list(self, folder: str) -> dict[str, int]:
        """See `Storage`."""
        return cast("dict[str, int]", self._call("list", folder))

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """See `Storage`."""
        with self._request("send", path, offset, size_bytes) as stream:
            if (sent_bytes := _result(stream)) is not None and len(data := stream.read(sent_bytes)) == sent_bytes:
                return data
        # This is slower, but skips bad sectors and explains other errors.
        return cast("bytes", self._call("read", path, offset, size_bytes))

    def read_starts(self, files: Mapping[str, int]) -> Sequence[bytes]:
        """See `Storage`."""
        return cast("Sequence[bytes]", self._call("read_starts", files))

    def write(self, path: str, pieces: Sequence[bytes]) -> None:
        """See `Storage`."""
        with self._request("write", path, sum(map(len, pieces))) as stream:
            stream.writelines(pieces)
            _result(stream)

    def copy(self, source: str, destination: str, paths: Sequence[str]) -> bool:
        """See `Storage`."""
        return cast("bool", self._call("copy", source, destination, paths))

    def delete(self, path: str) -> None:
        """See `Storage`."""
        self._call("delete", path)

    def probe(self) -> Disk | None:
        """See `Storage`."""
        return cast("Disk", self._call("probe"))

    def prepare(self, *, may_create: bool) -> tuple[str, ...]:
        """See `Storage`."""
        return ()

    def close(self) -> None:
        """See `Storage`."""
        with self._lock:
            self._control.close()
            self._childs_end.close()
            if self._process is not None:
                self._process.kill()

    def _call(self, method: str, *arguments: object) -> Any:
        with self._request(method, *arguments) as stream:
            return _result(stream)

    @contextmanager
    def _request(self, method: str, *arguments: object) -> Iterator[BufferedRWPair]:
        try:
            ours, theirs = socket.socketpair()
            with ours, ours.makefile("rwb") as stream:
                with theirs:
                    self._pass_on(theirs)
                pickle.dump((method, arguments), stream)
                yield stream
        except (OSError, EOFError, pickle.UnpicklingError) as exc:
            raise UnavailableError(f"the process that uses {self.location} failed: {exc}", hint="formation node logs") from exc

    def _pass_on(self, connection: socket.socket) -> None:
        with self._lock:
            # This fails after `close`, before a child is started.
            socket.send_fds(self._control, [b"."], [connection.fileno()])
            if self._process is None:
                with self._childs_end:
                    command = (sys.executable, "-P", "-X", "utf8", "-c", _START, str(Path(__file__).parents[3]), self.location)
                    self._process = subprocess.Popen(
                        command, stdin=self._childs_end.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
                    )
                threading.Thread(target=self._process.wait, name="directory", daemon=True).start()


def _result(stream: BufferedRWPair) -> Any:
    stream.flush()
    if isinstance(result := pickle.load(stream), FormationError):  # noqa: S301 - the child is this program
        raise result
    return result


def serve(location: str) -> None:
    """Run the child."""
    control, directory = socket.socket(fileno=0), Directory(location)
    while fds := socket.recv_fds(control, 1, 1)[1]:
        threading.Thread(target=_respond, args=(directory, fds[0]), daemon=True).start()
    os._exit(0)


def _respond(directory: Directory, fd: int) -> None:
    with (
        suppress(ConnectionError, EOFError, pickle.UnpicklingError),
        socket.socket(fileno=fd) as connection,
        connection.makefile("rwb") as stream,
    ):
        method, arguments = pickle.load(stream)  # noqa: S301 - the parent is this program
        try:
            if method == "send":
                _send(directory, connection, *arguments)
            elif method == "write":
                _receive(directory, stream, *arguments)
            else:
                pickle.dump(getattr(directory, method)(*arguments), stream)
        except FormationError as exc:
            pickle.dump(exc, stream)


def _send(directory: Directory, connection: socket.socket, path: str, offset: int, size_bytes: int) -> None:
    """Send a size and a range of a file without copying it. An error cuts the range short, or makes the size None."""
    try:
        file = Path(directory.location, path).open("rb")  # noqa: SIM115 - only this error has a response
    except OSError:
        connection.sendall(pickle.dumps(None))
        return
    with suppress(OSError), file:
        size_bytes = max(0, min(size_bytes, os.fstat(file.fileno()).st_size - offset))
        connection.sendall(pickle.dumps(size_bytes))
        if size_bytes:
            # This drops the cached pages, which would hide damage on the disk.
            start_writeback(file.fileno(), offset, size_bytes)
            connection.sendfile(file, offset, size_bytes)


def _receive(directory: Directory, stream: BufferedRWPair, path: str, size_bytes: int) -> None:
    def read_chunks() -> Iterator[bytes]:
        for start in range(0, size_bytes, CHUNK_SIZE_BYTES):
            if len(chunk := stream.read(wanted_bytes := min(CHUNK_SIZE_BYTES, size_bytes - start))) < wanted_bytes:
                raise EOFError
            yield chunk

    chunks = read_chunks()
    try:
        directory.write_stream(path, chunks, size_bytes)
    finally:
        # The parent reads an error only after it has sent everything.
        deque(chunks, maxlen=0)
    pickle.dump(None, stream)
