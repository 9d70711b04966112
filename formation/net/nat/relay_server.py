"""Relays other nodes' tunnels, if this node is configured to.

The relay needs no tunnel of its own. A mesh member requests a port for itself and another member over libp2p. Once both have
registered, the relay forwards their WireGuard datagrams, which it cannot decrypt. The kernel forwards at wire speed where it
can. This process handles the rest: streams of nodes without UDP, IPv6, fragments, and each pair's first packets.

Pairs are limited in total and per node, and each has a bandwidth limit (`node.mesh_relay_mbit`).
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Hashable
from dataclasses import InitVar, dataclass, field
from math import inf
from typing import Protocol, TypeGuard

import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, HostError, UnavailableError
from formation.core.ids import NodeId
from formation.net.nat.probe import MAGIC
from formation.net.nat.relay_pairs import PORT, PORT_COUNT, Pair, PairTable
from formation.net.nat.udp import Datagrams, OwnPort
from formation.net.nat.udp_over_stream import DatagramStream
from formation.net.nat.wire import (
    KEY_SIZE_BYTES,
    MESSAGE_SIZE_MAX_BYTES,
    PAIR_PROTOCOL,
    STREAM_PROTOCOL,
    PairGrant,
    PairRequest,
    StreamRequest,
)
from formation.net.wireguard.device import Endpoint, PortTakenError
from formation.p2p.router.framing import receive_frame
from formation.p2p.service import P2pService
from formation.p2p.transport import ByteStream

log = structlog.get_logger(__name__)

SWEEP_S = 30.0
# The kernel's rules contain this machine's addresses and routes, which may change.
REFRESH_S = 5.0
# A client sends its request immediately after opening a stream.
ASK_TIMEOUT_S = 10.0
# Batches BINDs that arrive together into one rule update.
_PAUSE_S = 0.02
_BIT_PER_MBIT, _BIT_PER_BYTE = 1_000_000, 8
# The burst size, in seconds at the full rate.
_BURST_S = 0.1

Flow = tuple[int, Endpoint, Endpoint]
"""(relay port, source, destination)."""


class RelayOffload(Protocol):
    """Forwards relayed datagrams in the kernel."""

    async def set_flows(self, flows: Collection[Flow]) -> None:
        """Replace the set of forwarded flows. This is cheap if neither they nor their routes have changed.

        Raises:
          HostError: offloading failed, so this process keeps forwarding.
        """


@dataclass(slots=True)
class _Open:
    """The resources of an active pair."""

    pair: Pair
    port: Datagrams
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    streams: dict[NodeId, trio.CancelScope] = field(default_factory=dict)
    """The latest stream of each node that cannot use UDP."""
    allowance: float = 0.0
    """The token bucket's level in bytes."""
    counted_s: float = 0.0


