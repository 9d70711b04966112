"""What nodes tell each other outside the replicated state: a full disk, used memory, and which copies are current.

The state can carry none of it. A node without space may be unable to write it, and an idle VM must not write to it for ever. A
condition has no timestamps and expires, so neither a wrong clock nor silence can keep a copy current. A node speaks only for
itself and its own VMs, and gains nothing by lying that it would not gain by going offline.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated

import msgspec
import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError
from formation.core.files.space import FULL_END_FACTOR, Space, describe_disk, headroom_bytes
from formation.core.ids import NodeId
from formation.core.model.sharing import AMOUNT_MAX
from formation.vmm.dependencies import State, Streams

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/condition/1"
CONDITIONS_SINCE = "0.3.0"
POLL_S = 2.0
REPEAT_S = 10.0
# One repetition may be lost.
EXPIRY_S = 25.0
# More VMs than a node can run.
VM_COUNT_MAX = 4096
SIZE_MAX_BYTES = 24 * VM_COUNT_MAX
RESPONSE_SIZE_MAX_BYTES = 1024


class Condition(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One node's report. A node that has sent none has the defaults."""

    space: Space = Space.ENOUGH
    copied: Annotated[tuple[str, ...], msgspec.Meta(max_length=VM_COUNT_MAX)] = ()
    """The ids of its VMs whose disks have equalled a copy within the last two intervals."""
    is_low_on_memory: bool = False
    borrowed_mib: Annotated[int, msgspec.Meta(ge=0, le=AMOUNT_MAX)] = 0
    """The memory that its VMs use beyond their reservations."""


_DEFAULT = Condition()


class Conditions:
    """Sends this node's condition to the other members, and keeps theirs. `memory` returns the last two fields."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        state: State,
        streams: Streams,
        data_dir: Path,
        is_live: Callable[[NodeId], bool],
        copied: Callable[[], Iterable[str]],
        memory: Callable[[], tuple[bool, int]],
    ) -> None:
        self._node_id, self._state, self._streams = node_id, state, streams
        self._data_dir, self._is_live, self._copied = data_dir, is_live, copied
        self._memory = memory
        self._own = _DEFAULT
        self._received: dict[str, tuple[Condition, float]] = {}
        """Member -> its condition, and when that expires."""
        self._sent: dict[str, tuple[Condition, float]] = {}
        """Reachable member -> what it was sent last, and when to repeat that."""
        streams.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=SIZE_MAX_BYTES)

    def of(self, node_id: str) -> Condition:
        """Return a node's condition."""
        if node_id == self._node_id:
            return self._own
        known = self._received.get(node_id)
        return known[0] if known is not None and trio.current_time() < known[1] else _DEFAULT

    def is_full(self, node_id: str) -> bool:
        """Whether a node has no space for VMs."""
        return self.of(node_id).space >= Space.FULL

    def why_closed(self, node_id: str) -> str:
        """Return why a node takes no new VM now; empty if it does."""
        if self.is_full(node_id):
            return "its disk is full"
        return "it is low on memory" if self.of(node_id).is_low_on_memory else ""

    def is_blocked(self, node_id: str) -> bool:
        """Whether a node can neither vote nor report on its VMs."""
        return self.of(node_id).space is Space.EXHAUSTED

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                own = self._own = Condition(self._measure(), tuple(sorted(self._copied())[:VM_COUNT_MAX]), *self._memory())
                now_s, members = trio.current_time(), (NodeId(node.node_id) for node in self._state.view.nodes())
                peers = [one for one in members if one != self._node_id and self._is_live(one)]
                self._received = {one: known for one, known in self._received.items() if now_s < known[1]}
                self._sent = {one: self._sent.get(one, (_DEFAULT, math.inf)) for one in peers}
                for peer in peers:
                    if self._sent[peer][0] != own or now_s >= self._sent[peer][1]:
                        self._sent[peer] = (own, math.inf if own == _DEFAULT else now_s + REPEAT_S)
                        nursery.start_soon(self._send, peer, own)
                await trio.sleep(POLL_S)

    def _measure(self) -> Space:
        factor = FULL_END_FACTOR if self.is_full(self._node_id) else 1
        space = Space.FULL if headroom_bytes(self._data_dir, factor=factor) < 0 else Space.ENOUGH
        if self._state.status().is_disk_full:
            space = Space.EXHAUSTED
        if space is not self._own.space:
            log.warning("node.space_changed", space=space.name.lower(), disk=describe_disk(self._data_dir))
        return space

    async def _send(self, peer: NodeId, condition: Condition) -> None:
        try:
            with trio.move_on_after(REPEAT_S):
                await self._streams.request(peer, PROTOCOL, encode(condition), response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
        except FormationError as exc:
            log.debug("node.condition_not_sent", peer=peer, error=exc.message)

    async def _serve(self, peer: NodeId, payload: bytes) -> bytes:
        if not self._state.view.may_write(peer):
            raise DeniedError("it accepts conditions only from members of its cluster")
        self._received[peer] = (decode(payload, Condition), trio.current_time() + EXPIRY_S)
        return b""
