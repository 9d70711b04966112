"""Keeps the VMs of one backup in step."""

from __future__ import annotations

from collections.abc import Iterable

import trio

from formation.core.errors import RemoteFault
from formation.vmm.copies.runner.captures import Step
from formation.vmm.hypervisor.capture import CaptureInterruptedError


class Barrier:
    """No VM passes a step before all have reached it.

    They also reserve their captures in the order of their ids, so that the backups to two targets cannot wait for each other.
    """

    def __init__(self, vm_ids: Iterable[str]) -> None:
        self.interruption: CaptureInterruptedError | None = None
        self._reached = dict.fromkeys(vm_ids, 0)
        self._changed = trio.Event()

    async def reach(self, vm_id: str, step: Step) -> None:
        """Return when a VM may continue. Raises `CaptureInterruptedError` if another one never will."""
        if step - 1 != self._reached.get(vm_id):
            raise RemoteFault("a node took the steps of a backup out of order")
        self._reached[vm_id] = step
        self._wake()
        while self.interruption is None:
            if self._may_continue(vm_id, step):
                return
            await self._changed.wait()
        raise CaptureInterruptedError(self.interruption.message)

    def check_passed(self, vm_id: str) -> None:
        """Raise `RemoteFault` if a VM's task has ended without taking all steps."""
        if self._reached.get(vm_id, Step.FROZEN) != Step.FROZEN:
            raise RemoteFault("a node left out steps of a backup")

    def interrupt(self, cause: CaptureInterruptedError) -> None:
        """Release all VMs, because one has given up."""
        self.interruption = self.interruption or cause
        self._wake()

    def _may_continue(self, vm_id: str, step: Step) -> bool:
        if min(self._reached.values()) < step:
            return False
        return all(reached >= Step.RESERVED for other, reached in self._reached.items() if other < vm_id)

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
