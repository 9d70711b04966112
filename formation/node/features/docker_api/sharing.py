"""Gives the labels and logs of this node's services to readers on any node, and fetches those of other nodes' services.

Labels and logs may contain passwords. Another node gets them only while it holds the lease of a reader of the same account.
Only that account's owner can give a container the socket. A node of that owner also knows the owner's other nodes and the
reader's permission, and checks both. Any other node has to leave the permission to the reader's node.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import msgspec
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.secret import Secrets
from formation.core.model.workload.host.access import DOCKER_API
from formation.core.model.workload.private import LABELS_SIZE_MAX_BYTES, PrivateConfig
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.core.spec.architectures import running_image
from formation.net.access import AllowedAccess
from formation.node.features.docker_api.visibility import Labels, check_may_read, is_believed, node_of
from formation.node.owner.settings import OwnerSettings
from formation.node.proxy.log_reader import CHUNK_SIZE_BYTES, LOG_TAIL_LINES_MAX, LogReader
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, request_on, send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import encode_error, encode_response
from formation.pack.service import PackService
from formation.pack.service_options import options_of
from formation.state.change_feed import Level
from formation.vmm.secret_uses import holder_of
from formation.vmm.secrets import SecretStore
from formation.vmm.service.guest_access import GuestAccess

LABELS_PROTOCOL = "/formation/docker-labels/1"
LOG_PROTOCOL = "/formation/docker-log/1"
# Two ids and two digests.
REQUEST_SIZE_MAX_BYTES = 512
# The labels of a service and of its image, with their encoding.
RESPONSE_SIZE_MAX_BYTES = 3 * LABELS_SIZE_MAX_BYTES
# The service's node may first have to fetch its secrets.
REQUEST_TIMEOUT_S = 20.0
# Longer than a reader's node waits for a client that has stopped reading.
SEND_TIMEOUT_S = 90.0
# A log collector follows every service, but must leave most of a connection's 128 streams to other protocols.
LOG_COUNT_MAX, LOG_PER_PEER_MAX = 256, 48
# A log's stored lines take up to 2 MiB until they are sent. Further requests wait while this many are in memory.
REPLAY_COUNT_MAX = 8

NextChunk = Callable[[], Awaitable[bytes]]
"""Returns more of a log, or b"" at its end. Each line begins with its time, and a container's also with its stream."""


class LabelsRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Asks for the labels of one version of a service."""

    reader_id: str
    vm_id: str
    secrets: str
    image: str


class LogRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Asks for the end of a service's log."""

    reader_id: str
    vm_id: str
    line_count: Annotated[int, msgspec.Meta(ge=0, le=LOG_TAIL_LINES_MAX)]
    since_ms: Annotated[int, msgspec.Meta(ge=0)]
    follows: bool


def labels_request(reader_id: str, record: VmRecord) -> LabelsRequest:
    """Return the request for a service's current labels. It changes whenever they may."""
    return LabelsRequest(reader_id, record.vm_id, record.spec.secrets, running_image(record.spec))


