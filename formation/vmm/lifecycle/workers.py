"""Runs at most one reconciliation at a time per VM. Callers schedule one and never wait for it.

A request during a reconciliation causes another one afterwards. An unexpected exception affects only its VM, which then backs
off. Requests made while the service is not running are picked up by the next sweep.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import trio

from formation.supervision import contain, contained, report_fault, supervise

_TASK = "VM reconciliation"


class Work(Protocol):
    """What a worker does for its VM."""

    async def reconcile(self, vm_id: str) -> None:
        """Move a VM towards its desired state."""

    def interrupt(self, vm_id: str) -> None:
        """Cancel a VM's current step if it is no longer wanted."""

    def rest(self, vm_id: str) -> None:
        """Delay a VM's next reconciliation after an unexpected exception."""


class Workers:
    """The reconciliation workers of one node."""

    def __init__(self) -> None:
        self.fault_count = 0
        """The number of unexpected exceptions."""
        self._dirty: set[str] = set()
        self._working: set[str] = set()
        self._nursery: trio.Nursery | None = None
        self._reconciler: Work | None = None

    @property
    def working_count(self) -> int:
        """The number of VMs that are being reconciled."""
        return len(self._working)

    @contextmanager
    def open(self, nursery: trio.Nursery, reconciler: Work) -> Iterator[None]:
        """Run the workers in this nursery for the duration of the block."""
        self._nursery, self._reconciler = nursery, reconciler
        try:
            yield
        finally:
            self._nursery = self._reconciler = None

    def schedule(self, vm_id: str) -> None:
        """Schedule a reconciliation of a VM."""
        self._dirty.add(vm_id)
        if self._nursery is None or self._reconciler is None:
            return
        with contained(_TASK):
            self._reconciler.interrupt(vm_id)
        if vm_id not in self._working:
            self._working.add(vm_id)
            self._nursery.start_soon(contain, _TASK, self._work, self._reconciler, vm_id)

    def schedule_in(self, vm_id: str, in_s: float) -> None:
        """Schedule a reconciliation in `in_s` seconds."""
        self.schedule_at(vm_id, trio.current_time() + in_s)

    def schedule_at(self, vm_id: str, at: float) -> None:
        """Schedule a reconciliation at a time on trio's clock."""
        self.spawn(_TASK, self._schedule_later, vm_id, at)

    def spawn(self, name: str, task: Callable[..., Awaitable[Any]], *arguments: Any) -> None:
        """Start a background task, unless the service has stopped. An error ends only that task, and is reported as `name`."""
        if self._nursery is not None:
            self._nursery.start_soon(contain, name, task, *arguments)

    def spawn_supervised(self, name: str, task: Callable[..., Awaitable[Any]], *arguments: Any) -> None:
        """Like `spawn`, but restart the task whenever it fails."""
        self.spawn(name, supervise, name, task, *arguments)

    async def _schedule_later(self, vm_id: str, at: float) -> None:
        await trio.sleep_until(at)
        self.schedule(vm_id)

    async def _work(self, reconciler: Work, vm_id: str) -> None:
        """Reconcile a VM until no request is pending. This is a supervision boundary."""
        try:
            while vm_id in self._dirty:
                self._dirty.discard(vm_id)
                await reconciler.reconcile(vm_id)
        except Exception as exc:  # noqa: BLE001 - supervision boundary
            self.fault_count += 1
            exc.add_note(f"The VM was {vm_id}.")
            report_fault(_TASK, exc)
            reconciler.rest(vm_id)
        finally:
            self._working.discard(vm_id)
        if vm_id in self._dirty:
            self.schedule(vm_id)
