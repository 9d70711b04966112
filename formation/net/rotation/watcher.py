"""The watcher's side of the drain protocol: applies what the holders announce to this node's DNS answers and ingress.

Every node watches itself and each member that it is connected to.

Rules: (1) a node's announcement counts only for the VMs that it holds; (2) a drain ends with the stream that announced it, so
a holder that crashes leaves nothing behind; (3) a node that does not serve the protocol, such as one of version 0.1.0, is
judged by the replicated status alone.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.net.dns.index import Names
from formation.net.rotation.announcer import FRAME_INTERVAL_S, Announcer
from formation.net.rotation.wire import PROTOCOL, ROTATION_SIZE_MAX_BYTES, Drain, Drained, Rotation, Watch
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.service import P2pService
from formation.p2p.transport import ByteStream
from formation.supervision import TaskStatus

log = structlog.get_logger(__name__)

# 1, 2, 4, … 60 s. An upgraded node reconnects, which starts over.
RETRY_S_MIN = 1.0
RETRY_S_MAX = 60.0
# For opening the stream and its first frame: a few round trips.
FIRST_FRAME_TIMEOUT_S = 10.0
# How often a connected peer's membership, and a draining VM's holder, are checked again.
RECHECK_S = 1.0
# This node may learn a little later than the holder that another replica serves. It keeps using the old one for that long.
SUCCESSOR_WAIT_S_MAX = 3.0
# A starting ingress waits this long for the holders, so that it does not resume a draining VM. Some of them may be down.
START_WAIT_S_MAX = 2.0
_POLL_S = 0.05


class Ingress(Protocol):
    """The part of the ingress that drains need."""

    async def drain(self, vm_id: str) -> None:
        """Send no new request to a VM, and return when none is in flight."""

    def resume(self, vm_id: str) -> None:
        """Undo `drain`."""


@dataclass(eq=False, repr=False, kw_only=True)
class Watcher:
    """Follows the announcements of all connected members."""

    node_id: NodeId
    p2p: P2pService
    names: Names
    announcer: Announcer
    ingress: Ingress | None
    """None if this is not an ingress node."""
    is_member: Callable[[NodeId], bool]
    """Whether a node is a voter or admitted."""
    holder_of: Callable[[str], str]
    """Returns the node of a VM's current or last placement, even if the VM is deleted; empty if there is none."""

    def __post_init__(self) -> None:
        self._peers: dict[NodeId, trio.CancelScope] = {}
        self._heard: set[str] = set()
        """The connected nodes that have announced their VMs, or have failed to."""
        self._drain_counts: Counter[str] = Counter()
        """A VM's old and new holder may both drain it for a moment."""
        self._nursery: trio.Nursery | None = None
        self._watching = trio.CancelScope()

    def set_ingress(self, ingress: Ingress | None) -> None:
        """Subscribe again, because a holder waits only for those that have subscribed as ingress nodes."""
        self.ingress = ingress
        self._watching.cancel()

    def on_peer(self, node_id: NodeId, is_up: bool) -> None:
        """Start or stop watching a node that connected or disconnected."""
        if (scope := self._peers.pop(node_id, None)) is not None:
            scope.cancel()
        self._heard.discard(node_id)
        # Until the first frame arrives, the replicated status of a member's VMs may be stale.
        self.names.set_rotation(node_id, frozenset() if is_up and self.is_member(node_id) else None)
        if is_up:
            scope = self._peers[node_id] = trio.CancelScope()
            if self._nursery is not None:
                self._nursery.start_soon(self._keep_watching, node_id, scope)

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Watch until cancelled."""
        while True:
            with trio.CancelScope() as self._watching:
                await self._watch_all(task_status)
            task_status = trio.TASK_STATUS_IGNORED

    async def _watch_all(self, task_status: TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            self._peers = {node_id: trio.CancelScope() for node_id in self._peers}
            for node_id, scope in self._peers.items():
                nursery.start_soon(self._keep_watching, node_id, scope)
            self._nursery = nursery
            try:
                task_status.started(None)
                with self.announcer.subscribe(self.node_id, wait_s_max=math.inf if self.ingress else 0.0) as subscriber:

                    async def acknowledge(serial: int) -> None:
                        self.announcer.acknowledge(subscriber, serial)

                    await self._follow(
                        self.node_id, await self.announcer.next_rotation(None), self.announcer.next_rotation, acknowledge
                    )
            finally:
                self._nursery = None

    async def wait_heard(self, holders: Collection[str]) -> None:
        """On an ingress node, wait briefly until these nodes have announced their VMs."""
        with trio.move_on_after(START_WAIT_S_MAX):
            while self.ingress and not self._heard.issuperset(holders):  # noqa: ASYNC110 - runs once, at start
                await trio.sleep(_POLL_S)

    async def _keep_watching(self, holder: NodeId, scope: trio.CancelScope) -> None:
        pause_s = RETRY_S_MIN
        with scope:
            while True:
                if not self.is_member(holder):
                    await trio.sleep(RECHECK_S)
                    continue
                began_s = trio.current_time()
                try:
                    await self._watch(holder)
                except (FormationError, trio.TooSlowError) as exc:
                    log.debug("rotation.not_watched", node_id=holder, reason=str(exc))
                # If the node has reconnected meanwhile, another task watches it.
                await trio.lowlevel.checkpoint_if_cancelled()
                self.names.set_rotation(holder, None)
                self._heard.add(holder)
                if trio.current_time() - began_s > RETRY_S_MAX:
                    pause_s = RETRY_S_MIN
                await trio.sleep(pause_s)
                pause_s = min(2 * pause_s, RETRY_S_MAX)

    async def _watch(self, holder: NodeId) -> None:
        with trio.fail_after(FIRST_FRAME_TIMEOUT_S):
            stream = await self.p2p.open_stream(holder, PROTOCOL)
        sending = trio.Lock()

        async def acknowledge(serial: int) -> None:
            # The receiving side also notices a broken stream.
            with suppress(UnavailableError):
                async with sending:
                    await send_frame(stream, encode(Drained(serial)))

        async def receive_next(_known: Rotation) -> Rotation | None:
            await trio.sleep(FRAME_INTERVAL_S)
            try:
                return await _receive(stream)
            except FormationError as exc:
                log.debug("rotation.stream_ended", node_id=holder, reason=exc.message)
                return None

        try:
            with trio.fail_after(FIRST_FRAME_TIMEOUT_S):
                await send_frame(stream, encode(Watch(self.ingress is not None)))
                first = await _receive(stream)
            await self._follow(holder, first, receive_next, acknowledge)
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                await stream.aclose()

    async def _follow(
        self,
        holder: NodeId,
        rotation: Rotation | None,
        receive_next: Callable[[Rotation], Awaitable[Rotation | None]],
        acknowledge: Callable[[int], Awaitable[None]],
    ) -> None:
        """Apply a holder's announcements until `receive_next` returns None."""
        drains: dict[str, tuple[Drain, trio.CancelScope]] = {}
        async with trio.open_nursery() as nursery:
            while rotation is not None:
                await trio.lowlevel.checkpoint_if_cancelled()
                wanted = {drain.vm_id: drain for drain in rotation.draining}
                self.names.set_rotation(holder, frozenset(rotation.serving), frozenset(wanted), frozenset(rotation.started))
                self._heard.add(holder)
                for vm_id in [vm_id for vm_id, (drain, _) in drains.items() if wanted.get(vm_id) != drain]:
                    drains.pop(vm_id)[1].cancel()
                for vm_id, drain in wanted.items():
                    if self.ingress is not None and vm_id not in drains:
                        drains[vm_id] = (drain, trio.CancelScope())
                        nursery.start_soon(self._keep_drained, holder, *drains[vm_id], partial(acknowledge, drain.serial))
                rotation = await receive_next(rotation)
            nursery.cancel_scope.cancel()

    async def _keep_drained(
        self, holder: NodeId, drain: Drain, scope: trio.CancelScope, acknowledge: Callable[[], Awaitable[None]]
    ) -> None:
        """Keep a VM out of the ingress's rotation until `scope` is cancelled, or the VM has another holder."""
        ingress, vm_id = self.ingress, drain.vm_id
        assert ingress is not None

        async def complete() -> None:
            await ingress.drain(vm_id)
            await acknowledge()

        with scope:
            if self.holder_of(vm_id) != holder:
                # This node sends no requests for the VM to that node.
                await acknowledge()
                return
            if drain.has_successor:
                await self._wait_for_successor(vm_id)
            self._drain_counts[vm_id] += 1
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(complete)
                    while self.holder_of(vm_id) == holder:  # noqa: ASYNC110 - the holder usually ends the drain first
                        await trio.sleep(RECHECK_S)
                    nursery.cancel_scope.cancel()
            finally:
                self._drain_counts[vm_id] -= 1
                if not self._drain_counts[vm_id]:
                    del self._drain_counts[vm_id]
                    ingress.resume(vm_id)

    async def _wait_for_successor(self, vm_id: str) -> None:
        with trio.move_on_after(SUCCESSOR_WAIT_S_MAX):
            while (vm := self.names.machine(vm_id)) and not self.names.live_siblings(vm.owner, vm.targets, vm_id):  # noqa: ASYNC110
                await trio.sleep(_POLL_S)


async def _receive(stream: ByteStream) -> Rotation:
    return decode(await receive_frame(stream, size_max_bytes=ROTATION_SIZE_MAX_BYTES), Rotation)
