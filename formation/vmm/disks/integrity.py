"""Keeps a missing or damaged disk away from its guest and from the VM's copies.

Damage is repaired if that loses no file, and the original is retained. Otherwise the VM waits: restoring one disk would
discard writes and leave the VM's disks at different times, so its owner decides.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog
import trio

from formation.backup.incomplete_disk import trailer_of
from formation.core.errors import FormationError, HostError
from formation.core.files.atomic_write import disk_errors
from formation.core.ids import NodeId
from formation.core.model.workload.clone import original_of
from formation.core.model.workload.reasons import BEFORE_REPAIR, DAMAGED_ON, MISSING_ON
from formation.core.spec import GROWING_DISK_GIB, ROOT_DISK, VmRecord
from formation.core.spec.kept_data import has_disposable_root
from formation.core.units import GIB
from formation.vmm.dependencies import State, node_name
from formation.vmm.disks.live_restore.service import LiveRestores
from formation.vmm.disks.retention import Retention
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.hypervisor.process.layout import disk_file

log = structlog.get_logger(__name__)

# A guest that damages its disk at every boot must not fill the node with originals.
ORIGINAL_COUNT_MAX = 8
# A boot waits for the checks, which take 0.4 s per disk after a failover. More at once would only compete for the cores.
CHECK_CONCURRENCY_MAX = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskIntegrity:
    """Checks the disks of this node's VMs. Each method raises a `HostError` whose message names the disk and the fix."""

    node_id: NodeId
    state: State
    hypervisor: Hypervisor
    retention: Retention
    live: LiveRestores
    on_retained: Callable[[], Awaitable[None]]

    def check_present(self, record: VmRecord, names: Collection[str]) -> None:
        """Check that the VM has not lost any of these disks."""
        if lost := self.retention.lost_disks(record).intersection(names):
            name = min(lost, key=lambda one: (one == ROOT_DISK, one))
            raise HostError(f"{self._subject(name, MISSING_ON)}; {self._fix(record, name)}; or put {_path(record, name)} back")

    async def await_usable(self, record: VmRecord, names: Collection[str], *, starts_early: bool) -> None:
        """Wait for those of the disks that are still being restored, and that a guest cannot use like that."""
        await self.live.wait(self.needed_whole(record, names))
        for name in sorted(names):
            paths = (self._file(record, name),)
            if self.live.progress(paths) is None:
                continue
            if not starts_early or await self.hypervisor.find_damage(record.vm_id, name, replays=False):
                await self.live.wait(paths)

    def needed_whole(self, record: VmRecord, names: Collection[str]) -> list[Path]:
        """Return those of the incomplete disks that must grow, or whose journals a guest cannot replay."""
        spec, needed = record.spec, []
        read_only = {volume.name for volume in spec.volumes if volume.is_read_only}
        for name in sorted(names):
            with disk_errors(path := self._file(record, name)):
                trailer = trailer_of(path)
            size_gib = max(spec.disk_sizes_gib[name], GROWING_DISK_GIB if name in spec.growing_disks else 0)
            if trailer is not None and (name in read_only or trailer.size_bytes < size_gib * GIB):
                needed.append(path)
        return needed

    def _file(self, record: VmRecord, name: str) -> Path:
        return self.retention.ledger.folder / record.vm_id / disk_file(name)

    async def check(self, record: VmRecord, names: Collection[str], *, is_thorough: bool = False) -> None:
        """Check disks that a guest may be using. A disposable root does not keep the volumes from being copied."""
        names = set(names) - {ROOT_DISK} if has_disposable_root(record.spec) else names
        self.check_present(record, names)
        for name in sorted(self.retention.disk_names(record.vm_id).intersection(names)):
            if damage := await self.hypervisor.find_damage(record.vm_id, name, replays=False, is_thorough=is_thorough):
                subject = self._subject(name, DAMAGED_ON)
                raise HostError(f"{subject}: {damage}; the VM's next start tries a repair; or {self._fix(record, name)}")

    async def prepare(self, record: VmRecord, names: Collection[str], *, is_thorough: bool = False) -> None:
        """Replay the journals of disks that no guest has mounted, and repair their damage."""
        present = sorted(self.retention.disk_names(record.vm_id).intersection(names))
        for name, damage in (await self._replay_all(record.vm_id, present, is_thorough=is_thorough)).items():
            if damage and (obstacle := await self._repair(record, name)):
                raise HostError(
                    f"{self._subject(name, DAMAGED_ON)}: {damage}, and {obstacle}; {self._fix(record, name)}; "
                    f"or stop the VM and salvage {_path(record, name)} with e2fsck"
                )

    async def _replay_all(self, vm_id: str, names: Sequence[str], *, is_thorough: bool = False) -> dict[str, str]:
        """Return the damage of each disk, in the order of the names. One disk's error does not interrupt another's replay."""
        waiting, damages, errors = iter(names), dict.fromkeys(names, ""), list[FormationError]()

        async def replay_waiting() -> None:
            for name in waiting:
                try:
                    damages[name] = await self.hypervisor.find_damage(vm_id, name, replays=True, is_thorough=is_thorough)
                except FormationError as exc:
                    errors.append(exc)

        async with trio.open_nursery() as nursery:
            for _ in names[:CHECK_CONCURRENCY_MAX]:
                nursery.start_soon(replay_waiting)
        if errors:
            raise errors[0]
        return damages

    async def _repair(self, record: VmRecord, name: str) -> str:
        """Return why the disk was not repaired; empty if it was."""
        vm_id = record.vm_id
        if len(self._originals(vm_id)) >= ORIGINAL_COUNT_MAX:
            return "earlier originals must be removed before another repair (formation disk list)"
        try:
            if await self.hypervisor.repair_disk(vm_id, name, keep=partial(self._open_set, vm_id)):
                result = "repaired (any nameless files are in lost+found)"
            elif name == ROOT_DISK and has_disposable_root(record.spec):
                await self.hypervisor.move_volume_out(vm_id, name, await self._open_set(vm_id) / disk_file(name))
                result = "replaced"
            else:
                return "a repair could lose files"
        except HostError as exc:
            return f"the repair failed ({exc.message})"
        log.warning("vm.disk_repaired", vm_id=vm_id, disk=name)
        if record.spec.clone_of and record.spec.app and original_of(record.spec.app.app):
            # It is only a copy, and each drill or rehearsal would leave another.
            for disk_id in self._originals(vm_id):
                await self.retention.remove(disk_id)
            return ""
        await self.retention.add_notice(record, f"{_title(name)} was {result}; formation disk list has its damaged original")
        await self.on_retained()
        return ""

    def _originals(self, vm_id: str) -> list[str]:
        return [key for key, one in self.retention.origins.items() if (one.vm_id, one.reason) == (vm_id, BEFORE_REPAIR)]

    async def _open_set(self, vm_id: str) -> Path:
        origin = self.retention.origin_of(vm_id, BEFORE_REPAIR)
        return await self.retention.open_set(self.retention.folders.free_id(vm_id, origin.fence), origin)

    def _subject(self, name: str, condition: str) -> str:
        return _title(name) + condition + node_name(self.state.view, self.node_id)

    def _fix(self, record: VmRecord, name: str) -> str:
        view = self.state.view
        backups, volume = view.backup_set(record.vm_id), self.retention.named_volume(record, name)
        command = f"formation vm recover {record.spec.name} --to {node_name(view, self.node_id)}"
        if (backups and (name in backups.newest_disks if backups.points else backups.head)) or (
            volume and view.volume_point(volume)
        ):
            return f"restore the newest backup with: {command}"
        present, vm = self.retention.disk_names(record.vm_id), record.spec.name
        if name == ROOT_DISK or not present:
            return f"it has no backup; start again with all disks empty with: {command} --empty"
        if volume is None:
            command = f"formation vm volume remove {vm} {name}"
        else:
            command = f"formation volume detach {name}" if name in present else f"formation volume recover {name} --empty"
        return f"it has no backup; continue without its data with: {command}"


def _title(name: str) -> str:
    return "the root disk" if name == ROOT_DISK else f"volume {name}"


def _path(record: VmRecord, name: str) -> str:
    return f"vms/{record.vm_id}/{disk_file(name)}"
