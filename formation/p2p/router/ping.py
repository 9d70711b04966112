"""The standard libp2p ping protocol, which echoes 32 random bytes and works with any implementation."""

from __future__ import annotations

import secrets

import trio

from formation.core.errors import UnavailableError
from formation.core.ids import NodeId
from formation.p2p.router.framing import receive_up_to
from formation.p2p.transport import ByteStream, Transport

# libp2p specification, "Ping".
PROTOCOL = "/ipfs/ping/1.0.0"
PAYLOAD_SIZE_BYTES = 32
# Some implementations keep the stream open between pings. It is closed after this much idle time.
SILENCE_MAX_S = 60.0


async def serve_ping(node_id: NodeId, stream: ByteStream) -> None:
    """Echo each payload until the peer closes the stream."""
    while True:
        with trio.move_on_after(SILENCE_MAX_S) as scope:
            payload = await receive_up_to(stream, PAYLOAD_SIZE_BYTES)
            if len(payload) < PAYLOAD_SIZE_BYTES:
                return
            await stream.send_all(payload)
        if scope.cancelled_caught:
            return


async def ping(transport: Transport, node_id: NodeId) -> float:
    """Return the round-trip time to a connected peer in seconds. The caller sets the timeout.

    Raises:
      UnavailableError: the peer disconnected, does not serve ping, or echoed different bytes.
    """
    stream = await transport.open_stream(node_id, PROTOCOL)
    try:
        payload = secrets.token_bytes(PAYLOAD_SIZE_BYTES)
        sent_at = trio.current_time()
        await stream.send_all(payload)
        answer = await receive_up_to(stream, PAYLOAD_SIZE_BYTES)
        if answer != payload:
            raise UnavailableError(
                f"{node_id} sent an invalid ping response", hint="the peer may be running different software"
            )
        return trio.current_time() - sent_at
    finally:
        await stream.aclose()
