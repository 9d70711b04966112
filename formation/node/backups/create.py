"""Takes a point of a VM on request, through any node.

On `/formation/backup/1` the caller sends the owner's permit in a frame. The runner sends an empty frame as a sign of life while
it works, and then a frame that holds a response as to a request, whose payload is the point's `PointRef`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import trio

from formation.core.codec import decode, encode
from formation.core.errors import ConflictError, DecodeError, DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.spec import VmRecord
from formation.node.backups.access import CREATE_VERB, check_permit
from formation.node.http.route import Job, RouteRequest, RouteResponse, SendLine
from formation.node.proxy.permit import PERMIT_SIZE_MAX_BYTES, parse_permit
from formation.node.queries.node import NodeQueries
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import ERROR_SIZE_MAX_BYTES, AnswerDecoder, encode_error, encode_response

T = TypeVar("T")

PROTOCOL = "/formation/backup/1"
PERMIT_TIMEOUT_S = 10.0
# Also the rate of the progress lines.
HEARTBEAT_S = 1.0
SILENCE_S_MAX = 60.0
RESPONSE_SIZE_MAX_BYTES = ERROR_SIZE_MAX_BYTES + 16
# The runner takes the points of one VM in sequence, so further requests only wait.
STREAM_COUNT_MAX = 32
STREAM_PER_PEER_MAX = 8


async def with_heartbeat(work: Callable[[], Awaitable[T]], beat: Callable[[], Awaitable[None]]) -> T:
    """Run `work`, and call `beat` every HEARTBEAT_S meanwhile."""

    async def beat_until_gone() -> None:
        try:
            while True:
                await trio.sleep(HEARTBEAT_S)
                await beat()
        except UnavailableError:
            return

    return await run_while(work, beat_until_gone)


class PointRequests:
    """Serves requests for a point from the HTTP API and from other nodes."""

    def __init__(self, reads: NodeQueries) -> None:
        self._reads = reads
        self._slots = Slots(count_max=STREAM_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)

    def serve(self) -> None:
        """Register the peer protocol."""
        self._reads.p2p.serve_stream(PROTOCOL, self._serve, is_bulk=True)

    async def post_point(self, request: RouteRequest) -> RouteResponse:
        """Take a point of the VM with this id. The last line's `result` identifies it. Requires a `backup.create` permit.

        Raises:
          NotFoundError: there is no such VM.
          DeniedError: the permit is missing, or is not the owner's.
          ConflictError: the VM has no disks.
        """
        vm = self._authorize(request.permit, request.path["id"], caller=request.account_id)
        claim = self._reads.state.view.claim(vm.vm_id)
        if claim is None:
            raise ConflictError(
                f"cannot back up {vm.spec.name}: it is not placed on a node, so it has no disks",
                hint=f"formation vm show {vm.spec.name}",
            )

        async def job(send: SendLine) -> None:
            if claim.node_id == self._reads.node_id:
                work = partial(self._reads.vmm.copies.copier.copy_now, vm.vm_id)
            else:
                work = partial(self._request, NodeId(claim.node_id), vm, request.permit)
            point = await with_heartbeat(work, lambda: send(self._progress(vm.vm_id)))
            # The caller names the point next, through this node.
            await self._reads.state.catch_up()
            await send({"result": {"set_id": point.set_id, "number": point.number}})

        return Job(job)

    def _progress(self, vm_id: str) -> dict[str, Any]:
        vm = self._reads.state.view.vm(vm_id)
        copy = None if vm is None else vm.status.copy
        if copy is None or not copy.activity:
            return {"activity": "copying"}
        return {"activity": copy.activity, "done_bytes": copy.done_bytes, "total_bytes": copy.total_bytes}

    def _authorize(self, raw: bytes, vm_id: str, *, caller: str = "") -> VmRecord:
        vm = self._reads.state.view.vm(vm_id)
        if vm is None:
            raise NotFoundError(f"no VM has the id {vm_id[:40]!r}", hint="formation vm list")
        if check_permit(self._reads, raw, verb=CREATE_VERB, object_id=vm_id, caller=caller).account_id != vm.owner:
            raise DeniedError(f"cannot back up {vm.spec.name}: it belongs to another account", hint="use the owner's account")
        return vm

    async def _request(self, node_id: NodeId, vm: VmRecord, permit: bytes) -> PointRef:
        try:
            stream = await self._reads.p2p.open_stream(node_id, PROTOCOL)
            try:
                await send_frame(stream, permit)
                response = b""
                while not response:
                    with trio.fail_after(SILENCE_S_MAX):
                        response = await receive_frame(stream, size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
            finally:
                await trio.aclose_forcefully(stream)  # type: ignore[arg-type] # it has `aclose`
        except (UnavailableError, trio.TooSlowError) as exc:
            raise UnavailableError(
                f"cannot back up {vm.spec.name}: its node {self._reads.node_name(node_id)} is unreachable or runs an "
                "older version",
                hint=f"formation backup list {vm.spec.name} shows the points that exist",
            ) from exc
        payload = AnswerDecoder(size_max_bytes=RESPONSE_SIZE_MAX_BYTES).feed(response)
        if payload is None:
            raise DecodeError(f"node {self._reads.node_name(node_id)} sent an incomplete response")
        return decode(payload, PointRef)

    async def _serve(self, caller: NodeId, stream: ByteStream) -> None:
        try:
            with self._slots.take(caller):
                with trio.move_on_after(PERMIT_TIMEOUT_S) as waiting:
                    raw = await receive_frame(stream, size_max_bytes=PERMIT_SIZE_MAX_BYTES)
                if waiting.cancelled_caught:
                    return
                vm_id = parse_permit(raw).intent.object_id
                await self._reads.state.checked(lambda: self._authorize(raw, vm_id))
                work = partial(self._reads.vmm.copies.copier.copy_now, vm_id)
                response = encode_response(encode(await with_heartbeat(work, partial(send_frame, stream, b""))))
        except FormationError as exc:
            response = encode_error(exc)
        await send_frame(stream, response)
