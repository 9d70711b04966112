"""Peer discovery: keeps known peers connected, finds peers that moved, and dials more when there are too few.

Each *known* peer (from the manifest or the committee) has a task that redials it. The node with the smaller id dials at once
and the other waits briefly, which avoids most duplicate connections. The backoff stays within a few seconds, so that a
restarted node is soon reconnected. After several failures, the peer's addresses are looked up in Kademlia.

A known or remembered peer that announces itself on the LAN is dialled at once, beside any dial to its old addresses.

Below LOW_WATER connections, *other* peers are dialled, alternately from the `PeerBook` (which works with every bootstrap node
gone) and from unverified addresses that peers report. Unverified addresses are tried in random order, few per peer and with a
short timeout, so false ones cost little and cannot hide true ones. Above HIGH_WATER, peers are disconnected: lowest score
first, then inbound-only peers, then the newest, but never known peers, linked peers or voters. Banned and denied peers are
neither dialled nor kept.

A *partition* is reported when half of the voters have been disconnected for PARTITION_AFTER_S, and retries are faster until it
ends. Dead connections are detected by the transport's pings and the links' keep-alives.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import structlog
import trio

from formation.core.errors import UnavailableError
from formation.core.ids import NodeId
from formation.p2p.kad.dht import Kad
from formation.p2p.limits.backoff import Backoff
from formation.p2p.peers.address_book import PeerBook, is_dialable
from formation.p2p.peers.presence import Presence
from formation.p2p.peers.table import ADDRESS_COUNT_MAX, PeerTable, best_first, dials_first
from formation.p2p.score import PeerScores, Refusal
from formation.p2p.transport import Transport

# Longer than a dial on a LAN, but too short for a user to notice.
COURTESY_S = 0.6
BACKOFF_FIRST_S = 0.1
BACKOFF_MAX_S = 5.0
# A node that reaches fewer than half of the voters is of little use, so it retries faster.
BACKOFF_PARTITIONED_MAX_S = 1.0
# Covers all addresses of a peer and a lookup.
DIAL_TIMEOUT_S = 30.0
LOOKUP_AFTER_FAILURES = 4
STABLE_AFTER_S = 3.0
# Handshakes use CPU, so a burst of dials at startup would starve running tasks.
DIAL_CONCURRENCY_MAX = 16
# Gossip needs 6 to 8 neighbours. Each connection costs 90 KB and some CPU for keep-alives. HIGH_WATER stays below the host's
# CONNECTION_COUNT_MAX, to leave slots for peers that connect between two trims.
LOW_WATER = 8
HIGH_WATER = 192
SEEK_INTERVAL_S = 5.0
# Concurrent dials to peers that are not known peers.
SEEK_DIAL_COUNT = 4
# A live peer responds within a second, or a few through a relay. A bogus one must not delay the others.
SEEK_TIMEOUT_S = 20.0
SEEK_ADDRESS_COUNT_MAX = 3
# A peer's names are dialled before its older addresses, and must leave room for those.
NAME_COUNT_MAX = 2
# Right after startup, peers may not have announced their addresses yet.
SEEK_FIRST_S = 1.0
# How often connected peers are queried for more peers (a few small requests). A small cluster never reaches LOW_WATER, so the
# interval doubles while nothing new is learned.
ASK_INTERVAL_S = 120.0
ASK_INTERVAL_LONELY_S = 10.0
ASK_INTERVAL_LONELY_MAX_S = 1800.0
RETRY_FIRST_S = 10.0
RETRY_MAX_S = 600.0
# Peers with unverified addresses to remember; the newest are kept.
UNVERIFIED_COUNT_MAX = 256
TRIM_INTERVAL_S = 10.0
REMEMBER_INTERVAL_S = 60.0
# Hundreds of incoming peers must not cost an fsync each.
SAVE_INTERVAL_S = 5.0
# Identify needs a moment to deliver a new peer's addresses.
REMEMBER_FIRST_S = 2.0
PARTITION_AFTER_S = 10.0

_logger = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Attempt:
    """A dial in progress."""

    addresses: frozenset[str]
    done: trio.Event = field(default_factory=trio.Event)
    error: UnavailableError | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class VoterVisibility:
    """How many of the other voters this node is connected to."""

    voter_count: int
    seen_count: int
    unseen: tuple[NodeId, ...]
    partitioned_s: float | None
    """Seconds for which half or more have been disconnected; None if they are not, or only briefly."""


@dataclass(eq=False, kw_only=True)
class Discovery:
    """Keeps the known peers connected, and enough other peers."""

    transport: Transport
    finder: Kad
    table: PeerTable
    presence: Presence
    scores: PeerScores
    book: PeerBook
    save: Callable[[bytes], Awaitable[None]]
    """Persists the address book after a change; must not raise."""
    now_ms: Callable[[], int]
    """The wall clock, for the address book."""
    rng: random.Random

    def __post_init__(self) -> None:
        self._nursery: trio.Nursery | None = None
        self._attempts: dict[NodeId, _Attempt] = {}
        self._limiter = trio.CapacityLimiter(DIAL_CONCURRENCY_MAX)
        self.is_needed: Callable[[NodeId], bool] = lambda node_id: False
        """Returns whether the connection to a peer must be kept."""
        self._visited: set[NodeId] = set()
        """Peers with a transient connection. They may belong to another cluster, so they are not remembered."""
        self._unverified: dict[NodeId, tuple[str, ...]] = {}
        self._nearby: set[NodeId] = set()
        """Peers that are being dialled at an address that they announced on the LAN."""
        self._retry_at_s: dict[NodeId, tuple[float, float]] = {}
        """For each candidate peer: the time of the next attempt, and the delay after that."""
        self._asked_at_s = float("-inf")
        self._ask_wait_s = ASK_INTERVAL_LONELY_S
        self._voters: frozenset[NodeId] = frozenset()
        self._unseen_since_s: float | None = None
        self._saving = trio.Lock()
        self._save_wanted = trio.Event()

    async def run(self) -> None:
        """Dial until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for node_id in self.table.known():
                    nursery.start_soon(self._keep_connected, node_id)
                nursery.start_soon(self._seek_loop)
                nursery.start_soon(self._trim_loop)
                nursery.start_soon(self._remember_loop)
                nursery.start_soon(self._save_loop)
                await trio.sleep_forever()
        finally:
            # The nursery has exited, so no other task writes the address book.
            self._nursery = None
            with trio.CancelScope(shield=True):
                await self.save_address_book()

    def note_known(self, node_id: NodeId) -> None:
        """Start keeping a newly known peer connected."""
        if self._nursery is not None:
            self._nursery.start_soon(self._keep_connected, node_id)

    def note_connection(self, node_id: NodeId, is_up: bool) -> None:
        """Record that a peer connected or disconnected."""
        if not is_up:
            self._visited.discard(node_id)
        else:
            self._unverified.pop(node_id, None)
            self._retry_at_s.pop(node_id, None)
            self._ask_wait_s = ASK_INTERVAL_LONELY_S
            if self._nursery is not None:
                self._nursery.start_soon(self._remember_soon, node_id)
        self._poll()

    # --- voter visibility ---

    def set_voters(self, voters: frozenset[NodeId]) -> None:
        """Set the voters that this node should be connected to."""
        self._voters = voters - {self.transport.node_id}
        self._poll()

    def sight(self) -> VoterVisibility:
        """Return which voters are connected."""
        unseen = tuple(sorted(v for v in self._voters if not self.presence.is_up(v)))
        since_s = self._unseen_since_s
        out_s = 0.0 if since_s is None else trio.current_time() - since_s
        return VoterVisibility(
            voter_count=len(self._voters),
            seen_count=len(self._voters) - len(unseen),
            unseen=unseen,
            partitioned_s=out_s if out_s >= PARTITION_AFTER_S else None,
        )

    @property
    def _is_partitioned(self) -> bool:
        return self.sight().partitioned_s is not None

    def _poll(self) -> None:
        unseen_count = sum(not self.presence.is_up(voter) for voter in self._voters)
        if not self._voters or 2 * unseen_count < len(self._voters):
            self._unseen_since_s = None
        elif self._unseen_since_s is None:
            self._unseen_since_s = trio.current_time()

    # --- dialling ----------------------------------------------------------------------------------------------------

    async def connect(self, node_id: NodeId) -> None:
        """Connect to any peer now, looking up its addresses if necessary.

        Raises:
          UnavailableError: the peer cannot be found or reached, or is blocked on this node.
        """
        if self.presence.is_up(node_id):
            return
        self._check_refused(node_id)
        addresses = self._addresses(node_id)
        failure: UnavailableError | None = None
        if addresses:
            try:
                await self._dial(node_id, addresses)
            except UnavailableError as exc:
                if self.presence.is_up(node_id):  # the peer dialled this node meanwhile
                    return
                failure = exc
            else:
                return
        found = tuple(address for address in await self.finder.find_addresses(node_id) if address not in addresses)
        if failure is not None and not found:
            raise failure
        self.table.learn_addresses(node_id, found)
        await self._dial(node_id, found)

    def _check_refused(self, node_id: NodeId) -> None:
        refusal = self.scores.refusal(node_id, now_s=trio.current_time())
        if refusal is not None:
            raise UnavailableError(f"peer {node_id} is blocked on this node", hint=refusal_hint(node_id, refusal))

    def _addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Return a peer's addresses in dial order: last reached, its own names, configured, self-announced, then unverified.

        Unverified addresses come last and are limited, because each false one may cost a full dial timeout.
        """
        book = self.book.addresses(node_id)
        reached = book[:1] if self.book.is_proven(node_id) else ()
        unverified = (*self.table.addresses(node_id), *self._unverified.get(node_id, ()))
        names = [address for address in book if address.startswith("/dns")][:NAME_COUNT_MAX]
        return best_first((*reached, *names, *self.table.given_addresses(node_id), *book, *unverified), ADDRESS_COUNT_MAX)

    async def connect_at(self, node_id: NodeId, addresses: tuple[str, ...]) -> bool:
        """Connect to any node at these addresses only. Return False if it was already connected.

        Raises:
          UnavailableError: the node cannot be reached there, or is blocked on this node.
        """
        if self.presence.is_up(node_id):
            return False
        self._check_refused(node_id)
        if self.table.is_known(node_id):
            await self._dial(node_id, addresses)
            return True
        self._visited.add(node_id)
        try:
            await self._dial(node_id, addresses, is_kept=False)
        finally:
            if not self.presence.is_up(node_id):
                self._visited.discard(node_id)
        return True

    def keep(self, node_id: NodeId) -> None:
        """Turn a transient connection to a peer of this cluster into a regular one."""
        self._visited.discard(node_id)
        if self._nursery is not None:
            self._nursery.start_soon(self._remember_soon, node_id)

    async def _dial(self, node_id: NodeId, addresses: tuple[str, ...], *, is_kept: bool = True) -> None:
        """Dial a peer, one attempt at a time. With `is_kept`, record success in the address book.

        A concurrent caller shares a failure only if the attempt covered all of its addresses, so false addresses cannot make a
        caller with better ones fail.
        """
        while (attempt := self._attempts.get(node_id)) is not None:
            await attempt.done.wait()
            if self.presence.is_up(node_id):
                return
            if attempt.error is not None and attempt.addresses.issuperset(addresses):
                raise UnavailableError(attempt.error.message, hint=attempt.error.hint)
            # The attempt was cancelled, which says nothing about the peer.
        if self.presence.is_up(node_id):
            return
        attempt = self._attempts[node_id] = _Attempt(frozenset(addresses))
        try:
            async with self._limiter:
                address = await self.transport.dial(node_id, addresses)
            if address and is_kept:
                self.book.note_reached(node_id, address, now_ms=self.now_ms())
        except UnavailableError as exc:
            attempt.error = exc
            # A failure at unverified addresses does not count against the address book's entry.
            if not attempt.addresses.isdisjoint(self.book.addresses(node_id)):
                self.book.note_failed(node_id, now_ms=self.now_ms())
            raise
        finally:
            del self._attempts[node_id]
            attempt.done.set()

    async def _keep_connected(self, node_id: NodeId) -> None:
        backoff = Backoff(self.rng, first_s=BACKOFF_FIRST_S, max_s=BACKOFF_MAX_S)
        failure_count = 0
        while True:
            if not dials_first(self.transport.node_id, node_id):
                with trio.move_on_after(COURTESY_S * (0.5 + self.rng.random())):
                    await self.presence.wait_up(node_id)
            if not self.presence.is_up(node_id):
                failure_count = 0 if await self._try(node_id, failure_count) else failure_count + 1
            if self.presence.is_up(node_id):
                up_since = trio.current_time()
                await self.presence.wait_down(node_id)
                if trio.current_time() - up_since >= STABLE_AFTER_S:
                    backoff.reset()
            # Stop waiting if the peer connects first.
            wait_s = backoff.next_wait_s()
            with trio.move_on_after(min(wait_s, BACKOFF_PARTITIONED_MAX_S) if self._is_partitioned else wait_s):
                await self.presence.wait_up(node_id)

    async def _try(self, node_id: NodeId, failure_count: int) -> bool:
        addresses = self._addresses(node_id)
        try:
            with trio.fail_after(DIAL_TIMEOUT_S):
                if not addresses or failure_count % LOOKUP_AFTER_FAILURES == LOOKUP_AFTER_FAILURES - 1:
                    await self.connect(node_id)
                else:
                    self._check_refused(node_id)
                    await self._dial(node_id, addresses)
        except (UnavailableError, trio.TooSlowError) as exc:
            log = _logger.info if failure_count == 0 else _logger.debug
            hint = exc.hint if isinstance(exc, UnavailableError) else ""
            error = str(exc) or "timed out"
            log("peer not reached", peer=node_id, error=error, hint=hint, failure_count=failure_count + 1)
            return False
        return True

    # --- seeking others ----------------------------------------------------------------------------------------------

    async def _seek_loop(self) -> None:
        await trio.sleep(SEEK_FIRST_S * (0.5 + self.rng.random()))
        while True:
            await self._look_up_if_due()
            missing = LOW_WATER - len(self.transport.connected())
            if missing > 0:
                await self._seek(min(missing, SEEK_DIAL_COUNT))
            await trio.sleep(SEEK_INTERVAL_S * (0.5 + self.rng.random()))

    async def _seek(self, count: int) -> None:
        unverified = [node_id for node_id in self._unverified if node_id not in self.book]
        self.rng.shuffle(unverified)
        queues = [deque(filter(self._may_seek, self.book.candidates())), deque(filter(self._may_seek, unverified))]
        wanted: list[NodeId] = []
        while len(wanted) < count and any(queues):
            # Alternate, so that neither a stale address book nor many false reports starve the other source.
            wanted += [queue.popleft() for queue in queues if queue]
        async with trio.open_nursery() as nursery:
            for node_id in wanted[:count]:
                nursery.start_soon(self._seek_one, node_id)

    def _may_seek(self, node_id: NodeId) -> bool:
        now_s = trio.current_time()
        return (
            not self.table.is_known(node_id)
            and not self.presence.is_up(node_id)
            and self.scores.refusal(node_id, now_s=now_s) is None
            and self._retry_at_s.get(node_id, (0.0, 0.0))[0] <= now_s
        )

    async def _seek_one(self, node_id: NodeId) -> None:
        wait_s = self._retry_at_s.get(node_id, (0.0, RETRY_FIRST_S))[1]
        self._retry_at_s[node_id] = (
            trio.current_time() + wait_s * (0.5 + 0.5 * self.rng.random()),
            min(2 * wait_s, RETRY_MAX_S),
        )
        try:
            with trio.fail_after(SEEK_TIMEOUT_S):
                await self._dial(node_id, best_first(self._addresses(node_id), SEEK_ADDRESS_COUNT_MAX))
        except (UnavailableError, trio.TooSlowError) as exc:
            _logger.debug("sought peer not reached", peer=node_id, error=str(exc) or "timed out")
            if wait_s >= RETRY_MAX_S:
                # Drop an address that never worked. It is retried if it is reported again.
                self._unverified.pop(node_id, None)

    async def _look_up_if_due(self) -> None:
        connected = self.transport.connected()
        is_lonely = len(connected) < LOW_WATER or self._is_partitioned
        now_s = trio.current_time()
        if not connected or now_s - self._asked_at_s < (self._ask_wait_s if is_lonely else ASK_INTERVAL_S):
            return
        self._asked_at_s = now_s
        found = await self.finder.find_peers()
        told = {
            node_id: addresses
            for node_id, addresses in found.items()
            if addresses and node_id != self.transport.node_id and not self.presence.is_up(node_id)
        }
        is_news = any(node_id not in self._unverified for node_id in told)
        is_calm = not is_news and not self._is_partitioned
        self._ask_wait_s = min(2 * self._ask_wait_s, ASK_INTERVAL_LONELY_MAX_S) if is_calm else ASK_INTERVAL_LONELY_S
        for node_id, addresses in told.items():
            self.note_unverified(node_id, addresses)
        for node_id in [n for n in self._retry_at_s if n not in self._unverified and n not in self.book]:
            del self._retry_at_s[node_id]

    def note_unverified(self, node_id: NodeId, addresses: tuple[str, ...]) -> None:
        """Record unverified addresses of a peer, to try when this peer or more peers are needed."""
        usable = best_first(filter(is_dialable, addresses), SEEK_ADDRESS_COUNT_MAX)
        if not usable or node_id == self.transport.node_id or self.presence.is_up(node_id):
            return
        self._unverified.pop(node_id, None)
        self._unverified[node_id] = usable
        while len(self._unverified) > UNVERIFIED_COUNT_MAX:
            del self._unverified[next(iter(self._unverified))]

    def note_nearby(self, node_id: NodeId, addresses: tuple[str, ...]) -> None:
        """Record the unverified addresses that a peer announced on the LAN."""
        self.note_unverified(node_id, addresses)
        is_wanted = self.table.is_known(node_id) or node_id in self.book
        if is_wanted and self._nursery is not None and node_id not in self._nearby and not self.presence.is_up(node_id):
            self._nearby.add(node_id)
            self._nursery.start_soon(self._dial_nearby, node_id, addresses[:SEEK_ADDRESS_COUNT_MAX])

    def misses_peer(self) -> bool:
        """Return whether a known peer is disconnected."""
        return not all(map(self.presence.is_up, self.table.known()))

    async def _dial_nearby(self, node_id: NodeId, addresses: tuple[str, ...]) -> None:
        try:
            if not dials_first(self.transport.node_id, node_id):
                await trio.sleep(COURTESY_S)
            self._check_refused(node_id)
            async with self._limiter:
                if address := await self.transport.dial(node_id, addresses):
                    self.book.note_reached(node_id, address, now_ms=self.now_ms())
                    self._save_wanted.set()
        except UnavailableError as exc:
            _logger.debug("nearby peer not reached", peer=node_id, error=exc.message)
        finally:
            self._nearby.discard(node_id)

    async def _trim_loop(self) -> None:
        while True:
            await trio.sleep(TRIM_INTERVAL_S)
            connected = self.transport.connected()
            surplus = len(connected) - HIGH_WATER
            if surplus > 0:
                for node_id in self._least_useful(connected)[:surplus]:
                    _logger.debug("let go: too many peers", peer=node_id)
                    await self.transport.close_peer(node_id)

    def _least_useful(self, connected: frozenset[NodeId]) -> list[NodeId]:
        now_s = trio.current_time()
        states = {state.node_id: state for state in self.table.states(now_s=now_s)}
        # A peer that is missing from the table connected when the table was full, so it counts as the newest.
        spare = [
            node_id
            for node_id in connected - self._voters - self._visited
            if ((state := states.get(node_id)) is None or not (state.is_known or state.linked)) and not self.is_needed(node_id)
        ]

        def use(node_id: NodeId) -> tuple[float, bool, float, NodeId]:
            since_s = states[node_id].since_s if node_id in states else 0.0
            return (self.scores.score_of(node_id, now_s=now_s).score, self.book.is_proven(node_id), since_s, node_id)

        return sorted(spare, key=use)

    # --- the book ----------------------------------------------------------------------------------------------------

    async def _remember_soon(self, node_id: NodeId) -> None:
        await trio.sleep(REMEMBER_FIRST_S)
        is_new = node_id not in self.book
        self._remember(node_id)
        if is_new and node_id in self.book:
            # Save soon, so that the peer is remembered even if the node is killed.
            self._save_wanted.set()

    async def _remember_loop(self) -> None:
        while True:
            await trio.sleep(REMEMBER_INTERVAL_S)
            for node_id in self.transport.connected():
                self._remember(node_id)
            self._save_wanted.set()

    def _remember(self, node_id: NodeId) -> None:
        # Peers from the manifest are remembered too, because they may move.
        if self.presence.is_up(node_id) and node_id not in self._visited:
            self.book.note_seen(node_id, self.transport.advertised_addresses(node_id), now_ms=self.now_ms())

    async def _save_loop(self) -> None:
        while True:
            await self._save_wanted.wait()
            self._save_wanted = trio.Event()
            await self.save_address_book()
            await trio.sleep(SAVE_INTERVAL_S)

    async def save_address_book(self) -> None:
        """Persist the address book if it has changed."""
        async with self._saving:
            if self.book.is_changed:
                await self.save(self.book.encode())


def refusal_hint(node_id: NodeId, refusal: Refusal) -> str:
    """Return the hint for unblocking a peer."""
    match refusal:
        case Refusal.DENIED:
            return "remove the peer from node.deny_peers and restart the node"
        case Refusal.NOT_ALLOWED:
            return "add the peer to node.allow_peers and restart the node"
        case _:
            return f"formation peer unban {node_id}"
