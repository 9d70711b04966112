"""Accepts points from runners, within this node's limits, and signs for them."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from formation.backup.cipher import MissingKeyError
from formation.backup.keyring import Keyring
from formation.backup.reader import verify_point
from formation.core.codec import decode, encode
from formation.core.errors import (
    ConflictError,
    DecodeError,
    DeniedError,
    FormationError,
    HostError,
    NotFoundError,
    UnavailableError,
)
from formation.core.event.copies import Receipt, sign_receipt
from formation.core.ids import NodeId
from formation.core.spec import Cordon, VmRecord
from formation.core.units import GIB, MIB, format_size
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import encode_error, encode_response
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.keeping import is_holder, without_arrival, without_other_attempts
from formation.vmm.copies.objects.client import deadline
from formation.vmm.copies.objects.pacing import PATIENCE_S
from formation.vmm.copies.objects.server import CATCH_UP_POLL_S, CATCH_UP_S
from formation.vmm.copies.objects.wire import HOLD_PROTOCOL, REQUEST_SIZE_MAX_BYTES, HoldRequest, HoldUpdate, Open
from formation.vmm.copies.stores import Holding, Stores
from formation.vmm.copies.transfer import Progress, Transfer

log = structlog.get_logger(__name__)

# Each request buffers two batches and a stream's window.
REQUEST_COUNT_MAX = 24
REQUEST_PER_PEER_MAX = 8
UPDATE_EVERY_S = 1.0
# A point is no larger than its disks, which may have grown since this node last saw the VM's spec.
POINT_SIZE_FACTOR_MAX = 2


class Holder:
    """The holder's side of `/formation/hold/1`.

    Args:
      local_keys: returns a set's keyring if this node is a standby.
    """

    def __init__(
        self,
        context: CopyContext,
        stores: Stores,
        transfer: Transfer,
        *,
        local_keys: Callable[[str], Awaitable[Keyring | None]],
    ) -> None:
        self._context, self._stores, self._transfer, self._local_keys = context, stores, transfer, local_keys
        self._slots = Slots(count_max=REQUEST_COUNT_MAX, per_peer_max=REQUEST_PER_PEER_MAX)
        self.receiving: Counter[str] = Counter()
        """The sets for which a point is arriving."""
        self.on_request: Callable[[str], None] = lambda _: None
        """Called with the set id before a point is pulled."""
        transfer.accept_here = self.accept
        context.streams.serve_stream(HOLD_PROTOCOL, self._serve)

    async def accept(self, runner: NodeId, request: HoldRequest, progress: Progress) -> Receipt:
        """Pull a point, and sign for it once it is durable. Raises as `Transfer.request_copy` does."""
        record = await self._vm_of(runner, request.set_id)
        set_id, is_own = request.set_id, runner == self._context.node_id
        if not is_own:
            self._check_cordon(set_id)
        self.receiving[set_id] += 1
        try:
            self.on_request(set_id)
            await self._make_room(request, record.owner, is_own=is_own)
            async with self._stores.pin(set_id, None) as holding:
                await self._pull(holding, runner, record, request, progress)
                is_verified = not is_own and await self._verify(holding, request)
                await self._transfer.note_arrival(set_id, request.root, is_offered=True, is_whole=True)
                if not await self._stores.is_whole(set_id, request.root):
                    raise UnavailableError("it lost objects during the transfer", hint="try again")
        finally:
            self.receiving -= Counter([set_id])
        return sign_receipt(self._context.key, set_id, request.root, is_verified=is_verified)

    @asynccontextmanager
    async def importing(self, set_id: str, owner: str, size_bytes: int) -> AsyncIterator[None]:
        """Reserve space for a set that the state does not have yet, and pin its store. Raises as `check_room` does.

        The caller must not store more than `size_bytes`, and stays in the block until the set is recorded.
        """
        self.check_room(owner, size_bytes)
        async with self._stores.pin(set_id, None) as holding:
            self.check_room(owner, size_bytes)
            holding.catalog, holding.reserved_bytes = replace(holding.catalog, owner=owner), size_bytes
            try:
                yield
            finally:
                holding.reserved_bytes = 0
        await self._stores.collect(set_id)

    def check_room(self, owner: str, growth_bytes: int, *, is_stored: bool = False) -> None:
        """Check that an account's copies on this node may grow, by bytes that are or are not on the disk yet.

        Raises:
          DeniedError: the sharing policy does not allow it.
          HostError, ConflictError: the disk or the capacity is too small.
        """
        if violation := self._context.disk_violation(owner, max(1, -(-growth_bytes // MIB))):
            raise DeniedError(violation, hint="formation account usage")
        self._stores.check_spare(0 if is_stored else growth_bytes)
        # Whole GiB of copies are already subtracted from the capacity.
        free_bytes = self._context.free(self._context.node_id).disk_gib * GIB - self._stores.charged_bytes % GIB
        if growth_bytes > free_bytes:
            raise ConflictError(
                f"no space: {format_size(growth_bytes)} more are needed, and {format_size(max(0, free_bytes))} of the node's "
                "disk capacity are unreserved",
                hint="raise node.disk_gib on that node",
            )

    async def _serve(self, runner: NodeId, stream: ByteStream) -> None:
        update = HoldUpdate(0, 0, None)

        def note(done_bytes: int, total_bytes: int) -> None:
            nonlocal update
            update = HoldUpdate(done_bytes, total_bytes, None)

        async def send_updates() -> None:
            """Return when the runner is gone."""
            while True:
                with trio.move_on_after(UPDATE_EVERY_S) as scope:
                    await stream.wait_reset()
                if not scope.cancelled_caught:
                    return
                # Half of an update would garble the response that follows.
                with trio.CancelScope(shield=True):
                    try:
                        await _send(stream, encode_response(encode(update)))
                    except UnavailableError:
                        return

        try:
            if not self._context.state.view.may_write(runner):
                raise DeniedError("it accepts points only from members of its cluster")
            with self._slots.take(runner):
                with deadline(trio.current_time() + PATIENCE_S):
                    request = decode(await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES), HoldRequest)
                receipt = await run_while(partial(self.accept, runner, request, note), send_updates)
        except FormationError as exc:
            log.debug("copy.refused", peer=runner, error=exc.message)
            await _send(stream, encode_error(exc))
        else:
            await _send(stream, encode_response(encode(replace(update, receipt=receipt))))

    async def _vm_of(self, runner: NodeId, set_id: str) -> VmRecord:
        """Return the set's VM. Raises `DeniedError` unless `runner` has its placement."""
        deadline_s = trio.current_time() + CATCH_UP_S
        while True:
            record = self._context.state.view.vm(set_id)
            placement = None if record is None else record.placement
            if record is not None and placement is not None and placement.node_id == runner and placement.expires_ms:
                return record
            if trio.current_time() >= deadline_s:
                raise DeniedError("it accepts points only from the node that has the VM's placement", hint="formation status")
            await trio.sleep(CATCH_UP_POLL_S)

    def _check_cordon(self, set_id: str) -> None:
        """A cordoned or draining node continues with its sets until it is replaced, and takes no others."""
        cordon, node_id = self._context.cordon(), self._context.node_id
        backup_set = self._context.state.view.backup_set(set_id)
        if cordon is not Cordon.OPEN and not is_holder(backup_set, node_id):
            raise ConflictError(f"it is {cordon}, and takes no new copies", hint="formation uncordon")

    async def _make_room(self, request: HoldRequest, owner: str, *, is_own: bool) -> None:
        """Refuse a point that cannot fit, even after a collection."""
        for is_last in (False, True):
            await self._stores.collect(request.set_id, is_urgent=is_last)
            growth_bytes = request.size_bytes
            if self._stores.has(request.set_id):
                holding = self._stores.holding(request.set_id)
                if request.root in holding.whole:
                    return
                await holding.measure()
                # The runner's own objects are on the disk already. The announced size counts equal blocks each time.
                growth_bytes = holding.size_bytes - holding.charged_bytes if is_own else growth_bytes - holding.size_bytes
            try:
                self.check_room(owner, max(0, growth_bytes), is_stored=is_own)
            except FormationError:
                if is_last:
                    raise
                await self._give_up_attempts(request)
            else:
                return

    async def _pull(self, holding: Holding, runner: NodeId, record: VmRecord, request: HoldRequest, progress: Progress) -> None:
        size_max_bytes = point_size_max_bytes(record)
        start_bytes = holding.size_bytes

        def check_growth(growth_bytes: int) -> None:
            if holding.size_bytes - start_bytes + growth_bytes > size_max_bytes:
                raise DeniedError("the point is larger than the VM's disks")
            self.check_room(record.owner, growth_bytes)

        backup_set = self._context.state.view.backup_set(request.set_id)
        others = [] if backup_set is None else [holder for point in backup_set.points[::-1] for holder in point.holders]
        sources = [runner, *filter(self._context.is_live, map(NodeId, others))]
        holding.catalog = replace(holding.catalog, owner=record.owner)
        fetch = self._transfer.prepare(holding, Open(request.set_id, request.is_urgent, b""), request.root, check_growth)
        fetch.hints = request.hints
        fetch.progress = lambda done_bytes: progress(done_bytes, max(done_bytes, request.size_bytes - start_bytes))
        try:
            await self._transfer.run_as_arrival(fetch, sources, is_offered=True)
        except (ConflictError, DeniedError, HostError):
            await self._give_up_attempts(request)
            raise

    async def _give_up_attempts(self, request: HoldRequest) -> None:
        """Free the space of earlier points that did not fit, unless they are the start of a first copy."""
        if (
            self._stores.has(request.set_id)
            and (holding := self._stores.holding(request.set_id)).size_bytes >= request.size_bytes
        ):
            holding.catalog, holding.collect_at_s = without_other_attempts(holding.catalog, request.root), 0.0

    async def _verify(self, holding: Holding, request: HoldRequest) -> bool:
        """Decrypt what is new in a point if this node has its keys, and return whether it has."""
        keyring, root = await self._local_keys(request.set_id), request.root
        if keyring is None:
            return False
        base = holding.catalog.verified_root if holding.catalog.verified_root in holding.whole else None
        try:
            await trio.to_thread.run_sync(partial(verify_point, holding.store, keyring, root, base=base))
        except NotFoundError as exc:
            holding.doubt()
            raise UnavailableError("it found a damaged object on its disk", hint="try again") from exc
        except MissingKeyError:
            # A former runner or standby has only the keys from before a rotation.
            return False
        except DecodeError as exc:
            log.warning("copy.invalid_point", set_id=request.set_id, error=exc.message)
            await self._stores.change(request.set_id, lambda catalog: without_arrival(catalog, root))
            raise DeniedError(f"it cannot decrypt the point: {exc.message}") from exc
        holding.catalog = replace(holding.catalog, verified_root=root)
        return True


def point_size_max_bytes(record: VmRecord) -> int:
    """Return a size that no honest point of a VM exceeds."""
    disk_gib = max(1, record.spec.resources.disk_gib, 0 if record.status.has is None else record.status.has.disk_gib)
    return POINT_SIZE_FACTOR_MAX * GIB * disk_gib


async def _send(stream: ByteStream, message: bytes) -> None:
    with deadline(trio.current_time() + PATIENCE_S):
        await stream.send_all(message)
