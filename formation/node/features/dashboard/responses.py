"""The dashboard's static files, and the headers that guard all of its responses."""

from __future__ import annotations

import json
from collections.abc import Mapping, MutableMapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from formation.core.errors import NotFoundError
from formation.node.http.caller import Send

_Headers = Sequence[tuple[bytes, bytes]]

_WEB_DIR = Path(__file__).parent / "web"
_MEDIA_TYPES = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
# Allow only our own scripts and styles. Trusted Types stop the browser from parsing any string as HTML.
_POLICY = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    b"form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
# By default, nginx holds a response back until its buffer is full.
_UNBUFFERED = ((b"cache-control", b"no-store"), (b"x-accel-buffering", b"no"))
SECURITY_HEADERS = (
    (b"content-security-policy", _POLICY),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"permissions-policy", b"camera=(), geolocation=(), microphone=()"),
)


async def send_guarded(send: Send, message: MutableMapping[str, Any]) -> None:
    """Send an ASGI message, and add the security headers to the start of a response."""
    if message["type"] == "http.response.start":
        kept = [(name, value) for name, value in message.get("headers", ()) if name.lower() != b"cache-control"]
        message = {**message, "headers": [*kept, *_UNBUFFERED, *SECURITY_HEADERS]}
    await send(message)


async def send_file(send: Send, method: str, path: str) -> None:
    """Send a static file, or raise `NotFoundError`."""
    found = web_files().get("/index.html" if path == "/" else path)
    if found is None or method != "GET":
        raise NotFoundError(f"no route for {method} {path[:80]}", hint="formation dashboard")
    media_type, data = found
    await send_bytes(send, 200, media_type, data)


async def send_json(
    send: Send, value: object, *, status: int = 200, media_type: str = "application/json", headers: _Headers = ()
) -> None:
    """Send a value as a complete response."""
    await send_bytes(send, status, media_type.encode(), json.dumps(value).encode(), headers)


async def send_bytes(send: Send, status: int, media_type: bytes, data: bytes, headers: _Headers = ()) -> None:
    """Send a complete response."""
    headers = [(b"content-type", media_type), (b"content-length", b"%d" % len(data)), *headers]
    await send_guarded(send, {"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": data, "more_body": False})


@cache
def web_files() -> Mapping[str, tuple[bytes, bytes]]:
    """Return the static files as URL path -> (media type, content). No other file is ever served."""
    return {f"/{path.name}": (_MEDIA_TYPES[path.suffix], path.read_bytes()) for path in _WEB_DIR.iterdir() if path.is_file()}
