"""What the parts of the copy service need from the rest of the node."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from formation.core.clock import NS_PER_MS, Clock
from formation.core.crypto.keys import KeyPair
from formation.core.ids import NodeId
from formation.core.spec import Cordon, Resources, VmRecord
from formation.vmm.dependencies import State, Streams
from formation.vmm.disks.live_restore.service import LiveRestores
from formation.vmm.disks.mirrors.service import Mirrors
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.ledger import Ledger
from formation.vmm.runtime_state import RuntimeState
from formation.vmm.secrets import SecretStore

COPIES_FOLDER = "copies"
"""Subdirectory of the VM manager's data directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreContext:
    """The stores need only this. They come first, because their size decides the node's free capacity."""

    node_id: NodeId
    folder: Path
    """The directory of the object stores. It may not exist yet."""
    state: State
    clock: Clock

    def now_ms(self) -> int:
        """Return the wall clock, in milliseconds since the Unix epoch."""
        return self.clock.now_ns() // NS_PER_MS


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyContext(StoreContext):
    """The other parts also need these services."""

    key: KeyPair
    streams: Streams
    hypervisor: Hypervisor
    ledger: Ledger
    live: LiveRestores
    mirrors: Mirrors
    secrets: SecretStore
    runtimes: Mapping[str, RuntimeState]
    rng: random.Random
    is_live: Callable[[NodeId], bool]
    """Whether another node is a member and is reachable."""
    free: Callable[[NodeId], Resources]
    """A node's capacity less what its VMs have reserved."""
    cordon: Callable[[], Cordon]
    disk_violation: Callable[[str, int], str]
    """Why this node's sharing policy does not let an account store this many more MiB; empty if it does."""
    check_integrity: Callable[[VmRecord], Awaitable[None]]
    """Raises `HostError` if one of a local VM's disks is missing or damaged."""
    rate_bytes_per_s: int = 0
    """The bandwidth limit of background transfers in each direction; 0: unlimited."""

    async def check_disks(self, record: VmRecord) -> None:
        """Wait for a local VM's disks to be complete. Raises `HostError` if one is stuck, missing or damaged."""
        await self.live.wait(self.live.disks_of(record.vm_id))
        await self.check_integrity(record)
