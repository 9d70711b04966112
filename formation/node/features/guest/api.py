"""API routes for a guest's log, console and exec. Access depends on the account's role on the VM, on whichever node it runs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Literal

import msgspec
import trio

from formation.api.records import RunLogChunkJson
from formation.api.vms import READ_RUN_LOG
from formation.core.errors import UsageError
from formation.core.spec import VmRecord
from formation.node.features.guest.attach import Attach, AttachKind, AttachRequest, RunLogRequest, TimedRequest
from formation.node.http.route import ApiRoute, RouteRequest, RouteResponse, SendBytes, StreamedResponse, json_route
from formation.node.proxy.log_query import parse_count, parse_since_ms, parse_tail
from formation.node.queries.local import LocalNode

_BYTES = "application/octet-stream"


class GuestApi:
    """Handlers for the guest routes."""

    def __init__(self, local: LocalNode, attach: Attach) -> None:
        self._local = local
        self._attach = attach

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        run = "/v1/vms/{ref}"
        return (
            ApiRoute(
                "GET",
                f"{run}/logs",
                self.get_logs,
                query=("tail", "follow", "since", "timestamps", "streams"),
                answer="text/plain",
                into_guest=True,
            ),
            json_route(READ_RUN_LOG, self.get_run_log, query=("run", "offset"), into_guest=True),
            ApiRoute("GET", f"{run}/console", self.get_console, answer=_BYTES, into_guest=True),
            ApiRoute("POST", f"{run}/console/input", self.post_console_input, body=_BYTES, status=204),
            ApiRoute("POST", f"{run}/exec", self.post_exec, takes_stream=True, answer=_BYTES),
            ApiRoute("POST", f"{run}/use", self.post_use, takes_stream=True, answer=_BYTES),
        )

    async def get_logs(self, request: RouteRequest) -> RouteResponse:
        """Get a guest's console log. `tail` is a number of lines, or `all`.

        Raises:
          ConflictError: the VM is not placed yet.
          DeniedError: the account has no role on the VM.
          UnavailableError: the VM's node does not respond.
        """
        tail, follow = parse_tail(request), request.has_flag("follow")
        since_ms, is_timed = parse_since_ms(request, self._local.clock), request.has_flag("timestamps")
        wanted = AttachRequest("logs", tail, follow, request.permit)
        if request.has_flag("streams") and self._guest(request, "logs").spec.runs_in:
            wanted = TimedRequest("streams", tail, follow, request.permit, since_ms, is_timed=True)
        elif since_ms or is_timed:
            wanted = TimedRequest("logs", tail, follow, request.permit, since_ms, is_timed)
        return await self._attached(request, wanted, "text/plain; charset=utf-8")

    async def get_run_log(self, request: RouteRequest) -> RunLogChunkJson:
        """Get up to 512 KiB of the output of a job's run, from a byte offset. The default is the start of the newest run.

        Raises:
          UsageError: `run` or `offset` is not a number.
          NotFoundError: the job has no such recent run.
          DeniedError: the account has no role on the VM.
          UnavailableError: the node that has the log does not respond.
        """
        vm = self._guest(request, "logs")
        number = parse_count(request.query.get("run", str(vm.status.job.next_number - 1)))
        offset = parse_count(request.query.get("offset", "0"))
        if number is None or offset is None:
            raise UsageError("run and offset must be whole numbers", hint="for example: ?run=3&offset=0")
        chunk = await self._attach.read_run_log(vm, RunLogRequest(number, offset, request.permit))
        shown: RunLogChunkJson = msgspec.to_builtins(chunk)
        return shown

    async def get_console(self, request: RouteRequest) -> RouteResponse:
        """Stream a guest's console output.

        Raises:
          ConflictError: the VM is not running.
          DeniedError: the account lacks the operator role on the VM.
          UnavailableError: the VM's node does not respond.
        """
        return await self._attached(request, AttachRequest("console", 0, True, request.permit), _BYTES)

    async def post_console_input(self, request: RouteRequest) -> RouteResponse:
        """Send input to a guest's console.

        Raises:
          ConflictError: the VM is not running on this node, and no console to it is open through this node.
          DeniedError: the account lacks the operator role on the VM.
        """
        await self._attach.type(self._guest(request, "console"), request.body)
        return None

    async def post_exec(self, request: RouteRequest) -> RouteResponse:
        """Run a command in a guest. The request and response bodies stream exec frames at the same time.

        Raises:
          ConflictError: the VM is not running.
          DeniedError: the account lacks the operator role on the VM.
          UnavailableError: the VM's node does not respond.
        """
        return await self._program(request, "exec")

    async def post_use(self, request: RouteRequest) -> RouteResponse:
        """Stream a guest's resource usage. Each line of input yields one sample; both bodies use the frames of `exec`.

        Raises:
          ConflictError: the VM is not running.
          DeniedError: the account has no role on the VM.
          UnavailableError: the VM's node does not respond.
        """
        return await self._program(request, "use")

    async def _attached(self, request: RouteRequest, wanted: AttachRequest, media_type: str) -> StreamedResponse:
        """Attach before the status line is sent, so that a failure becomes an HTTP error."""
        vm = self._guest(request, wanted.kind)
        stack = AsyncExitStack()
        chunks = await stack.enter_async_context(self._attach.open(vm, wanted))

        async def job(send: SendBytes) -> None:
            async with stack:
                async for chunk in chunks:
                    await send(chunk)

        return StreamedResponse(media_type, job)

    async def _program(self, request: RouteRequest, kind: Literal["exec", "use"]) -> StreamedResponse:
        vm = self._guest(request, kind)
        stack = AsyncExitStack()
        wanted = AttachRequest(kind, 0, True, request.permit)
        serve = await stack.enter_async_context(self._attach.open_program(vm, wanted, request.account_id, uid=request.uid))

        async def job(send: SendBytes) -> None:
            async with stack:
                await serve(_DuplexStream(request.chunks, send))

        return StreamedResponse(_BYTES, job)

    def _guest(self, request: RouteRequest, kind: AttachKind) -> VmRecord:
        """Find the requested VM, and check the role of the account that signed the request, if any."""
        vm = self._local.find_vm(request.path["ref"])
        if request.account_id:
            self._attach.check_role(vm, kind, request.account_id)
        return vm


class _DuplexStream:
    """Presents a request body and a response body as one bidirectional stream."""

    def __init__(self, chunks: AsyncIterator[bytes], send: SendBytes) -> None:
        self._body = chunks
        self._send = send

    async def receive_some(self, _: int) -> bytes:
        """Return the next chunk of the request body, or b"" when it ends or the client disconnects."""
        return await anext(self._body, b"")

    async def send_all(self, data: bytes) -> None:
        """Send a chunk of the response body."""
        await self._send(data)

    async def send_eof(self) -> None:
        """Do nothing: the response ends when the job does."""

    async def wait_reset(self) -> None:
        """Never return: the end of the request body signals a disconnect."""
        await trio.sleep_forever()

    async def aclose(self) -> None:
        """Do nothing: the HTTP server owns the connection."""