@dataclass(eq=False, repr=False, kw_only=True)
class RelayService:
    """Allocates relay ports and forwards datagrams."""

    p2p: InitVar[P2pService]
    is_member: Callable[[NodeId], bool]
    """Returns whether a node is on the mesh; only members are served."""
    is_willing: Callable[[], bool]
    """Returns whether this node currently offers to relay."""
    rate_mbit: InitVar[int] = 0
    """The limit per pair; 0 means unlimited."""
    shortcut: RelayOffload | None = None
    """The kernel offload; with None, this process forwards everything."""
    open_port: Callable[[int], Datagrams] = OwnPort

    def __post_init__(self, p2p: P2pService, rate_mbit: int) -> None:
        self._rate = rate_mbit * _BIT_PER_MBIT / _BIT_PER_BYTE
        self._book = PairTable()
        self._open: dict[int, _Open] = {}
        """Keyed by port."""
        self._nursery: trio.Nursery | None = None
        self._changed = trio.Event()
        self._flows: frozenset[Flow] = frozenset()
        p2p.serve_requests(PAIR_PROTOCOL, self._serve_pair, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
        p2p.serve_stream(STREAM_PROTOCOL, self._serve_stream, is_bulk=True)

    @property
    def is_serving(self) -> bool:
        """Whether the relay accepts requests."""
        return self._nursery is not None and self.is_willing()

    @property
    def pairs(self) -> tuple[Pair, ...]:
        """The active pairs."""
        return tuple(self._book)

    async def run(self) -> None:
        """Serve until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._follow)
                while True:
                    await trio.sleep(SWEEP_S)
                    for pair in [pair for pair in self._book if pair.is_over(trio.current_time())]:
                        self._end(pair)
        finally:
            self._nursery = None
            for pair in list(self._book):
                self._end(pair)
            if self._flows:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                    await self._set_flows(frozenset())

    # --- pairs -------------------------------------------------------------------------------------------------------

    async def _serve_pair(self, caller: NodeId, request: bytes) -> bytes:
        return encode(self.grant(caller, NodeId(decode(request, PairRequest).peer)))

    def grant(self, caller: NodeId, peer: NodeId) -> PairGrant:
        """Allocate a port for two nodes.

        Raises:
          UnavailableError: no port is free, or this node does not relay.
          DeniedError: the nodes are not two different mesh members.
        """
        nodes = (caller, peer)
        if self._nursery is None or not self.is_willing():
            raise UnavailableError("the node does not relay tunnels", hint="node.mesh_relay")
        if caller == peer or not all(map(self.is_member, nodes)):
            raise DeniedError("the node relays only between two mesh members", hint="formation net mesh")
        self._book.check_capacity(nodes)
        if (before := self._book.find(nodes)) is not None:
            self._end(before)
        port, number = self._find_port()
        keys = secrets.token_bytes(KEY_SIZE_BYTES), secrets.token_bytes(KEY_SIZE_BYTES)
        pair = Pair(nodes=nodes, port=number, keys=keys, since_s=trio.current_time())
        self._book.add(pair)
        self._open[number] = _Open(pair, port)
        self._nursery.start_soon(self._pass_on, self._open[number])
        log.info("mesh.relay_pair", nodes=nodes, port=number)
        return PairGrant(number, *keys)

    def _find_port(self) -> tuple[Datagrams, int]:
        for number in range(PORT, PORT + PORT_COUNT):
            if number not in self._open:
                try:
                    return self.open_port(number), number
                except PortTakenError:
                    continue
        raise UnavailableError("the relay has no free slots", hint="enable node.mesh_relay on another node")

    def _end(self, pair: Pair) -> None:
        self._book.remove(pair)
        here = self._open.pop(pair.port)
        for scope in (here.scope, *here.streams.values()):
            scope.cancel()
        self._changed.set()

    async def _pass_on(self, here: _Open) -> None:
        try:
            with here.scope:
                await here.port.run(lambda source, data: self._take(here, source, data))
        finally:
            here.port.close()

    # --- datagrams ---------------------------------------------------------------------------------------------------

    def _take(self, here: _Open, source: Hashable, data: bytes) -> None:
        if data.startswith(MAGIC):
            before = here.pair.sources
            answer = here.pair.bind(data, source, now_s=trio.current_time())
            if answer is not None:
                _send(here, source, answer)
            if here.pair.sources != before:
                self._changed.set()
        elif (to := here.pair.passes_to(source)) is not None and self._may_pass(here, len(data)):
            _send(here, to, data)

    def _may_pass(self, here: _Open, size_bytes: int) -> bool:
        if not self._rate:
            return True
        now_s = trio.current_time()
        here.allowance = min(here.allowance + (now_s - here.counted_s) * self._rate, self._rate * _BURST_S)
        here.counted_s = now_s
        if here.allowance < size_bytes:
            return False
        here.allowance -= size_bytes
        return True

    async def _serve_stream(self, caller: NodeId, stream: ByteStream) -> None:
        with trio.move_on_after(ASK_TIMEOUT_S) as waiting:
            ask = decode(await receive_frame(stream, size_max_bytes=MESSAGE_SIZE_MAX_BYTES), StreamRequest)
        if waiting.cancelled_caught:
            raise UnavailableError("timed out waiting for the relay stream request", hint="")
        here = self._open.get(ask.port)
        if here is None or caller not in here.pair.nodes:
            raise UnavailableError(
                "the relay port is not allocated to that node", hint="the node requests a new port automatically"
            )
        if caller in here.streams:
            here.streams[caller].cancel()
        datagrams, scope = DatagramStream(stream), trio.CancelScope()
        here.streams[caller] = scope
        with scope:
            await datagrams.run(lambda data: self._take(here, datagrams, data))

    # --- kernel offload ---

    async def _follow(self) -> None:
        """Keep the kernel's rules in sync with the pairs."""
        while True:
            with trio.move_on_after(REFRESH_S if self._flows else inf):
                await self._changed.wait()
            await trio.sleep(_PAUSE_S)
            self._changed = trio.Event()
            flows = set()
            for pair in self._book:
                one, other = pair.sources or (None, None)
                if _is_ipv4(one) and _is_ipv4(other):
                    flows |= {(pair.port, one, other), (pair.port, other, one)}
            await self._set_flows(frozenset(flows))

    async def _set_flows(self, flows: frozenset[Flow]) -> None:
        if self.shortcut is None or not (flows or self._flows):
            return
        try:
            await self.shortcut.set_flows(flows)
            self._flows = flows
        except (HostError, OSError) as exc:
            log.info("mesh.relay_by_process", reason=str(exc))


def _send(here: _Open, to: Hashable, data: bytes) -> None:
    if isinstance(to, Endpoint):
        here.port.send_nowait(to, data)
    else:
        assert isinstance(to, DatagramStream)
        to.send_nowait(data)


def _is_ipv4(place: object) -> TypeGuard[Endpoint]:
    return isinstance(place, Endpoint) and place.address.version == 4
