"""Remembers each VM's last capture token, so that a node restart does not make it read all disks again."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.errors import FormationError
from formation.core.files.formats import encode_file, read_file
from formation.vmm.copies.runner.staging import Base
from formation.vmm.hypervisor.process.vm_directory import write_durably

log = structlog.get_logger(__name__)

BASES_FOLDER = "copy-bases"
"""Subdirectory of the VM manager's data directory."""


class Origin(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Changes whenever a VM's disks are replaced; see `LedgerEntry`."""

    fence: tuple[int, int]
    restored: int


class _StoredBase(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    root: str
    token: str
    origin: Origin


class Bases:
    """One file for each VM. They are only a cache, so errors are not raised."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._saved: dict[str, _StoredBase] = {}

    async def load(self, vm_id: str, root: bytes, *, origin: Origin) -> Base:
        """Return a point as a base, with its token if it was written here from the same disks."""
        try:
            stored = await trio.to_thread.run_sync(lambda: read_file(self._path(vm_id), _StoredBase, fix="remove the file"))
        except FormationError as exc:
            log.warning("copy.base_not_loaded", vm_id=vm_id, error=exc.message)
            stored = None
        is_same = stored is not None and (stored.root, stored.origin) == (root.hex(), origin)
        return Base(root=root, token=stored.token if stored is not None and is_same else "")

    async def save(self, vm_id: str, base: Base, *, origin: Origin) -> None:
        """Store the base of a VM's next point."""
        stored = _StoredBase(root=base.root.hex(), token=base.token, origin=origin)

        def write() -> None:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            write_durably(self._path(vm_id), encode_file(stored))

        if self._saved.get(vm_id) != stored:
            try:
                await trio.to_thread.run_sync(write)
            except (FormationError, OSError) as exc:
                log.warning("copy.base_not_saved", vm_id=vm_id, error=str(exc))
            else:
                self._saved[vm_id] = stored

    async def keep_only(self, vm_ids: Collection[str]) -> None:
        """Delete the files of all other VMs."""

        def remove() -> None:
            with suppress(OSError):
                for path in self._folder.glob("*.json"):
                    if path.stem not in vm_ids:
                        path.unlink()

        self._saved = {vm_id: stored for vm_id, stored in self._saved.items() if vm_id in vm_ids}
        await trio.to_thread.run_sync(remove)

    def _path(self, vm_id: str) -> Path:
        return self._folder / f"{vm_id}.json"
