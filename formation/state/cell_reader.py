"""Cross-cell reads: serves proofs against our checkpoint to any node, and fetches and verifies proofs from other cells.

`read_item` holds the verification rules. The server limits load with a token bucket per caller, a concurrency limit and a short
queue. The client tries one server at a time, with a timeout. It remembers the highest proven checkpoint per (cluster, trusted
committee), so that a read under one trusted committee cannot block reads under another.
"""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Generator, Sequence
from dataclasses import dataclass

import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.codec import decode, encode, verify_ed25519
from formation.core.errors import ConflictError, FormationError, NotFoundError, UnavailableError
from formation.core.event import AccountImported
from formation.core.event.state import Seat
from formation.core.ids import NetworkId, NodeId, node_id_of
from formation.core.manifest import Manifest
from formation.p2p.service import P2pService
from formation.state.cell_proof import (
    ANSWER_SIZE_MAX_BYTES,
    PROTOCOL,
    REQUEST_SIZE_MAX_BYTES,
    ProofError,
    ProofRequest,
    ProofResponse,
    ProofSource,
    ReadItem,
    ServedCheckpoint,
    make_proof_response,
    parse_proof_request,
    parse_proof_response,
    read_item,
)
from formation.state.checkpoint.tree import bucket_number
from formation.state.log.committee import Committee
from formation.state.machine.cells.directory import NetworkCells, RecordedCell, load_record
from formation.state.machine.cells.root_link import ACCOUNT_SECTION, account_item
from formation.state.proofs.bundles import founders_of
from formation.state.replica.rate_limits import Bucket
from formation.state.service import StateService

# A proof costs about 1 ms, so one caller gets 2 % of a core. The burst covers one page of names.
REQUEST_RATE_PER_S = 20.0
REQUEST_BURST_COUNT = 60.0
# Callers tracked. The least recent one is evicted, and gets a full burst when it returns.
CALLER_COUNT_MAX = 2_048
# Concurrent responses. They read the store between the voter's own commits.
SERVED_COUNT_MAX = 4
# Queued requests, about one second's worth. Further callers must use another node.
WAITING_COUNT_MAX = 64
SERVE_TIMEOUT_S = 10.0

# Per server: dial, handshake and a response of a few KiB.
SERVER_TIMEOUT_S = 10.0
# For all servers together. Two reads (cell record and item) fit within the client's 60 s timeout.
READ_TIMEOUT_S = 20.0
# One more than may be down or Byzantine in the largest committee. If that many servers fail, trying more will not help.
SERVER_COUNT_MAX = 11
# Clusters whose checkpoint height is remembered, at 1 KiB each.
SEEN_COUNT_MAX = 1_024
# The most links that one `AccountImported` operation may carry.
LINKS_PER_OP_MAX = 16
# An idle cell makes no checkpoints, but one that has not changed for a day deserves an operator's attention.
AGE_MS_MAX = 24 * 3600 * 1000

