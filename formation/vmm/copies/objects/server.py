"""Serves a set's objects to the members that have a reason to read them."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice

import trio

from formation.backup.store import ObjectStore
from formation.core.codec import decode
from formation.core.errors import DeniedError, FormationError, HostError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.units import KIB, MIB
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame
from formation.p2p.transport import ByteStream
from formation.p2p.wire.frames import FrameDecoder, encode_frame
from formation.p2p.wire.rpc import encode_error, encode_response
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.keeping import is_holder
from formation.vmm.copies.objects.pacing import PATIENCE_S, RATE_MIN_BYTES_PER_S, RateLimit
from formation.vmm.copies.objects.wire import IDS_SIZE_MAX_BYTES, REQUEST_SIZE_MAX_BYTES, Open, split_ids
from formation.vmm.copies.stores import Stores
from formation.vmm.dependencies import StateView

# Each stream buffers up to three batches.
STREAM_COUNT_MAX = 24
STREAM_PER_PEER_MAX = 8
BATCH_SIZE_BYTES = MIB
BATCH_COUNT_MAX = 64
# Under a bandwidth limit, streams take turns in pieces of this size.
PIECE_SIZE_BYTES = 64 * KIB
# A client pauses to find the next missing objects, which takes a while in a large tree.
IDLE_TIMEOUT_S = 120.0
# The peer may have seen the operation that entitles it a moment before this node.
CATCH_UP_S = 3.0
CATCH_UP_POLL_S = 0.1

ReaderCheck = Callable[[NodeId, str, bytes], bool]
"""(peer, set id, proof) -> whether the peer may read the set."""


class ObjectServer:
    """The source's side of `/formation/objects/1`."""

    def __init__(self, context: CopyContext, stores: Stores) -> None:
        self._context, self._stores = context, stores
        self._slots = Slots(count_max=STREAM_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)
        self._limit = RateLimit(context.rate_bytes_per_s)
        self._invited: Counter[tuple[str, str, bool]] = Counter()
        self._lent: list[tuple[NodeId, str, Mapping[bytes, bytes]]] = []
        self.checks: list[ReaderCheck] = []
        self.served_bytes = 0

    @contextmanager
    def inviting(self, node_id: NodeId, set_id: str, *, is_urgent: bool) -> Iterator[None]:
        """Let a node read a set while it is asked to hold a point."""
        key = (node_id, set_id, is_urgent)
        self._invited[key] += 1
        try:
            yield
        finally:
            self._invited -= Counter([key])

    @contextmanager
    def lending(self, node_id: NodeId, set_id: str, objects: Mapping[bytes, bytes]) -> Iterator[None]:
        """Let a node read objects of a set that are in no store."""
        self._lent.append((node_id, set_id, objects))
        try:
            yield
        finally:
            self._lent.remove((node_id, set_id, objects))

    async def serve(self, node_id: NodeId, stream: ByteStream) -> None:
        """Serve one stream."""
        try:
            if not self._context.state.view.may_write(node_id):
                raise DeniedError("it serves only members of its cluster")
            with self._slots.take(node_id):
                with trio.fail_after(PATIENCE_S):
                    request = decode(await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES), Open)
                    is_urgent = await self._admit(node_id, request)
                    await stream.send_all(encode_response(b""))
                await self._respond_all(stream, request.set_id, RateLimit(0) if is_urgent else self._limit)
        except trio.TooSlowError as exc:
            raise UnavailableError("the peer sent no request") from exc
        except FormationError as exc:
            with trio.move_on_after(PATIENCE_S):
                await stream.send_all(encode_error(exc))

    async def _admit(self, node_id: NodeId, request: Open) -> bool:
        """Return whether the stream is exempt from the bandwidth limit. Raises `DeniedError` or `NotFoundError`."""
        deadline_s, set_id = trio.current_time() + CATCH_UP_S, request.set_id
        if any((borrower, lent_set) == (node_id, set_id) for borrower, lent_set, _ in self._lent):
            return False
        while True:
            is_user = self._is_user(node_id, request)
            if is_user or self._is_holder(node_id, set_id):
                if not self._stores.has(set_id):
                    raise NotFoundError("it has no objects of this set")
                return is_user and request.is_urgent
            if trio.current_time() >= deadline_s:
                raise DeniedError("this node neither holds nor uses the set", hint="formation backup list")
            await trio.sleep(CATCH_UP_POLL_S)

    def _is_holder(self, node_id: NodeId, set_id: str) -> bool:
        return (node_id, set_id, False) in self._invited or is_holder(self._context.state.view.backup_set(set_id), node_id)

    def _is_user(self, node_id: NodeId, request: Open) -> bool:
        set_id = request.set_id
        if (node_id, set_id, True) in self._invited or uses_set(self._context.state.view, node_id, set_id):
            return True
        return any(check(node_id, set_id, request.proof) for check in self.checks)

    async def _respond_all(self, stream: ByteStream, set_id: str, limit: RateLimit) -> None:
        """Read the next batch while the previous one is sent. A failure only ends the stream, which is past its status."""
        send, receive = trio.open_memory_channel[bytes](0)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_batches, stream, receive, limit)
                async with send:
                    await self._read_batches(stream, set_id, send)
        except* (FormationError, trio.TooSlowError):
            await stream.aclose()

    async def _read_batches(self, stream: ByteStream, set_id: str, batches: trio.MemorySendChannel[bytes]) -> None:
        decoder = FrameDecoder(size_max_bytes=IDS_SIZE_MAX_BYTES)
        while data := await stream.receive_some(IDS_SIZE_MAX_BYTES):
            wanted = deque(object_id for frame in decoder.feed(data) for object_id in split_ids(frame))
            while wanted:
                objects = await self._read_batch(set_id, list(islice(wanted, BATCH_COUNT_MAX)))
                for _ in objects:
                    wanted.popleft()
                await batches.send(b"".join(map(encode_frame, objects)))

    async def _read_batch(self, set_id: str, ids: list[bytes]) -> list[bytes]:
        """Return at least the first of these objects."""
        for _, lent_set, lent in self._lent:
            if lent_set == set_id and ids[0] in lent:
                return [lent[ids[0]]]
        if not self._stores.has(set_id):
            raise NotFoundError("the set was removed")
        holding = self._stores.holding(set_id)
        objects = await trio.to_thread.run_sync(_read, holding.store, ids)
        if not all(objects):
            holding.doubt()
        return objects

    async def _send_batches(self, stream: ByteStream, batches: trio.MemoryReceiveChannel[bytes], limit: RateLimit) -> None:
        while True:
            with trio.fail_after(IDLE_TIMEOUT_S):
                batch = await anext(batches, None)
            if batch is None:
                return
            step = PIECE_SIZE_BYTES if limit.rate_bytes_per_s else len(batch)
            for offset in range(0, len(batch), step):
                piece = batch[offset : offset + step]
                await limit.wait(len(piece))
                with trio.fail_after(PATIENCE_S + len(piece) / RATE_MIN_BYTES_PER_S):
                    await stream.send_all(piece)
                self.served_bytes += len(piece)


def _read(store: ObjectStore, ids: list[bytes]) -> list[bytes]:
    """Read the first of these objects, up to the size of a batch. A missing or unreadable one is empty."""
    objects: list[bytes] = []
    size_bytes = 0
    for object_id in ids:
        try:
            objects.append(store.get(object_id))
        except (NotFoundError, HostError):
            objects.append(b"")
        size_bytes += len(objects[-1])
        if size_bytes >= BATCH_SIZE_BYTES:
            break
    return objects


def uses_set(view: StateView, node_id: str, set_id: str) -> bool:
    """Whether a node has a VM, a volume or an incomplete disk whose data is in a set."""

    def runs(vm_id: str) -> bool:
        record = view.vm(vm_id)
        return record is not None and record.placement is not None and record.placement.node_id == node_id

    if runs(set_id) or ((backups := view.backup_set(set_id)) is not None and backups.needed_by(node_id)):
        return True
    if any(one.head is not None and one.head.set_id == set_id and runs(one.set_id) for one in view.backup_sets()):
        return True
    volumes = (one for one in view.volumes() if one.point is not None and one.point.set_id == set_id)
    return any(runs(one.vm_id) if one.vm_id else one.node_id == node_id for one in volumes)
