"""The driver of a node that has no usable hypervisor."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NoReturn

import trio

from formation.core.errors import HostError, NotFoundError
from formation.core.spec import Snapshot
from formation.supervision import TaskStatus
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.hardware import DiskSpace
from formation.vmm.hypervisor.interface import Capabilities
from formation.vmm.sandbox.egress import FileServers


class MissingHypervisor:
    """Stands in on a node without a hypervisor: it runs nothing, and reports why."""

    def __init__(self, why: str, *, hint: str) -> None:
        self.capabilities = Capabilities(name="", version="", accelerator="", why=why, hint=hint)

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Sleep until cancelled."""
        task_status.started(None)
        await trio.sleep_forever()

    async def _reject(self, *_: object, **__: object) -> NoReturn:
        raise HostError(f"this node cannot run VMs: {self.capabilities.why}", hint=self.capabilities.hint)

    async def _ignore(self, *_: object, **__: object) -> None:
        pass

    def _ignore_nowait(self, *_: object, **__: object) -> None:
        pass

    boot_vm = find_mismatch = receive_vm = sleep_vm = move_in = keep_disks = blocked = set_file_servers = _reject
    adopt_vm = remove_vm = move_out = drop_volume = move_volume_out = move_volume_in = bring_disks = drop_snapshot = _ignore
    apply_gate = apply_rules = prepare_boot = _ignore
    follow_gates = follow_restores = follow_rules = extend_lease = set_shutdown_grace = check_snapshot_space = _ignore_nowait

    async def why_not_on_host(self) -> str:
        """See `Hypervisor`. Backups and moves need the files of a hypervisor too."""
        return self.capabilities.why

    def volumes(self, vm_id: str) -> tuple[str, ...]:
        """Return nothing."""
        return ()

    def host_space(self) -> tuple[int, int]:
        """Return no space."""
        return 0, 0

    def measure_disks(self, vm_id: str) -> Mapping[str, DiskSpace]:
        """Return nothing."""
        return {}

    async def find_damage(self, vm_id: str, name: str, *, replays: bool, is_thorough: bool = False) -> str:
        """Find none."""
        return ""

    async def repair_disk(self, vm_id: str, name: str, *, keep: Callable[[], Awaitable[Path]]) -> bool:
        """Repair nothing."""
        return False

    async def changed_bytes(self, vm_id: str, *, since: str) -> int | None:
        """Return None."""
        return None

    def precopy(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """Raise `NotFoundError`."""
        return self.capture(vm_id, since=since)

    def capture(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """Raise `NotFoundError`."""
        raise NotFoundError(f"{vm_id} has no disks on this node", hint="find its node with: formation vm list --all")

    def snapshots(self, vm_id: str) -> tuple[Snapshot, ...]:
        """Return nothing."""
        return ()

    def snapshot_path(self, vm_id: str, name: str) -> Path:
        """Return a placeholder path."""
        return Path(vm_id, name)

    def file_servers(self, vm_id: str) -> FileServers:
        """See `Hypervisor`."""
        return {}

    def inventory(self) -> tuple[str, ...]:
        """Return no VMs."""
        return ()

    async def read_log(self, vm_id: str, *, tail_lines: int, is_timed: bool = False) -> bytes:
        """Raise `NotFoundError`."""
        raise NotFoundError(f"{vm_id} has no files on this node", hint="find its node with: formation vm list --all")
