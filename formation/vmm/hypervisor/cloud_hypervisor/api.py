"""Client for Cloud Hypervisor's REST API, on httpx's unix socket transport.

httpx can neither check which process owns a socket nor pass file descriptors (SCM_RIGHTS), which is how Cloud Hypervisor
receives a tap device. Both are added through httpx's `trace` extension, between connecting and sending. Each request has its
own connection, so none goes stale. This module is imported only when Cloud Hypervisor is chosen, because httpx loads slowly.
"""

from __future__ import annotations

import array
import os
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import httpx
import msgspec
import trio

from formation.core.errors import ConflictError, HostError
from formation.core.files.starvation import raise_if_starved
from formation.vmm.hypervisor.cloud_hypervisor.wire import Refusal, causes_of, describe_causes, refusal
from formation.vmm.hypervisor.process.handle import check_peer

# Measured: under 10 ms, even for a boot. The rest is margin for a busy host.
COMMAND_DEADLINE_S = 10.0
# The largest response, `vm.info`, has about 10 KB, and 1 KB more for each disk.
RESPONSE_SIZE_MAX_BYTES = 1024 * 1024
_CONNECT_RETRY_S = 0.02
# Sends a request if its input ends without a line, and keeps the connection open until the hypervisor has acted on it.
_SEND_AT_EOF = 'read -r _ || { printf "PUT /api/v1/%s HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n" "$1"; read -r _ <&1; }'


class BusyError(HostError):
    """The guest is still applying the previous change."""

    retryable = True


class GoneError(HostError):
    """The process exited before it responded; its stderr has the cause."""


class VmmApi:
    """The API of process `pid`. Requests wait for the socket at `path` to appear, unless `has_ended` returns True."""

    def __init__(self, path: str, *, pid: int, has_ended: Callable[[], bool]) -> None:
        self._path = path
        self._name, self._pid, self._has_ended = os.path.basename(path), pid, has_ended
        # There is no TLS here; `verify=False` only avoids loading the CA bundle for each VM.
        self._transport = httpx.AsyncHTTPTransport(uds=path, verify=False, limits=httpx.Limits(max_keepalive_connections=0))

    async def get(self, operation: str) -> Any:
        """Run a query such as `vm.info`. Raises as `put`."""
        return await self._call("GET", operation, None, COMMAND_DEADLINE_S)

    async def put(self, operation: str, value: Any = None, *, deadline_s: float = 0.0, fds: Sequence[int] = ()) -> Any:
        """Run a command such as `vm.pause`, and return its result, if any. A change that is already in effect succeeds.

        Args:
          value: the JSON body; None sends no body, because such commands reject even `{}`.
          deadline_s: 0 means `COMMAND_DEADLINE_S`.
          fds: file descriptors to pass; the caller's copies stay open.

        Raises:
          ConflictError: no VM is running.
          BusyError: try again.
          HostError: the request was rejected or timed out, or the process has exited.
        """
        return await self._call("PUT", operation, value, deadline_s or COMMAND_DEADLINE_S, fds)

    @asynccontextmanager
    async def put_if_killed(self, operation: str) -> AsyncIterator[None]:
        """Have a small process send this command if the node's process dies within the context. Raises `HostError`."""
        try:
            with trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
                await sock.connect(self._path)
                check_peer(sock, self._name, pid=self._pid)
                os.set_blocking(sock.fileno(), True)
                command = ("/bin/sh", "-c", _SEND_AT_EOF, "sh", operation)
                process = await trio.lowlevel.open_process(
                    command, stdin=subprocess.PIPE, stdout=sock.fileno(), stderr=subprocess.DEVNULL, start_new_session=True
                )
        except OSError as exc:
            raise_if_starved(exc)
            raise HostError(f"cannot prepare {operation}: {exc.strerror}", hint="see the VM's log") from exc
        try:
            yield
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
                assert process.stdin is not None
                await process.stdin.aclose()

    async def _call(self, method: str, operation: str, value: Any, deadline_s: float, fds: Sequence[int] = ()) -> Any:
        url, extensions = f"http://localhost/api/v1/{operation}", {"trace": partial(self._on_trace, fds)}
        request = httpx.Request(method, url, json=value, extensions=extensions)
        if value is None:
            request.headers.pop("Content-Length", None)
        with trio.move_on_after(deadline_s):
            while True:
                try:
                    return await self._send(operation, request)
                except httpx.TransportError as exc:
                    if not isinstance(exc, httpx.ConnectError) or self._has_ended():
                        raise GoneError(f"{operation}: the hypervisor has exited", hint="see the VM's log") from exc
                await trio.sleep(_CONNECT_RETRY_S)
        raise HostError(f"{operation}: the hypervisor did not respond within {deadline_s:.0f} s", hint="see the VM's log")

    async def _send(self, operation: str, request: httpx.Request) -> Any:
        response, body = await self._transport.handle_async_request(request), b""
        try:
            async for chunk in response.aiter_raw():
                body += chunk
                if len(body) > RESPONSE_SIZE_MAX_BYTES:
                    raise HostError(f"{operation}: the hypervisor's response is too large", hint="see the node's log")
        finally:
            await response.aclose()
        if response.is_error:
            return _raise_rejection(operation, response.status_code, causes_of(body))
        try:
            return msgspec.json.decode(body) if body else None
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
            raise HostError(f"{operation}: the hypervisor's response is not valid JSON", hint="see the node's log") from exc

    async def _on_trace(self, fds: Sequence[int], event: str, info: dict[str, Any]) -> None:
        if event == "connection.connect_unix_socket.failed" and isinstance(info["exception"].__cause__, OSError):
            raise_if_starved(cause := info["exception"].__cause__)
            # Only these two mean that the process has not opened its socket yet.
            if not isinstance(cause, FileNotFoundError | ConnectionRefusedError):
                raise HostError(f"cannot connect to the hypervisor's API socket: {cause.strerror}", hint="see the VM's log")
        elif event == "connection.connect_unix_socket.complete":
            check_peer(info["return_value"].get_extra_info("socket"), self._name, pid=self._pid)
            if fds:
                _attach_to_first_write(info["return_value"], fds)


def _attach_to_first_write(stream: Any, fds: Sequence[int]) -> None:
    """Send file descriptors with the first bytes of a request; a stream socket cannot send them on their own."""
    write = stream.write

    async def write_with_fds(buffer: bytes, timeout: float | None = None) -> None:
        del stream.write
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds).tobytes())
        try:
            sent_bytes = await stream.get_extra_info("socket").sendmsg([buffer], [rights])
        except OSError as exc:
            raise httpx.WriteError(str(exc)) from exc
        await write(buffer[sent_bytes:], timeout)

    stream.write = write_with_fds


def _raise_rejection(operation: str, status: int, causes: tuple[str, ...]) -> None:
    match refusal(operation, status, causes):
        case Refusal.NOT_RUNNING:
            raise ConflictError(f"{operation}: the VM is not running", hint="start it with: formation vm start")
        case Refusal.BUSY:
            raise BusyError(f"{operation}: the guest is still applying the previous change", hint="try again in a moment")
        case Refusal.FAILED:
            raise HostError(f"{operation}: {describe_causes(causes) or f'status {status}'}", hint="see the node's log")
