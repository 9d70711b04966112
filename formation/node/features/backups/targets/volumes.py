"""Sends an app's named volumes to a target, as they are at one moment.

A volume is read from its disk. One that no VM has comes from its last point instead, if that has all its writes
and the target has no tree that its file could continue.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Literal

from msgspec import UNSET
from msgspec.structs import replace

from formation.backup.target.packs import Packs
from formation.backup.target.record import AppBackup, SavedVolume
from formation.core.app import AppRecord
from formation.core.errors import ConflictError, NotFoundError, RemoteFault
from formation.core.ids import NodeId, is_vm_id
from formation.core.model.copies import PointRef
from formation.core.model.volume import VolumeRecord
from formation.core.spec.architectures import architecture_of
from formation.core.units import GIB, MIB
from formation.node.features.backups.capture.coordinator import (
    Assignment,
    flush_writers,
    node_of,
    older_node_result,
    run_together,
    takes_tasks,
    warnings_of,
)
from formation.node.features.backups.capture.messages import Base, Result, Task, Tree
from formation.node.features.backups.capture.subjects import last_user
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.points import try_points
from formation.node.features.backups.targets.restored import restored_bases
from formation.node.features.backups.targets.sources import Sources
from formation.node.queries.local import LocalNode
from formation.releases import Capability
from formation.vmm.copies.holder import POINT_SIZE_FACTOR_MAX, point_size_max_bytes
from formation.vmm.copies.service import Copies
from formation.vmm.disks.mirrors.session import Mirrored
from formation.vmm.disks.sets import DiskSets
from formation.vmm.hypervisor.capture import CaptureInterruptedError

# 8 MiB of blocks.
BATCH_COUNT = 32
# A round of precopies that sends no more than this was short, so the app has changed little meanwhile.
LAST_ROUND_SIZE_MAX_BYTES = 64 * MIB
# An app may write faster than the target takes its data.
ROUND_COUNT_MAX = 4
# A file's time and a point's come from clocks that may differ slightly.
STALE_AFTER_MS = 5000


@dataclass(frozen=True, slots=True, kw_only=True)
class SentVolumes:
    """The fields of `AppBackup` that describe the volumes."""

    volumes: tuple[SavedVolume, ...]
    taken_ms: int
    pause_ms: int
    warnings: tuple[str, ...]
    mirrored: tuple[Mirrored, ...]
    """What the volumes have of the app's host folders."""


