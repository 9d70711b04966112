"""Sends volumes from their disks to a target's node, without storing them in between.

A precopy reads the live disks at the target's pace. The export then captures only what has changed since, and spools that, so
that neither the guest nor its copies wait for the target.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass

import trio
from msgspec.structs import replace

from formation.backup.cipher import Cipher
from formation.backup.index import decrypt_root
from formation.backup.objects import LEAF_LEVEL, decode_header, object_id
from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK, DiskSource
from formation.backup.writer import PointWriter
from formation.core.errors import DecodeError, NotFoundError
from formation.core.ids import is_vm_id
from formation.core.units import MIB
from formation.node.features.backups.capture.buffers import Outbox, Spool
from formation.node.features.backups.capture.messages import ID_COUNT_MAX, Base, Coordinator, Task, Tree
from formation.node.features.backups.capture.subjects import Subject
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
    reader: str
    """Identifies the target among those of all nodes."""

    async def precopy(self) -> Tree | None:
        """Send the changes, unless they are few. The tree shows no single moment, and is only a base for the next task."""
        if await self._has_few_changes():
            return None
        with closing(self._new_spool()) as index:
            base = await self._open_base(index)
            async with self.subject.precopy(self._since(base)) as capture:
                if await trio.to_thread.run_sync(_listed_bytes, capture) <= SPOOLED_SIZE_MAX_BYTES:
                    return None
                return await self._write(capture, base, index, self.coordinator.take)

    async def export(self) -> Tree:
        """Send the volumes as they are at the backup's moment."""
        with closing(self._new_spool()) as index, closing(self._new_spool()) as changes:

            async def spool(objects: Mapping[bytes, bytes], _done_bytes: int, _total_bytes: int) -> None:
                await trio.to_thread.run_sync(changes.add, objects)

            base = await self._open_base(index)
            async with self.subject.capture(self._since(base)) as capture:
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
        changed_bytes = await self.copies.context.hypervisor.changed_bytes(vm_id, since=self._since(base))
        if changed_bytes is None or changed_bytes > SPOOLED_SIZE_MAX_BYTES:
            return False
        # The export would spool all data if it could not open the base.
        with closing(self._new_spool()) as index, suppress(DecodeError, NotFoundError):
            await self._fetch_pages([base.root], index)
            return self._has_all_disks(index.get(base.root))
        return False

    def _has_all_disks(self, root: bytes) -> bool:
        """Decrypting the base's root also proves that the coordinator has not made the tree up."""
        return self.subject.names <= {disk.name for disk in decrypt_root(Cipher(self.subject.keyring), root).disks}

    async def _write(self, capture: Capture, base: Base | None, index: Spool, deliver: Deliver) -> Tree:
        subject, outbox = self.subject, Outbox(index)
        disks = [_MeteredDisk(disk) for disk in capture.disks]
        # The listed blocks include those that the guest has discarded.
        total_bytes = min(subject.used_bytes, await trio.to_thread.run_sync(_listed_bytes, capture))
        writer = PointWriter(
            outbox,
            subject.keyring,
            disks,
            base=None if base is None else base.root,
            attachment=subject.attachment,
            repair=base is not None and base.is_damaged,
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
        return Tree(
            root=written.root,
            token=capture.token,
            taken_ms=capture.taken_ms,
            size_bytes=written.size_bytes,
            disks={disk.name: disk.top.size_bytes if disk.top else 0 for disk in writer.disks},
            image=subject.image,
            sealed_keys=self.copies.keys.sealed_for(self.task.owner, subject.keyring),
        )

    async def _open_base(self, index: Spool) -> Base | None:
        """Fetch the base's index. Return None if that is incomplete, or has other keys."""
        if (base := self.task.base) is None:
            return None
        try:
            wanted = await self._fetch_pages([base.root], index)
            has_all_disks = self._has_all_disks(index.get(base.root))
            while wanted:
                wanted = wanted[ID_COUNT_MAX:] + await self._fetch_pages(wanted[:ID_COUNT_MAX], index)
        except (DecodeError, NotFoundError):
            return None
        return base if has_all_disks and not base.is_damaged else replace(base, token="")

    async def _fetch_pages(self, ids: Sequence[bytes], index: Spool) -> list[bytes]:
        """Add pages to the index, and return the ids of the pages below them."""
        pages = await self._local_pages(ids)
        if rest := [each for each in ids if each not in pages]:
            pages |= {object_id(page): page for page in await self.coordinator.pages(rest)}
        if pages.keys() != set(ids):
            raise NotFoundError("the target has lost a part of the base's index")
        await trio.to_thread.run_sync(index.add, pages)
        headers = map(decode_header, pages.values())
        child_pages: list[bytes] = []
        for header in headers:
            if header.position.level > LEAF_LEVEL:
                child_pages += header.children.values()
        return child_pages

    async def _local_pages(self, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the pages that a whole base shares with the VM's own points, so that they need not cross the network."""
        stores, set_id, base = self.copies.stores, self.task.subject, self.task.base
        if base is None or base.is_damaged or not is_vm_id(set_id) or not stores.has(set_id):
            return {}
        store = stores.open(set_id)
        with suppress(NotFoundError):
            return await trio.to_thread.run_sync(lambda: {each: store.get(each) for each in ids if store.has(each)})
        return {}

    def _since(self, base: Base | None) -> str:
        return for_reader("" if base is None else base.token, self.reader)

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
