"""Keeps a VM's disks ready on a standby node whose hypervisor cannot start before the data has arrived.

| directory in `standby/` | its files |
|---|---|
| `SET_ID.ROOT.ROOT` | are synced, and equal that point |
| `SET_ID.BASE.ROOT` | are being changed from one point to the other. `BASE` is empty at first |
| `SET_ID` | are being deleted |

Each rename is synced before a file changes. An interrupted change is repeated, so the stores keep the trees that the names
mention. Any error deletes the files: they are only a cache, and a failover without them restores the point. For the same reason
they count against no limit, take only space that nothing has reserved, and are deleted when something else needs it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import structlog
import trio

from formation.backup.keyring import Keyring
from formation.backup.reader import count_data, read_manifest, update_disk
from formation.backup.store import ObjectStore
from formation.core.errors import ConflictError, FormationError
from formation.core.failover import could_host
from formation.core.files.atomic_write import disk_errors, sync_directory
from formation.core.ids import NodeId
from formation.core.model.copies import Point
from formation.core.units import GIB, MIB
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.keys import Keys
from formation.vmm.copies.stores import Stores
from formation.vmm.disks.growth import RESERVE_BYTES_MAX
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import remove_tree

log = structlog.get_logger(__name__)

STANDBY_FOLDER = "standby"
"""Subdirectory of the VM manager's data directory."""
SWEEP_S = 5.0
# A point of a smaller stored size is restored in a second or two.
POINT_SIZE_MIN_BYTES = 64 * MIB
# The disks are gone well before a guest's growing disk meets the node's reserve.
SPARE_MIN_BYTES = RESERVE_BYTES_MAX + 5 * GIB
# New disks need this multiple of their size, so that they are not written and deleted in turns.
ROOM_FACTOR = 1.25
# The pause after disks have failed or did not fit.
RETRY_S = 3600.0
_NAME = re.compile(r"[^.]+\.([0-9a-f]{64}|)\.([0-9a-f]{64})")


def standby_roots(data_dir: Path, set_id: str) -> set[bytes]:
    """Return the trees of a set that its ready disks depend on."""
    return {root for path in (data_dir / STANDBY_FOLDER).glob(f"{set_id}.*") for root in _roots_of(path) if root}


def standby_bytes(data_dir: Path, set_id: str = "") -> int:
    """Return the space that the ready disks of one set take, or those of all."""
    size_bytes = 0
    with suppress(OSError):
        for path in (data_dir / STANDBY_FOLDER).glob(f"{set_id}*/*"):
            size_bytes += path.stat().st_blocks * 512
    return size_bytes


@dataclass(slots=True)
class ReadyDisks:
    """One set's directory. The methods block, and raise `FormationError`."""

    path: Path
    lock: trio.Lock = field(default_factory=trio.Lock)
    """Held to call a method."""
    is_unwanted: bool = False

    def advance(self, store: ObjectStore, keyring: Keyring, root: bytes, poll: Callable[[], None]) -> None:
        """Make the files equal a point. `poll` may raise to interrupt that."""
        with disk_errors(self.path):
            if not any(_roots_of(self.path)):
                remove_tree(self.path)
                self.path.parent.mkdir(mode=0o700, exist_ok=True)
                self.path.mkdir(mode=0o700)
                self._rename(b"", root)
            while (roots := _roots_of(self.path)) != (root, root):
                base, target = roots
                if base == target:
                    target = root
                # Also after a kill, which may have come between the rename and its sync.
                self._rename(base, target)
                self._write(store, keyring, base, target, poll)
                self._rename(target, target)

    def move_to(self, folder: Path) -> None:
        """Replace another directory with this one."""
        with disk_errors(folder):
            remove_tree(folder)
            folder.parent.mkdir(mode=0o700, exist_ok=True)
            self.path.rename(folder)
            sync_directory(self.path.parent)

    def delete(self) -> None:
        """Delete the directory, if it exists."""
        with disk_errors(self.path):
            # On a full disk the rename can fail. A file that is missing is noticed too.
            with suppress(OSError):
                self._rename()
            remove_tree(self.path)

    def _write(self, store: ObjectStore, keyring: Keyring, base: bytes, root: bytes, poll: Callable[[], None]) -> None:
        files = {self.path / disk_file(disk.name): disk.name for disk in read_manifest(store.get(root), keyring).disks}
        for path in set(self.path.iterdir()).difference(files):
            path.unlink()
        for path, name in files.items():
            update_disk(store, keyring, root, name, path, lambda _done, _total: poll(), base=base or None)
        sync_directory(self.path)

    def _rename(self, *roots: bytes) -> None:
        self.path = self.path.rename(self.path.with_name(".".join((_set_of(self.path), *(root.hex() for root in roots)))))
        sync_directory(self.path.parent)


