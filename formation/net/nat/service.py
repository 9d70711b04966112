"""NAT traversal for the mesh: finds a path for each tunnel and applies it.

A `PathFinder` per peer decides what to do. This module performs the I/O: probes on the tunnel's port, signalling (`PathCalls`),
relay sessions (`PathRelays`) and WireGuard endpoints (`PathDevice`). A node without UDP reaches its relay through a
`RelayStream`. A node without raw sockets gets only the tunnels that need no traversal.

A node learns its public endpoint from the replies of peers and relays. If nobody is reachable over UDP, as when a cluster has
only one forwarded TCP port, it guesses: most NATs keep a port's number, and libp2p knows the public address.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from math import inf

import structlog
import trio

from formation.core.clock import Clock
from formation.core.crypto.wireguard_key import public_of, shared_key
from formation.core.errors import FormationError, HostError, UnavailableError
from formation.core.ids import NodeId
from formation.net.config.fabric import Fabric
from formation.net.nat.endpoints import PathDevice
from formation.net.nat.full_size import CHECK_S, loses_full_size
from formation.net.nat.nat_type import Nat, ObservedAddresses
from formation.net.nat.path_finder import (
    KEEP_S,
    PLACE_COUNT_MAX,
    Action,
    Bind,
    Call,
    PathFinder,
    Ping,
    RelaySession,
    RequestRelay,
)
from formation.net.nat.peer import PathPeer, PathReport, PeerEnd
from formation.net.nat.probe import SENDER_SIZE_BYTES, Kind, Probe, is_signed, read_probe, write_probe
from formation.net.nat.relay_client import RelayStream
from formation.net.nat.relay_selection import PathRelays
from formation.net.nat.relay_server import RelayService
from formation.net.nat.signaling import HELPER_COUNT_MAX, PathCalls
from formation.net.nat.udp import LOOPBACK, LocalPort, LoopbackPort, SharedPort, TunnelPort
from formation.net.nat.wire import (
    RELAY_COUNT_MAX,
    RTT_MAX_MS,
    KnownRelay,
    PathInfo,
    SessionOffer,
    decode_endpoint,
    encode_endpoint,
    read_meeting,
)
from formation.net.wireguard.device import Address, Endpoint
from formation.p2p.service import P2pService
from formation.p2p.wire.multiaddrs import endpoint_of, ip_of

log = structlog.get_logger(__name__)

# The total rate of keep-alive probes, so a large cluster probes each path less often.
KEPT_PER_S = 20
# How often the local addresses are checked for changes.
OWN_S = 1.0
# A changed observed address restarts all searches, but at most this often, because it rests on one peer's report. Broken paths
# are still detected within seconds.
MOVED_PAUSE_S = 60.0
# The same for telling one peer without a direct path about new endpoints.
UPDATE_PAUSE_S = 10.0
# Outstanding probes per peer.
ASKED_COUNT_MAX = 64
# Batches events that arrive in a burst.
_TURN_S = 0.005
# Documentation addresses, used only to look up the source address of the default route.
_WORLD = (IPv4Address("192.0.2.1"), IPv6Address("2001:db8::1"))

Echo = Callable[[NodeId, bool], Awaitable[object]]
"""(peer, whether full-size): returns when the peer has answered through the tunnel."""


@dataclass(eq=False, repr=False, kw_only=True)
class PathService:
    """Maintains one node's paths to all other nodes."""

    node_id: NodeId
    p2p: P2pService
    relay: RelayService
    clock: Clock
    open_port: Callable[[int], SharedPort] = TunnelPort
    """Opens WireGuard's port for sharing."""
    open_loopback: Callable[[], LocalPort] = LoopbackPort
    """Opens an ephemeral loopback port."""

    def __post_init__(self) -> None:
        self._ends: Mapping[NodeId, PeerEnd] = {}
        self._peers: dict[NodeId, PathPeer] = {}
        self._helpers: dict[NodeId, Address | None] = {}
        """The nodes without tunnels, with their recorded addresses."""
        self._by_sender: dict[bytes, PathPeer] = {}
        self._binding: dict[int, tuple[PathPeer, Bind, float]] = {}
        """Outstanding BIND probes and their send times, by number."""
        self._sightings = ObservedAddresses()
        self._own: tuple[Endpoint, ...] | None = None
        self._number = 0
        self._secret = self._sender = b""
        self._port: SharedPort | None = None
        self._port_number = 0
        self._nursery: trio.Nursery | None = None
        self._calls = PathCalls(
            node_id=self.node_id,
            p2p=self.p2p,
            key_of=self._key_of,
            next_number=self._next_number,
            hear=self._respond,
            is_member=self.relay.is_member,
        )
        self._relays = PathRelays(
            node_id=self.node_id,
            own=self.relay,
            peers=self._peers,
            helpers=self._helpers,
            addresses_of=self._addresses_of,
            calls=self._calls,
        )
        self._kicked = trio.Event()
        self._own_s = self._moved_s = -inf
        self._has_moved = False
        """Whether an observed address has changed since the last full search."""
        self.lack: HostError | None = None
        """The error that disabled path discovery; None if it is running."""
        self.p2p.on_peer(self._note_peer)

    async def run(self, fabric: Fabric, *, secret: bytes, port: int, ping: Echo | None = None) -> None:
        """Find and maintain paths until cancelled. The caller runs `relay`, which also serves on a node without tunnels.

        Args:
          secret: this node's Curve25519 tunnel key.
          port: WireGuard's UDP port.
          ping: with None, relayed paths are not tested with full-size packets.
        """
        self.use_key(secret)
        self._port_number = port
        try:
            self._port = self.open_port(port)
        except HostError as exc:
            self.lack = exc
            log.warning("mesh.no_paths", reason=exc.message, hint=exc.hint)
            return
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._port.run, self._take)
                self.set_peers(self._ends)
                device = PathDevice(fabric)
                while True:
                    await self._reconcile(device)
                    if ping is not None:
                        self._start_size_checks(ping)
        finally:
            # The peers' streams and calls have ended with the nursery.
            self._nursery = None
            self._peers.clear()
            self._port.close()

    def use_key(self, secret: bytes) -> None:
        """Switch to a new tunnel key, keeping the existing paths."""
        self._secret, self._sender = secret, public_of(secret)[:SENDER_SIZE_BYTES]
        for peer in self._peers.values():
            peer.key = shared_key(secret, peer.end.tunnel)

    def set_peers(self, ends: Mapping[NodeId, PeerEnd]) -> None:
        """Set the other mesh members, from the replicated state."""
        self._ends = ends
        if self._nursery is None:
            return
        for node_id in self._peers.keys() - ends.keys():
            if (stream := self._peers.pop(node_id).stream) is not None:
                stream.close()
        for node_id, end in ends.items():
            peer = self._peers.get(node_id)
            if peer is None:
                finder = PathFinder(is_caller=self.node_id < node_id, place=end.place)
                self._peers[node_id] = PathPeer(node_id, end, shared_key(self._secret, end.tunnel), finder)
            elif peer.end != end:
                # A peer with a new key keeps its path.
                peer.end, peer.key = end, shared_key(self._secret, end.tunnel)
                peer.finder.place = end.place
                peer.finder.search_nowait()
        # Two nodes of one operator may claim the same tunnel key. Rebuild, so that one still works when the other leaves.
        self._by_sender = {peer.end.tunnel[:SENDER_SIZE_BYTES]: peer for peer in self._peers.values()}
        self._kicked.set()

    def set_helpers(self, addresses: Mapping[NodeId, Address | None]) -> None:
        """Set the nodes that have no tunnels, such as witnesses, with their recorded addresses."""
        added = addresses.keys() - self._helpers.keys()
        self._helpers.clear()
        self._helpers.update(addresses)
        for node_id in added:
            self._note_peer(node_id, self.p2p.is_connected(node_id))

    def endpoints(self) -> dict[bytes, Endpoint]:
        """Return the discovered endpoints by public key."""
        return {peer.end.tunnel: peer.told_device for peer in self._peers.values() if peer.told_device is not None}

    def nat(self) -> Nat:
        """Return this node's NAT type."""
        return self._sightings.nat(now_s=trio.current_time()) if self._peers else Nat.UNKNOWN

    def candidate_endpoints(self) -> tuple[Endpoint, ...]:
        """Return this node's candidate endpoints: observed, guessed or port-forwarded, and local."""
        seen = self._sightings.endpoints(now_s=trio.current_time())
        over_tcp = (endpoint_of(each) for family in self.p2p.reachability().families for each in family.seen_as)
        public = (*(place.address for place in seen), *(ip_of(end[0]) for end in over_tcp if end is not None))
        guessed = (Endpoint(address, self._port_number) for address in public if not address.is_loopback or seen)
        own, mapping = self._own or (), self.p2p.reachability().mapping
        mapped = [Endpoint(ip_of(mapping.host), port)] if mapping and (port := mapping.external_port("UDP")) else []
        found = [place for place in dict.fromkeys((*mapped, *seen, *guessed)) if place.is_somewhere]
        return tuple(dict.fromkeys((*found[: PLACE_COUNT_MAX - len(own)], *own)))

    def report(self, node_id: NodeId) -> PathReport | None:
        """Return the status of a peer's path, or None if the peer is not on the mesh or discovery is disabled."""
        peer = self._peers.get(node_id)
        return None if peer is None else peer.report()

    # --- peers -------------------------------------------------------------------------------------------------------

    def _note_peer(self, node_id: NodeId, is_up: bool) -> None:
        if not is_up or not (node_id in self._peers or node_id in self._helpers):
            return
        is_needed = len(self._calls.connected()) <= HELPER_COUNT_MAX
        for peer in self._peers.values():
            if peer.finder.path is None:
                # The node may be a relay, or one of the few that can forward signalling.
                peer.finder.seek_nowait(node_id)
                if peer.node_id == node_id or (is_needed and "call" in peer.finder.faults):
                    peer.finder.search_nowait()
        self._kicked.set()

    def _addresses_of(self, node_id: NodeId) -> list[Address]:
        """Return a node's routable addresses: those of its libp2p connections, then the recorded one."""
        assert self._port is not None
        peer = self._peers.get(node_id)
        recorded = peer.end.place.address if peer is not None and peer.end.place is not None else self._helpers.get(node_id)
        found = (*map(ip_of, self.p2p.hosts_of(node_id)), *(() if recorded is None else (recorded,)))
        return [address for address in dict.fromkeys(found) if self._port.own_address(address) is not None]

    # --- the loop ----------------------------------------------------------------------------------------------------

    async def _reconcile(self, device: PathDevice) -> None:
        now_s = trio.current_time()
        if now_s >= self._own_s:
            self._own_s = now_s + OWN_S
            self._note_own_endpoints()
            self._search_if_moved(now_s)
        keep_s = max(KEEP_S, len(self._peers) / KEPT_PER_S)
        for peer in list(self._peers.values()):
            if peer.finder.wake_s <= now_s:
                for action in peer.finder.due_actions(now_s, keep_s=keep_s):
                    self._do(peer, action)
        for peer in self._uninformed(now_s):
            peer.updated_s = now_s
            self._do(peer, Call(None))
        try:
            await device.lead(self._peers.values())
        except (HostError, OSError) as exc:
            log.warning("mesh.way_not_set", reason=str(exc))
        # Events that arrived meanwhile have set `_kicked`.
        wake_s = min((peer.finder.wake_s for peer in self._peers.values()), default=now_s + KEEP_S)
        with trio.move_on_at(max(wake_s, now_s + _TURN_S)):
            await self._kicked.wait()
        self._kicked = trio.Event()
        await trio.lowlevel.checkpoint()

    def _uninformed(self, now_s: float) -> Iterator[PathPeer]:
        """Yield the peers without a direct path that have not been told this node's current endpoints."""
        places: tuple[Endpoint, ...] | None = None
        for peer in self._peers.values():
            is_ready = not peer.call_count and "call" not in peer.finder.faults and now_s >= peer.updated_s + UPDATE_PAUSE_S
            if peer.told_places is None or not is_ready or peer.direct is not None:
                continue
            places = self.candidate_endpoints() if places is None else places
            # The ports of an address-dependent NAT are of no use to other peers.
            known = {place.address for place in peer.told_places}
            news = [place for place in places if place not in peer.told_places]
            if news and (self.nat() is not Nat.ADDRESS_DEPENDENT or any(place.address not in known for place in news)):
                yield peer

    def _note_own_endpoints(self) -> None:
        assert self._port is not None
        found = (self._port.own_address(towards) for towards in _WORLD)
        own = tuple(Endpoint(address, self._port_number) for address in found if address is not None)
        if own != self._own:
            has_moved = self._own is not None
            self._own = own
            if has_moved:
                self._sightings.forget()
                self._search_all()

    def _search_where_none(self) -> None:
        """Restart the search for peers without a path, because a new relay is available."""
        for peer in self._peers.values():
            if peer.finder.path is None:
                peer.finder.search_nowait()

    def _search_all(self) -> None:
        log.info("mesh.moved", places=[str(place) for place in self.candidate_endpoints()])
        for peer in self._peers.values():
            peer.finder.search_nowait()
        self._kicked.set()

    def _do(self, peer: PathPeer, action: Action) -> None:
        assert self._nursery is not None
        match action:
            case Ping(place):
                self._ping(peer, place)
            case Call(meeting):
                peer.call_count += 1
                self._nursery.start_soon(self._call, peer, meeting)
            case RequestRelay(shunned):
                self._nursery.start_soon(self._seek, peer, shunned)
            case Bind():
                self._bind(peer, action)

    # --- probes ------------------------------------------------------------------------------------------------------

    def _next_number(self) -> int:
        self._number = max(self._number + 1, self.clock.now_ns())
        return self._number

    def _ping(self, peer: PathPeer, place: Endpoint) -> None:
        assert self._port is not None
        number = self._next_number()
        peer.asked[number] = trio.current_time()
        if len(peer.asked) > ASKED_COUNT_MAX:
            del peer.asked[next(iter(peer.asked))]
        self._port.send_nowait(place, write_probe(Probe(kind=Kind.PING, sender=self._sender, number=number), peer.key))

    def _take(self, source: Endpoint, data: bytes) -> None:
        """Handle a datagram that may be a probe."""
        probe = read_probe(data)
        if probe is None:
            return
        if probe.kind is Kind.BOUND:
            self._take_bound(probe, data)
            return
        peer = self._by_sender.get(probe.sender)
        if peer is None or not is_signed(data, peer.key):
            return
        now_s = trio.current_time()
        if probe.kind is Kind.PING:
            assert self._port is not None
            answer = Probe(kind=Kind.PONG, sender=self._sender, number=probe.number, seen=source, flag=self.relay.is_serving)
            self._port.send_nowait(source, write_probe(answer, peer.key))
            peer.finder.pinged(source, now_s)
        elif probe.kind is Kind.PONG and (asked_s := peer.asked.pop(probe.number, None)) is not None:
            if probe.flag and not peer.is_relay:
                self._search_where_none()
            peer.is_relay = probe.flag
            peer.finder.answered(source, rtt_s=now_s - asked_s)
            self._note_seen(source, probe.seen, now_s)
        self._kick(peer)

    def _note_seen(self, observer: Endpoint, seen: Endpoint | None, now_s: float) -> None:
        assert self._port is not None
        if seen is None:
            return
        own = self._port.own_address(observer.address)
        self._has_moved |= self._sightings.note(observer=observer, seen=seen, own_address=own, now_s=now_s)
        self._search_if_moved(now_s)

    def _search_if_moved(self, now_s: float) -> None:
        if self._has_moved and now_s >= self._moved_s + MOVED_PAUSE_S:
            self._has_moved, self._moved_s = False, now_s
            self._search_all()

    def _take_bound(self, probe: Probe, data: bytes) -> None:
        if probe.number not in self._binding:
            return
        peer, asked, asked_s = self._binding[probe.number]
        if is_signed(data, asked.meeting.key):
            del self._binding[probe.number]
            rtt_s = trio.current_time() - asked_s
            peer.finder.bound(asked.meeting, is_met=probe.flag, is_streamed=asked.is_streamed, rtt_s=rtt_s)
            if not asked.meeting.place.address.is_loopback:
                self._note_seen(asked.meeting.place, probe.seen, trio.current_time())
            self._kick(peer)

    def _kick(self, peer: PathPeer) -> None:
        if peer.finder.wake_s <= trio.current_time():
            self._kicked.set()

    # --- relays ------------------------------------------------------------------------------------------------------

    def _bind(self, peer: PathPeer, action: Bind) -> None:
        assert self._port is not None
        meeting, number = action.meeting, self._next_number()
        if action.is_leaving:
            # The relay's packets may have made the device roam back to it.
            peer.left, peer.told_device = meeting.place, None
        self._binding[number] = (peer, action, trio.current_time())
        if len(self._binding) > ASKED_COUNT_MAX * max(len(self._peers), 1):
            del self._binding[next(iter(self._binding))]
        data = write_probe(Probe(kind=Kind.BIND, number=number, flag=action.is_leaving), meeting.key)
        if action.is_streamed and not action.is_leaving:
            self._stream_to(peer, meeting).send_nowait(data)
            return
        self._port.send_nowait(meeting.place, data)
        way = peer.finder.path
        if peer.stream is not None and way is not None and not way.is_streamed:
            peer.stream.close()
            peer.stream = None

    def _stream_to(self, peer: PathPeer, meeting: RelaySession) -> RelayStream:
        assert self._nursery is not None
        if peer.stream is None or peer.stream.meeting != meeting:
            if peer.stream is not None:
                peer.stream.close()
            peer.stream = RelayStream(self.p2p, meeting, self.open_loopback(), tunnel_port=self._port_number)
            self._nursery.start_soon(peer.stream.run, lambda data: self._take(meeting.place, data))
        return peer.stream

    def _start_size_checks(self, ping: Echo) -> None:
        assert self._nursery is not None
        now_s = trio.current_time()
        for peer in self._peers.values():
            way = peer.finder.path
            if way is None or way.meeting is None or way.is_streamed or way.meeting.relay == self.node_id:
                continue
            if peer.sized is None or peer.sized[0] != way.meeting or now_s >= peer.sized[1]:
                peer.sized = way.meeting, now_s + CHECK_S
                self._nursery.start_soon(self._check_size, peer, way.meeting, ping)

    async def _check_size(self, peer: PathPeer, meeting: RelaySession, ping: Echo) -> None:
        if await loses_full_size(partial(ping, peer.node_id)):
            peer.finder.narrowed(meeting, now_s=trio.current_time())
            self._kicked.set()

    async def _seek(self, peer: PathPeer, shunned: Collection[NodeId]) -> None:
        """Request a relay session for a peer."""
        relay_id = self._relays.choose(peer, shunned=shunned)
        if relay_id is None:
            peer.finder.refused(None, "no reachable node relays tunnels", now_s=trio.current_time())
            return
        try:
            meeting = await self._relays.request_session(relay_id, peer.node_id)
        except FormationError as exc:
            peer.finder.refused(relay_id, f"{relay_id}: {exc.message}", now_s=trio.current_time())
        else:
            peer.finder.granted(meeting, now_s=trio.current_time())
        self._kicked.set()

    # --- calls -------------------------------------------------------------------------------------------------------

    async def _call(self, peer: PathPeer, meeting: RelaySession | None) -> None:
        helpers = dict.fromkeys((*self._relays.known(), *self._helpers, *self._peers))
        try:
            told = await self._calls.call(peer.node_id, self._path_info_for(peer, meeting), helpers=helpers)
            self._hear(peer, told)
        except FormationError as exc:
            peer.finder.call_failed(exc.message, now_s=trio.current_time())
        peer.call_count -= 1
        self._kicked.set()

    def _key_of(self, node_id: NodeId) -> bytes | None:
        peer = self._peers.get(node_id)
        return peer.key if peer is not None else None

    def _respond(self, caller: NodeId, told: PathInfo) -> PathInfo:
        peer = self._peers[caller]
        self._hear(peer, told)
        if told.meeting is None:
            peer.finder.called()
        self._kicked.set()
        return self._path_info_for(peer, None)

    def _path_info_for(self, peer: PathPeer, meeting: RelaySession | None) -> PathInfo:
        places, met = self.candidate_endpoints(), None
        peer.told_places = places
        if meeting is not None:
            place = meeting.place
            if place.address == LOOPBACK and places:
                # This node is the relay, so the peer needs its external address.
                place = Endpoint(places[0].address, place.port)
            met = SessionOffer(meeting.relay, encode_endpoint(place), meeting.peer_key)
        relays = [KnownRelay(relay, min(round(rtt_s * 1000), RTT_MAX_MS)) for relay, rtt_s in self._relays.known().items()]
        return PathInfo(
            nat=self.nat().value,
            places=tuple(map(encode_endpoint, places)),
            relays=tuple(relays[:RELAY_COUNT_MAX]),
            meeting=met,
            lost_relay=peer.finder.lost_relay or "",
        )

    def _hear(self, peer: PathPeer, told: PathInfo) -> None:
        """Apply a peer's path information.

        Raises:
          DecodeError: it contains an invalid address.
        """
        places = tuple(map(decode_endpoint, told.places))
        if peer.end.place is not None:
            # The peer may not know its public address yet.
            guessed = (Endpoint(ip_of(host), peer.end.place.port) for host in self.p2p.hosts_of(peer.node_id))
            places = tuple(dict.fromkeys((*guessed, *places)))
        meeting = None if told.meeting is None else read_meeting(told.meeting)
        if meeting is not None and (meeting.relay in self._relays.known() or self.p2p.hosts_of(meeting.relay)):
            # This node may reach the relay at a different address.
            with suppress(UnavailableError):
                place = Endpoint(self._relays.address_of(meeting.relay), meeting.place.port)
                meeting = RelaySession(relay=meeting.relay, place=place, key=meeting.key)
        peer.nat = told.nat if told.nat in _NATS else ""
        peer.relays = {NodeId(known.node_id): known.rtt_ms / 1000 for known in told.relays}
        lost = NodeId(told.lost_relay) if told.lost_relay else None
        peer.finder.on_signal(places, meeting=meeting, lost_relay=lost, now_s=trio.current_time())


_NATS = frozenset(nat.value for nat in Nat)
