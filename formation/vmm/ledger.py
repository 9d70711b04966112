"""The VMs that may have resources on this node (`held.json`).

A VM is recorded before anything is created for it, and removed when nothing is left. The entry also has the name and trace id
for the final `vm.gone` event, after the VM's record has left the state.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import trio

from formation.core.errors import HostError
from formation.core.files.atomic_write import holds
from formation.core.files.formats import encode_file, read_file
from formation.vmm.hypervisor.process.vm_directory import write_durably

_FILE_NAME = "held.json"
_FIX = "remove the file: the node rebuilds it, but forgets migrations that were in progress"


class LedgerEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One VM's entry; the file maps VM ids to these."""

    name: str
    trace_id: str
    fence: tuple[int, int] = (0, 0)
    """The fence of the placement that brought the VM here; (0, 0) if it was found without one."""
    goes_to: str = ""
    """The migration target to which the lease may have been transferred, while the outcome is unknown."""
    comes_from: str = ""
    """The migration source, which held the lease under `fence`; cleared when the VM runs here."""
    restored: int = -1
    """The last `boot_generation` that was restored from a snapshot here. Later boots keep the current disks."""


class Ledger:
    """The ledger file, cached in memory. Raises `UnreadableFileError` if it exists but cannot be read."""

    def __init__(self, data_dir: Path) -> None:
        data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.folder = data_dir
        """The directory of all VMs."""
        self.failure: HostError | None = None
        """Why the last write failed. An entry may then be older than its placement."""
        self._path = data_dir / _FILE_NAME
        self._held = read_file(self._path, dict[str, LedgerEntry], fix=_FIX) or {}
        self._lock = trio.Lock()

    def __contains__(self, vm_id: str) -> bool:
        return vm_id in self._held

    def get(self, vm_id: str) -> LedgerEntry | None:
        """Return a VM's entry, if any."""
        return self._held.get(vm_id)

    def vm_ids(self) -> tuple[str, ...]:
        """Return all VM ids, sorted."""
        return tuple(sorted(self._held))

    async def add(self, vm_id: str, held: LedgerEntry) -> None:
        """Add or replace a VM's entry durably. Idempotent. Raises `HostError`."""
        async with self._lock:
            if self._held.get(vm_id) != held:
                await self._write({**self._held, vm_id: held})

    async def remove(self, vm_id: str) -> None:
        """Remove a VM's entry durably. Idempotent. Raises `HostError`."""
        async with self._lock:
            if vm_id in self._held:
                await self._write({other: held for other, held in self._held.items() if other != vm_id})

    async def _write(self, held: dict[str, LedgerEntry]) -> None:
        data = encode_file(held)
        try:
            await trio.to_thread.run_sync(write_durably, self._path, data)
        except HostError as exc:
            self.failure = exc
            # The write may have taken effect despite the error.
            self._held = held if holds(self._path, data) else self._held
            raise
        self._held, self.failure = held, None