@dataclass(slots=True, kw_only=True)
class Volumes:
    """The volumes of one backup. An attempt continues from what the earlier ones have sent."""

    local: LocalNode
    copies: Copies
    disk_sets: DiskSets
    sources: Sources
    connection: Connection
    packs: Packs
    target_name: str
    report: Callable[..., None]
    """See `Contents`."""
    takes_points: bool
    remarks: set[str]
    """See `Contents`."""
    _bases: dict[str, Base] = field(default_factory=dict)
    """Maps the id of a VM or of a detached volume to the tree against which its next backup is written."""
    _earlier: dict[str, Base] = field(default_factory=dict)
    """Maps a volume's name to its last tree, if another subject can continue that."""
    _base_sizes_bytes: dict[str, int] = field(default_factory=dict)

    async def continue_from(self, backup: AppBackup) -> None:
        """Send only what differs from an earlier backup, and what the target has lost of that one."""
        for volume in sorted(backup.volumes, key=lambda each: each.taken_ms):
            is_whole = await self.connection.run(self.packs.is_whole, volume.root)
            base = Base(root=volume.root, token=volume.token, is_damaged=not is_whole, key_box=volume.key_box or UNSET)
            self._bases[volume.set_id] = base
            if volume.key_box:
                self._earlier[volume.name] = base
            self._base_sizes_bytes[volume.set_id] = volume.size_bytes

    async def continue_restored(self, app: AppRecord) -> None:
        """Send only what differs from the backup that this node has restored, as far as the target can copy that."""
        if self.local.state.view.has_level(Capability.INHERITED_KEYS.since):
            self._earlier |= await restored_bases(self.local, self.connection, self.packs, app)

    async def send(self, app: AppRecord, mounted: Collection[str]) -> SentVolumes:
        """Send the app's volumes. Those in `mounted` must be included if they have any data.

        Raises:
          CaptureInterruptedError: another operation on the app took precedence.
        """
        local = self.local
        records = (local.state.view.volume(app.owner, name) for name in sorted({*mounted, *app.volumes}))
        volumes = [volume for volume in records if volume is not None]
        saved: list[SavedVolume] = []
        by_subject: dict[str, list[VolumeRecord]] = {}
        for volume in volumes:
            if volume.taken_ms:
                by_subject.setdefault(volume.vm_id, []).append(volume)
            elif (found := await self._send_last_point(volume, is_required=volume.name in mounted)) is not None:
                saved.append(found)
            elif self._has_readable_file(volume):
                by_subject[volume.volume_id] = [volume]
        await self._precopy(by_subject)
        warnings = await flush_writers(local, self.copies, self.disk_sets, app.owner, app.name)
        if self.takes_points:
            # They come first, so that a restore by time prefers the backup, which also has the host folders.
            vm_ids = filter(is_vm_id, by_subject)
            skipped = await try_points(
                local, self.copies, self.disk_sets, app.owner, {vm_id: self._base_sizes_bytes.get(vm_id, 0) for vm_id in vm_ids}
            )
            self.remarks.update(skipped)
        started_ms = local.now_ms()
        results = await self._export(by_subject)
        for subject, its_volumes in by_subject.items():
            saved += [await self._describe(volume, subject, results[subject]) for volume in its_volumes]
        self._check_in_place(volumes)
        # Another node's clock may be wrong.
        taken_ms = min(max([started_ms, *(volume.taken_ms for volume in saved)]), local.now_ms())
        mirrored = chain.from_iterable(result.mirrored or () for result in results.values())
        return SentVolumes(
            volumes=tuple(sorted(saved, key=lambda volume: volume.name)),
            taken_ms=taken_ms,
            pause_ms=max((result.pause_ms for result in results.values()), default=0),
            warnings=tuple(dict.fromkeys([*warnings, *warnings_of(local, results)])),
            mirrored=tuple(mirrored),
        )

    async def _precopy(self, by_subject: Mapping[str, Sequence[VolumeRecord]]) -> None:
        for _ in range(ROUND_COUNT_MAX):
            before_bytes = self.packs.sent_bytes
            for subject, volumes in by_subject.items():
                assignment = self._assign("precopy", subject, volumes)
                if not takes_tasks(self.local, assignment.node_id):
                    continue
                results = await run_together(self.local, self.copies, self.disk_sets, [assignment])
                if (tree := results[subject].tree) is not None:
                    self._bases[subject] = Base(root=tree.root, token=tree.token, key_box=tree.key_box)
                    self._base_sizes_bytes[subject] = tree.size_bytes
            if self.packs.sent_bytes - before_bytes <= LAST_ROUND_SIZE_MAX_BYTES:
                return

    async def _export(self, by_subject: Mapping[str, Sequence[VolumeRecord]]) -> dict[str, Result]:
        assignments, results = [], {}
        for subject, volumes in by_subject.items():
            assignment = self._assign("export", subject, volumes)
            if takes_tasks(self.local, assignment.node_id):
                assignments.append(assignment)
            else:
                number = await self.sources.point(assignment.node_id, assignment.task.owner, subject)
                results[subject] = older_node_result(self.local, assignment.node_id, number)
        return results | await run_together(self.local, self.copies, self.disk_sets, assignments)

    def _assign(self, kind: Literal["precopy", "export"], subject: str, volumes: Sequence[VolumeRecord]) -> Assignment:
        first, vm = volumes[0], self.local.state.view.vm(subject)
        size_max_bytes = POINT_SIZE_FACTOR_MAX * GIB * first.size_gib if vm is None else point_size_max_bytes(vm)
        report = partial(
            self.report, f"sending {', '.join(self.local.own_volume(each.name, each.owner) for each in volumes)} to"
        )
        base = self._bases.get(subject)
        earlier = tuple(
            dict.fromkeys(found for each in volumes if (found := self._earlier.get(each.name, base)) and found != base)
        )
        return Assignment(
            node_of(self.local, subject) if first.taken_ms else first.node_id,
            Task(kind=kind, owner=first.owner, subject=subject, target=self.target_name, base=base, earlier=earlier or UNSET),
            _Destination(self.connection, self.packs, report, size_max_bytes),
        )

    async def _describe(self, volume: VolumeRecord, subject: str, result: Result) -> SavedVolume:
        """Return a volume as its task has sent it, or send the point that an older node has taken."""
        backups, tree = self.local.state.view.backup_set(subject), result.tree
        if tree is not None and volume.name in tree.disks:
            # The set's boxes also have the keys of the VM's earlier nodes.
            sealed_keys = (*(() if backups is None else backups.sealed_keys), *tree.sealed_keys)
            return _from_tree(volume, subject, replace(tree, sealed_keys=tuple(dict.fromkeys(sealed_keys))))
        is_in_point = tree is None and backups is not None and volume.name in backups.newest_disks
        saved = self._find_point(volume, PointRef(subject, result.point_number)) if is_in_point else None
        if saved is None:
            raise CaptureInterruptedError(
                f"volume {self.local.own_volume(volume.name, volume.owner)} has not arrived in its VM",
                hint="formation volume list",
            )
        try:
            await self._send_point(saved, owner=volume.owner)
        except NotFoundError as exc:
            # A point may be pruned during a long upload. The next one shares most of what was sent.
            raise CaptureInterruptedError(exc.message, hint=exc.hint) from exc
        return saved

    def _check_in_place(self, volumes: Sequence[VolumeRecord]) -> None:
        """Raise `CaptureInterruptedError` if a volume that was not frozen may have been written to."""
        for volume in volumes:
            now = self.local.state.view.volume(volume.owner, volume.name)
            if not volume.taken_ms and now is not None and (now.taken_ms or now.disk_id != volume.disk_id):
                raise CaptureInterruptedError(
                    f"volume {self.local.own_volume(volume.name, volume.owner)} was attached or replaced during the backup"
                )

    def _has_readable_file(self, volume: VolumeRecord) -> bool:
        local, node_id = self.local, NodeId(volume.node_id)
        # An older node cannot restore a tree without a root disk.
        if not local.state.view.has_level(Capability.COMMON_CAPTURE.since):
            return False
        if not volume.disk_id or not node_id or last_user(local, volume) is None:
            return False
        return node_id == local.node_id or local.is_live_member(node_id)

    async def _send_last_point(self, volume: VolumeRecord, *, is_required: bool) -> SavedVolume | None:
        """Send the point of a volume that no VM has. Return None if there is none, or if the volume's file is better."""
        if volume.release is not None and self._has_readable_file(volume):
            raise CaptureInterruptedError(f"volume {self.local.own_volume(volume.name, volume.owner)} is being detached")
        saved = self._find_point(volume, volume.point)
        behind_ms = math.inf if saved is None else volume.written_ms - saved.taken_ms
        # A point has none of the blocks that the target's tree has inherited.
        is_continued = volume.name in self._earlier and volume.written_ms > 0
        if (behind_ms > 0 or is_continued) and self._has_readable_file(volume):
            return None
        if behind_ms > STALE_AFTER_MS and is_required and volume.disk_id:
            hint = "start or upgrade the volume's node: formation volume list"
            raise ConflictError(
                f"no point has the last writes to volume {self.local.own_volume(volume.name, volume.owner)}", hint=hint
            )
        if saved is None:
            return None
        try:
            await self._send_point(saved, owner=volume.owner)
        except NotFoundError:
            if self._has_readable_file(volume):
                return None
            raise
        return saved

    def _find_point(self, volume: VolumeRecord, ref: PointRef | None) -> SavedVolume | None:
        backups = None if ref is None else self.local.state.view.backup_set(ref.set_id)
        if ref is None or backups is None or backups.owner != volume.owner or (point := backups.point(ref.number)) is None:
            return None
        return SavedVolume.of(volume, backups, point)

    async def _send_point(self, volume: SavedVolume, *, owner: str) -> None:
        report = partial(self.report, f"sending {self.local.own_volume(volume.name, owner)} to")
        destination = _Destination(self.connection, self.packs, report, volume.size_bytes)
        missing = self.packs.missing(volume.root, BATCH_COUNT)
        async with self.copies.stores.pin(volume.set_id, volume.root):
            while ids := await self.connection.run(lambda: next(missing, [])):
                await destination.take(
                    await self.sources.objects(volume.set_id, ids), destination.taken_bytes, volume.size_bytes
                )


