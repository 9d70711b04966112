"""Serves a repository's files to one restic process, on loopback and with a random password.

Locks stay in memory. Only one node writes to a repository, and it does one thing at a time there. So a kill leaves no
stale lock, and reading needs no write access. Source: restic, "REST Backend".
"""

from __future__ import annotations

import hmac
import os
import re
import socket
import threading
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, cast

import msgspec

from formation.backup.folders.files import FILE_SIZE_MAX_BYTES, Draft, Files
from formation.core.errors import DecodeError, FormationError

# restic opens a few. Each has a thread.
CONNECTION_COUNT_MAX = 16
SILENCE_S_MAX = 120.0
_MEDIA_TYPE = "application/vnd.x.restic.rest.v2"
_RANGE = re.compile(r"bytes=([0-9]{1,18})-([0-9]{0,18})")


class RestServer:
    """A listening socket. The caller must close it."""

    def __init__(self, files: Files) -> None:
        self.files, self._listener = files, socket.create_server(("127.0.0.1", 0))
        self.locks = Draft(files)
        self.password = os.urandom(16).hex()
        self.url = f"rest:http://formation:{self.password}@127.0.0.1:{self._listener.getsockname()[1]}/"
        self.failure: FormationError | None = None
        """The first error of `files`."""
        self._slots = threading.Semaphore(CONNECTION_COUNT_MAX)

    def start(self, on_failure: Callable[[], None]) -> None:
        """Serve in threads. `on_failure` should end restic, which would otherwise retry for up to 15 minutes."""
        threading.Thread(target=self._accept, args=(on_failure,), name="restic", daemon=True).start()

    def close(self) -> None:
        """Stop listening, and wait for the requests in progress, so that no file changes afterwards."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for _ in range(CONNECTION_COUNT_MAX):
            self._slots.acquire()

    def _accept(self, on_failure: Callable[[], None]) -> None:
        with suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                if self._slots.acquire(blocking=False):
                    threading.Thread(target=self._serve, args=(connection, on_failure), name="restic", daemon=True).start()
                else:
                    connection.close()

    def _serve(self, connection: socket.socket, on_failure: Callable[[], None]) -> None:
        try:
            with suppress(OSError):
                _Handler(connection, ("", 0), cast("Any", self))
        except FormationError as exc:
            self.failure = self.failure or exc
            on_failure()
        finally:
            connection.close()
            self._slots.release()


class _Handler(BaseHTTPRequestHandler):
    protocol_version, timeout, disable_nagle_algorithm = "HTTP/1.1", SILENCE_S_MAX, True

    def parse_request(self) -> bool:
        server = cast("RestServer", self.server)
        if not super().parse_request():
            return False
        expected = b"Basic " + b64encode(f"formation:{server.password}".encode())
        if not hmac.compare_digest(self.headers.get("Authorization", "").encode(), expected):
            self.send_error(HTTPStatus.UNAUTHORIZED)
            return False
        self._file = self.path[1:].partition("?")[0]
        self._files = server.locks if self._file.startswith("locks/") else server.files
        return True

    def do_HEAD(self) -> None:
        size_bytes = self._files.sizes.get(self._file)
        self._send_head(HTTPStatus.NOT_FOUND if size_bytes is None else HTTPStatus.OK, size_bytes or 0)

    def do_GET(self) -> None:
        files, path, wanted = self._files, self._file, _RANGE.fullmatch(self.headers.get("Range", "bytes=0-"))
        if path.endswith("/"):
            sizes = files.sizes.copy().items()
            rows = [{"name": file.removeprefix(path), "size": size} for file, size in sizes if file.startswith(path)]
            self._send(HTTPStatus.OK, msgspec.json.encode(rows))
        elif wanted is None or not (path in files.sizes or path.startswith("data/")):
            self._send(HTTPStatus.NOT_FOUND)
        else:
            start, end = int(wanted[1]), int(wanted[2]) + 1 if wanted[2] else files.sizes.get(path, 0)
            size_bytes = max(0, min(end - start, FILE_SIZE_MAX_BYTES))
            # restic takes zeros for damage at once, whereas it would keep asking for a pack that is lost or short.
            self._send(HTTPStatus.PARTIAL_CONTENT, files.read(path, start, size_bytes).ljust(size_bytes, b"\0"))

    def do_POST(self) -> None:
        size_bytes = int(self.headers.get("Content-Length", "0"))
        if size_bytes > FILE_SIZE_MAX_BYTES:
            raise DecodeError("a directory has too many entries for a backup", hint="spread them over subdirectories")
        if len(data := self.rfile.read(size_bytes)) < size_bytes:
            raise ConnectionResetError
        if self._file:
            self._files.write(self._file, data)
        self._send(HTTPStatus.OK)

    def do_DELETE(self) -> None:
        if self._file in self._files.sizes:
            self._files.delete(self._file)
        self._send(HTTPStatus.OK)

    def log_message(self, *_: object) -> None:
        """Log nothing."""

    def _send(self, status: HTTPStatus, body: bytes = b"") -> None:
        self._send_head(status, len(body))
        self.wfile.write(body)

    def _send_head(self, status: HTTPStatus, size_bytes: int) -> None:
        self.send_response_only(status)
        self.send_header("Content-Type", _MEDIA_TYPE)
        self.send_header("Content-Length", str(size_bytes))
        self.end_headers()
