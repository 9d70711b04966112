"""Hole punching (DCUtR): upgrades a relayed connection to a direct one.

The side that accepted the circuit starts. It first dials the other side's public addresses, in case no hole is needed. Then
both exchange their observed addresses (CONNECT) and connect from their listen ports at the same moment (SYNC, plus half a round
trip), so that each NAT accepts the other's SYN. As specified, the side that dialled the circuit initiates the handshake.

A failure is retried with backoff, because a router's address may have changed since the peers observed it.

An untrusted peer can trigger SYNs to PUNCH_ADDRESS_COUNT_MAX addresses of its choice, because a relay hides its real address.
Only public addresses are dialled, PUNCHED_PER_PEER_MAX times a minute per peer and PUNCHED_MAX in total.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import structlog
import trio

from formation.core.errors import DecodeError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.p2p.limits.rate import Rate
from formation.p2p.nat.connections import Route, Routes, in_time
from formation.p2p.nat.wire import (
    DCUTR_PROTOCOL,
    PunchKind,
    PunchMessage,
    decode_punch,
    encode_punch,
    receive_message,
    send_message,
)
from formation.p2p.peers.table import dials_first
from formation.p2p.transport import ByteStream, Transport
from formation.p2p.wire.multiaddrs import Scope, scope_of_address

# As in the specification. 97 % of successful punches succeed at the first attempt.
TRY_COUNT_MAX = 3
TRY_PAUSE_S = 1.0
RETRY_FIRST_S, RETRY_MAX_S = 30.0, 3600.0
# Identify needs a moment on a new connection.
BEGIN_AFTER_S = 1.0
PUNCH_ADDRESS_COUNT_MAX = 4
# Per minute. An honest peer needs one dial and three attempts, and all peers together cause a few packets a second.
PUNCHED_PER_PEER_MAX = 8
PUNCHED_MAX = 60
MESSAGE_TIMEOUT_S = 10.0
# Lets requests in progress on the relayed connection finish.
LET_GO_AFTER_S = 2.0
IN_PROGRESS, PUNCHED = "being tried", ""

_logger = structlog.get_logger(__name__)


@dataclass(eq=False)
class Puncher:
    """Upgrades relayed connections to direct ones."""

    transport: Transport
    routes: Routes
    own_addresses: Callable[[], tuple[str, ...]]
    """Returns the observed addresses of this node's listen port."""
    hopeless: Callable[[], str]
    """Returns why hole punching cannot work from this node, or "" if it may."""

    def __post_init__(self) -> None:
        self._nursery: trio.Nursery | None = None
        self._rate = Rate(count_max=PUNCHED_MAX, per_key_max=PUNCHED_PER_PEER_MAX)
        self._trying: set[NodeId] = set()
        self._retries: dict[NodeId, trio.CancelScope] = {}
        self.outcomes: dict[NodeId, str] = {}
        """For each relayed peer, the reason that it is still relayed."""
        self.punched_count = 0
        self.failed_count = 0
        self.transport.serve_stream(DCUTR_PROTOCOL, self._serve)
        self.routes.on_route(self._note_route)

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                # After a restart of this task, the peers that are still relayed need new attempts.
                self._retries.clear()
                for route in self.routes.routes():
                    self._note_route(route, True)
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def _note_route(self, route: Route, is_up: bool) -> None:
        node_id = route.node_id
        if self._nursery is None:
            return
        if not is_up:
            if not self.routes.routes(node_id):
                self.outcomes.pop(node_id, None)
            if not self._is_relayed(node_id) and (retry := self._retries.pop(node_id, None)) is not None:
                retry.cancel()
        elif not route.is_relayed:
            if self._is_relayed(node_id):
                self._nursery.start_soon(self._close_relayed, node_id)
        elif route.is_outbound:
            self.outcomes.setdefault(node_id, "the peer has not attempted hole punching, or its attempt failed")
        elif node_id not in self._trying:
            self._nursery.start_soon(self._upgrade, node_id)

    def note_nearby(self, node_id: NodeId, address: str) -> None:
        """Dial a relayed peer that has announced itself on the LAN. Few routers let two of their machines punch holes."""
        is_wanted = dials_first(self.transport.node_id, node_id) and self._is_relayed(node_id) and not self._is_direct(node_id)
        if self._nursery is not None and is_wanted and self._may_punch(node_id):
            self._nursery.start_soon(self._dial, node_id, address)

    async def _dial(self, node_id: NodeId, address: str) -> bool:
        try:
            await self.routes.punch(node_id, address, is_initiator=True)
        except UnavailableError as exc:
            _logger.debug("not dialled directly", peer=node_id, address=address, why=exc.message)
            return False
        return True

    def _is_relayed(self, node_id: NodeId) -> bool:
        return any(route.is_relayed for route in self.routes.routes(node_id))

    def _is_direct(self, node_id: NodeId) -> bool:
        return any(not route.is_relayed for route in self.routes.routes(node_id))

    async def _close_relayed(self, node_id: NodeId) -> None:
        await trio.sleep(LET_GO_AFTER_S)
        if self._is_direct(node_id):
            self.outcomes.pop(node_id, None)
            _logger.info("direct connection in place of the relayed one", peer=node_id)
            try:
                await self.routes.close_relayed(node_id)
            except UnavailableError as exc:
                _logger.debug("relayed connection not closed", peer=node_id, why=exc.message)

    # --- the side that accepted the circuit ---

    async def _upgrade(self, node_id: NodeId) -> None:
        self._trying.add(node_id)
        self.outcomes[node_id] = IN_PROGRESS
        try:
            await trio.sleep(BEGIN_AFTER_S)
            self.outcomes[node_id] = await self._try_all(node_id)
        finally:
            self._trying.discard(node_id)
        if self.outcomes[node_id] == PUNCHED:
            self.punched_count += 1
        else:
            self.failed_count += 1
            _logger.info("stays relayed", peer=node_id, why=self.outcomes[node_id])
        if not self._is_relayed(node_id):
            self.outcomes.pop(node_id, None)
        elif node_id not in self._retries:
            await self._retry(node_id)

    async def _retry(self, node_id: NodeId) -> None:
        """Try again for as long as the peer is relayed. `_note_route` cancels the wait."""
        wait_s = RETRY_FIRST_S
        waiting = self._retries[node_id] = trio.CancelScope()
        while True:
            with waiting:
                await trio.sleep(wait_s)
            if waiting.cancel_called:
                return
            waiting = self._retries[node_id] = trio.CancelScope()
            wait_s = min(2 * wait_s, RETRY_MAX_S)
            if node_id not in self._trying and not self._is_direct(node_id) and await self._try_all(node_id) == PUNCHED:
                self.punched_count += 1

    async def _try_all(self, node_id: NodeId) -> str:
        for address in _usable(self.transport.advertised_addresses(node_id)):
            if not self._may_punch(node_id):
                break
            if await self._dial(node_id, address):
                return PUNCHED
        if why := self.hopeless():
            return why
        why = ""
        for _ in range(TRY_COUNT_MAX):
            if self._is_direct(node_id):
                return PUNCHED
            try:
                why = await self._try_once(node_id)
            except FormationError as exc:
                why = exc.message
            if not why:
                return PUNCHED
            await trio.sleep(TRY_PAUSE_S)
        return f"hole punching failed: {why}"

    async def _try_once(self, node_id: NodeId) -> str:
        with in_time(MESSAGE_TIMEOUT_S):
            stream = await self.transport.open_stream(node_id, DCUTR_PROTOCOL)
        try:
            with in_time(MESSAGE_TIMEOUT_S):
                begun_s = trio.current_time()
                ours = PunchMessage(kind=PunchKind.CONNECT, addresses=self.own_addresses())
                await send_message(stream, encode_punch(ours))
                theirs = _expect(decode_punch(await receive_message(stream)), PunchKind.CONNECT)
                round_trip_s = trio.current_time() - begun_s
                await send_message(stream, encode_punch(PunchMessage(kind=PunchKind.SYNC)))
            await trio.sleep(round_trip_s / 2)
            return await self._punch(node_id, theirs.addresses, is_initiator=False)
        finally:
            await stream.aclose()

    # --- the side that dialled the circuit ---

    async def _serve(self, node_id: NodeId, stream: ByteStream) -> None:
        if not self._is_relayed(node_id):
            raise UnavailableError("no relayed connection to upgrade")
        with in_time(2 * MESSAGE_TIMEOUT_S):
            theirs = _expect(decode_punch(await receive_message(stream)), PunchKind.CONNECT)
            await send_message(stream, encode_punch(PunchMessage(kind=PunchKind.CONNECT, addresses=self.own_addresses())))
            _expect(decode_punch(await receive_message(stream)), PunchKind.SYNC)
        why = await self._punch(node_id, theirs.addresses, is_initiator=True)
        # The peer may have disconnected meanwhile, and no state is kept for disconnected peers.
        if why and self._is_relayed(node_id):
            self.outcomes[node_id] = f"hole punching failed: {why}"

    async def _punch(self, node_id: NodeId, addresses: tuple[str, ...], *, is_initiator: bool) -> str:
        usable = _usable(addresses)
        if not usable:
            return "the peer does not know its public address"
        if not self._may_punch(node_id):
            return "too many attempts within a minute"
        why = ""
        for address in usable:
            if self._is_direct(node_id):
                return PUNCHED
            try:
                await self.routes.punch(node_id, address, is_initiator=is_initiator)
            except UnavailableError as exc:
                why = f"{address}: {exc.message}"
            else:
                return PUNCHED
        return PUNCHED if self._is_direct(node_id) else why

    def _may_punch(self, node_id: NodeId) -> bool:
        return self._rate.take(node_id, now_s=trio.current_time())


def _usable(addresses: tuple[str, ...]) -> list[str]:
    return [address for address in addresses if scope_of_address(address) == Scope.WORLD][:PUNCH_ADDRESS_COUNT_MAX]


def _expect(message: PunchMessage, kind: PunchKind) -> PunchMessage:
    if message.kind is not kind:
        raise DecodeError(f"dcutr: received {message.kind.name}, expected {kind.name}")
    return message
