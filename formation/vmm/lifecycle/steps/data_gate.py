"""Postpones the steps that need all of a disk that is still being restored.

A step that waited itself would keep its guest out of rotation, its containers from starting, or other VMs from booting.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from formation.core.errors import HostError
from formation.core.spec import VmRecord
from formation.vmm.disks.catalog import disks_of
from formation.vmm.disks.integrity import DiskIntegrity
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.steps import Step


class DataGate:
    """If a restore is stuck, the step runs and reports that."""

    def __init__(self, context: LifecycleContext, integrity: DiskIntegrity) -> None:
        self._context, self._integrity, self._live = context, integrity, integrity.live
        self._waiting: set[str] = set()
        self._stuck: set[str] = set()

    def delays(self, vm_id: str, step: Step) -> bool:
        """Whether a step must not run yet. If so, the VM is reconciled again later."""
        record = self._context.state.view.vm(vm_id) if step in (Step.BOOT, Step.FIT, Step.MOVE) else None
        if record is None or self._live.progress_of(vm_id) is None:
            return False
        if vm_id in self._stuck:
            self._stuck.remove(vm_id)
            return False
        # The step meets the same error.
        with suppress(HostError):
            if self._live.progress(paths := self._needed(record, step)) is not None:
                if vm_id not in self._waiting:
                    self._waiting.add(vm_id)
                    self._context.workers.spawn("wait for restored data", self._wait, vm_id, paths)
                return True
        return False

    def _needed(self, record: VmRecord, step: Step) -> list[Path]:
        observer, vm_id = self._context.observer, record.vm_id
        since = max(observer.fitted_revision(vm_id), observer.retention.catalog.get(vm_id).began_at_revision)
        if step is Step.MOVE or any(snapshot.revision > since for snapshot in record.spec.snapshots):
            return self._live.disks_of(vm_id)
        is_used = step is Step.BOOT or observer.runtime(vm_id).vm is not None
        return self._integrity.needed_whole(record, disks_of(record.spec)) if is_used else []

    async def _wait(self, vm_id: str, paths: list[Path]) -> None:
        try:
            await self._live.wait(paths)
        except HostError:
            self._stuck.add(vm_id)
        finally:
            self._waiting.remove(vm_id)
        self._context.workers.schedule(vm_id)
