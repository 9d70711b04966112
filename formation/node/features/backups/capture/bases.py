"""Fetches the index of the trees at a target against which a task writes.

A named volume that was last sent by another VM keeps its unchanged blocks. The new tree thus *inherits* their keys, while all
new blocks get the subject's own.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from formation.backup.attachment import decode_attachment
from formation.backup.cipher import Cipher
from formation.backup.index import Disk, Root, decrypt_root, key_ids_of
from formation.backup.keyring import SEALED_KEY_COUNT_MAX, Keyring
from formation.backup.objects import LEAF_LEVEL, decode_header, object_id
from formation.backup.target.key_box import unlock_keys
from formation.core.errors import DecodeError, NotFoundError
from formation.core.ids import is_vm_id
from formation.core.model.restriction import permits
from formation.node.features.backups.capture.buffers import Spool
from formation.node.features.backups.capture.messages import ID_COUNT_MAX, Base, Coordinator, Task
from formation.node.features.backups.capture.subjects import Subject
from formation.node.features.backups.capture.volume_keys import VolumeKeys
from formation.vmm.copies.service import Copies


@dataclass(slots=True, kw_only=True)
class OpenBase:
    """What a new tree continues."""

    root: bytes | None = None
    """The subject's own last tree."""
    token: str = ""
    """See `Base`."""
    is_damaged: bool = False
    disks: dict[str, Disk] = field(default_factory=dict)
    """The disks of that tree, and the volumes that it lacks from the trees of other subjects."""
    inherited: Keyring | None = None
    """The keys that these disks need beside the subject's own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bases:
    """Adds the pages of a task's bases to `index`. A base that is incomplete, or whose keys are not here, is left out."""

    copies: Copies
    task: Task
    subject: Subject
    coordinator: Coordinator
    volume_keys: VolumeKeys
    index: Spool

    async def has_all_disks(self) -> bool:
        """Whether the subject's own base opens, and has each of its disks."""
        with suppress(DecodeError, NotFoundError):
            if (base := self.task.base) is not None and (keyring := self._keys_of_own(base)) is not None:
                return self.subject.names <= {disk.name for disk in (await self._fetch_root(base, keyring)).disks}
        return False

    async def open(self) -> OpenBase:
        """Fetch the whole index."""
        opened = OpenBase()
        with suppress(DecodeError, NotFoundError):
            opened = await self._open_own()
        for base in self.task.earlier or ():
            with suppress(DecodeError, NotFoundError):
                await self._add_volumes(opened, base)
        return opened

    async def _open_own(self) -> OpenBase:
        if (base := self.task.base) is None or (keyring := self._keys_of_own(base)) is None:
            return OpenBase()
        disks = {disk.name: disk for disk in (await self._fetch_root(base, keyring)).disks}
        for disk in disks.values():
            await self._fetch_disk(base, disk)
        inherited = keyring.without(self.subject.keyring)
        if inherited is not None and len(inherited.keys) > SEALED_KEY_COUNT_MAX:
            return OpenBase()
        token = base.token if self.subject.names <= disks.keys() and not base.is_damaged else ""
        return OpenBase(root=base.root, token=token, is_damaged=base.is_damaged, disks=disks, inherited=inherited)

    async def _add_volumes(self, opened: OpenBase, base: Base) -> None:
        wanted = self.subject.volumes - opened.disks.keys()
        secrets = [secret for name in sorted(wanted) for secret in await self.volume_keys.secrets(self.task.owner, name)]
        if not base.key_box or (keyring := unlock_keys(base.key_box, secrets, root=base.root)) is None:
            return
        root, cipher = await self._fetch_root(base, keyring), Cipher(keyring)
        spec = decode_attachment(root.attachment).spec
        if not _is_within(self.subject.only_on, spec.only_on):
            return
        for disk in (each for each in root.disks if each.name in wanted.intersection(spec.named_volumes)):
            await self._fetch_disk(base, disk)
            used = cipher.keys_with(await trio.to_thread.run_sync(key_ids_of, self.index, cipher, disk))
            inherited = Keyring.of([*used, *(opened.inherited.keys if opened.inherited else ())])
            inherited = inherited and inherited.without(self.subject.keyring)
            # The owner gets them in one box.
            if inherited is None or len(inherited.keys) <= SEALED_KEY_COUNT_MAX:
                opened.disks[disk.name], opened.inherited = disk, inherited
                opened.is_damaged |= base.is_damaged

    def _keys_of_own(self, base: Base) -> Keyring | None:
        keyring = self.subject.keyring
        return unlock_keys(base.key_box, keyring.secrets, root=base.root) if base.key_box else keyring

    async def _fetch_root(self, base: Base, keyring: Keyring) -> Root:
        """Decrypting the root also proves that the coordinator has not made the tree up."""
        await self._fetch_pages(base, [base.root])
        return decrypt_root(Cipher(keyring), self.index.get(base.root))

    async def _fetch_disk(self, base: Base, disk: Disk) -> None:
        wanted = [disk.top.object_id] if disk.top else []
        while wanted:
            wanted = wanted[ID_COUNT_MAX:] + await self._fetch_pages(base, wanted[:ID_COUNT_MAX])

    async def _fetch_pages(self, base: Base, ids: Sequence[bytes]) -> list[bytes]:
        """Add pages to the index, and return the ids of the pages below them."""
        pages = {} if base.is_damaged else await self._local_pages(ids)
        if rest := [each for each in ids if each not in pages]:
            pages |= {object_id(page): page for page in await self.coordinator.pages(rest)}
        if pages.keys() != set(ids):
            raise NotFoundError("the target has lost a part of the base's index")
        await trio.to_thread.run_sync(self.index.add, pages)
        headers = map(decode_header, pages.values())
        child_pages: list[bytes] = []
        for header in headers:
            if header.position.level > LEAF_LEVEL:
                child_pages += header.children.values()
        return child_pages

    async def _local_pages(self, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the pages that a whole base shares with the VM's own points, so that they need not cross the network."""
        stores, set_id = self.copies.stores, self.task.subject
        if not is_vm_id(set_id) or not stores.has(set_id):
            return {}
        store = stores.open(set_id)
        with suppress(NotFoundError):
            return await trio.to_thread.run_sync(lambda: {each: store.get(each) for each in ids if store.has(each)})
        return {}


def _is_within(only_on: Sequence[str], former: tuple[str, ...]) -> bool:
    """Whoever gets the heir's keys can decrypt the former VM's trees, so that VM must have been allowed on the same nodes."""
    return not former or (bool(only_on) and all(permits(former, node_id) for node_id in only_on))
