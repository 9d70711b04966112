"""The p2p layer's entry point for higher layers.

`P2pService` runs discovery, links to voters, requests, streams and gossip on one transport and one peer table, in one nursery.
Incoming frames, requests and messages reach higher layers through the handlers that they register.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import structlog
import trio

from formation.core.errors import DecodeError, UsageError
from formation.core.ids import NodeId
from formation.p2p.discovery.service import Discovery, VoterVisibility
from formation.p2p.kad.dht import Kad, KadMode, KadStatistics
from formation.p2p.kad.routing_table import Contact
from formation.p2p.nat.connections import Routes
from formation.p2p.nat.reachability import Reach, Reachability
from formation.p2p.nat.relay import RelayCounters
from formation.p2p.nat.reservations import RelayLimits, ReservationTable
from formation.p2p.nat.service import ReachService, RelayMode
from formation.p2p.peers.address_book import PeerBook
from formation.p2p.peers.presence import Presence
from formation.p2p.peers.store import MemoryPeerStore, PeerStore
from formation.p2p.peers.table import PeerState, PeerTable
from formation.p2p.publisher import Publisher
from formation.p2p.router.links import LINK_PROTOCOL, FrameHandler, Links
from formation.p2p.router.ping import PROTOCOL as PING_PROTOCOL
from formation.p2p.router.ping import ping, serve_ping
from formation.p2p.router.rpc import RequestHandler, Requests
from formation.p2p.router.traffic import Traffic
from formation.p2p.router.transient_dial import TransientDialer
from formation.p2p.score import Offence, PeerScore, PeerScores, Refusal
from formation.p2p.subscriber import Subscriber
from formation.p2p.transport import (
    ByteStream,
    ConnectionCallback,
    Deliver,
    StreamHandler,
    Transport,
    TransportStatistics,
    Validate,
    Verdict,
)
from formation.p2p.wire.frames import FRAME_SIZE_MAX_BYTES
from formation.supervision import TaskStatus, contain, supervise

if TYPE_CHECKING:
    from formation.p2p.discovery.mdns import Mdns

__all__ = [
    "FRAME_SIZE_MAX_BYTES",
    "ByteStream",
    "FrameHandler",
    "Offence",
    "P2pService",
    "P2pStatistics",
    "PeerScore",
    "PeerState",
    "Reach",
    "Reachability",
    "Refusal",
    "RelayMode",
    "RequestHandler",
    "StreamHandler",
    "Transport",
    "Verdict",
    "VoterVisibility",
]

_logger = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class P2pStatistics:
    """Gauges, and counters since startup."""

    peer_connected_count: int
    link_count: int
    frame_sent_count: int
    frame_dropped_count: int
    frame_fault_count: int
    request_sent_count: int
    request_served_count: int
    request_refused_count: int
    stream_failed_count: int
    gossip_published_count: int
    gossip_delivered_count: int
    gossip_rejected_count: int
    gossip_ignored_count: int


class P2pService:
    """One node's peers, links, requests, streams and gossip.

    Args:
      transport: a transport that is not running yet; `run` starts it.
      known_peers: multiaddrs of the peers to keep connected; this node's own id is ignored.
      linked: the voters to keep links to; this node's own id is ignored.
      rng: the source of jitter.
      store: persists the address book; None keeps it in memory.
      now_ms: the wall clock, for the address book.
      denied: peers that are always blocked.
      allowed: if not empty, only these peers and the committee are admitted.
      network_id: the 32-byte cluster id, which separates Kademlia tables.
      link_suffix: appended to the name of the link protocol.
      mdns: LAN discovery; None disables it.
      kad_mode: whether to serve Kademlia queries; `auto` serves unless the node is unreachable (`set_reachable`).
      routes: access to individual connections; None disables reachability tests and relays.
      relay: whether to relay for other peers.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        known_peers: Mapping[NodeId, tuple[str, ...]],
        linked: frozenset[NodeId],
        rng: random.Random,
        store: PeerStore | None = None,
        now_ms: Callable[[], int] = lambda: 0,
        denied: frozenset[NodeId] = frozenset(),
        allowed: frozenset[NodeId] = frozenset(),
        network_id: bytes = bytes(32),
        link_suffix: str = "",
        kad_mode: KadMode = "auto",
        mdns: Mdns | None = None,
        routes: Routes | None = None,
        relay: RelayMode = RelayMode.AUTO,
        relay_limits: RelayLimits | None = None,
    ) -> None:
        self._transport = transport
        self._presence = Presence()
        self._store = MemoryPeerStore() if store is None else store
        self._book = PeerBook(transport.node_id)
        self._now_ms = now_ms
        self._scores = PeerScores(denied=denied, allowed=allowed)
        self._configured = dict(known_peers)
        self._table = PeerTable(transport.node_id, known_peers)
        self._links = Links(
            transport=transport, linked=linked, presence=self._presence, rng=rng, protocol=LINK_PROTOCOL + link_suffix
        )
        self._kad = Kad(
            transport=transport,
            network_id=network_id,
            mode=kad_mode,
            visit=lambda node_id, addresses: self._visits.of_own_network(node_id, addresses),
            is_known=self._table.is_known,
            on_unverified=lambda node_id, addresses: self._discovery.note_unverified(node_id, addresses),
            on_offence=self.report,
            rng=rng,
        )
        self._discovery = Discovery(
            transport=transport,
            finder=self._kad,
            table=self._table,
            presence=self._presence,
            scores=self._scores,
            book=self._book,
            save=self._store.save,
            now_ms=now_ms,
            rng=rng,
        )
        self._mdns = mdns
        self._first_addresses: tuple[str, ...] = ()
        self._requests = Requests(transport)
        self._visits = TransientDialer(transport, self._discovery, self._table, self._requests)
        self._routes = routes
        self._reach: ReachService | None = None
        if routes is not None:
            self._reach = ReachService(
                transport,
                routes,
                mode=relay,
                limits=RelayLimits() if relay_limits is None else relay_limits,
                is_favoured=lambda node_id: node_id in self._voters or self._table.is_known(node_id),
                now_ms=now_ms,
                rng=rng,
            )
            self._discovery.is_needed = self._reach.is_needed
            self._reach.on_reachability(lambda found: self.set_reachable(found.is_reachable))
        self._publisher = Publisher(transport)
        self._subscriber = Subscriber(transport, on_offence=self.report)
        self._peer_callbacks: list[ConnectionCallback] = []
        self._connection_callbacks: list[ConnectionCallback] = []
        self._foreign: set[NodeId] = set()
        self._nursery: trio.Nursery | None = None
        self._voters: frozenset[NodeId] = frozenset()
        transport.block_peers(self._is_refused)
        transport.reserve_peers(lambda node_id: node_id in self._voters or self._table.is_known(node_id))
        transport.on_offence(self.report)
        transport.serve_stream(PING_PROTOCOL, serve_ping)
        self._links.on_offence(self.report)
        self._requests.on_offence(self.report)
        transport.on_connection(self._note_connection)
        self._links.on_link(self._table.set_linked)

    @property
    def node_id(self) -> NodeId:
        """This node's id."""
        return self._transport.node_id

    async def run(self, *, task_status: TaskStatus[tuple[str, ...]] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen, dial and serve until cancelled. Reports the listen multiaddrs through `task_status`.

        Closes all sockets and exits within 3 s of cancellation.

        Raises:
          HostError: listening failed.
        """
        self._table.begin(now_s=trio.current_time())
        await self._load_book()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            addresses: tuple[str, ...] = await nursery.start(self._transport.run)
            self._first_addresses = addresses
            nursery.start_soon(supervise, "peer discovery", self._discovery.run)
            nursery.start_soon(supervise, "Kademlia", self._kad.run)
            if self._mdns is not None:
                nursery.start_soon(
                    supervise,
                    "LAN discovery",
                    self._mdns.run,
                    self.local_addresses,
                    self._note_nearby,
                    self._discovery.misses_peer,
                )
            nursery.start_soon(supervise, "voter links", self._links.run)
            if self._reach is not None:
                nursery.start_soon(supervise, "reachability", self._reach.run)
            _logger.info("p2p.listening", node_id=self.node_id, addresses=list(addresses))
            task_status.started(addresses)

    async def _load_book(self) -> None:
        data = await self._store.load()
        if not data:
            return
        try:
            self._book.read(data, now_ms=self._now_ms())
        except DecodeError as exc:
            await self._store.put_aside(exc.message)
            return
        for node_id in self._book.banned:
            self._scores.ban(node_id)
        _logger.info("peers remembered", count=len(self._book), banned_count=len(self._book.banned))

    # --- links -------------------------------------------------------------------------------------------------------

    def send_frame(self, node_id: NodeId, frame: bytes, *, is_lazy: bool = False) -> bool:
        """Queue a frame of 1 to FRAME_SIZE_MAX_BYTES bytes for a voter without blocking.

        Args:
          is_lazy: the frame is not urgent, and may be delayed by up to 10 ms for batching.

        Returns:
          False if the frame was dropped because the link is down or its queue is full; the caller must resynchronise.
          True does not guarantee delivery, because a broken link loses its queue.
        """
        return self._links.send_frame(node_id, frame, is_lazy=is_lazy)

    def set_linked(self, linked: frozenset[NodeId]) -> None:
        """Replace the set of linked peers after a committee change."""
        self._links.set_linked(linked)

    def set_voters(self, voters: frozenset[NodeId]) -> None:
        """Set the current voters. They are always allowed, never banned by score or trimmed, and monitored for partitions."""
        self._voters = voters
        self._scores.protect(voters)
        self._discovery.set_voters(voters)
        for node_id in self._transport.connected():
            # A peer that left the committee may now be blocked.
            if self._is_refused(node_id):
                self._close_soon(node_id)

    def on_frame(self, handler: FrameHandler) -> None:
        """Set the single frame handler before `run`. A slow handler applies back-pressure only to the sending peer."""
        self._links.on_frame(handler)

    def on_link(self, callback: ConnectionCallback) -> None:
        """Register a non-blocking callback for when a link opens (True: resynchronise now) or closes."""
        self._links.on_link(callback)

    # --- requests and streams ----------------------------------------------------------------------------------------

    async def request(self, node_id: NodeId, protocol: str, payload: bytes, *, response_size_max_bytes: int) -> bytes:
        """Send a request to a peer, connecting first if necessary. The caller sets the timeout.

        Raises:
          UnavailableError: the peer is unreachable, does not serve the protocol, or disconnected.
          DecodeError: the response is malformed or longer than `response_size_max_bytes`.
          FormationError: the remote handler's error, with the same class, message and hint.
        """
        await self._discovery.connect(node_id)
        return await self._requests.request(node_id, protocol, payload, response_size_max_bytes=response_size_max_bytes)

    async def request_at(
        self, node_id: NodeId, addresses: tuple[str, ...], protocol: str, payload: bytes, *, response_size_max_bytes: int
    ) -> bytes:
        """Send a request to a node of another cluster at these addresses, over a transient connection. Raises as `request`
        does.
        """
        return await self._visits.request(
            node_id, addresses, protocol, payload, response_size_max_bytes=response_size_max_bytes
        )

    def serve_requests(
        self, protocol: str, handler: RequestHandler, *, request_size_max_bytes: int, is_bulk: bool = False
    ) -> None:
        """Register the request handler for a protocol. A FormationError that it raises is propagated to the caller.

        With `is_bulk`, the protocol's traffic yields to other streams.
        """
        self._requests.serve(protocol, handler, request_size_max_bytes=request_size_max_bytes, is_bulk=is_bulk)

    async def open_stream(self, node_id: NodeId, protocol: str) -> ByteStream:
        """Open a stream to a peer, connecting first if necessary. Close it with `aclose`.

        Raises:
          UnavailableError: the peer is unreachable or does not serve the protocol.
        """
        await self._discovery.connect(node_id)
        return await self._transport.open_stream(node_id, protocol)

    def serve_stream(self, protocol: str, handler: StreamHandler, *, is_bulk: bool = False) -> None:
        """Register the stream handler for a protocol, as in `Transport.serve_stream`."""
        self._transport.serve_stream(protocol, handler, is_bulk=is_bulk)

    # --- gossip ------------------------------------------------------------------------------------------------------

    async def publish_event(self, topic: str, data: bytes) -> None:
        """Publish a message to a topic's other subscribers. Delivery is not guaranteed.

        Raises:
          UsageError: the message is longer than GOSSIP_SIZE_MAX_BYTES.
        """
        await self._publisher.publish_event(topic, data)

    def subscribe_topic(self, topic: str, validate: Validate, deliver: Deliver) -> None:
        """Subscribe to a topic, before or after `run`. Messages are validated before they are forwarded."""
        self._subscriber.subscribe_topic(topic, validate, deliver)

    def unsubscribe_topic(self, topic: str) -> None:
        """Unsubscribe from a topic."""
        self._subscriber.unsubscribe_topic(topic)

    def subscribers(self, topic: str) -> frozenset[NodeId]:
        """Return the connected peers that subscribe to a topic."""
        return self._transport.subscribers(topic)

    # --- Kademlia ----------------------------------------------------------------------------------------------------

    def set_reachable(self, reachable: bool | None) -> None:
        """Set whether other nodes can dial this one (None: unknown). An unreachable node is only a Kademlia client."""
        self._kad.set_reachable(reachable)

    @property
    def is_kad_server(self) -> bool:
        """Whether this node serves Kademlia queries."""
        return self._kad.is_server

    def kad_statistics(self) -> KadStatistics:
        """Return Kademlia's gauges and counters."""
        return self._kad.statistics()

    def kad_contacts(self) -> tuple[Contact, ...]:
        """Return the contacts in the Kademlia routing table."""
        return self._kad.contacts()

    def provide(self, key: bytes) -> None:
        """Announce this node as a provider of a key, such as an `image_key` or a `role_key`.

        Raises:
          UsageError: the key is empty or too long.
        """
        self._kad.provide(key)

    def stop_providing(self, key: bytes) -> None:
        """Stop announcing a key. Records on other peers expire after RECORD_TTL_S."""
        self._kad.stop_providing(key)

    async def find_providers(self, key: bytes, *, count_max: int) -> tuple[NodeId, ...]:
        """Return peers that claim to provide a key. The claims are not verified.

        Raises:
          UsageError: the key is empty or too long.
        """
        return await self._kad.find_providers(key, count_max=count_max)

    # --- peers -------------------------------------------------------------------------------------------------------

    def on_peer(self, callback: ConnectionCallback) -> None:
        """Register a non-blocking callback for when a peer's first connection opens or its last one closes."""
        self._peer_callbacks.append(callback)

    def peers(self) -> tuple[PeerState, ...]:
        """Return the known peers and all other connected peers, sorted by id."""
        states = self._table.states(now_s=trio.current_time())
        if not self._foreign:
            return states
        return tuple(replace(peer, connected=False, linked=False) if peer.node_id in self._foreign else peer for peer in states)

    def set_foreign(self, node_id: NodeId) -> None:
        """Make `peers` and `on_peer` treat a peer in another cluster as down until it reconnects. Requests still reach it."""
        if self.is_connected(node_id) and node_id not in self._foreign:
            self._foreign.add(node_id)
            for callback in self._peer_callbacks:
                callback(node_id, False)

    def on_connection(self, callback: ConnectionCallback) -> None:
        """Like `on_peer`, but regardless of `set_foreign`."""
        self._connection_callbacks.append(callback)

    def is_connected(self, node_id: NodeId) -> bool:
        """Return whether there is a connection to a peer, regardless of `set_foreign`."""
        return self._presence.is_up(node_id)

    def hosts_of(self, node_id: NodeId) -> tuple[str, ...]:
        """Return the remote IP addresses of the direct connections to a peer."""
        routes = () if self._routes is None else self._routes.routes()
        return tuple(route.host for route in routes if route.node_id == node_id and route.host and not route.is_relayed)

    def add_known_peer(self, node_id: NodeId, addresses: tuple[str, ...]) -> None:
        """Keep a peer connected. Calling this again replaces its addresses, except for those in `known_peers`."""
        addresses = tuple(dict.fromkeys((*self._configured.get(node_id, ()), *addresses)))
        if self._table.add_known(node_id, addresses, now_s=trio.current_time()):
            self._discovery.note_known(node_id)

    async def connect_at(self, node_id: NodeId, address: str, *, is_remembered: bool) -> None:
        """Connect to a peer at this address, unless it is connected. The caller sets the timeout.

        Raises:
          UnavailableError: the peer is unreachable there, or is blocked on this node.
        """
        if await self._discovery.connect_at(node_id, (address,)) and is_remembered:
            self._discovery.keep(node_id)

    async def wait_disconnected(self, node_id: NodeId) -> None:
        """Wait until there is no connection to a peer."""
        await self._presence.wait_down(node_id)

    def set_expected(self, node_ids: frozenset[NodeId]) -> None:
        """Replace the peers that are admitted in addition to `allowed`."""
        self._scores.expected = node_ids

    def statistics(self) -> P2pStatistics:
        """Return counters and gauges."""
        links, requests, gossip = self._links.counters, self._requests.counters, self._subscriber.counters
        return P2pStatistics(
            peer_connected_count=len(self._transport.connected()),
            link_count=self._links.open_count(),
            frame_sent_count=links.sent_count,
            frame_dropped_count=links.dropped_count,
            frame_fault_count=links.fault_count,
            request_sent_count=requests.sent_count,
            request_served_count=requests.served_count,
            request_refused_count=requests.refused_count,
            stream_failed_count=self._transport.statistics().stream_failed_count,
            gossip_published_count=self._publisher.published_count,
            gossip_delivered_count=gossip.delivered_count,
            gossip_rejected_count=gossip.rejected_count,
            gossip_ignored_count=gossip.ignored_count,
        )

    def transport_statistics(self) -> TransportStatistics:
        """Return the transport's counters and gauges."""
        return self._transport.statistics()

    def traffic(self) -> Mapping[str, Traffic]:
        """Return the traffic of links, gossip and each request protocol."""
        gossip = self._subscriber.counters
        return {
            LINK_PROTOCOL: replace(self._links.counters),
            "gossip": Traffic(
                sent_count=self._publisher.published_count,
                sent_bytes=self._publisher.published_bytes,
                received_count=gossip.delivered_count,
                received_bytes=gossip.delivered_bytes,
            ),
            **self._requests.counters.traffic,
        }

    def sight(self) -> VoterVisibility:
        """Return which voters are connected."""
        return self._discovery.sight()

    def report(self, node_id: NodeId, offence: Offence) -> None:
        """Lower a peer's score for an offence, and ban the peer temporarily if the score reaches the threshold."""
        if self._scores.note(node_id, offence, now_s=trio.current_time()):
            _logger.warning("peer banned", peer=node_id, reason=offence.value, hint=f"formation peer unban {node_id}")
            self._kad.forget(node_id)
            self._close_soon(node_id)

    def scores(self) -> tuple[PeerScore, ...]:
        """Return the scores of all peers with an offence or a ban."""
        return self._scores.scores(now_s=trio.current_time())

    def score_of(self, node_id: NodeId) -> PeerScore:
        """Return a peer's score and ban status."""
        return self._scores.score_of(node_id, now_s=trio.current_time())

    async def ban(self, node_id: NodeId) -> None:
        """Ban a peer until `unban` is called. The ban survives restarts.

        Raises:
          UsageError: the peer is this node, or too many peers are banned.
        """
        if node_id == self.node_id:
            raise UsageError("a node cannot ban itself", hint="choose a peer from formation peer list")
        try:
            self._scores.ban(node_id)
        except OverflowError as exc:
            raise UsageError(str(exc), hint="lift a ban with formation peer unban, or use a firewall") from exc
        self._book.set_banned(self._scores.manual_bans)
        self._kad.forget(node_id)
        await self._discovery.save_address_book()
        await self._transport.close_peer(node_id)

    async def unban(self, node_id: NodeId) -> bool:
        """Lift a peer's ban and reset its score. Return whether it was banned."""
        was_banned = self._scores.unban(node_id, now_s=trio.current_time())
        self._book.set_banned(self._scores.manual_bans)
        await self._discovery.save_address_book()
        return was_banned

    async def ping(self, node_id: NodeId) -> float:
        """Return the round-trip time to a peer in seconds, connecting first if necessary. The caller sets the timeout.

        Raises:
          UnavailableError: the peer is unreachable, is blocked on this node, or does not respond.
        """
        await self._discovery.connect(node_id)
        return await ping(self._transport, node_id)

    # --- reachability ------------------------------------------------------------------------------------------------

    def reachability(self) -> Reachability:
        """Return the latest reachability result."""
        return Reachability(verdict=Reach.UNKNOWN) if self._reach is None else self._reach.state()

    async def check_reachability(self) -> Reachability:
        """Test reachability now. This takes a few seconds, 15 at most."""
        return self.reachability() if self._reach is None else await self._reach.check()

    def on_reachability(self, callback: Callable[[Reachability], None]) -> None:
        """Register a non-blocking callback for changes to the verdict, addresses or relays. Call before `run`."""
        if self._reach is not None:
            self._reach.on_reachability(callback)

    async def map_ports(self, udp_port: Callable[[], int]) -> None:
        """Keep the listen port and a UDP port (0: none) mapped on the LAN's router, until cancelled."""
        from formation.p2p.nat.upnp import PortMapper, ports_to_map

        reach, routes = self._reach, self._routes
        if reach is not None and routes is not None:
            mapper = PortMapper(
                self.node_id,
                ports=lambda: ports_to_map(routes.listening(), udp_port()),
                seen_as=lambda: tuple(seen for family in reach.state().families for seen in family.seen_as),
                report=reach.set_mapping,
            )
            self.on_connection(lambda _node_id, is_up: None if is_up else mapper.check_soon())
            reach.on_reachability(lambda _: mapper.check_soon())
            await supervise("port mapping", mapper.run)

    def relay_figures(self) -> tuple[ReservationTable, RelayCounters]:
        """Return the relay's reservations, circuits and counters."""
        relay = None if self._reach is None else self._reach.relay
        return (ReservationTable(RelayLimits()), RelayCounters()) if relay is None else (relay.book, relay.counters)

    def punch_figures(self) -> tuple[int, int, int]:
        """Return the counts of successful hole punches, failed hole punches and rejected dial-back requests."""
        if self._reach is None:
            return 0, 0, 0
        puncher = self._reach.puncher
        return puncher.punched_count, puncher.failed_count, self._reach.autonat.refused_count

    def own_addresses(self) -> tuple[str, ...]:
        """Return the multiaddrs that this node announces: those of its interfaces, and circuits through its relays."""
        return self._transport.own_addresses()

    def local_addresses(self) -> tuple[str, ...]:
        """Return the multiaddrs that this node listens on now, with the machine's addresses in place of wildcards."""
        return self._first_addresses if self._routes is None else self._routes.local_addresses()

    def listen_notices(self) -> tuple[str, ...]:
        """Return a sentence for each address of `node.listen` that is not listened on as configured."""
        return () if self._routes is None else self._routes.listen_notices()

    def _note_nearby(self, node_id: NodeId, addresses: tuple[str, ...]) -> None:
        self._discovery.note_nearby(node_id, addresses)
        if self._reach is not None:
            self._reach.puncher.note_nearby(node_id, addresses[0])

    def remembered_addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Return a peer's addresses from the address book."""
        return self._book.addresses(node_id)

    def reached_address(self, node_id: NodeId) -> str:
        """Return the address at which this node last dialled a peer successfully, or ""."""
        return self._book.addresses(node_id)[0] if self._book.is_proven(node_id) else ""

    def _is_refused(self, node_id: NodeId) -> bool:
        return self._scores.refusal(node_id, now_s=trio.current_time()) is not None

    def _close_soon(self, node_id: NodeId) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(contain, "peer disconnection", self._transport.close_peer, node_id)

    def _note_connection(self, node_id: NodeId, is_up: bool) -> None:
        _logger.debug("peer up" if is_up else "peer down", peer=node_id)
        self._table.set_connected(node_id, is_up, now_s=trio.current_time())
        self._presence.note(node_id, is_up)
        self._discovery.note_connection(node_id, is_up)
        self._kad.note_connection(node_id, is_up)
        is_reported = node_id in self._foreign and not is_up
        self._foreign.discard(node_id)
        for callback in (*self._connection_callbacks, *(() if is_reported else self._peer_callbacks)):
            callback(node_id, is_up)
