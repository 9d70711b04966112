"""The driver of a node that has no usable hypervisor."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import trio

from formation.core.errors import HostError, NotFoundError
from formation.core.spec import Snapshot
from formation.p2p.transport import TaskStatus
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.hardware import DiskSpace
from formation.vmm.hypervisor.interface import Arrival, BootedVm, BootRequest, Capabilities


class MissingHypervisor:
    """Stands in on a node without a hypervisor: it runs nothing, and reports why."""

    def __init__(self, why: str, *, hint: str) -> None:
        self.capabilities = Capabilities(name="", version="", accelerator="", why=why, hint=hint)

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Sleep until cancelled."""
        task_status.started(None)
        await trio.sleep_forever()

    async def boot_vm(self, request: BootRequest) -> BootedVm:
        """Raise `HostError`."""
        raise HostError(f"this node cannot run VMs: {self.capabilities.why}", hint=self.capabilities.hint)

    async def receive_vm(self, request: BootRequest) -> Arrival:
        """Raise `HostError`."""
        raise HostError(f"this node cannot run VMs: {self.capabilities.why}", hint=self.capabilities.hint)

    async def adopt_vm(self, vm_id: str) -> BootedVm | None:
        """Return nothing."""
        return None

    async def sleep_vm(self, request: BootRequest, *, prepare: Callable[[], Awaitable[None]]) -> BootedVm:
        """Raise `HostError`."""
        raise HostError(f"this node cannot run VMs: {self.capabilities.why}", hint=self.capabilities.hint)

    def extend_lease(self, vm_id: str, runs_until_s: float) -> None:
        """Do nothing."""

    async def remove_vm(self, vm_id: str) -> None:
        """Do nothing."""

    async def move_out(self, vm_id: str, target: Path) -> None:
        """Do nothing."""

    async def move_in(self, vm_id: str, source: Path) -> None:
        """Raise `HostError`."""
        raise HostError(f"this node cannot run VMs: {self.capabilities.why}", hint=self.capabilities.hint)

    def set_shutdown_grace(self, vm_id: str, grace_s: float) -> None:
        """Do nothing."""

    def volumes(self, vm_id: str) -> tuple[str, ...]:
        """Return nothing."""
        return ()

    def host_space(self) -> tuple[int, int]:
        """Return no space."""
        return 0, 0

    def measure_disks(self, vm_id: str) -> Mapping[str, DiskSpace]:
        """Return nothing."""
        return {}

    async def drop_volume(self, vm_id: str, name: str) -> None:
        """Do nothing."""

    async def move_volume_out(self, vm_id: str, name: str, target: Path) -> None:
        """Do nothing."""

    async def move_volume_in(self, vm_id: str, name: str, source: Path) -> None:
        """Do nothing."""

    async def find_damage(self, vm_id: str, name: str, *, replays: bool) -> str:
        """Find none."""
        return ""

    async def repair_disk(self, vm_id: str, name: str, *, keep: Callable[[], Awaitable[Path]]) -> bool:
        """Repair nothing."""
        return False

    def capture(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """Raise `NotFoundError`."""
        raise NotFoundError(f"{vm_id} has no disks on this node", hint="find its node with: formation vm list --all")

    def snapshots(self, vm_id: str) -> tuple[Snapshot, ...]:
        """Return nothing."""
        return ()

    def snapshot_path(self, vm_id: str, name: str) -> Path:
        """Return a placeholder path."""
        return Path(vm_id, name)

    def check_snapshot_space(self, vm_id: str, *, memory_mib: int) -> None:
        """Do nothing."""

    async def keep_disks(self, vm_id: str, name: str) -> None:
        """Raise `HostError`."""
        raise HostError(f"this node cannot run VMs: {self.capabilities.why}", hint=self.capabilities.hint)

    async def bring_disks(self, vm_id: str, name: str, *, of: str) -> None:
        """Do nothing."""

    async def drop_snapshot(self, vm_id: str, name: str) -> None:
        """Do nothing."""

    def inventory(self) -> tuple[str, ...]:
        """Return no VMs."""
        return ()

    async def read_log(self, vm_id: str, *, tail_lines: int, is_timed: bool = False) -> bytes:
        """Raise `NotFoundError`."""
        raise NotFoundError(f"{vm_id} has no files on this node", hint="find its node with: formation vm list --all")
