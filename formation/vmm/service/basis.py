"""What the VM manager is built from, and the state that all of its parts share."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from formation.core.clock import Clock
from formation.core.crypto.keys import KeyPair
from formation.core.ids import NodeId
from formation.core.spec import Resources
from formation.net.dns.index import Names
from formation.net.lan.service import LanService
from formation.net.rotation.announcer import Announcer
from formation.net.service import NetService
from formation.pack.kernel.store import KernelStore
from formation.vmm.allocator.cordon import LocalCordon
from formation.vmm.allocator.local_sharing import LocalSharing
from formation.vmm.dependencies import Pack, State, Streams
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.host.memory import HostMemory, MemoryState
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.ledger import Ledger
from formation.vmm.migration.moves import Moves
from formation.vmm.runtime_state import RuntimeState
from formation.vmm.secrets import SECRETS_FOLDER, SecretStore
from formation.vmm.service.conditions import Conditions
from formation.vmm.service.guard_deadlines import Guards


@dataclass(eq=False, repr=False, kw_only=True)
class Basis:
    """Raises `UnreadableFileError` if a node-wide file in `data_dir` cannot be read."""

    node_id: NodeId
    state: State
    pack: Pack
    net: NetService
    streams: Streams
    hypervisor: Hypervisor
    data_dir: Path
    """This directory holds the ledger and the VMs."""
    capacity: Resources
    """The node offers these resources to VMs."""
    is_live: Callable[[NodeId], bool]
    """Tells whether another node is a member, and is reachable from this one."""
    clock: Clock
    rng: random.Random
    silent_s: Callable[[NodeId], float] = lambda _: 0.0
    """Returns the time since another node was last connected."""
    host_devices: HostDevices | None = None
    """Assigns GPUs, dedicated CPUs and host folders."""
    names: Names | None = None
    """Tells which VMs are published. Without it, none is."""
    announcer: Announcer | None = None
    """Announces which VMs may get traffic."""
    lan: LanService | None = None
    """Without it, no container gets a link to the LAN."""
    key: KeyPair | None = None
    """Without the node's key, other nodes reject its receipts for copies."""
    kernels: KernelStore | None = None
    copy_rate_bytes_per_s: int = 0
    """Limits background copies in each direction, unless it is 0."""
    sleep_reserved_percent: int = 100
    """This share of a sleeping VM's memory and vCPUs stays reserved."""
    read_host_memory: Callable[[], HostMemory | None] = lambda: None

    def __post_init__(self) -> None:
        node_id, state, data_dir = self.node_id, self.state, self.data_dir
        self.secrets = SecretStore(
            folder=data_dir / SECRETS_FOLDER, node_id=node_id, view=lambda: state.view, peers=self.streams
        )
        self.secrets.serve()
        self.ledger = Ledger(data_dir)
        self.runtimes: dict[str, RuntimeState] = {}
        self.moves = Moves(node_id, state, self.ledger)
        self.memory = MemoryState()
        self.cordon = LocalCordon(data_dir)
        self.sharing = LocalSharing(node_id=node_id, state=state, data_dir=data_dir)
        self.conditions = Conditions(
            node_id=node_id, state=state, streams=self.streams, data_dir=data_dir, is_live=self.is_live
        )
        self.guards = Guards(self.hypervisor)

    async def apply_firewalls(self) -> None:
        """Return once the mesh's firewall and the LAN links enforce the present state. Raises `HostError`."""
        await self.net.apply_firewall()
        if self.lan is not None:
            await self.lan.reconcile()