_logger = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteCluster:
    """A cluster to read from, and the committee trusted for it."""

    name: str
    network_id: NetworkId
    trusted: Committee
    servers: tuple[Seat, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteItem:
    """An item read from another cluster, with its proof."""

    item: ReadItem
    links: tuple[bytes, ...]
    """Committee changes since the trusted committee."""
    checkpoint: bytes
    proof: bytes
    server: Seat
    """The server that responded."""


@dataclass(frozen=True, slots=True)
class FoundCell:
    """A cell's record and where it was found."""

    cell: RecordedCell
    proven: RemoteItem | None
    """None if the record is final in this node's own state."""


class CellReader:
    """One node's client and server for cross-cell reads."""

    def __init__(self, *, manifest: Manifest, state: StateService, p2p: P2pService, clock: Clock, rng: random.Random) -> None:
        self._manifest = manifest
        self._state = state
        self._p2p = p2p
        self._clock = clock
        self._rng = rng
        self._source: ProofSource | None = None
        self._callers: OrderedDict[NodeId, Bucket] = OrderedDict()
        self._limiter = trio.CapacityLimiter(SERVED_COUNT_MAX)
        self._seen: OrderedDict[tuple[NetworkId, Committee], int] = OrderedDict()
        """(cluster, trusted committee) → highest proven checkpoint height."""
        p2p.serve_requests(PROTOCOL, self.serve, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES, is_bulk=True)

    def now_ms(self) -> int:
        """Return this node's wall-clock time."""
        return self._clock.now_ns() // NS_PER_MS

    # ── serving ─────────────────────────────────────────────────────────────────────────────────────────────────

    async def serve(self, node_id: NodeId, data: bytes) -> bytes:
        """Serve one proof request from any node.

        Raises:
          DecodeError: the request is malformed.
          UnavailableError: the rate limit is exceeded, or there is no checkpoint.
        """
        self._admit(node_id)
        request = parse_proof_request(data)
        with trio.fail_after(SERVE_TIMEOUT_S):
            async with self._limiter:
                return encode(await self._respond(request))

    def _admit(self, node_id: NodeId) -> None:
        now_ns = self._clock.now_ns()
        bucket = self._callers.get(node_id)
        if bucket is None:
            bucket = self._callers[node_id] = Bucket(rate_per_s=REQUEST_RATE_PER_S, burst=REQUEST_BURST_COUNT, now_ns=now_ns)
            if len(self._callers) > CALLER_COUNT_MAX:
                self._callers.popitem(last=False)
        self._callers.move_to_end(node_id)
        if not bucket.take(1, now_ns=now_ns) or self._limiter.statistics().tasks_waiting >= WAITING_COUNT_MAX:
            raise UnavailableError(
                "too many proof requests", hint="send requests more slowly, or use another node of this cluster"
            )

    async def _respond(self, request: ProofRequest) -> ProofResponse:
        replica = self._state.replica
        head = replica.checkpoint_head
        served = ServedCheckpoint(
            network_id=self._manifest.network_id,
            links=tuple(replica.links),
            checkpoint=replica.checkpoint_proof,
            head=head,
        )
        content = b""
        source: ProofSource | None = None
        if head is not None:
            (content,) = await self._state.read_buckets((bucket_number(request.section, request.id),))
            source = self._source
            if source is None or source.head is not head:
                source = self._source = ProofSource(head)
        # No await from here on, so that the certificate and the item belong to the same checkpoint.
        return make_proof_response(
            request, served, lambda section, id_: None if source is None else source.prove(section, id_, content)
        )

    # ── reading ─────────────────────────────────────────────────────────────────────────────────────────────────

    async def read(
        self, target: RemoteCluster, section: str, object_id: str, *, age_ms_max: int | None = AGE_MS_MAX
    ) -> RemoteItem:
        """Read and verify one item from another cluster.

        Args:
          age_ms_max: maximum age of the checkpoint; None for no limit.

        Raises:
          UnavailableError: no server returned a valid proof. The message lists each failure.
        """
        failures: list[str] = []
        hint = "check that the cell is running; formation cell show lists its addresses"
        deadline = trio.current_time() + READ_TIMEOUT_S
        for server in self._in_order(target.servers):
            try:
                with trio.fail_at(min(deadline, trio.current_time() + SERVER_TIMEOUT_S)):
                    return await self._read_from(server, target, section, object_id, age_ms_max)
            except ProofError as exc:
                _logger.info("cell.proof_refused", cell=target.name, server=server.name, flaw=str(exc.flaw), why=exc.message)
                failures.append(f"{server.name}: proof rejected, {exc.message}")
                hint = exc.hint
            except FormationError as exc:
                failures.append(f"{server.name}: {exc.message}")
                hint = exc.hint or hint
            except trio.TooSlowError:
                failures.append(f"{server.name}: timed out")
        raise UnavailableError(f"cell {target.name}: {'; '.join(failures) or 'no server is known'}", hint=hint)

    def _in_order(self, servers: Sequence[Seat]) -> list[Seat]:
        mixed = list(servers)
        self._rng.shuffle(mixed)
        return mixed[:SERVER_COUNT_MAX]

    async def _read_from(
        self, server: Seat, target: RemoteCluster, section: str, object_id: str, age_ms_max: int | None
    ) -> RemoteItem:
        place = (target.network_id, target.trusted)
        steps = read_item(
            section,
            object_id,
            network_id=target.network_id,
            trusted=target.trusted,
            verify=verify_ed25519,
            now_ms=self.now_ms(),
            age_ms_max=age_ms_max,
            height_min=self._seen.get(place, 0),
        )
        found, answers = await self._drive(steps, server)
        self._remember(place, found.height)
        return RemoteItem(
            item=found,
            links=tuple(link for answer in answers for link in answer.links),
            checkpoint=answers[-1].checkpoint,
            proof=answers[-1].item,
            server=server,
        )

    async def _drive(
        self, steps: Generator[ProofRequest, ProofResponse, ReadItem], server: Seat
    ) -> tuple[ReadItem, list[ProofResponse]]:
        answers: list[ProofResponse] = []
        request = next(steps)
        while True:
            answers.append(parse_proof_response(await self._request(server, encode(request))))
            try:
                request = steps.send(answers[-1])
            except StopIteration as end:
                found: ReadItem = end.value
                return found, answers

    async def _request(self, server: Seat, request: bytes) -> bytes:
        node_id = node_id_of(server.public_key)
        if node_id == self._p2p.node_id:
            return encode(await self._respond(parse_proof_request(request)))
        return await self._p2p.request_at(
            node_id, server.addresses, PROTOCOL, request, response_size_max_bytes=ANSWER_SIZE_MAX_BYTES
        )

    def _remember(self, place: tuple[NetworkId, Committee], height: int) -> None:
        self._seen[place] = max(height, self._seen.pop(place, 0))
        if len(self._seen) > SEEN_COUNT_MAX:
            self._seen.popitem(last=False)

    # ── finding a cell ──────────────────────────────────────────────────────────────────────────────────────────

    @property
    def cells(self) -> NetworkCells:
        """The cells recorded in this node's own cluster."""
        return self._state.replica.state.network_cells

    def root_target(self, manifest: Manifest | None = None) -> RemoteCluster:
        """Return the root cell: the one in `manifest`, or else the one configured for this cluster.

        Raises:
          NotFoundError: this cluster has no root cell.
        """
        if manifest is not None:
            return target_of_manifest(manifest, name="the root")
        root = self._state.replica.state.root_link.root
        if root is None:
            raise NotFoundError(
                "this cluster has no record of that cell, and no root cell is configured",
                hint=(
                    "query a node of the root cell, or pass its manifest with --root FILE; formation cell root FILE "
                    "sets it permanently"
                ),
            )
        return RemoteCluster(name="the root", network_id=root.network_id, trusted=root.committee, servers=root.addresses())

    async def find(self, name: str, *, root: Manifest | None = None, age_ms_max: int | None = AGE_MS_MAX) -> FoundCell:
        """Find a cell's record in this node's final state, or else read it from the root cell.

        Raises:
          NotFoundError: the cell provably does not exist, or no root is known.
          UnavailableError: the root returned no valid proof.
        """
        if root is None or root.network_id == self._manifest.network_id:
            record = self.cells.get(name)
            if record is not None:
                return FoundCell(RecordedCell(name, record), None)
            if root is not None or next(iter(self.cells.ids()), None) is not None:
                raise NotFoundError(f"this cluster has no cell named {name!r}", hint="formation cell list")
        proven = await self.read(self.root_target(root), NetworkCells.name, name, age_ms_max=age_ms_max)
        if proven.item.value is None:
            raise NotFoundError(
                f"the root cell had no cell named {name!r} at height {proven.item.height}",
                hint="run formation cell list on a node of the root cell",
            )
        value = decode(proven.item.value, list, what="the cell's record")
        return FoundCell(RecordedCell(name, load_record(value)), proven)

    async def newest_links(self, target: RemoteCluster) -> RemoteItem:
        """Fetch a cluster's committee changes since the trusted committee, at any checkpoint age. Raises like `read`."""
        return await self.read(target, "spine", "", age_ms_max=None)

    async def prove_account(self, account_id: str) -> AccountImported:
        """Build the event that imports an account's keys from the root cell.

        Raises:
          NotFoundError: this cluster has no root cell.
          UnavailableError: the root returned no valid proof.
          ConflictError: the root's committee changed more often than one import can carry.
        """
        found = await self.read(self.root_target(), ACCOUNT_SECTION, account_item(account_id), age_ms_max=None)
        if len(found.links) > LINKS_PER_OP_MAX:
            raise ConflictError(
                f"cannot import the account: the root's committee has changed {len(found.links)} times since "
                "this cluster last recorded it",
                hint="run formation cell root FILE on each voter of this cluster to record the new committee",
            )
        return AccountImported(links=found.links, checkpoint=found.checkpoint, item=found.proof)


def target_of_manifest(manifest: Manifest, *, name: str = "") -> RemoteCluster:
    """Return a target that trusts the cluster's founders."""
    servers = tuple(Seat(voter.name, voter.public_key, manifest.addresses_of(voter)) for voter in manifest.voters)
    return RemoteCluster(
        name=name or manifest.name, network_id=manifest.network_id, trusted=founders_of(manifest), servers=servers
    )


def target_of_cell(cell: RecordedCell) -> RemoteCluster:
    """Return a target that trusts the committee in the cell's record."""
    return RemoteCluster(name=cell.name, network_id=cell.record.network_id, trusted=cell.record.committee, servers=cell.servers)
