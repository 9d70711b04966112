"""The test app's image, and a registry for it on loopback. Unattended updates follow only the tags of a registry."""

from __future__ import annotations

import io
import json
import tarfile
import threading
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from formation.core.clock import NS_PER_S
from formation.core.ids import digest_of
from formation.core.linux.architecture import Architecture

HTTP_PORT = 8000
_REPOSITORY, _TAG = "selftest", "latest"
_TYPES = "application/vnd.oci.image."
_MANIFEST_TYPE = f"{_TYPES}manifest.v1+json"
_PROGRAMS = ("cat", "grep", "httpd", "mkdir", "sh", "sync", "test", "touch", "uname")
_SERVE = f"mkdir -p /www; trap exit TERM; httpd -f -p {HTTP_PORT} -h /www & touch /www/ready; wait"
# Without a health check, a rehearsal would watch the clone for a minute.
_HEALTH = {"Test": ["CMD", "test", "-e", "/www/ready"], "Interval": 5 * NS_PER_S, "StartPeriod": 300 * NS_PER_S}


class Registry:
    """Serves one tag until `close`."""

    def __init__(self, busybox: bytes, architecture: Architecture) -> None:
        self._architecture = architecture
        self._programs = _layer({"bin/busybox": busybox}, links={f"bin/{name}": "busybox" for name in _PROGRAMS})
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.files = {"": b"{}"}
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    @property
    def reference(self) -> str:
        """The image's name in a Compose file."""
        return f"127.0.0.1:{self._server.server_port}/{_REPOSITORY}:{_TAG}"

    def publish(self, *, version: int, before_start: str = "") -> None:
        """Move the tag to an image that has this number in /version, and runs these shell commands before it serves."""
        layers = (self._programs, _layer({"start": f"{before_start}\n{_SERVE}\n".encode(), "version": b"%d" % version}))
        config = {
            "architecture": self._architecture.name,
            "os": "linux",
            "config": {"Cmd": ["sh", "/start"], "Env": ["PATH=/bin"], "Healthcheck": _HEALTH},
            "rootfs": {"type": "layers", "diff_ids": [digest_of(layer) for layer in layers]},
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": _MANIFEST_TYPE,
            "config": self._add(json.dumps(config).encode(), "config.v1+json"),
            "layers": [self._add(layer, "layer.v1.tar") for layer in layers],
        }
        content = json.dumps(manifest).encode()
        for name in (digest_of(content), _TAG):
            self._server.files[f"{_REPOSITORY}/manifests/{name}"] = content

    def close(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()

    def _add(self, content: bytes, kind: str) -> dict[str, object]:
        self._server.files[f"{_REPOSITORY}/blobs/{digest_of(content)}"] = content
        return {"mediaType": f"{_TYPES}{kind}", "digest": digest_of(content), "size": len(content)}


class _Server(ThreadingHTTPServer):
    files: dict[str, bytes]
    """By their paths below /v2/."""

    def server_bind(self) -> None:
        # The base class looks up the host's name in DNS.
        self.socket.bind(self.server_address)
        self.server_port = self.socket.getsockname()[1]


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        content = self.server.files.get(self.path.removeprefix("/v2/"))
        # An interrupted pull closes its connection.
        with suppress(ConnectionError):
            if content is None:
                self.send_error(HTTPStatus.NOT_FOUND)
                return
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", _MANIFEST_TYPE if "/manifests/" in self.path else "application/octet-stream")
            self.send_header("Content-Length", str(len(content)))
            self.send_header("Docker-Content-Digest", digest_of(content))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(content)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_: Any) -> None:
        """Keep requests out of the test's output."""


def _layer(files: Mapping[str, bytes], *, links: Mapping[str, str] | None = None) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(content), 0o755
            archive.addfile(member, io.BytesIO(content))
        for name, target in (links or {}).items():
            member = tarfile.TarInfo(name)
            member.type, member.linkname = tarfile.SYMTYPE, target
            archive.addfile(member)
    return buffer.getvalue()
