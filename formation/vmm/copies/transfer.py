"""Moves points between nodes: fetches trees, asks holders for copies, and samples what they hold."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress

import trio

from formation.backup.objects import LEAF_LEVEL, children_of, decode_header, object_id
from formation.backup.store import ObjectStore
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, HostError, NotFoundError, RemoteFault
from formation.core.event.copies import Receipt, is_receipt_valid
from formation.core.ids import NodeId
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.keeping import Arrival, with_arrival
from formation.vmm.copies.objects.client import deadline, open_objects, open_request, receive_response
from formation.vmm.copies.objects.fetching import Fetch
from formation.vmm.copies.objects.pacing import PATIENCE_S, RATE_MIN_BYTES_PER_S, Patience, RateLimit
from formation.vmm.copies.objects.server import ObjectServer, ReaderCheck
from formation.vmm.copies.objects.wire import HINT_COUNT_MAX, HOLD_PROTOCOL, OBJECTS_PROTOCOL, HoldRequest, HoldUpdate, Open
from formation.vmm.copies.stores import Holding, Stores

# A holder makes no progress while it tries a stalled source, syncs, or decrypts the point at this rate or faster.
HOLD_PATIENCE_S = 2 * PATIENCE_S
VERIFY_MIN_BYTES_PER_S = 10_000_000
# Below the limits of both servers, so that further points wait here instead of being rejected.
REQUEST_PER_HOLDER_MAX = 6
# Objects per level of the tree. A sample costs at most 1 MiB, and finds a holder that lacks half of the blocks 94 times in 100.
SAMPLE_COUNT = 4
# More levels than any tree has.
SAMPLE_DEPTH_MAX = 8

Progress = Callable[[int, int], object]
"""(done bytes, total bytes)."""
Accept = Callable[[NodeId, HoldRequest, Progress], Awaitable[Receipt]]


class Transfer:
    """Both sides of the object protocol, and the runner's side of the hold protocol."""

    def __init__(self, context: CopyContext, stores: Stores) -> None:
        self._context, self._stores = context, stores
        self.accept_here: Accept | None = None
        """Holds a point on this node; set by `Holder`."""
        self._server = ObjectServer(context, stores)
        self._limit = RateLimit(context.rate_bytes_per_s)
        self._requests: dict[NodeId, trio.Semaphore] = {}
        context.streams.serve_stream(OBJECTS_PROTOCOL, self._server.serve, is_bulk=True)

    @property
    def served_bytes(self) -> int:
        """The bytes of objects that this process has sent."""
        return self._server.served_bytes

    def allow_readers(self, check: ReaderCheck) -> None:
        """Also serve the members that `check` accepts. It must treat the proof as hostile."""
        self._server.checks.append(check)

    def lending(self, node_id: NodeId, set_id: str, objects: Mapping[bytes, bytes]) -> AbstractContextManager[None]:
        """Let a node `read` objects of a set that are in no store."""
        return self._server.lending(node_id, set_id, objects)

    async def fetch(
        self,
        set_id: str,
        root: bytes,
        sources: Sequence[str],
        *,
        is_urgent: bool = False,
        index_only: bool = False,
        progress: Callable[[int], object] | None = None,
        proof: bytes = b"",
    ) -> None:
        """Pull a tree until it is whole and synced here. Pin the root to keep it afterwards. Raises as `Fetch.run` does.

        Args:
          is_urgent: ignore the bandwidth limit.
          progress: receives the bytes that this call has stored so far.
          proof: for the source's `allow_readers`.
        """
        async with self._stores.pin(set_id, None) as holding:
            fetch = self.prepare(holding, Open(set_id, is_urgent, proof), root, self._stores.check_spare)
            # A reader that found a damaged object fetches again to replace it.
            fetch.progress, fetch.index_only, fetch.is_thorough = progress, index_only, True
            if index_only:
                await fetch.run(self.live_first(sources))
            else:
                await self.run_as_arrival(fetch, self.live_first(sources), is_offered=False)

    def prepare(self, holding: Holding, request: Open, root: bytes, check_growth: Callable[[int], None]) -> Fetch:
        """Return a fetch under this node's bandwidth limit."""
        limit = RateLimit(0) if request.is_urgent else self._limit
        return Fetch(context=self._context, holding=holding, request=request, root=root, limit=limit, check_growth=check_growth)

    async def run_as_arrival(self, fetch: Fetch, sources: Sequence[NodeId], *, is_offered: bool) -> None:
        """Run a fetch whose objects outlive an interruption. An offered tree counts as whole only once it is signed for."""
        set_id = fetch.request.set_id
        await self.note_arrival(set_id, fetch.root, is_offered=is_offered)
        is_whole = False
        try:
            await fetch.run(sources)
            is_whole = not is_offered
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + PATIENCE_S), suppress(HostError):
                await self.note_arrival(
                    set_id, fetch.root, is_offered=is_offered, is_whole=is_whole, received_bytes=fetch.received_bytes
                )

    async def note_arrival(
        self, set_id: str, root: bytes, *, is_offered: bool, is_whole: bool = False, received_bytes: int = 0
    ) -> None:
        """Record an arrival durably. Raises `HostError`."""
        at_ms = self._context.now_ms()
        arrival = Arrival(root=root, at_ms=at_ms, is_offered=is_offered, is_whole=is_whole, received_bytes=received_bytes)
        await self._stores.change(set_id, lambda catalog: with_arrival(catalog, arrival))

    def live_first(self, sources: Sequence[str]) -> list[NodeId]:
        """Move the sources that seem to be down to the end."""
        return sorted(map(NodeId, sources), key=lambda source: not self._context.is_live(source))

    async def request_copy(
        self,
        node_id: NodeId,
        set_id: str,
        root: bytes,
        size_bytes: int,
        progress: Progress | None = None,
        *,
        is_urgent: bool = False,
    ) -> Receipt:
        """Ask a node, which may be this one, to hold a tree, and return its valid receipt.

        Raises:
          UnavailableError: the link failed, or the node stalled.
          NotFoundError: no source has one of the objects.
          FormationError: the node refused the point, has no space for it, or broke the protocol.
        """
        hints = await trio.to_thread.run_sync(_upper_pages, self._stores.open(set_id), root)
        request, report = HoldRequest(set_id, root, size_bytes, is_urgent, hints), progress or (lambda _done, _total: None)
        if node_id == self._context.node_id:
            assert self.accept_here is not None
            return await self.accept_here(node_id, request, report)
        async with self._requests.setdefault(node_id, trio.Semaphore(REQUEST_PER_HOLDER_MAX)):
            with self._server.inviting(node_id, set_id, is_urgent=is_urgent):
                receipt = await self._await_receipt(node_id, request, report)
        if receipt.node_id != node_id or not is_receipt_valid(receipt, set_id, root):
            raise RemoteFault("its receipt is invalid")
        return receipt

    async def read(
        self,
        node_id: NodeId,
        set_id: str,
        ids: Sequence[bytes],
        receive: Callable[[bytes, bytes], Awaitable[None]],
        *,
        is_urgent: bool = False,
    ) -> None:
        """Read unverified objects from a holder without storing them, as `ObjectClient.read` does."""
        request, streams = Open(set_id, is_urgent, b""), self._context.streams
        limit = RateLimit(0) if is_urgent else self._limit
        async with open_objects(streams, node_id, request, rate_min_bytes_per_s=RATE_MIN_BYTES_PER_S, limit=limit) as client:
            await client.read(ids, receive)

    async def sample(self, node_id: NodeId, set_id: str, root: bytes) -> None:
        """Read a few random objects of a tree from a holder.

        Raises:
          RemoteFault: it withheld or corrupted an object.
          FormationError: it was unreachable, busy or too slow.
        """
        wanted = [root]
        children: list[bytes] = []

        async def check(expected: bytes, data: bytes) -> None:
            if object_id(data) != expected:
                raise RemoteFault("it sent a corrupt object" if data else "it withheld an object")
            children.extend(children_of(data))

        request, streams = Open(set_id, False, b""), self._context.streams
        try:
            async with open_objects(
                streams, node_id, request, rate_min_bytes_per_s=RATE_MIN_BYTES_PER_S, limit=self._limit
            ) as client:
                for _ in range(SAMPLE_DEPTH_MAX):
                    await client.read(wanted, check)
                    wanted = self._context.rng.sample(children, min(SAMPLE_COUNT, len(children)))
                    children.clear()
        except (NotFoundError, DeniedError) as exc:
            raise RemoteFault("it withheld the point") from exc

    async def _await_receipt(self, node_id: NodeId, request: HoldRequest, report: Progress) -> Receipt:
        limit_s = HOLD_PATIENCE_S + request.size_bytes / VERIFY_MIN_BYTES_PER_S
        patience, done_bytes = Patience(now_s=trio.current_time(), limit_s=limit_s), 0
        async with open_request(self._context.streams, node_id, HOLD_PROTOCOL, encode(request)) as stream:
            while True:
                with deadline(min(patience.deadline_s, trio.current_time() + PATIENCE_S)):
                    update = decode(await receive_response(stream), HoldUpdate)
                if update.receipt is not None:
                    return update.receipt
                # The holder's figures are not trusted: it cannot claim progress forever.
                claimed_bytes = min(max(update.done_bytes, done_bytes), request.size_bytes)
                patience.note_progress(claimed_bytes - done_bytes, trio.current_time())
                done_bytes = claimed_bytes
                report(done_bytes, min(max(update.total_bytes, done_bytes), request.size_bytes))


def _upper_pages(store: ObjectStore, root: bytes) -> tuple[bytes, ...]:
    """Return the ids of a tree's first index pages in breadth-first order, as far as the store has them."""
    pages = [root]
    with suppress(NotFoundError):
        for page in pages:
            header = decode_header(store.get(page))
            if header.position.level <= LEAF_LEVEL or len(pages) >= HINT_COUNT_MAX:
                break
            pages.extend(header.children.values())
    return tuple(pages[:HINT_COUNT_MAX])
