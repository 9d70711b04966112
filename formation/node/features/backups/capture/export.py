"""Sends volumes from their disks to a target's node, without storing them in between.

A precopy reads the live disks at the target's pace. The export then captures only what has changed since, and spools that, so
that neither the guest nor its copies wait for the target.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import reduce

import trio
from msgspec import UNSET, UnsetType

from formation.backup.keyring import Keyring
from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK, DiskSource
from formation.backup.target.key_box import lock_keys
from formation.backup.writer import PointWriter
from formation.core.ids import is_vm_id
from formation.core.units import MIB
from formation.node.features.backups.capture.bases import Bases, OpenBase
from formation.node.features.backups.capture.buffers import Outbox, Spool
from formation.node.features.backups.capture.messages import ID_COUNT_MAX, Coordinator, Task, Tree
from formation.node.features.backups.capture.subjects import Subject
from formation.node.features.backups.capture.volume_keys import VolumeKeys
from formation.releases import Capability
from formation.vmm.copies.service import Copies
from formation.vmm.hypervisor.capture import Capture, for_reader

# Changes up to this size are left to the export, because blocks that keep changing would otherwise be sent twice.
SPOOLED_SIZE_MAX_BYTES = 64 * MIB
# Each leaf page that is read ahead of the target takes up to 16 MiB of memory.
LEAF_COUNT_MAX = 3

Deliver = Callable[[Mapping[bytes, bytes], int, int], Awaitable[None]]
"""Takes what `Coordinator.take` does."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Export:
    """One task of the kind `precopy` or `export`."""

    copies: Copies
    task: Task
    subject: Subject
    coordinator: Coordinator
    volume_keys: VolumeKeys
    reader: str
    """Identifies the target among those of all nodes."""

    async def precopy(self) -> Tree | None:
        """Send the changes, unless they are few. The tree shows no single moment, and is only a base for the next task."""
        if await self._has_few_changes():
            return None
        with closing(self._new_spool()) as index:
            base = await self._bases(index).open()
            async with self.subject.precopy(self._since(base.token)) as capture:
                if await trio.to_thread.run_sync(_listed_bytes, capture) <= SPOOLED_SIZE_MAX_BYTES:
                    return None
                return await self._write(capture, base, index, self.coordinator.take)

    async def export(self) -> Tree:
        """Send the volumes as they are at the backup's moment."""
        with closing(self._new_spool()) as index, closing(self._new_spool()) as changes:

            async def spool(objects: Mapping[bytes, bytes], _done_bytes: int, _total_bytes: int) -> None:
                await trio.to_thread.run_sync(changes.add, objects)

            base = await self._bases(index).open()
            async with self.subject.capture(self._since(base.token)) as capture:
                tree = await self._write(capture, base, index, spool)
            ids, done_bytes = changes.ids(), 0
            for start in range(0, len(ids), ID_COUNT_MAX):
                objects = await trio.to_thread.run_sync(changes.get_all, ids[start : start + ID_COUNT_MAX])
                done_bytes += sum(map(len, objects.values()))
                await self.coordinator.take(objects, done_bytes, changes.size_bytes)
        return tree

    async def _has_few_changes(self) -> bool:
        """Ask the hypervisor, which saves most backups a capture."""
        base, vm_id = self.task.base, self.task.subject
        if base is None or base.is_damaged or not is_vm_id(vm_id):
            return False
        changed_bytes = await self.copies.context.hypervisor.changed_bytes(vm_id, since=self._since(base.token))
        if changed_bytes is None or changed_bytes > SPOOLED_SIZE_MAX_BYTES:
            return False
        # The export would spool all data if it could not open the base.
        with closing(self._new_spool()) as index:
            return await self._bases(index).has_all_disks()

    async def _write(self, capture: Capture, base: OpenBase, index: Spool, deliver: Deliver) -> Tree:
        subject, outbox = self.subject, Outbox(index)
        disks = [_MeteredDisk(disk) for disk in capture.disks]
        # The listed blocks include those that the guest has discarded.
        total_bytes = min(subject.used_bytes, await trio.to_thread.run_sync(_listed_bytes, capture))
        writer = PointWriter(
            outbox,
            subject.keyring,
            disks,
            base=base.root,
            attachment=subject.attachment,
            repair=base.is_damaged,
            earlier=base.disks,
            inherited=base.inherited,
        )
        positions = writer.read_disks(LEAF_COUNT_MAX)
        try:
            while await trio.to_thread.run_sync(lambda: next(positions, None)) is not None:
                await deliver(outbox.take(), min(total_bytes, sum(disk.read_bytes for disk in disks)), total_bytes)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(positions.close)
        written = writer.finish()
        await deliver(outbox.take(), total_bytes, total_bytes)
        keyrings = [subject.keyring, *filter(None, [base.inherited])]
        return Tree(
            root=written.root,
            token=capture.token,
            taken_ms=capture.taken_ms,
            size_bytes=written.size_bytes,
            disks={disk.name: disk.top.size_bytes if disk.top else 0 for disk in writer.disks},
            image=subject.image,
            sealed_keys=tuple(box for each in keyrings for box in self.copies.keys.sealed_for(self.task.owner, each)),
            key_box=await self._hand_down(written.root, reduce(Keyring.merged, keyrings)),
        )

    async def _hand_down(self, root: bytes, keyring: Keyring) -> bytes | UnsetType:
        """Let the volumes' next VMs inherit a tree's keys, unless a member's release would overlook inherited ones."""
        subject = self.subject
        if not self.copies.context.state.view.has_level(Capability.INHERITED_KEYS.since):
            return UNSET
        for volume in sorted(subject.volumes):
            await self.volume_keys.remember(self.task.owner, volume, subject.keyring)
        return lock_keys(keyring, subject.keyring.secrets[-1], root=root)

    def _bases(self, index: Spool) -> Bases:
        return Bases(
            copies=self.copies,
            task=self.task,
            subject=self.subject,
            coordinator=self.coordinator,
            volume_keys=self.volume_keys,
            index=index,
        )

    def _since(self, token: str) -> str:
        return for_reader(token, self.reader)

    def _new_spool(self) -> Spool:
        return Spool(self.copies.context.ledger.folder)


class _MeteredDisk:
    """A `DiskSource` that counts the data read, because the position within a sparse disk says little about the progress."""

    def __init__(self, disk: DiskSource) -> None:
        self.name, self.size_bytes, self.is_incremental = disk.name, disk.size_bytes, disk.is_incremental
        self.read_bytes = 0
        self._disk = disk

    def blocks(self) -> Iterator[int]:
        return self._disk.blocks()

    def read(self, block: int) -> bytes:
        if (data := self._disk.read(block)) is not ZERO_BLOCK:
            self.read_bytes += len(data)
        return data


def _listed_bytes(capture: Capture) -> int:
    block_count = 0
    for disk in capture.disks:
        block_count += sum(1 for _ in disk.blocks())
    return block_count * BLOCK_SIZE_BYTES