class Standby:
    """The ready disks on this node."""

    def __init__(self, context: CopyContext, stores: Stores, keys: Keys) -> None:
        self._context, self._stores, self._keys = context, stores, keys
        self._folder = context.folder.with_name(STANDBY_FOLDER)
        self._disks = {_set_of(path): ReadyDisks(path) for path in self._folder.glob("*")}
        self._retry_at_s: dict[str, float] = {}

    async def take(self, set_id: str, root: bytes, folder: Path) -> None:
        """If a set has ready disks, make them equal a point that is whole here, and move them to `folder`."""
        if (disks := self._disks.get(set_id)) is not None:
            await self._advance(set_id, disks, root, then=lambda: disks.move_to(folder))
            await self._drop(set_id, "the VM starts here")

    async def follow(self) -> None:
        """Apply new points, one at a time, until cancelled."""
        while True:
            await trio.sleep(SWEEP_S)
            self._retry_at_s = {set_id: at_s for set_id, at_s in self._retry_at_s.items() if at_s > trio.current_time()}
            for set_id in [each.set_id for each in self._context.state.view.backup_sets()]:
                if (point := self._wanted_point(set_id)) is None or self._stores.runner_of(set_id) == self._context.node_id:
                    continue
                if set_id not in self._disks and await self._is_worth_starting(set_id, point):
                    self._disks[set_id] = ReadyDisks(self._folder / set_id)
                if (disks := self._disks.get(set_id)) and _roots_of(disks.path) != (point.root, point.root):
                    await self._advance(set_id, disks, point.root)

    async def trim(self) -> None:
        """Delete the disks that have no use or no room, also while they are being written, until cancelled."""
        while True:
            await trio.sleep(SWEEP_S)
            shortfall_bytes, self._stores.shortfall_bytes = self._stores.shortfall_bytes, 0
            sizes = {set_id: standby_bytes(self._folder.parent, set_id) for set_id in self._disks}
            if shortfall_bytes > sum(sizes.values()):
                shortfall_bytes = 0
            for set_id in sorted(sizes, key=lambda one: (self._is_coming(one), -sizes[one])):
                has_no_use = self._context.state.is_settled and self._wanted_point(set_id) is None
                if has_no_use or await self._keys.local(set_id) is None:
                    await self._drop(set_id, "this node is no longer a standby")
                elif shortfall_bytes > 0 or self._room_bytes() < 0:
                    shortfall_bytes -= sizes[set_id]
                    self._retry_at_s[set_id] = trio.current_time() + RETRY_S
                    await self._drop(set_id, "the space is needed")

    def _wanted_point(self, set_id: str) -> Point | None:
        """Return the newest point here of a VM that could fail over to this node, and would then wait for its disks."""
        view, own_id = self._context.state.view, self._context.node_id
        record, backups, node = view.vm(set_id), view.backup_set(set_id), view.node(own_id)
        if record is None or backups is None or node is None or self._context.hypervisor.capabilities.starts_early:
            return None
        if self._stores.runner_of(set_id) == own_id:
            is_expected = record.status.has is None
        else:
            is_expected = self._keys.is_standby(backups, own_id) and could_host(node, record.spec, record.owner)
        return next((point for point in reversed(backups.points) if own_id in point.holders), None) if is_expected else None

    def _is_coming(self, set_id: str) -> bool:
        runner = self._stores.runner_of(set_id)
        return runner in ("", self._context.node_id) or not self._context.is_live(NodeId(runner))

    def _room_bytes(self) -> int:
        """Return how much more the ready disks may take. A VM that is coming reserves the capacity for its own."""
        used_bytes = sum(standby_bytes(self._folder.parent, one) for one in self._disks if not self._is_coming(one))
        unreserved_bytes = max(0, self._context.free(self._context.node_id).disk_gib) * GIB
        return min(unreserved_bytes - used_bytes, self._stores.spare_bytes() - SPARE_MIN_BYTES)

    async def _is_worth_starting(self, set_id: str, point: Point) -> bool:
        if point.size_bytes < POINT_SIZE_MIN_BYTES or set_id in self._retry_at_s:
            return False
        if (keyring := await self._keys.local(set_id)) is None:
            return False
        # The repair of copies deals with a point that cannot be read.
        with suppress(FormationError):
            async with self._stores.pin(set_id, point.root) as holding:
                size_bytes = await trio.to_thread.run_sync(_data_bytes, holding.store, keyring, point.root)
            if size_bytes * ROOM_FACTOR <= self._room_bytes():
                return True
        self._retry_at_s[set_id] = trio.current_time() + RETRY_S
        return False

    async def _advance(self, set_id: str, disks: ReadyDisks, root: bytes, *, then: Callable[[], None] = lambda: None) -> None:
        def poll() -> None:
            trio.from_thread.check_cancelled()
            if disks.is_unwanted:
                raise ConflictError("they are being deleted")

        try:
            async with self._stores.pin(set_id, root) as holding, disks.lock:
                if (keyring := await self._keys.local(set_id)) is not None and not disks.is_unwanted:
                    await trio.to_thread.run_sync(disks.advance, holding.store, keyring, root, poll)
                    await trio.to_thread.run_sync(then)
        except FormationError as exc:
            self._retry_at_s[set_id] = trio.current_time() + RETRY_S
            await self._drop(set_id, exc.message)

    async def _drop(self, set_id: str, reason: str) -> None:
        if (disks := self._disks.get(set_id)) is None:
            return
        disks.is_unwanted = True
        async with disks.lock:
            if self._disks.get(set_id) is disks:
                await trio.to_thread.run_sync(disks.delete)
                del self._disks[set_id]
                log.info("copy.standby_ended", set_id=set_id, reason=reason)


def _set_of(path: Path) -> str:
    return path.name.partition(".")[0]


def _roots_of(path: Path) -> tuple[bytes, bytes]:
    found = _NAME.fullmatch(path.name)
    return (bytes.fromhex(found[1]), bytes.fromhex(found[2])) if found else (b"", b"")


def _data_bytes(store: ObjectStore, keyring: Keyring, root: bytes) -> int:
    return sum(count_data(store, keyring, root, disk.name) for disk in read_manifest(store.get(root), keyring).disks)
