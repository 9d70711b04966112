"""Serves the API on the node's sockets."""

from __future__ import annotations

import contextlib
import socket
import stat
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import structlog
import trio
from hypercorn.trio import serve

from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, FormationError
from formation.core.linux.host_addresses import AddressWatch, host_addresses
from formation.core.linux.listen_host import ListenHost, wait_for_change
from formation.node.http.caller import Application
from formation.node.http.certificate import check_certificate, own_certificate
from formation.node.http.serving import (
    HANDSHAKE_TIMEOUT_S,
    http_config,
    listen_errors,
)
from formation.node.queries.local import LocalNode
from formation.node.restart import restore_socket_access
from formation.node.settings import NodeSettings, split_host_port
from formation.supervision import TaskStatus

log = structlog.get_logger(__name__)

# The public address may change some time after the machine's own. Longer than a retry and a lookup of `ListenHost`.
API_NAMES_POLL_S = 30.0
_ANY_ADDRESS = ("", "0.0.0.0", "::")  # noqa: S104 - only compared with


async def serve_on_socket(settings: NodeSettings, app: Application, *, task_status: TaskStatus[None]) -> None:
    """Serve on the unix socket until cancelled. Raises `HostError` or `ConflictError` if it cannot be opened."""
    path = settings.api_socket
    with listen_errors(str(path)):
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        remove_stale_socket(path)
        async with trio.open_nursery() as nursery:
            await nursery.start(_serve_socket, app, path)
            restore_socket_access(path, settings.data_dir)
            task_status.started(None)


async def serve_on_tcp(local: LocalNode, key: KeyPair, app: Application, *, task_status: TaskStatus[str]) -> None:
    """Serve on `api_tcp`, and start again whenever the address to bind or the certificate's names change.

    `task_status` gets the address to use in a client context.
    """
    host, port = split_host_port(local.settings.api_tcp)
    place, status = ListenHost(host or _ANY_ADDRESS[1], socket.AF_INET), task_status

    def wanted() -> tuple[tuple[str, ...], set[str]]:
        names = {host, local.public_address(), *(place.bound if place.notice else ())}
        return place.bound[:1], names.difference(_ANY_ADDRESS)

    with AddressWatch() as watch:
        await place.refresh(watch.current)
        while True:
            (bound, names), address = wanted(), f"https://{local.settings.api_tcp}"
            if place.notice:
                log.warning("api.listen_differs", reason=place.notice, hint="correct node.api_tcp, or use 0.0.0.0 there")
            try:
                async with trio.open_nursery() as server:
                    if bound:
                        address = await _serve_tls(server, local, key, app, f"{bound[0]}:{port}", names)
                        port = int(address.rpartition(":")[2])
                    log.info("api.listening", address=f"{address}#{local.node_id}")
                    status.started(f"{address}#{local.node_id}")
                    status = trio.TASK_STATUS_IGNORED
                    while wanted() == (bound, names):
                        with trio.move_on_after(API_NAMES_POLL_S):
                            await wait_for_change(watch, (place,))
                            await place.refresh(watch.current)
                    server.cancel_scope.cancel()
            except ExceptionGroup as group:
                if not isinstance(error := group.exceptions[0], FormationError):
                    raise
                if status is task_status:
                    raise error from error.__cause__
                log.warning("api.not_listening", reason=error.message, hint=error.hint)
                await trio.sleep(API_NAMES_POLL_S)
                await place.refresh(host_addresses())


async def _serve_tls(
    nursery: trio.Nursery, local: LocalNode, key: KeyPair, app: Application, bind: str, names: set[str]
) -> str:
    settings, config = local.settings, http_config(bind)
    certificate = settings.api_certificate or own_certificate(settings.data_dir, key, names)
    check_certificate(certificate)
    config.certfile = config.keyfile = str(certificate)
    # Bidirectional streaming is implemented for HTTP/1.1 only.
    config.alpn_protocols = ["http/1.1"]
    config.ssl_handshake_timeout = HANDSHAKE_TIMEOUT_S
    with listen_errors(settings.api_tcp):
        addresses: Sequence[str] = await nursery.start(partial(serve, app, config, mode="asgi"))
    return addresses[0]


async def _serve_socket(app: Application, path: Path, *, task_status: TaskStatus[Sequence[str]]) -> None:
    """Serve on a unix socket, and remove the socket on exit unless another process has replaced it."""
    identity: tuple[int, int] | None = None

    class _Started:
        def started(self, value: Sequence[str]) -> None:
            nonlocal identity
            identity = _identity(path)
            task_status.started(value)

    try:
        await serve(app, http_config(f"unix:{path}"), mode="asgi", task_status=_Started())
    finally:
        if identity is not None and _identity(path) == identity:
            path.unlink(missing_ok=True)


def remove_stale_socket(path: Path) -> None:
    """Remove a socket that no process listens on.

    Raises:
      ConflictError: a process listens on the socket, or the file is not a socket.
      OSError: the file cannot be inspected or removed.
    """
    try:
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise ConflictError(
                f"{path} exists and is not a socket", hint="move the file, or choose another path with --api-socket"
            )
        with socket.socket(socket.AF_UNIX) as probe:
            # A listener with a full backlog would block the connect, but still counts as alive.
            probe.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                probe.connect(str(path))
        raise ConflictError(f"another node is listening on {path}", hint="choose another path with --api-socket")
    except FileNotFoundError:
        return
    except ConnectionRefusedError:
        # The process that listened was killed.
        path.unlink(missing_ok=True)


def _identity(path: Path) -> tuple[int, int] | None:
    try:
        status = path.lstat()
    except OSError:
        return None
    return status.st_dev, status.st_ino
