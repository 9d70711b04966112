"""Writes a volume of a backup as a disk for a drill's clone, on the node that has the live volume.

That node has the volume's keys already. The target's node only passes encrypted objects on, so a drill gives nobody a key.

On `/formation/drill-disk/1`, the target's node sends a `WantedDisk`. The other node sends `_Read` messages, each of which gets
a frame for every object, empty if it is missing, and at last `StagedDisk` or `NoDisk`.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import aclosing
from itertools import chain
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import trio

from formation.backup.cipher import MissingKeyError
from formation.backup.keyring import Keyring
from formation.backup.objects import OBJECT_SIZE_MAX_BYTES, SLOT_COUNT, object_id
from formation.backup.reader import restore_disk
from formation.backup.target.drills import workflow_name
from formation.backup.target.key_box import KeyBox, unlock_keys
from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, DeniedError, FormationError, HostError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import ObjectId
from formation.core.model.volume import DiskId
from formation.core.model.workload.clone import clone_volume_name, drill_name
from formation.core.spec import DISK_GIB_MAX
from formation.core.units import KIB, MIB
from formation.node.features.backups.drills.reader import Read, TreeReader, with_reader
from formation.node.features.backups.peer_jobs import REQUEST_TIMEOUT_S
from formation.node.features.backups.targets.transfers import OpenTransfer, Transfers
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.transport import ByteStream
from formation.vmm.copies.service import Copies
from formation.vmm.disks.sets import DiskSets

PROTOCOL = "/formation/drill-disk/1"
# The ids of one index page, or an error.
MESSAGE_SIZE_MAX_BYTES = 16 * KIB
# As long as a slow target may take for one file.
SILENCE_S_MAX = 1800.0
# An account makes one drill at a time.
STREAM_COUNT_MAX, STREAM_PER_PEER_MAX = 4, 2
# What a drill leaves to the live apps, above the node's reserve.
HEADROOM_BYTES = 512 * MIB


class WantedDisk(msgspec.Struct, frozen=True, kw_only=True):
    """A volume in a backup."""

    owner: str
    target: str
    app: str
    volume: str
    set_id: str
    root: ObjectId
    data_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 56)]
    key_box: KeyBox | msgspec.UnsetType = msgspec.UNSET


class StagedDisk(msgspec.Struct, frozen=True, tag="staged"):
    """The retained disk that has it."""

    disk_id: DiskId
    used_mib: Annotated[int, msgspec.Meta(ge=0, le=DISK_GIB_MAX * 1024)]


class NoDisk(msgspec.Struct, frozen=True, tag="none"):
    """Why there is none."""

    cause: Literal["damage", "space", "keys", "node"]
    details: str


class _Read(msgspec.Struct, frozen=True, tag="read"):
    ids: Annotated[tuple[ObjectId, ...], msgspec.Meta(max_length=SLOT_COUNT)]


class _Message(msgspec.Struct, frozen=True, array_like=True):
    content: _Read | StagedDisk | NoDisk


def check_drill(local: LocalNode, *, owner: str, node_id: str, target: str) -> None:
    """Raise `DeniedError` unless a node has the turn at the drills of one of its targets."""
    view = local.state.view
    workflow = view.workflow(owner, workflow_name(node_id, target))
    if workflow is None or not workflow.key or workflow.runner != node_id or not view.may_write(node_id):
        raise DeniedError("no drill of this target is in progress", hint="formation app drill")


class DrillDisks:
    """Both sides of the protocol."""

    def __init__(self, local: LocalNode, copies: Copies, disk_sets: DiskSets, transfers: Transfers) -> None:
        self._local, self._copies, self._disk_sets, self._transfers = local, copies, disk_sets, transfers
        self._slots = Slots(count_max=STREAM_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)
        local.p2p.serve_stream(PROTOCOL, self._serve, is_bulk=True)

    async def stage(self, node_id: NodeId, wanted: WantedDisk, read: Read, opened: OpenTransfer) -> StagedDisk | NoDisk:
        """Have any node write a disk. On this node, its data may arrive later.

        Raises:
          FormationError: the target or the connection fails.
        """
        if node_id == self._local.node_id:
            return await self._write(wanted, read, opened)
        if not self._local.is_live_member(node_id):
            return NoDisk("node", f"node {self._local.node_name(node_id)} is unreachable")
        async with aclosing(await self._local.p2p.open_stream(node_id, PROTOCOL)) as stream:
            await _send(stream, encode(wanted))
            while isinstance(message := decode(await _receive(stream, MESSAGE_SIZE_MAX_BYTES), _Message).content, _Read):
                found = await read(message.ids)
                for key in message.ids:
                    await _send(stream, found.get(key, b""))
            return message

    async def _serve(self, caller: NodeId, stream: ByteStream) -> None:
        async def read(ids: Collection[bytes]) -> dict[bytes, bytes]:
            await _send(stream, encode(_Message(_Read(tuple(ids)))))
            intact = {}
            for key in ids:
                data = await _receive(stream, OBJECT_SIZE_MAX_BYTES)
                if object_id(data) == key:
                    intact[key] = data
            return intact

        try:
            with trio.fail_after(REQUEST_TIMEOUT_S):
                wanted = decode(await _receive(stream, MESSAGE_SIZE_MAX_BYTES), WantedDisk)
            await self._local.state.checked(
                lambda: check_drill(self._local, owner=wanted.owner, node_id=caller, target=wanted.target)
            )
            with self._slots.take(caller):
                last = await self._write(wanted, read)
        except FormationError as exc:
            last = NoDisk("node", exc.message)
        except trio.TooSlowError:
            return
        await _send(stream, encode(_Message(last)))

    async def _write(self, wanted: WantedDisk, read: Read, opened: OpenTransfer | None = None) -> StagedDisk | NoDisk:
        stores, keyring = self._copies.stores, await self._keys_of(wanted)
        if keyring is None:
            return NoDisk("keys", f"{self._local.settings.name} does not have the keys of volume {wanted.volume}")

        async def write(path: Path) -> None:
            def restore(source: TreeReader) -> None:
                # Compression hides how much space the file needs.
                restore_disk(source, keyring, wanted.root, wanted.volume, path, lambda *_: stores.check_spare(HEADROOM_BYTES))

            stores.check_spare(wanted.data_bytes + HEADROOM_BYTES)
            if opened is None or not await self._transfers.begin(
                opened, path, keyring=keyring, root=wanted.root, name=wanted.volume, headroom_bytes=HEADROOM_BYTES
            ):
                await with_reader(read, restore)

        name = clone_volume_name(drill_name(wanted.app), wanted.volume)
        try:
            disk_id, used_bytes = await self._disk_sets.stage_volume(wanted.owner, name, wanted.root, write)
        except MissingKeyError as exc:
            return NoDisk("keys", exc.message)
        except (NotFoundError, DecodeError) as exc:
            return NoDisk("damage", exc.message)
        except HostError as exc:
            return NoDisk("space", exc.message)
        return StagedDisk(disk_id, -(-used_bytes // MIB))

    async def _keys_of(self, wanted: WantedDisk) -> Keyring | None:
        """Return the keys of the tree's VM, and those that the tree has inherited."""
        keyring = await self._copies.keys.local(wanted.set_id) if self._is_own(wanted) else None
        if keyring is None or not wanted.key_box:
            return keyring
        return unlock_keys(wanted.key_box, keyring.secrets, root=wanted.root)

    def _is_own(self, wanted: WantedDisk) -> bool:
        """Whether the keys are the account's, and the volume is the app's."""
        view = self._local.state.view
        app, source = view.app(wanted.owner, wanted.app), view.backup_set(wanted.set_id) or view.vm(wanted.set_id)
        if app is None or source is None or source.owner != wanted.owner:
            return False
        services = chain.from_iterable(release.services for release in app.releases)
        return any(wanted.volume in service.spec.named_volumes for service in services)


async def _send(stream: ByteStream, payload: bytes) -> None:
    with trio.move_on_after(SILENCE_S_MAX):
        return await send_frame(stream, payload)
    raise UnavailableError("the other node does not read", hint="formation node list")


async def _receive(stream: ByteStream, size_max_bytes: int) -> bytes:
    with trio.move_on_after(SILENCE_S_MAX):
        return await receive_frame(stream, size_max_bytes=size_max_bytes)
    raise UnavailableError("the other node has fallen silent", hint="formation node list")
