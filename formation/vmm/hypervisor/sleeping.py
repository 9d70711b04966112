"""A guest that is saved to disk and has no process.

`SleepingVm` takes the place of the VM's `BootedVm`. The rest of the node therefore treats the VM as running: it keeps its
ports and its routes, and nothing changes its disks. The reconciler wakes it before any step that needs the guest.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NoReturn

import msgspec
import trio

from formation.core.errors import ConflictError, HostError
from formation.net.held_traffic import HeldTraffic
from formation.net.lease import NicLease
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.console import Console, SerialLog
from formation.vmm.host.numa import CpuShare
from formation.vmm.hypervisor.hardware import HostUsage
from formation.vmm.hypervisor.interface import BootedVm, Capabilities, StopHow


class InUseError(ConflictError):
    """A VM did not go to sleep because something is using it. It keeps running."""


class UnusableMemoryError(HostError):
    """A guest's saved memory is damaged, or no longer matches its disks or its host."""


class SavedGuest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a guest's next process needs to know about its last one; see `BootRequest`."""

    generation: int = 0
    recipe: str = ""
    started_ms: int = 0
    boot_ms: int = 0
    memory_mib: int = 0
    stop_timeout_s: int | None = None
    kernel_path: str = ""
    layer_paths: tuple[str, ...] = ()
    marks: tuple[str, ...] = ()
    """The stamps of the disks and of the memory file; see `DiskFile`."""


class SleepingVm(ABC):
    """Implements `BootedVm` for a sleeping guest. It ends when it is stopped, or replaced by the result of `wake`."""

    run = 0
    is_paused = is_captured = False
    stall_reason = ""

    def __init__(self, vm_id: str, saved: SavedGuest, can: Capabilities, log: SerialLog, traffic: HeldTraffic) -> None:
        self.vm_id, self.saved, self.capabilities, self.traffic = vm_id, saved, can, traffic
        self.generation, self.recipe = saved.generation, saved.recipe
        self.started_ms, self.boot_ms = saved.started_ms, saved.boot_ms
        self.console = Console(log, self._reject)
        self.agent = GuestAgent(vm_id, self._reject)
        self.lost_ports: list[str] = []
        """After `wake`, the published ports that another process has taken."""
        self._ended = trio.Event()

    @abstractmethod
    async def wake(self, nic: NicLease | None, *, runs_until_s: float) -> BootedVm:
        """Resume the guest in a new process, which gets the held ports and tap. Call `end` when `traffic` is served.

        Raises:
          UnusableMemoryError: only the disks are left.
          HostError: the process did not start, and the guest still sleeps.
        """

    @abstractmethod
    async def discard(self) -> None:
        """Delete the saved memory, which `wake` leaves on disk. Raises `HostError`."""

    async def end(self) -> None:
        """Release the held ports and tap."""
        await self.traffic.aclose()
        self.console.close()
        self._ended.set()

    @property
    def has_ended(self) -> bool:
        """See `BootedVm`."""
        return self._ended.is_set()

    async def wait_ready(self) -> int:
        """See `BootedVm`."""
        return self.boot_ms

    async def wait_exit(self) -> str:
        """See `BootedVm`."""
        await self._ended.wait()
        return "its saved memory was discarded"

    async def stop(self, *, ask_guest: bool) -> StopHow:
        """Discard the memory, as killing a process would. The guest flushed its disks before it was saved."""
        await self.discard()
        await self.end()
        return StopHow.KILL

    async def use(self) -> HostUsage:
        """See `BootedVm`."""
        return self.footprint()

    def set_priority(self, *, cpu_millis: int, is_expendable: bool) -> None:  # noqa: B027
        """See `BootedVm`. There is no process."""

    def footprint(self) -> HostUsage:
        """See `BootedVm`."""
        return HostUsage(cpu_s=0.0, memory_bytes=0)

    async def bind_cpus(self, share: CpuShare) -> None:  # noqa: B027 - there are no threads to bind
        """See `BootedVm`."""

    async def _reject(self, *_: object, **__: object) -> NoReturn:
        raise ConflictError(f"{self.vm_id} is sleeping", hint="wake it with: formation vm wake")

    pause = resume = resize = grow_disk = add_disk = remove_disk = move_ports = snapshot = describe_needs = send = _reject
    plug_layers = keep_layers = set_stop_timeout = add_forward = remove_forward = show_host_path = _reject
    add_share = follow_shares = _reject
