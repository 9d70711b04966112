"""Holds back this voter's acks of a stream of blocks from the nodes that do not wait for them.

An ack covers all ancestors, so only the author needs each one. The other nodes get the newest once per interval, which saves
most of a write's messages and signature checks. The service releases it earlier at any sign that a node needs it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence

import trio

from formation.core.ids import NodeId

# The other nodes see a stream this much later, about as followers do over gossip.
HOLD_S_MAX = 0.1


class HeldAck:
    """The one ack that is held. `send` queues a frame for a node."""

    def __init__(self, send: Callable[[NodeId, bytes], object]) -> None:
        self._send = send
        self._frame = b""
        self._series: Hashable = None
        self._recipients: Sequence[NodeId] = ()
        self._is_held = trio.Event()

    def hold(self, frame: bytes, series: Hashable, recipients: Sequence[NodeId]) -> None:
        """Hold a frame. The previous one is dropped if it is of the same series, and sent otherwise."""
        if series != self._series:
            self.release()
        self._frame, self._series, self._recipients = frame, series, recipients
        self._is_held.set()

    def release(self) -> None:
        """Send the held frame, if there is one."""
        recipients, self._recipients = self._recipients, ()
        for node_id in recipients:
            self._send(node_id, self._frame)

    async def run(self) -> None:
        """Release each frame within HOLD_S_MAX, until cancelled."""
        while True:
            await self._is_held.wait()
            await trio.sleep(HOLD_S_MAX)
            self._is_held = trio.Event()
            self.release()