@dataclass(eq=False, repr=False, kw_only=True)
class Sharing:
    """Both sides of the two protocols. The methods raise `FormationError`."""

    local: LocalNode
    secrets: SecretStore
    guests: GuestAccess
    pack: PackService
    owners: OwnerSettings
    access: AllowedAccess

    def __post_init__(self) -> None:
        self._logs = Slots(count_max=LOG_COUNT_MAX, per_peer_max=LOG_PER_PEER_MAX)
        self._replays = trio.Semaphore(REPLAY_COUNT_MAX)

    def serve(self) -> None:
        """Register the protocol handlers."""
        self.local.p2p.serve_requests(LABELS_PROTOCOL, self._serve_labels, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES)
        self.local.p2p.serve_stream(LOG_PROTOCOL, self._serve_log, is_bulk=True)

    async def fetch_labels(self, reader_id: str, record: VmRecord) -> Labels:
        """Return the labels of a service on any node."""
        node_id, request, reader = node_of(record), labels_request(reader_id, record), self.local.state.view.vm(reader_id)
        if reader is None or not is_believed(reader, record, own_nodes=self._own_nodes(record)):
            return await self._stored_labels(record)
        if node_id == self.local.node_id:
            return await self._read_labels(node_id, request)
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            if self.local.is_live_member(node_id):
                response = await self.local.p2p.request(
                    node_id, LABELS_PROTOCOL, encode(request), response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES
                )
                return decode(response, Labels)
        raise UnavailableError(f"node {self.local.node_name(node_id)} does not respond", hint="formation status")

    @asynccontextmanager
    async def open_log(self, node_id: NodeId, request: LogRequest) -> AsyncIterator[NextChunk]:
        """Open the log of a service on any node."""
        if node_id == self.local.node_id:
            async with self._read_log(node_id, request) as next_chunk:
                yield next_chunk
            return
        async with aclosing(await self.local.p2p.open_stream(node_id, LOG_PROTOCOL)) as stream:
            await request_on(stream, encode(request), timeout_s=REQUEST_TIMEOUT_S)
            yield partial(receive_frame, stream, size_max_bytes=CHUNK_SIZE_BYTES)

    def _own_nodes(self, record: VmRecord) -> list[NodeId]:
        return self.owners.nodes(record.owner) if record.owner in self.owners.accounts() else []

    def _authorize(self, caller: NodeId, request: LabelsRequest | LogRequest) -> VmRecord:
        view = self.local.state.view
        reader, record = view.vm(request.reader_id, Level.FINAL), view.vm(request.vm_id)
        if reader is None or caller not in (self.local.node_id, holder_of(reader)):
            raise DeniedError("the calling node does not run the service with the Docker socket", hint="try again in a moment")
        if record is None or node_of(record) != self.local.node_id:
            raise UnavailableError("the service has left its node", hint="try again in a moment")
        own_nodes = self._own_nodes(record)
        check_may_read(reader, record, own_nodes=own_nodes)
        if own_nodes and not self.access.allows(reader, DOCKER_API):
            hint = f"run this on {self.local.settings.name}: {self.access.command(reader, DOCKER_API)}"
            raise DeniedError(f"its node does not allow {own_name(reader.spec.name)} to read the Docker API", hint=hint)
        return record

    async def _read_labels(self, caller: NodeId, request: LabelsRequest) -> Labels:
        record = self._authorize(caller, request)
        if request != labels_request(request.reader_id, record):
            raise UnavailableError("its node has another version of it", hint="try again in a moment")
        secrets, guest = await self.secrets.find(record), self.guests.find(record.vm_id)
        return self._labels_in(secrets, request.image, started_ms=guest.started_ms if guest else 0)

    async def _stored_labels(self, record: VmRecord) -> Labels:
        """Read this node's own copies, which their digests prove. It has them if the service was deployed through it."""
        secrets, image = await self.secrets.stored(record) if record.spec.secrets else None, running_image(record.spec)
        if (record.spec.secrets and secrets is None) or not self.pack.has_image(image):
            raise DeniedError(
                f"it runs on {self.local.node_name(node_of(record))}, which is not yours and could forge its labels",
                hint="move it to a node of yours, or name the nodes that you trust in its x-formation.only_on",
            )
        return self._labels_in(secrets, image, started_ms=record.created_ms)

    def _labels_in(self, secrets: Secrets | None, image: str, *, started_ms: int) -> Labels:
        private = secrets.private if secrets else PrivateConfig()
        of_image = dict(options_of(self.pack.manifest(image).config).labels)
        return Labels(private.labels or {}, of_image, private.exposed_ports or (), started_ms)

    @asynccontextmanager
    async def _read_log(self, caller: NodeId, request: LogRequest) -> AsyncIterator[NextChunk]:
        record = self._authorize(caller, request)
        reader = LogReader(
            self.local,
            self.guests,
            record.vm_id,
            follow=request.follows,
            since_ms=request.since_ms,
            is_timed=True,
            names_streams=bool(record.spec.runs_in),
        )
        with self._logs.take(caller) if caller != self.local.node_id else nullcontext():
            async with aclosing(reader), aclosing(reader.chunks()) as chunks, AsyncExitStack() as replay:
                await replay.enter_async_context(self._replays)
                await reader.open(request.line_count)
                pending = bytearray(await anext(chunks))

                async def next_chunk() -> bytes:
                    if not pending:
                        await replay.aclose()
                        pending.extend(await anext(chunks, b""))
                    if chunk := bytes(pending[:CHUNK_SIZE_BYTES]):
                        # The reader may have lost its permission, or left the calling node, since the log was opened.
                        self._authorize(caller, request)
                    del pending[:CHUNK_SIZE_BYTES]
                    return chunk

                yield next_chunk

    async def _serve_labels(self, caller: NodeId, payload: bytes) -> bytes:
        return encode(await self._read_labels(caller, decode(payload, LabelsRequest)))

    async def _serve_log(self, caller: NodeId, stream: ByteStream) -> None:
        with trio.fail_after(REQUEST_TIMEOUT_S):
            request = decode(await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES), LogRequest)
        async with AsyncExitStack() as stack:
            try:
                next_chunk = await stack.enter_async_context(self._read_log(caller, request))
            except FormationError as exc:
                await stream.send_all(encode_error(exc))
                return
            await stream.send_all(encode_response(b""))
            await run_while(partial(_send_log, stream, next_chunk), partial(_wait_closed, stream))


async def _send_log(stream: ByteStream, next_chunk: NextChunk) -> None:
    while chunk := await next_chunk():
        with trio.fail_after(SEND_TIMEOUT_S):
            await send_frame(stream, chunk)
    await send_frame(stream, b"")


async def _wait_closed(stream: ByteStream) -> None:
    with suppress(UnavailableError):
        await stream.receive_some(1)
