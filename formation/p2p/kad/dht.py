"""Kademlia DHT for finding peers and content providers: drives the routing table, lookups and provider records.

The protocol is libp2p's kad-dht under a per-cluster id (`kad_protocol`), so clusters never share tables. Values are not stored.

py-libp2p 0.8.1's KadDHT is not used: it ignores a custom protocol prefix on the wire, accepts any key by default, does not add
connected peers to its table, keeps dead peers, returns duplicate providers, and lacks the defences described below.

*Modes.* A server responds to queries; a client only sends them. A peer enters the routing table only after it has responded, so
its claimed mode is never trusted. `auto` acts as a server until the node is known to be unreachable.

*Queries.* Peers that are not connected are dialled transiently, a few at a time. Reported addresses remain unverified until a
dial succeeds.

*False reports.* An address is accepted only from a peer in the same or a narrower scope (`may_be_reported`). A contact's
existing addresses are tried before reported ones, so false reports do not cost it its entry. Provider lookups run to completion
and rank providers by the number of reports (`ProviderTally`).

*Refresh.* The node looks up its own id when the table gets its first peers and every REFRESH_INTERVAL_S, refreshes buckets that
were idle that long, and probes connected peers that are not in the table. Delays are jittered, so that nodes started together
do not query together.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Literal

import structlog
import trio

from formation.core.errors import DecodeError, FormationError, UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.p2p.kad.address_filter import may_be_reported
from formation.p2p.kad.lookup import ALPHA, Lookup
from formation.p2p.kad.providers import OwnKeys, ProviderStore, ProviderTally
from formation.p2p.kad.routing_table import (
    STALE_AFTER_S,
    Contact,
    RoutingTable,
    as_peer_entry,
    group_of_address,
    is_counted,
)
from formation.p2p.kad.server import PROVIDER_COUNT_MAX, KadServer, announced_addresses, receive_message
from formation.p2p.kad.wire import (
    KEY_SIZE_MAX_BYTES,
    K,
    Kind,
    Message,
    MessageDecoder,
    PeerEntry,
    encode_message,
    peer_entries,
    peer_id_bytes,
    position_of,
    position_of_node,
)
from formation.p2p.peers.table import ADDRESS_COUNT_MAX
from formation.p2p.score import Offence
from formation.p2p.transport import READ_SIZE_MAX_BYTES, OffenceCallback, Transport

# One query including its dial: four round trips of 300 ms, plus a busy peer.
ASK_TIMEOUT_S = 3.0
LOOKUP_TIMEOUT_S = 15.0
# Time for a peer to read a message and close the stream: an intercontinental round trip, plus a busy peer.
GOODBYE_S = 1.0
# Each lookup queries 3 peers at once; transient dials have their own limit.
LOOKUP_CONCURRENCY_MAX = 4
# An address lookup stops after this many peers have reported the target; more would add nothing.
REPORTERS_ENOUGH = 5
# Per reporting peer. A host has few interfaces, and the limit keeps false addresses cheap.
REPORTER_ADDRESS_COUNT_MAX = 3
# Peers queried at once for more peers, so that a single dishonest one does not control the result.
ASKED_COUNT = 3
# A new peer is probed once the connection has settled, and again if it was not yet a server.
PROBE_DELAYS_S = (0.5, 5.0, 60.0)
PROBE_CONCURRENCY_MAX = 8
REFRESH_INTERVAL_S = STALE_AFTER_S
# Bucket keys are found by brute force: 2^13 hashes (4 ms) for bucket 12, which takes thousands of nodes to fill.
REFRESH_BUCKET_MAX = 12
# Below LOOKUP_CONCURRENCY_MAX, so that republishing a thousand images does not block interactive lookups.
PROVIDE_CONCURRENCY_MAX = 2
# For announcing a key to all of its closest peers, including unresponsive ones.
SAY_TIMEOUT_S = 20.0
# Concurrent dials for lookups, out of the 16 that `Discovery` allows.
WALK_CONCURRENCY_MAX = 6

KadMode = Literal["auto", "server", "client"]
Visit = Callable[[NodeId, tuple[str, ...]], AbstractAsyncContextManager[None]]
"""(peer, addresses) -> a context in which the peer is connected. Raises UnavailableError if the dial fails."""

_logger = structlog.get_logger(__name__)


def kad_protocol(network_id: bytes) -> str:
    """Return a cluster's Kademlia protocol id. The first 4 bytes of the cluster id are distinctive enough."""
    return f"/formation/{network_id[:4].hex()}/kad/1.0.0"


