"""Connects a node without UDP to its relay: WireGuard sends to a loopback port, which is bridged to a p2p stream."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import structlog
import trio

from formation.core.codec import encode
from formation.core.errors import FormationError
from formation.net.nat.path_finder import RelaySession
from formation.net.nat.probe import MAGIC
from formation.net.nat.udp import LOOPBACK, LocalPort
from formation.net.nat.udp_over_stream import DatagramStream
from formation.net.nat.wire import STREAM_PROTOCOL, StreamRequest
from formation.net.wireguard.device import Endpoint
from formation.p2p.router.framing import send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.service import P2pService

log = structlog.get_logger(__name__)

# The retry interval for an unreachable relay.
RETRY_S = 2.0


class RelayStream:
    """One end of a relay session over a stream.

    Args:
      local: the loopback port that WireGuard sends to; it is closed with this object.
      tunnel_port: WireGuard's own port.
    """

    def __init__(self, p2p: P2pService, meeting: RelaySession, local: LocalPort, *, tunnel_port: int) -> None:
        self._p2p = p2p
        self.meeting = meeting
        self._tunnel = Endpoint(LOOPBACK, tunnel_port)
        self._local = local
        self._datagrams: DatagramStream | None = None
        self._scope = trio.CancelScope()
        self.place = local.endpoint
        """The endpoint that WireGuard sends to."""

    async def run(self, take_probe: Callable[[bytes], None]) -> None:
        """Forward datagrams until closed, reopening the stream when it breaks."""
        try:
            with self._scope:
                while True:
                    with contextlib.suppress(FormationError):
                        await self._pass_on(take_probe)
                    self._datagrams = None
                    await trio.sleep(RETRY_S)
        finally:
            self._local.close()

    async def _pass_on(self, take_probe: Callable[[bytes], None]) -> None:
        stream = await self._p2p.open_stream(self.meeting.relay, STREAM_PROTOCOL)
        try:
            await send_frame(stream, encode(StreamRequest(self.meeting.place.port)))
            datagrams = self._datagrams = DatagramStream(stream)

            def take(data: bytes) -> None:
                if data.startswith(MAGIC):
                    take_probe(data)
                else:
                    self._local.send_nowait(self._tunnel, data)

            def give(source: Endpoint, data: bytes) -> None:
                if source == self._tunnel:
                    datagrams.send_nowait(data)

            await run_while(lambda: datagrams.run(take), lambda: self._local.run(give))
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                await stream.aclose()

    def send_nowait(self, probe: bytes) -> None:
        """Send a probe to the relay, if the stream is open."""
        if self._datagrams is not None:
            self._datagrams.send_nowait(probe)

    def close(self) -> None:
        """Stop forwarding. Idempotent."""
        self._scope.cancel()
