"""Asks holders to pull a point, each at its own pace, and collects their receipts."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, dataclass, field

import structlog
import trio

from formation.core.errors import FormationError, NotFoundError
from formation.core.event.copies import Receipt
from formation.core.ids import NodeId
from formation.supervision import TaskStatus
from formation.vmm.copies.keys import Keys
from formation.vmm.copies.runner.candidates import Candidates
from formation.vmm.copies.stores import Stores
from formation.vmm.copies.transfer import Transfer

log = structlog.get_logger(__name__)

# An older receipt is requested again, because its holder may have lost the point since.
RECEIPT_AGE_S_MAX = 30.0
# A holder that does not get the keys in this time still gets the point.
SHARE_TIMEOUT_S = 10.0


@dataclass(slots=True, kw_only=True)
class Sending:
    """A request in progress."""

    root: bytes
    started_s: float
    done_bytes: int = 0
    total_bytes: int = 0
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


@dataclass(eq=False, repr=False)
class Delivery:
    """The requests of one VM's runner, at most one for each holder."""

    set_id: str
    _: KW_ONLY
    stores: Stores
    transfer: Transfer
    keys: Keys
    candidates: Candidates
    nursery: trio.Nursery
    on_change: Callable[[], None]
    """Called when a request has ended."""

    def __post_init__(self) -> None:
        self.sending: dict[str, Sending] = {}
        """Maps a node's id to the request that is in progress to that node."""
        self.unserved: bytes | None = None
        """A point with an object for which a holder found no source. It is not offered again until the caller resets this."""
        self.errors: dict[str, FormationError] = {}
        """Node id -> why its last request failed. The caller may clear this."""
        self._receipts: dict[str, tuple[bytes, float, Receipt]] = {}

    def receipts(self, root: bytes) -> dict[str, Receipt]:
        """Return the recent receipts for a point, by node id."""
        oldest_s = trio.current_time() - RECEIPT_AGE_S_MAX
        return {node_id: receipt for node_id, (of, at_s, receipt) in self._receipts.items() if of == root and at_s > oldest_s}

    def has_outcome(self, node_id: str) -> bool:
        """Whether a node's last request has ended with a receipt or an error."""
        return node_id in self._receipts or node_id in self.errors

    def forget_receipts(self) -> None:
        """Drop all receipts."""
        self._receipts.clear()

    def keep_only(self, node_ids: Collection[str]) -> None:
        """Cancel the requests to all other nodes."""
        self._receipts = {node_id: entry for node_id, entry in self._receipts.items() if node_id in node_ids}
        self.errors = {node_id: error for node_id, error in self.errors.items() if node_id in node_ids}
        for node_id, sending in self.sending.items():
            if node_id not in node_ids:
                sending.scope.cancel()

    async def offer(self, root: bytes, size_bytes: int, node_ids: Collection[str], *, is_whole: bool) -> None:
        """Start a request to each of these nodes that is idle and lacks the point. Its objects are kept until that ends.

        Args:
          is_whole: the runner stored all of the point's objects. While it has them, a holder that lacks them is at fault.
        """
        for node_id in () if root == self.unserved else node_ids:
            if node_id not in self.sending and node_id not in self.receipts(root) and self.candidates.is_ready(node_id):
                await self.nursery.start(self._send, NodeId(node_id), root, size_bytes, is_whole)

    async def _send(
        self, node_id: NodeId, root: bytes, size_bytes: int, is_whole: bool, *, task_status: TaskStatus[None]
    ) -> None:
        sending = Sending(root=root, started_s=trio.current_time())
        async with self.stores.pin(self.set_id, root):
            self.sending[node_id] = sending
            try:
                task_status.started(None)
                with sending.scope:
                    receipt = await self._request(node_id, sending, size_bytes)
                    self._receipts[node_id] = (root, trio.current_time(), receipt)
                    self.errors.pop(node_id, None)
                    self.candidates.note_success(node_id)
            except FormationError as exc:
                log.info("copy.not_sent", vm_id=self.set_id, to=node_id, error=exc.message)
                if isinstance(exc, NotFoundError) and not (is_whole and await self._is_still_whole(root)):
                    self.unserved = root
                else:
                    self.errors[node_id] = exc
                    self.candidates.note_failure(node_id, exc)
            finally:
                del self.sending[node_id]
                self.on_change()

    async def _is_still_whole(self, root: bytes) -> bool:
        try:
            return await self.stores.is_whole(self.set_id, root)
        except FormationError:
            return False

    async def _request(self, node_id: NodeId, sending: Sending, size_bytes: int) -> Receipt:
        def progress(done_bytes: int, total_bytes: int) -> None:
            sending.done_bytes, sending.total_bytes = done_bytes, total_bytes

        with trio.move_on_after(SHARE_TIMEOUT_S):
            await self.keys.share(self.set_id, node_id)
        return await self.transfer.request_copy(node_id, self.set_id, sending.root, size_bytes, progress)
