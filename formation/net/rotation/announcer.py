"""The holder's side of the drain protocol: announces which VMs serve, and collects the acknowledgements of drains.

A holder needs no list of ingress nodes, because they come to it: an ingress node prefers only the VMs of nodes that it is
connected to, and it watches each of those nodes. Nothing here reads or writes the consensus log, so it works without a quorum.

Rules: (1) every frame is the complete state, so a watcher that restarts or reconnects needs no history; (2) a watcher whose
stream has ended is not waited for; (3) any peer can claim to be an ingress node and then stay silent, so every wait is limited.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import trio

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, UnavailableError
from formation.core.ids import NodeId
from formation.net.dns.index import Presence
from formation.net.rotation.wire import REPLY_SIZE_MAX_BYTES, VM_COUNT_MAX, Drain, Drained, Rotation, Watch
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream

# Anyone can connect with a new key, so a peer that is neither a voter nor admitted delays a drain by at most this.
NON_MEMBER_WAIT_S_MAX = 5.0
# Separate limits, so that other peers cannot lock out the members.
MEMBER_COUNT_MAX = 1024
NON_MEMBER_COUNT_MAX = 64
# A new stream may arrive before the end of the previous one.
STREAM_PER_PEER_MAX = 2
WATCH_TIMEOUT_S = 10.0
# Changes within this time share a frame. Watchers read no faster, which bounds the work that a hostile holder causes.
FRAME_INTERVAL_S = 0.05
# Bounds the work that a hostile watcher causes.
ACK_INTERVAL_S = 0.005


@dataclass(eq=False, slots=True, kw_only=True)
class Subscriber:
    """A node that watches this one."""

    node_id: NodeId
    wait_s_max: float
    """How long a drain waits for it at most; 0 if it is not an ingress node."""


@dataclass(slots=True)
class _Draining:
    drain: Drain
    began_s: float
    acknowledged: set[Subscriber] = field(default_factory=set)


class Announcer:
    """Announces the state of this node's VMs.

    Args:
      is_member: whether a node is a voter or admitted.
    """

    def __init__(self, *, is_member: Callable[[NodeId], bool]) -> None:
        self._is_member = is_member
        self._serving: set[str] = set()
        self._started: set[str] = set()
        self._draining: dict[str, _Draining] = {}
        self._serials = count()
        self._subscribers: set[Subscriber] = set()
        self._changed = trio.Event()
        self._member_slots = Slots(count_max=MEMBER_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)
        self._non_member_slots = Slots(count_max=NON_MEMBER_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)

    def set_serving(self, vm_id: str, is_serving: bool) -> None:
        """Record whether a VM is fit for traffic. A drain overrides this."""
        if is_serving != (vm_id in self._serving):
            self._serving ^= {vm_id}
            self._note_change()

    def set_started(self, vm_id: str, is_started: bool) -> None:
        """Record whether a VM's guest runs, whatever its health. A drain overrides this."""
        if is_started != (vm_id in self._started):
            self._started ^= {vm_id}
            self._note_change()

    def presence(self, vm_id: str) -> Presence:
        """Return what is announced about a VM."""
        if vm_id in self._draining:
            return Presence.DOWN
        return Presence.SERVING if vm_id in self._serving else Presence.STARTED if vm_id in self._started else Presence.DOWN

    def begin_drain(self, vm_id: str, *, has_successor: bool) -> None:
        """Take a VM out of rotation until `end_drain`. Idempotent."""
        if vm_id not in self._draining:
            self._draining[vm_id] = _Draining(Drain(vm_id, next(self._serials), has_successor), trio.current_time())
            self._note_change()

    def end_drain(self, vm_id: str) -> None:
        """Undo `begin_drain`. Idempotent."""
        if self._draining.pop(vm_id, None) is not None:
            self._note_change()

    def is_draining(self, vm_id: str) -> bool:
        """Whether a VM is out of rotation."""
        return vm_id in self._draining

    async def wait_drained(self, vm_id: str, *, limit_s: float) -> list[NodeId]:
        """Wait for all ingress nodes, until `limit_s` after the drain began. Return those that did not acknowledge it."""
        while (draining := self._draining.get(vm_id)) is not None:
            pending = [each for each in self._subscribers - draining.acknowledged if each.wait_s_max]
            deadline_s = draining.began_s + min(limit_s, max((each.wait_s_max for each in pending), default=0.0))
            if trio.current_time() >= deadline_s:
                return sorted({each.node_id for each in pending})
            with trio.move_on_at(deadline_s):
                await self._changed.wait()
        return []

    @contextmanager
    def subscribe(self, node_id: NodeId, *, wait_s_max: float) -> Iterator[Subscriber]:
        """Make drains wait for a node, including those that are in progress."""
        subscriber = Subscriber(node_id=node_id, wait_s_max=wait_s_max)
        self._subscribers.add(subscriber)
        try:
            yield subscriber
        finally:
            self._subscribers.remove(subscriber)
            for draining in self._draining.values():
                draining.acknowledged.discard(subscriber)
            self._note_change()

    def acknowledge(self, subscriber: Subscriber, serial: int) -> None:
        """Record that a node has completed a drain. One that has ended meanwhile is ignored."""
        for draining in self._draining.values():
            if draining.drain.serial == serial and subscriber not in draining.acknowledged:
                draining.acknowledged.add(subscriber)
                self._note_change()

    async def next_rotation(self, known: Rotation | None) -> Rotation:
        """Return the current state as soon as it differs from `known`."""
        while True:
            serving = tuple(sorted(self._serving - self._draining.keys()))[:VM_COUNT_MAX]
            started = tuple(sorted(self._started - self._serving - self._draining.keys()))[: VM_COUNT_MAX - len(serving)]
            draining = tuple(each.drain for each in self._draining.values())
            if (rotation := Rotation(serving, draining[:VM_COUNT_MAX], started)) != known:
                return rotation
            await self._changed.wait()

    async def wait_change(self) -> None:
        """Wait until the state of any of this node's VMs may have changed."""
        await self._changed.wait()

    def _note_change(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def serve(self, caller: NodeId, stream: ByteStream) -> None:
        """Handle one watcher's stream until it ends."""
        is_member = self._is_member(caller)
        with (self._member_slots if is_member else self._non_member_slots).take(caller):
            try:
                with trio.fail_after(WATCH_TIMEOUT_S):
                    watch = decode(await receive_frame(stream, size_max_bytes=REPLY_SIZE_MAX_BYTES), Watch)
            except trio.TooSlowError:
                raise DecodeError("timed out waiting for the watch request") from None
            wait_s_max = 0.0 if not watch.is_ingress else math.inf if is_member else NON_MEMBER_WAIT_S_MAX
            with self.subscribe(caller, wait_s_max=wait_s_max) as subscriber:
                await run_while(partial(self._receive_acks, subscriber, stream), partial(self._send_rotations, stream))

    async def _send_rotations(self, stream: ByteStream) -> None:
        rotation = None
        with suppress(UnavailableError):
            while True:
                rotation = await self.next_rotation(rotation)
                await send_frame(stream, encode(rotation))
                await trio.sleep(FRAME_INTERVAL_S)

    async def _receive_acks(self, subscriber: Subscriber, stream: ByteStream) -> None:
        while True:
            self.acknowledge(
                subscriber, decode(await receive_frame(stream, size_max_bytes=REPLY_SIZE_MAX_BYTES), Drained).serial
            )
            await trio.sleep(ACK_INTERVAL_S)