@dataclass(frozen=True, slots=True, kw_only=True)
class KadStatistics:
    """Gauges, and counters since startup."""

    is_server: bool
    contact_count: int
    record_count: int
    """Provider records stored for other peers."""
    own_key_count: int
    served_count: int
    asked_count: int
    ask_failed_count: int
    lookup_counts: Mapping[str, int]
    """Lookups are counted by outcome: the target was found early, all closest peers were queried, or the lookup timed out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Response:
    """A peer's response, without implausible addresses."""

    closer: tuple[PeerEntry, ...]
    providers: tuple[PeerEntry, ...]
    network: str
    """The network that the peer connected from (`group_of_address`)."""


@dataclass(eq=False, kw_only=True)
class Kad:
    """One node's Kademlia client and server."""

    transport: Transport
    network_id: bytes
    mode: KadMode
    visit: Visit
    """Opens a transient connection for a query."""
    is_known: Callable[[NodeId], bool]
    """Whether a peer is a known peer, which has priority in the routing table."""
    on_unverified: Callable[[NodeId, tuple[str, ...]], None]
    """Called with peers and addresses that other peers report."""
    on_offence: OffenceCallback
    rng: random.Random

    def __post_init__(self) -> None:
        self._protocol = kad_protocol(self.network_id)
        self._table = RoutingTable(self.transport.node_id)
        self._records = ProviderStore()
        self._own_keys = OwnKeys()
        self._reachable: bool | None = None
        self._is_serving = False
        self._server = KadServer(self.transport, self._table, self._records, self._own_keys, self.on_offence)
        self._probing: set[NodeId] = set()
        self._probes = trio.CapacityLimiter(PROBE_CONCURRENCY_MAX)
        self._lookups = trio.CapacityLimiter(LOOKUP_CONCURRENCY_MAX)
        self._provides = trio.CapacityLimiter(PROVIDE_CONCURRENCY_MAX)
        self._providing: set[bytes] = set()
        self._walks = trio.CapacityLimiter(WALK_CONCURRENCY_MAX)
        self._grown = trio.Event()
        self._keys_changed = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._asked_count = self._ask_failed_count = 0
        self._lookup_counts = dict.fromkeys(("found", "ended", "timed_out"), 0)
        self._apply_mode()

    # --- mode --------------------------------------------------------------------------------------------------------

    @property
    def is_server(self) -> bool:
        """Whether this node responds to queries."""
        return self.mode == "server" or (self.mode == "auto" and self._reachable is not False)

    def set_reachable(self, reachable: bool | None) -> None:
        """Set whether other nodes can dial this one; None means unknown."""
        self._reachable = reachable
        self._apply_mode()

    def _apply_mode(self) -> None:
        if self.is_server == self._is_serving:
            return
        self._is_serving = self.is_server
        if self._is_serving:
            self.transport.serve_stream(self._protocol, self._server.serve)
        else:
            self.transport.unserve_stream(self._protocol)
        _logger.debug("kad mode", is_server=self._is_serving)

    # --- running -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Refresh the routing table and republish provider records until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for node_id in self.transport.connected():
                    self.note_connection(node_id, True)
                nursery.start_soon(self._refresh_loop)
                nursery.start_soon(self._probe_loop)
                nursery.start_soon(self._provide_loop)
                await trio.sleep_forever()
        finally:
            self._nursery = None

    def note_connection(self, node_id: NodeId, is_up: bool) -> None:
        """Record that a peer connected or disconnected."""
        if is_up and self._nursery is not None and node_id not in self._probing:
            self._probing.add(node_id)
            self._nursery.start_soon(self._probe, node_id)

    async def _probe(self, node_id: NodeId) -> None:
        """Query a new peer for this node's neighbours. A response shows that it is a server of this cluster."""
        try:
            for delay_s in PROBE_DELAYS_S:
                await trio.sleep(delay_s * (1 + self.rng.random()))
                if node_id not in self.transport.connected():
                    return
                async with self._probes:
                    if await self._try_query(PeerEntry(node_id=node_id, addresses=()), self._own_id_query()) is not None:
                        return
        finally:
            self._probing.discard(node_id)

    async def _probe_loop(self) -> None:
        """Periodically expire records and probe peers again, because a client may have become a server."""
        while True:
            await trio.sleep(REFRESH_INTERVAL_S * (0.75 + 0.5 * self.rng.random()))
            self._records.expire(now_s=trio.current_time())
            for node_id in sorted(self.transport.connected()):
                if node_id not in self._table:
                    self.note_connection(node_id, True)

    def forget(self, node_id: NodeId) -> None:
        """Remove a peer's routing table entry and provider records."""
        self._table.remove(node_id)
        self._records.forget(node_id)

    def _own_id_query(self) -> Message:
        try:
            return Message(kind=Kind.FIND_NODE, key=peer_id_bytes(self.transport.node_id))
        except UsageError:  # a test node without a real id
            return Message(kind=Kind.PING)

    async def _refresh_loop(self) -> None:
        while True:
            while not len(self._table):
                await self._grown.wait()
            # The first peers connect together, so wait for a few more.
            await trio.sleep(1 + self.rng.random())
            self._own_keys.again(now_s=trio.current_time())
            self._keys_changed.set()
            while len(self._table):
                await self._lookup(self._own_id_query())
                for index in self._table.stale_buckets(now_s=trio.current_time()):
                    if index <= REFRESH_BUCKET_MAX:
                        await self._lookup(Message(kind=Kind.FIND_NODE, key=self._key_in_bucket(index)))
                await trio.sleep(REFRESH_INTERVAL_S * (0.75 + 0.5 * self.rng.random()))

    def _key_in_bucket(self, index: int) -> bytes:
        while True:
            key = self.rng.randbytes(32)
            if self._table.bucket_of(position_of(key)) == index:
                return key

    # --- finding -----------------------------------------------------------------------------------------------------

    async def find_addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Return a peer's multiaddrs as reported by other peers, most reported first, or () if there are none."""
        if position_of_node(node_id) is None:
            await trio.lowlevel.checkpoint()
            return ()
        votes: Counter[str] = Counter()
        reporter_count = 0

        def hear(_: NodeId, answer: _Response) -> bool:
            nonlocal reporter_count
            for told in answer.closer:
                if told.node_id == node_id and told.addresses:
                    reporter_count += 1
                    votes.update(told.addresses[:REPORTER_ADDRESS_COUNT_MAX])
            return reporter_count >= REPORTERS_ENOUGH

        await self._lookup(Message(kind=Kind.FIND_NODE, key=peer_id_bytes(node_id)), hear, without=node_id)
        return tuple(address for address, _ in votes.most_common(ADDRESS_COUNT_MAX))

    async def find_peers(self) -> dict[NodeId, tuple[str, ...]]:
        """Query a few connected peers for the peers near a random key, without dialling."""
        found: dict[NodeId, tuple[str, ...]] = {}
        question = Message(kind=Kind.FIND_NODE, key=self.rng.randbytes(32))
        # Prefer servers, which are the peers in the routing table.
        connected = sorted(self.transport.connected())
        serving = [node_id for node_id in connected if node_id in self._table] or connected

        async def ask(node_id: NodeId) -> None:
            answer = await self._try_query(PeerEntry(node_id=node_id, addresses=()), question)
            for told in () if answer is None else answer.closer:
                if told.node_id != self.transport.node_id:
                    # Interleave, so that the last response cannot displace earlier addresses.
                    known = found.get(told.node_id, ())
                    found[told.node_id] = tuple(dict.fromkeys((*known[:1], *told.addresses[:1], *known[1:], *told.addresses)))

        async with trio.open_nursery() as nursery:
            for node_id in self.rng.sample(serving, min(ASKED_COUNT, len(serving))):
                nursery.start_soon(ask, node_id)
        return found

    async def find_providers(self, key: bytes, *, count_max: int) -> tuple[NodeId, ...]:
        """Return other peers that claim to provide a key, and pass their addresses to discovery as unverified.

        Raises:
          UsageError: the key is empty or longer than KEY_SIZE_MAX_BYTES.
        """
        _check_key(key)
        tally = ProviderTally(self.transport.node_id)
        tally.hear("", self._records.get(key, now_s=trio.current_time(), count_max=PROVIDER_COUNT_MAX))

        def hear(node_id: NodeId, answer: _Response) -> bool:
            # One vote per public network, because identities are cheap. Continue, because the first response may be false.
            tally.hear(answer.network if is_counted(answer.network) else node_id, answer.providers)
            return False

        await self._lookup(Message(kind=Kind.GET_PROVIDERS, key=key), hear)
        chosen = tally.best(count_max=count_max, shuffle=self.rng.shuffle)
        for told in reversed(chosen):  # report the best last, so that it is evicted last
            if told.addresses:
                self.on_unverified(told.node_id, told.addresses)
        return tuple(told.node_id for told in chosen)

    async def _lookup(
        self,
        question: Message,
        hear: Callable[[NodeId, _Response], bool] = lambda node_id, answer: False,
        *,
        without: NodeId | None = None,
    ) -> tuple[NodeId, ...]:
        """Run an iterative lookup for a query's key, and return the closest peers that responded.

        Args:
          hear: called with each response; returning True ends the lookup.
          without: a peer not to query, because it is the target.
        """
        place = position_of(question.key)
        async with self._lookups:
            self._table.touch(place, now_s=trio.current_time())
            seeds = [as_peer_entry(contact) for contact in self._table.closest(place) if contact.node_id != without]
            if len(seeds) < ASKED_COUNT:
                # Just after startup the table is nearly empty, and any connected peer may be a server.
                others = sorted(self.transport.connected() - {without, *(seed.node_id for seed in seeds)})
                seeds += [PeerEntry(node_id=other, addresses=()) for other in others if other not in self._table][:K]
            lookup = Lookup(place, seeds, own_id=self.transport.node_id)
            changed = trio.Event()
            is_over = False

            async def ask(told: PeerEntry) -> None:
                nonlocal is_over
                answer = None if told.node_id == without else await self._try_query(told, question)
                if answer is None:
                    lookup.failed(told.node_id)
                else:
                    lookup.answered(told.node_id, answer.closer)
                    is_over = hear(told.node_id, answer) or is_over
                changed.set()

            with trio.move_on_after(LOOKUP_TIMEOUT_S) as limit:
                async with trio.open_nursery() as nursery:
                    while not is_over:
                        changed = trio.Event()
                        for told in lookup.next_asks():
                            nursery.start_soon(ask, told)
                        if not nursery.child_tasks:
                            break
                        await changed.wait()
                        # Let the task that set the event exit, along with any others that have finished.
                        await trio.lowlevel.checkpoint()
                    nursery.cancel_scope.cancel()
            self._lookup_counts["found" if is_over else "timed_out" if limit.cancelled_caught else "ended"] += 1
            return lookup.closest()

    # --- queries ---

    async def _try_query(self, told: PeerEntry, question: Message) -> _Response | None:
        """Query a peer, dialling it if necessary, and update the routing table. Return None on failure."""
        if told.node_id in self.transport.connected():
            return await self._query_with_timeout(told, question)
        async with self._walks:  # outside the timeout: time spent in the queue is not the peer's fault
            return await self._query_with_timeout(told, question)

    async def _query_with_timeout(self, told: PeerEntry, question: Message) -> _Response | None:
        node_id = told.node_id
        # Try existing addresses first, so that false reports cannot cost a peer its entry.
        contact = self._table.get(node_id)
        addresses = told.addresses if contact is None else tuple(dict.fromkeys((*contact.addresses, *told.addresses)))
        self._asked_count += 1
        try:
            with trio.fail_after(ASK_TIMEOUT_S):
                async with self.visit(node_id, addresses[:ADDRESS_COUNT_MAX]):
                    answer = self._filter_addresses(node_id, await self._query(node_id, question))
                    self._note_alive(node_id, addresses)
        except (FormationError, trio.TooSlowError) as exc:
            if isinstance(exc, DecodeError):
                self.on_offence(node_id, Offence.MALFORMED)
            self._ask_failed_count += 1
            _logger.debug("kad: no answer", peer=node_id, error=str(exc) or "timed out")
            self._table.failed(node_id)
            return None
        return answer

    def _filter_addresses(self, node_id: NodeId, answer: Message) -> _Response:
        """Drop the addresses that the responding peer is not entitled to report."""
        seen_at, own = self.transport.seen_at(node_id), self.transport.own_addresses()

        def weigh(peers: tuple[PeerEntry, ...]) -> tuple[PeerEntry, ...]:
            return tuple(
                PeerEntry(
                    node_id=told.node_id,
                    addresses=tuple(a for a in told.addresses if may_be_reported(a, seen_at=seen_at, own=own)),
                )
                for told in peers
            )

        return _Response(
            closer=weigh(answer.closer),
            providers=weigh(answer.providers[:PROVIDER_COUNT_MAX]),
            network=group_of_address(seen_at),
        )

    async def _query(self, node_id: NodeId, question: Message) -> Message:
        stream = await self.transport.open_stream(node_id, self._protocol)
        try:
            await stream.send_all(encode_message(question))
            await stream.send_eof()
            if question.kind is Kind.ADD_PROVIDER:
                # There is no response. Wait for the close, so that a reset does not discard the message; a timeout is not an
                # error.
                with trio.move_on_after(GOODBYE_S):
                    while await stream.receive_some(READ_SIZE_MAX_BYTES):
                        pass
                return Message(kind=Kind.ADD_PROVIDER)
            answer = await receive_message(stream, MessageDecoder())
            if answer is None:
                raise UnavailableError(
                    "the peer closed the Kademlia stream before its response was complete",
                    hint="the peer may have stopped, or may block this node",
                )
            if answer.kind is not question.kind:
                raise DecodeError(f"Kademlia response has unexpected type {answer.kind.name}")
            return answer
        finally:
            await stream.aclose()

    def _note_alive(self, node_id: NodeId, tried: tuple[str, ...]) -> None:
        reached = self.transport.seen_at(node_id)
        # Of the reported addresses, keep only the one that worked. The rest come from the peer's own signed record.
        proven = (reached,) if reached in tried else ()
        addresses = tuple(dict.fromkeys((*proven, *announced_addresses(self.transport, node_id))))[:ADDRESS_COUNT_MAX]
        self._add(node_id, addresses, reached)

    def _add(self, node_id: NodeId, addresses: tuple[str, ...], seen_at: str) -> None:
        was_empty = not len(self._table)
        has_place, doubtful = self._table.add(
            node_id, addresses, seen_at=seen_at, now_s=trio.current_time(), is_pinned=self.is_known(node_id)
        )
        if has_place and was_empty:
            self._grown.set()
            self._grown = trio.Event()
        if doubtful is not None and self._nursery is not None and doubtful.node_id not in self._probing:
            self._probing.add(doubtful.node_id)
            self._nursery.start_soon(self._check, doubtful, node_id, addresses, seen_at)

    async def _check(self, doubtful: Contact, node_id: NodeId, addresses: tuple[str, ...], seen_at: str) -> None:
        """Probe the least recently seen contact, and replace it with the new peer if it does not respond."""
        try:
            async with self._probes:
                answer = await self._try_query(as_peer_entry(doubtful), self._own_id_query())
                if answer is None:
                    self._table.remove(doubtful.node_id)
                    self._table.add(node_id, addresses, seen_at=seen_at, now_s=trio.current_time())
        finally:
            self._probing.discard(doubtful.node_id)

    # --- providing ---------------------------------------------------------------------------------------------------

    def provide(self, key: bytes) -> None:
        """Announce this node as a provider of a key until `stop_providing` is called.

        Raises:
          UsageError: the key is empty or longer than KEY_SIZE_MAX_BYTES.
        """
        _check_key(key)
        self._own_keys.add(key, now_s=0.0 if self._nursery is None else trio.current_time())
        self._keys_changed.set()

    def stop_providing(self, key: bytes) -> None:
        """Stop announcing a key. Records on other peers expire by themselves."""
        self._own_keys.remove(key)

    async def _provide_loop(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                self._keys_changed = trio.Event()
                while (key := self._own_keys.take_due(now_s=trio.current_time(), jitter=self.rng.random())) is not None:
                    if key in self._providing:  # the previous announcement is still running; retry when the key is next due
                        continue
                    await self._provides.acquire_on_behalf_of(key)
                    self._providing.add(key)
                    nursery.start_soon(self._provide, key)
                with trio.move_on_at(self._own_keys.next_at_s()):
                    await self._keys_changed.wait()

    async def _provide(self, key: bytes) -> None:
        try:
            nearest = iter(await self._lookup(Message(kind=Kind.FIND_NODE, key=key)))
            own = peer_entries([(self.transport.node_id, self.transport.own_addresses())])

            async def say() -> None:
                for node_id in nearest:
                    if key in self._own_keys:
                        # The peer has responded, so the table has its addresses.
                        told = PeerEntry(node_id=node_id, addresses=())
                        await self._try_query(told, Message(kind=Kind.ADD_PROVIDER, key=key, providers=own))

            with trio.move_on_after(SAY_TIMEOUT_S):
                async with trio.open_nursery() as nursery:
                    for _ in range(ALPHA):
                        nursery.start_soon(say)
        finally:
            self._providing.discard(key)
            self._provides.release_on_behalf_of(key)

    # --- inspection ---

    def contacts(self) -> tuple[Contact, ...]:
        """Return the routing table's contacts."""
        return self._table.contacts()

    def statistics(self) -> KadStatistics:
        """Return gauges and counters."""
        return KadStatistics(
            is_server=self.is_server,
            contact_count=len(self._table),
            record_count=len(self._records),
            own_key_count=len(self._own_keys),
            served_count=self._server.served_count,
            asked_count=self._asked_count,
            ask_failed_count=self._ask_failed_count,
            lookup_counts=dict(self._lookup_counts),
        )


def _check_key(key: bytes) -> None:
    if not 0 < len(key) <= KEY_SIZE_MAX_BYTES:
        raise UsageError(
            f"invalid Kademlia key of {len(key)} bytes", hint=f"use a multihash of 1 to {KEY_SIZE_MAX_BYTES} bytes"
        )
