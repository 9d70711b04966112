"""Determines whether this node is reachable from outside, and reserves relays when it is not.

Up to ASKED_COUNT directly connected peers, in the widest scope and from different networks, report this node's observed address
and dial it back (`AutoNat`). A public node announces the confirmed addresses and acts as a relay (setting `node.relay`). A
private node holds reservations at RELAY_COUNT relays, announces their circuits and replaces a lost relay at once. `Puncher`
then tries to make inbound circuits direct.

The test repeats every TEST_INTERVAL_S, sooner if too few peers took part, and when connections or local addresses change. A
verdict is overturned only by as many peers as supported it, or by two consecutive tests. Without any new evidence, it is kept
for KEPT_S.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum

import structlog
import trio

from formation.core.errors import DecodeError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.p2p.limits.connections import group_of
from formation.p2p.nat.autonat import AutoNat
from formation.p2p.nat.connections import Route, Routes, in_time
from formation.p2p.nat.dcutr import Puncher
from formation.p2p.nat.port_mapping import PortMapping
from formation.p2p.nat.reachability import (
    DialBack,
    FamilyReach,
    HeldRelay,
    NatKind,
    Reach,
    Reachability,
    Sighting,
    assess_reachability,
    overall,
)
from formation.p2p.nat.relay import RelayServer, accept_circuit, request_reservation
from formation.p2p.nat.reservations import RelayLimits
from formation.p2p.nat.wire import HOP_PROTOCOL, STOP_PROTOCOL
from formation.p2p.transport import ByteStream, Transport
from formation.p2p.wire.multiaddrs import Circuit, Scope, address_of, endpoint_of, family_of, is_direct, scope_of

ASKED_COUNT = 3
# Addresses to test per peer: the observed address, and the observed IP with each listen port.
CANDIDATE_COUNT_MAX = 4
TEST_INTERVAL_S = 300.0
# Used while fewer than two peers support the verdict.
TEST_INTERVAL_UNSURE_S = 30.0
# Both double up to this while tests confirm the result, because each test opens connections. With jitter, it is below KEPT_S.
TEST_INTERVAL_MAX_S = 700.0
FIRST_TEST_AFTER_S = 2.0
# A temporary outage does not change the NAT.
KEPT_S = 900.0
# Connections come in bursts, and one test covers a burst. The delay doubles with each early test, so that peer churn cannot
# exceed other nodes' AutoNAT rate limits.
SETTLE_S = 1.5
SETTLE_MAX_S = 30.0
# The node must stay reachable when one relay fails.
RELAY_COUNT = 2
RELAY_ADDRESS_COUNT_MAX = 2
KEEP_INTERVAL_S = 5.0
PLACE_TIMEOUT_S = 10.0
# Backoff after a rejected reservation. A new peer learns within seconds that it is public, while a full one may stay full for
# an hour.
REFUSED_FOR_S = 4.0
REFUSED_FOR_MAX_S = 120.0
# The fraction of a reservation's lifetime after which it is renewed.
RENEW_AT = 0.5
# Observation and dial-back take up to 5 s each. A user waits for the result, possibly through forwarding (20 s timeout).
CHECK_TIMEOUT_S = 15.0

_logger = structlog.get_logger(__name__)


class RelayMode(Enum):
    """Whether this node serves as a relay."""

    AUTO = "auto"
    """Serve only while this node is public."""
    ON = "on"
    OFF = "off"


@dataclass(slots=True)
class _Reservation:
    circuits: tuple[Circuit, ...]
    until_s: float
    renew_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class _Refused:
    until_s: float
    wait_s: float
    why: str


@dataclass(eq=False)
class ReachService:
    """Tests and maintains one node's reachability."""

    transport: Transport
    routes: Routes
    mode: RelayMode
    limits: RelayLimits
    is_favoured: Callable[[NodeId], bool]
    """Whether a peer is known or a voter. Such peers are preferred as relays and get higher relay limits."""
    now_ms: Callable[[], int]
    rng: random.Random

    def __post_init__(self) -> None:
        self._families: tuple[FamilyReach, ...] = ()
        self._sightings: tuple[Sighting, ...] = ()
        self._verdict = Reach.UNKNOWN
        self._mapping: PortMapping | None = None
        self._against_count = 0
        self._local_hosts: set[str] = set()
        """Local addresses of the connections opened since the last test."""
        self._checked_at_s: float | None = None
        self._held: dict[NodeId, _Reservation] = {}
        self._refused: dict[NodeId, _Refused] = {}
        """Connected peers that rejected a reservation."""
        self._silent: tuple[tuple[NodeId, str], ...] = ()
        self._is_told_alone = False
        self._look_again = trio.Event()
        self._keep_again = trio.Event()
        self._testing = trio.Lock()
        self._callbacks: list[Callable[[Reachability], None]] = []
        self.autonat = AutoNat(self.transport, self.routes)
        self.relay = RelayServer(
            self.transport,
            self.routes,
            limits=self.limits,
            is_favoured=self.is_favoured,
            own_addresses=self._own_addresses,
            now_ms=self.now_ms,
        )
        self.relay.is_serving = self.mode is RelayMode.ON
        self.puncher = Puncher(self.transport, self.routes, own_addresses=self._seen_addresses, hopeless=self._hopeless)
        self.transport.serve_stream(STOP_PROTOCOL, self._serve_stop)
        self.transport.on_connection(self._note_connection)
        self.routes.on_route(self._note_route)

    async def run(self) -> None:
        """Test reachability and maintain relay reservations until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.puncher.run)
            nursery.start_soon(self._test_loop)
            nursery.start_soon(self._keep_loop)

    def on_reachability(self, callback: Callable[[Reachability], None]) -> None:
        """Register a non-blocking callback for changes to the verdict, addresses or relays."""
        self._callbacks.append(callback)

    def state(self) -> Reachability:
        """Return the latest result."""
        now_s = trio.current_time()
        return Reachability(
            verdict=self._verdict,
            families=self._families,
            relays=tuple(
                HeldRelay(node_id=n, addresses=tuple(map(str, held.circuits)), expires_in_s=max(0.0, held.until_s - now_s))
                for n, held in sorted(self._held.items())
            ),
            relayed=tuple(sorted(self.puncher.outcomes.items())),
            refusals=tuple(sorted((node_id, refused.why) for node_id, refused in self._refused.items())),
            silent=self._silent,
            serves_as_relay=self.relay.is_serving,
            mapping=self._mapping,
            checked_ago_s=None if self._checked_at_s is None else now_s - self._checked_at_s,
        )

    def set_mapping(self, mapping: PortMapping) -> None:
        """Announce the address that the router has mapped, and have peers test it."""
        self._mapping = mapping
        self._announce()
        self._look_again.set()

    def is_needed(self, node_id: NodeId) -> bool:
        """Return whether a relay reservation, in either direction, depends on the connection to this peer."""
        return node_id in self._held or self.relay.book.has_reservation(node_id, now_s=trio.current_time())

    async def check(self) -> Reachability:
        """Test now and return the result, or the previous result after CHECK_TIMEOUT_S."""
        with trio.move_on_after(CHECK_TIMEOUT_S):
            await self._test()
        return self.state()

    def _note_connection(self, node_id: NodeId, is_up: bool) -> None:
        self.relay.note_connection(node_id, is_up)
        if not is_up:
            self._refused.pop(node_id, None)
            if self._held.pop(node_id, None) is not None:
                _logger.info("relay lost", relay=node_id)
                self._announce()
        self._keep_again.set()
        # When the router's address changes, the only sign is that the connections break and come back.
        is_back = any(sighting.observer == node_id for sighting in self._sightings)
        if is_up and (is_back or self._asked_count() < ASKED_COUNT):
            self._look_again.set()

    def _note_route(self, route: Route, is_up: bool) -> None:
        """Schedule a test when a connection uses a local address that the last test did not see."""
        if route.is_relayed or not is_up:
            return
        known = {sighting.local_host for sighting in self._sightings}
        if known and route.local_host not in known and route.local_host not in self._local_hosts:
            self._look_again.set()
        self._local_hosts.add(route.local_host)

    # --- the test ----------------------------------------------------------------------------------------------------

    def _asked_count(self) -> int:
        return max((family.asked_count for family in self._families), default=0)

    async def _test_loop(self) -> None:
        await trio.sleep(FIRST_TEST_AFTER_S * (0.5 + self.rng.random()))
        settle_s, interval_s = SETTLE_S, 0.0
        while True:
            self._look_again = trio.Event()
            before, checked_at_s = self.state(), self._checked_at_s
            await self._test()
            is_same = (before.verdict, before.reachable) == (self._verdict, self.state().reachable)
            is_confirmed = is_same and (self._verdict is Reach.UNKNOWN or self._checked_at_s != checked_at_s)
            first_s = TEST_INTERVAL_S if self._asked_count() >= 2 else TEST_INTERVAL_UNSURE_S
            backoff_s = 2 * interval_s if is_confirmed else 0.0
            interval_s = min(max(first_s, backoff_s), TEST_INTERVAL_MAX_S)
            with trio.move_on_after(interval_s * (0.75 + 0.5 * self.rng.random())) as scope:
                await self._look_again.wait()
                await trio.sleep(settle_s)
            settle_s = SETTLE_S if scope.cancelled_caught else min(2 * settle_s, SETTLE_MAX_S)
            interval_s = interval_s if scope.cancelled_caught else 0.0

    async def _test(self) -> None:
        async with self._testing:
            sightings: list[Sighting] = []
            dial_backs: list[DialBack] = []
            silent: dict[NodeId, str] = {}
            async with trio.open_nursery() as nursery:
                for node_id in self._choose_testers():
                    nursery.start_soon(self._request_dial_backs, node_id, sightings, dial_backs, silent)
            self._silent = tuple(sorted(silent.items()))
            self._take(sightings, dial_backs)

    def _choose_testers(self) -> list[NodeId]:
        """Choose one peer per network, widest scope first, preferring known peers."""
        direct = [route for route in self.routes.routes() if not route.is_relayed and route.host]
        self.rng.shuffle(direct)
        direct.sort(key=lambda r: (-scope_of(r.host), not self.is_favoured(r.node_id), not r.is_from_listener))
        chosen: dict[NodeId, Route] = {}
        groups: dict[tuple[int, str], int] = {}
        for route in direct:
            group = (4 if "." in route.host else 6, group_of(route.host))
            is_local = scope_of(route.host) == Scope.HOST
            if route.node_id not in chosen and (is_local or group not in groups):
                chosen[route.node_id] = route
                groups[group] = 1
        of_family: dict[int, int] = {}
        wanted = []
        for node_id, route in chosen.items():
            family = 4 if "." in route.host else 6
            if of_family.get(family, 0) < ASKED_COUNT:
                of_family[family] = of_family.get(family, 0) + 1
                wanted.append(node_id)
        return wanted

    async def _request_dial_backs(
        self, node_id: NodeId, sightings: list[Sighting], dial_backs: list[DialBack], silent: dict[NodeId, str]
    ) -> None:
        try:
            route, seen = await self.routes.sight(node_id)
        except UnavailableError as exc:
            silent[node_id] = exc.message
            return
        end = endpoint_of(seen)
        if end is None:
            silent[node_id] = "the peer did not report this node's observed address"
            return
        sightings.append(
            Sighting(
                observer=node_id,
                host=route.host,
                local_host=route.local_host,
                seen=seen,
                is_from_listener=route.is_from_listener,
            )
        )
        ports = [int(a.split("/")[4]) for a in self.routes.listening() if family_of(a) == family_of(seen)]
        candidates = [seen] if route.is_from_listener else []
        candidates += [address for address in self._mapped() if address.split("/")[2] == end[0]]
        candidates += [address_of(end[0], port) for port in ports]

        async def ask(address: str) -> None:
            try:
                fault = await self.autonat.request_dial_back(node_id, address)
            except (UnavailableError, DecodeError) as exc:
                silent[node_id] = exc.message
            else:
                dial_backs.append(DialBack(by=node_id, host=route.host, address=address, fault=fault))

        # One request per address, because a response has one result. They run concurrently, because a failure takes seconds.
        async with trio.open_nursery() as nursery:
            for address in list(dict.fromkeys(candidates))[:CANDIDATE_COUNT_MAX]:
                nursery.start_soon(ask, address)

    def _take(self, sightings: list[Sighting], dial_backs: list[DialBack]) -> None:
        before, now_s = self.state(), trio.current_time()
        self._local_hosts.clear()
        families = assess_reachability(sightings, dial_backs)
        verdict = overall(families)
        if verdict is Reach.UNKNOWN and self._checked_at_s is not None and now_s - self._checked_at_s < KEPT_S:
            return
        if verdict is not Reach.UNKNOWN:
            self._checked_at_s = now_s
        asked_count = max((family.asked_count for family in families), default=0)
        is_turned = verdict is not self._verdict and Reach.UNKNOWN not in (verdict, self._verdict)
        if is_turned and asked_count < self._asked_count():
            self._against_count += 1
            if self._against_count < 2:
                self._look_again.set()
                return
        self._against_count = 0
        self._families, self._sightings = families, tuple(sightings)
        if verdict is not self._verdict:
            _logger.info("reachability", verdict=verdict.value, was=self._verdict.value)
        self._verdict = verdict
        # Public nodes do not need to dial from the listen port, and simultaneous dials from it would collide.
        self.routes.dial_from_listener(verdict is not Reach.PUBLIC)
        if self.mode is RelayMode.AUTO:
            self.relay.is_serving = verdict is Reach.PUBLIC
        if verdict is Reach.PUBLIC:
            self._held.clear()
            self._refused.clear()
        self._keep_again.set()
        self._announce()
        if (before.verdict, before.reachable) != (verdict, self.state().reachable):
            self._notify()

    def _notify(self) -> None:
        state = self.state()
        for callback in self._callbacks:
            callback(state)

    def _announce(self) -> None:
        circuits = tuple(str(circuit) for held in self._held.values() for circuit in held.circuits)
        tested = {each.address for family in self._families for each in family.addresses}
        self.routes.announce((*self._reached(), *(address for address in self._mapped() if address not in tested), *circuits))

    def _reached(self) -> tuple[str, ...]:
        return tuple(each.address for family in self._families for each in family.addresses if each.is_reachable)

    def _mapped(self) -> tuple[str, ...]:
        return () if self._mapping is None else self._mapping.addresses

    def _own_addresses(self) -> tuple[str, ...]:
        """Return the direct addresses to send to peers that hold a reservation here."""
        return self._reached() or tuple(a for a in self.routes.listening() if is_direct(a))

    def _seen_addresses(self) -> tuple[str, ...]:
        """Return the most frequently observed addresses of the listen port, so that one false report cannot redirect dials."""
        counts = Counter(sighting.seen for sighting in self._sightings if sighting.is_from_listener)
        most = max(counts.values(), default=0)
        return tuple(address for address, count in counts.items() if count == most)

    def _hopeless(self) -> str:
        kinds = {family.nat for family in self._families}
        is_so = NatKind.ADDRESS_DEPENDENT in kinds and not kinds & {NatKind.NONE, NatKind.ENDPOINT_INDEPENDENT}
        return "this node's NAT maps a different port for each peer" if is_so else ""

    # --- relays ------------------------------------------------------------------------------------------------------

    async def _keep_loop(self) -> None:
        while True:
            self._keep_again = trio.Event()
            await self._keep()
            with trio.move_on_after(KEEP_INTERVAL_S):
                await self._keep_again.wait()

    async def _keep(self) -> None:
        if self._verdict is not Reach.PRIVATE:
            return
        now_s = trio.current_time()
        due = [node_id for node_id, held in self._held.items() if held.renew_s <= now_s]
        for node_id in due:
            await self._reserve(node_id)
        for node_id in self._candidates():
            if len(self._held) >= RELAY_COUNT:
                break
            await self._reserve(node_id)
        if bool(self._held) == self._is_told_alone:
            self._is_told_alone = not self._held
            if not self._held:
                _logger.warning("this node is unreachable: it found no relay", hint="run formation net check to see why")

    def _candidates(self) -> list[NodeId]:
        """Return candidate relays: widest scope first, then networks without a reservation, then known peers."""
        now_s = trio.current_time()
        held_groups = {group_of(r.host) for node_id in self._held for r in self.routes.routes(node_id)}
        direct = {r.node_id: r for r in self.routes.routes() if not r.is_relayed and self._may_reserve(r.node_id, now_s)}
        ids = list(direct)
        self.rng.shuffle(ids)
        ids.sort(key=lambda n: (-scope_of(direct[n].host), group_of(direct[n].host) in held_groups, not self.is_favoured(n)))
        return ids

    def _may_reserve(self, node_id: NodeId, now_s: float) -> bool:
        refused = self._refused.get(node_id)
        return node_id not in self._held and (refused is None or refused.until_s <= now_s)

    async def _reserve(self, node_id: NodeId) -> None:
        try:
            with in_time(PLACE_TIMEOUT_S):
                stream = await self.transport.open_stream(node_id, HOP_PROTOCOL)
                try:
                    answer = await request_reservation(stream)
                finally:
                    await stream.aclose()
        except FormationError as exc:
            self._note_refused(node_id, exc.message)
            if self._held.get(node_id, _Reservation((), float("inf"), 0.0)).until_s <= trio.current_time() + KEEP_INTERVAL_S:
                self._held.pop(node_id, None)
            return
        assert answer.reserved is not None
        circuits = self._circuits(node_id, answer.reserved.addresses)
        if not circuits or node_id not in self.transport.connected():
            self._note_refused(node_id, "the relay reported no dialable address")
            return
        # The relay's clock may be wrong, so cap the lifetime at a day and renew by the local clock.
        left_s = min(max(answer.reserved.expires_s - self.now_ms() / 1000, KEEP_INTERVAL_S), 24 * 3600.0)
        now_s = trio.current_time()
        self._refused.pop(node_id, None)
        is_new = node_id not in self._held
        self._held[node_id] = _Reservation(circuits, now_s + left_s, now_s + left_s * RENEW_AT)
        if is_new:
            _logger.info("relay found", relay=node_id, expires_in_s=round(left_s))
            self._announce()
            self._notify()

    def _note_refused(self, node_id: NodeId, why: str) -> None:
        before = self._refused.get(node_id)
        log = _logger.info if before is None or before.why != why else _logger.debug
        log("no place at a peer", peer=node_id, why=why)
        if node_id in self.transport.connected():
            wait_s = REFUSED_FOR_S if before is None else min(2 * before.wait_s, REFUSED_FOR_MAX_S)
            until_s = trio.current_time() + wait_s * (0.5 + self.rng.random())
            self._refused[node_id] = _Refused(until_s=until_s, wait_s=wait_s, why=why)

    def _circuits(self, node_id: NodeId, told: Iterable[str]) -> tuple[Circuit, ...]:
        dialled = (address_of(r.host, r.port) for r in self.routes.routes(node_id) if r.is_outbound and not r.is_relayed)
        addresses = [*dialled, *filter(is_direct, told)]
        ends = {address: end for address in addresses if (end := endpoint_of(address)) is not None}
        widest = max((scope_of(end[0]) for end in ends.values()), default=0)
        best = [address for address, end in ends.items() if scope_of(end[0]) == widest]
        return tuple(Circuit(node_id, address) for address in best[:RELAY_ADDRESS_COUNT_MAX])

    async def _serve_stop(self, node_id: NodeId, stream: ByteStream) -> None:
        """Accept an inbound circuit from a relay at which this node has a reservation."""
        held = self._held.get(node_id)
        if held is None:
            raise UnavailableError("this node has no reservation at that relay")
        peer, limit = await accept_circuit(stream)
        over = await self.routes.enter_circuit(peer, stream, held.circuits[0], limit=limit, is_initiator=False)
        await over.wait()