@dataclass(slots=True)
class _Destination:
    """Implements `Destination`."""

    connection: Connection
    packs: Packs
    report: Callable[[int, int], None]
    size_max_bytes: int
    """Keeps a faulty node from filling the target."""
    taken_bytes: int = 0

    async def pages(self, ids: Sequence[bytes]) -> Sequence[bytes]:
        with suppress(NotFoundError):
            return await self.connection.run(lambda: [self.packs.get(each) for each in ids])
        return ()

    async def absent(self, ids: Collection[bytes]) -> set[bytes]:
        return await self.connection.run(self.packs.absent, ids)

    async def take(self, objects: Mapping[bytes, bytes], done_bytes: int, total_bytes: int) -> None:
        def add() -> None:
            absent = self.packs.absent(objects)
            for object_id, data in objects.items():
                if object_id in absent:
                    self.packs.add(object_id, data)

        self.taken_bytes += sum(map(len, objects.values()))
        if self.taken_bytes > self.size_max_bytes:
            raise RemoteFault("a node sent more data than the volumes can hold")
        self.report(done_bytes, total_bytes)
        if objects:
            await self.connection.run(add)


def _from_tree(volume: VolumeRecord, subject: str, tree: Tree) -> SavedVolume:
    return SavedVolume(
        name=volume.name,
        volume_id=volume.volume_id,
        size_gib=volume.size_gib,
        is_growing=bool(volume.is_growing),
        architecture=architecture_of(volume),
        set_id=subject,
        root=tree.root,
        token=tree.token,
        taken_ms=tree.taken_ms,
        size_bytes=tree.size_bytes,
        data_bytes=tree.disks[volume.name],
        image=tree.image,
        sealed_keys=tree.sealed_keys,
        key_box=tree.key_box or None,
    )
