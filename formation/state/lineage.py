"""Finds out which cluster each former or current member runs in, after or during a recovery.

Nodes keep their keys and addresses when they move to a successor cluster, so nodes of both clusters stay connected. Each node
therefore asks the peers that it has a record of, once per connection. A peer in another cluster counts as offline.

The same request keeps two survivors from founding two successors at once. A founder first sets its own flag, and then reads the
flags of all survivors, so at least one of two founders sees the other. Each survivor also remembers who announced itself,
because a founder is unreachable while it restarts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated

import msgspec
import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.core.manifest import Manifest, parse_manifest
from formation.p2p.service import P2pService
from formation.state.status import StateStatus
from formation.state.view import View

PROTOCOL = "/formation/lineage/1"
REQUEST_SIZE_MAX_BYTES = 16
# A manifest with 31 founders takes 10 KiB.
REPORT_SIZE_MAX_BYTES = 64 * 1024
# A dial and a handshake on a slow link. The peer responds from memory.
ASK_TIMEOUT_S = 10.0
POLL_S = 1.0
# A node that is still loading its state does not respond. One of version 0.1.0 never does, so the pause doubles up to this.
RETRY_S_MAX = 300.0
# Peers asked at once.
ASK_CONCURRENCY_MAX = 32
# Longer than a founder needs to restart.
ANNOUNCEMENT_S = 600.0
ANNOUNCED_COUNT_MAX = 32

log = structlog.get_logger(__name__)


class Question(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request for a `Report`."""

    is_founding: bool
    """The sender is about to found a successor. False withdraws an earlier announcement."""


class Report(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node's unverified account of itself."""

    manifest: bytes
    """CBOR of its cluster's signed genesis."""
    height: Annotated[int, msgspec.Meta(ge=0)]
    has_quorum: bool
    is_founding: bool
    announced: Annotated[tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=ANNOUNCED_COUNT_MAX)]
    """The members that recently told this node that they are founding a successor."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A peer's report, and the verified manifest in it."""

    report: Report
    manifest: Manifest


class Lineage:
    """Asks and answers. `view` and `status` read this node's state."""

    def __init__(
        self, *, manifest: Manifest, p2p: P2pService, view: Callable[[], View], status: Callable[[], StateStatus]
    ) -> None:
        self._manifest, self._p2p, self._view, self._status = manifest, p2p, view, status
        self.is_founding = False
        self.switched = trio.Event()
        """Set when the node's next start will be in a successor."""
        self.foreign: dict[NodeId, Manifest] = {}
        """Connected peer → the other cluster that it runs in."""
        self._announced: dict[NodeId, float] = {}
        """Member → the trio time at which its announcement expires."""
        self._due: dict[NodeId, tuple[float, float]] = {}
        """Connected peer that has not responded → (trio time of the next attempt, pause after that)."""
        self._limiter = trio.CapacityLimiter(ASK_CONCURRENCY_MAX)
        self._loaded = trio.Event()
        p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES)
        p2p.on_connection(self._note_connection)

    @property
    def announced(self) -> tuple[NodeId, ...]:
        """The members that recently announced a successor."""
        self._announced = {node_id: end_s for node_id, end_s in self._announced.items() if end_s > trio.current_time()}
        return tuple(sorted(self._announced))

    async def run(self) -> None:
        """Ask newly connected peers until cancelled. Start it once the state is loaded."""
        self._loaded.set()
        async with trio.open_nursery() as nursery:
            while True:
                view, now_s = self._view(), trio.current_time()
                voters = view.voter_ids()
                for node_id, (at_s, pause_s) in list(self._due.items()):
                    if at_s <= now_s and (node_id in voters or view.node(node_id) is not None):
                        self._due[node_id] = (now_s + pause_s, min(2 * pause_s, RETRY_S_MAX))
                        nursery.start_soon(self._ask_connected, node_id)
                await trio.sleep(POLL_S)

    async def _ask_connected(self, node_id: NodeId) -> None:
        if node_id in self._due:
            await self.ask(node_id)

    async def ask(self, node_id: NodeId, addresses: tuple[str, ...] = ()) -> Answer | None:
        """Return a peer's answer; None if it gives no valid one. `addresses` are tried if the usual ones fail."""
        async with self._limiter:
            answer = await self._request(node_id, ())
            if answer is None and addresses and not self._p2p.is_connected(node_id):
                answer = await self._request(node_id, addresses)
                if answer is not None:
                    self._p2p.add_known_peer(node_id, addresses)
        if answer is None or node_id not in self._due:
            return answer
        del self._due[node_id]
        if answer.manifest.network_id != self._manifest.network_id:
            log.warning("peer.other_cluster", peer=node_id, cluster=answer.manifest.network_id.hex())
            self.foreign[node_id] = answer.manifest
            self._p2p.set_foreign(node_id)
        return answer

    async def _request(self, node_id: NodeId, addresses: tuple[str, ...]) -> Answer | None:
        with trio.move_on_after(ASK_TIMEOUT_S):
            data = encode(Question(is_founding=self.is_founding))
            try:
                if addresses:
                    raw = await self._p2p.request_at(
                        node_id, addresses, PROTOCOL, data, response_size_max_bytes=REPORT_SIZE_MAX_BYTES
                    )
                else:
                    raw = await self._p2p.request(node_id, PROTOCOL, data, response_size_max_bytes=REPORT_SIZE_MAX_BYTES)
                report = decode(raw, Report)
                is_own = report.manifest == self._manifest.to_cbor()
                return Answer(report, self._manifest if is_own else parse_manifest(report.manifest))
            except FormationError as exc:
                log.debug("peer.cluster_unknown", peer=node_id, reason=exc.message)
        return None

    async def _serve(self, node_id: NodeId, data: bytes) -> bytes:
        question = decode(data, Question)
        await self._loaded.wait()
        self._announced.pop(node_id, None)
        if question.is_founding and self._view().may_write(node_id) and len(self.announced) < ANNOUNCED_COUNT_MAX:
            self._announced[node_id] = trio.current_time() + ANNOUNCEMENT_S
        status = self._status()
        return encode(
            Report(
                manifest=self._manifest.to_cbor(),
                height=status.height,
                has_quorum=status.has_quorum,
                is_founding=self.is_founding,
                announced=self.announced,
            )
        )

    def _note_connection(self, node_id: NodeId, is_up: bool) -> None:
        # A node restarts to change its cluster, so an answer holds for as long as the connection does.
        self.foreign.pop(node_id, None)
        self._due.pop(node_id, None)
        if is_up:
            self._due[node_id] = (0.0, ASK_TIMEOUT_S)
