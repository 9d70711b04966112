"""What nodes tell each other outside the replicated state: a full disk, used memory, current copies, and routed ports.

The state can carry none of it. A node without space may be unable to write it, and an idle VM must not write to it for ever. A
condition ends with its connection, so neither a wrong clock nor silence can keep a copy current. A node speaks only for
itself and its own VMs, and gains nothing by lying that it would not gain by going offline.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated

import msgspec
import structlog
import trio

from formation.core.files.space import FULL_END_FACTOR, Space, describe_disk, headroom_bytes
from formation.core.ids import NodeId
from formation.core.model.sharing import AMOUNT_MAX
from formation.net.service import NetService
from formation.vmm.copies.runner.copier import Copier
from formation.vmm.dependencies import State, Streams
from formation.vmm.host.memory import MemoryState
from formation.vmm.service.reports import Reports

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/condition/1"
POLL_S = 2.0
# More VMs than a node can run.
VM_COUNT_MAX = 4096
# Placement does not know of further ports, but the node still refuses them.
PORT_COUNT_MAX = 1024
SIZE_MAX_BYTES = 24 * VM_COUNT_MAX + 80 * PORT_COUNT_MAX


class Condition(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One node's report. A node that has sent none has the defaults."""

    space: Space = Space.ENOUGH
    copied: Annotated[tuple[str, ...], msgspec.Meta(max_length=VM_COUNT_MAX)] = ()
    """The ids of its VMs whose disks have equalled a copy within the last two intervals."""
    is_low_on_memory: bool = False
    borrowed_mib: Annotated[int, msgspec.Meta(ge=0, le=AMOUNT_MAX)] = 0
    """The memory that its VMs use beyond their reservations."""
    routed_ports: Annotated[dict[str, str], msgspec.Meta(max_length=PORT_COUNT_MAX)] = {}
    """Each port on which it answers for an app on another node, such as `8080/tcp` -> the app's owner."""


_DEFAULT = Condition()


class Conditions:
    """Sends this node's condition to the other members, and keeps theirs."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        state: State,
        streams: Streams,
        data_dir: Path,
        is_live: Callable[[NodeId], bool],
    ) -> None:
        self._node_id, self._state, self._data_dir = node_id, state, data_dir
        self._own = _DEFAULT
        self._reports = Reports(
            PROTOCOL,
            empty=_DEFAULT,
            size_max_bytes=SIZE_MAX_BYTES,
            node_id=node_id,
            state=state,
            streams=streams,
            is_live=is_live,
        )

    def of(self, node_id: str) -> Condition:
        """Return a node's condition."""
        return self._own if node_id == self._node_id else self._reports.of(node_id)

    def is_full(self, node_id: str) -> bool:
        """Whether a node has no space for VMs."""
        return self.of(node_id).space >= Space.FULL

    def why_closed(self, node_id: str) -> str:
        """Return why a node takes no new VM now; empty if it does."""
        if self.is_full(node_id):
            return "its disk is full"
        return "it is low on memory" if self.of(node_id).is_low_on_memory else ""

    def routed_ports(self, node_id: str) -> Mapping[str, str]:
        """Return the ports that a node forwards to apps, with their owners."""
        return self.of(node_id).routed_ports

    def borrowed_mib(self, node_id: str) -> int:
        """Return the memory that a node's VMs use beyond their reservations."""
        return self.of(node_id).borrowed_mib

    def is_blocked(self, node_id: str) -> bool:
        """Whether a node can neither vote nor report on its VMs."""
        return self.of(node_id).space is Space.EXHAUSTED

    async def run(self, copier: Copier, memory: MemoryState, net: NetService) -> None:
        """Measure and send this node's condition until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                ports = net.forwarder.port_owners() if net.forwarder else {}
                self._own = Condition(
                    space=self._measure(),
                    copied=tuple(sorted(copier.copied())[:VM_COUNT_MAX]),
                    is_low_on_memory=memory.is_low,
                    borrowed_mib=memory.borrowed_mib,
                    routed_ports=dict(sorted(ports.items())[:PORT_COUNT_MAX]),
                )
                self._reports.share(self._own, nursery)
                await trio.sleep(POLL_S)

    def _measure(self) -> Space:
        factor = FULL_END_FACTOR if self.is_full(self._node_id) else 1
        space = Space.FULL if headroom_bytes(self._data_dir, factor=factor) < 0 else Space.ENOUGH
        if self._state.status().is_disk_full:
            space = Space.EXHAUSTED
        if space is not self._own.space:
            log.warning("node.space_changed", space=space.name.lower(), disk=describe_disk(self._data_dir))
        return space
