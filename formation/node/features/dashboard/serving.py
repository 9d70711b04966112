"""Serves the dashboard to this machine's browsers, and to paired devices."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence
from functools import partial

import trio
from hypercorn.trio import serve

from formation.node.features.dashboard.server import Dashboard
from formation.node.http.serving import (
    HANDSHAKE_TIMEOUT_S,
    http_config,
    listen_errors,
)


async def listen_for_browsers(services: trio.Nursery, app: Dashboard, bind: str) -> str:
    """Start serving the dashboard at `HOST:PORT` and return its URL, or raise `HostError` if the bind fails."""
    with listen_errors(bind):
        addresses: Sequence[str] = await services.start(partial(serve, app, http_config(bind), mode="asgi"))
    return addresses[0]


async def serve_paired_devices(app: Dashboard, bind: str, context: ssl.SSLContext, on_listening: Callable[[], None]) -> None:
    """Serve the dashboard over TLS until cancelled, or raise `HostError` if the bind fails."""
    config = http_config(bind)
    # Hypercorn uses TLS only if it has these, and has no setting for a context.
    config.certfile = config.keyfile = ""
    config.create_ssl_context = lambda: context
    config.ssl_handshake_timeout = HANDSHAKE_TIMEOUT_S
    with listen_errors(bind, what="the dashboard", hint="choose another port with --port"):
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(serve, app, config, mode="asgi"))
            on_listening()
