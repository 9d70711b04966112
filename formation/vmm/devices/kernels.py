"""Boots guests with the node's kernel update, falls back if that fails, and knows which kernel each guest runs.

A boot that fails with a kernel which is new to the VM is repeated with the previous update, and then with the image's own
files, whatever the restart policy. If that fails too, the kernel was not the cause. Otherwise the VM avoids the update until it
is stopped or restarted. A kernel with which the VM was last ready is never blamed, so an unrelated failure downgrades nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

import structlog
import trio

from formation.core.errors import FormationError, HostError
from formation.core.model.images.kernel import KernelBuild, parse_banner
from formation.core.model.workload.reasons import parse_reason
from formation.pack.guest import BUSYBOX_PROGRAM
from formation.pack.kernel.store import KernelStore
from formation.vmm.hypervisor.interface import BootedVm, BootRequest, Hypervisor, is_on_host
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.machine.status import Notice
from formation.vmm.runtime_state import KernelState, RuntimeState

# The pauses before a guest that is paused or busy is asked again. The last one repeats.
_ASK_PAUSES_S = (5.0, 30.0, 300.0)
_ASK_TIMEOUT_S = 30.0

log = structlog.get_logger(__name__)


class Catalog(Protocol):
    """Remembers each VM's last kernel across restarts of the node."""

    def kernel_of(self, vm_id: str) -> KernelBuild | None:
        """Return what was noted."""

    async def note_kernel(self, vm_id: str, kernel: KernelBuild | None) -> None:
        """Raises `HostError`."""


class GuestKernels:
    """The kernels of this node's guests. Without a `store`, each boots its image's."""

    def __init__(
        self, store: KernelStore | None, *, hypervisor: Hypervisor, catalog: Catalog, runtimes: Mapping[str, RuntimeState]
    ) -> None:
        self._store, self._hypervisor, self._catalog, self._runtimes = store, hypervisor, catalog, runtimes

    async def boot(self, request: BootRequest) -> BootedVm:
        """Boot a guest from its disks. The request has the image's files."""
        if self._store is None or request.on_host is not None:
            return await self._hypervisor.boot_vm(request)
        runtime = self._runtimes[request.vm_id]
        state, choose = runtime.kernel, partial(self._store.boot_files, request.kernel_path, request.initrd_paths)
        while True:
            files = await trio.to_thread.run_sync(partial(choose, skipped=frozenset(state.failed)))
            update = files.update if files.kernel != self.last(request.vm_id) else None
            state.on_trial = (update.name, update.kernel.version) if update else None
            try:
                vm = await self._hypervisor.boot_vm(
                    replace(request, kernel_path=files.kernel_path, initrd_paths=files.initrd_paths)
                )
                break
            except HostError as exc:
                # A job's run is never started twice.
                if exc.retryable or not _fall_back(request.vm_id, state, exc.message) or request.run:
                    raise
        state.running, state.started_ms = files.kernel, vm.started_ms
        newest = self._store.newest(files.kernel.architecture) if files.kernel else None
        if newest is not None and newest.name in state.failed:
            runtime.notices[Notice.KERNEL] = f"it runs an older kernel, because it did not boot with {newest.kernel.version}"
        return vm

    async def prepare(self, request: BootRequest) -> None:
        """Call `Hypervisor.prepare_boot` with the files that `boot` would try first."""
        if self._store is not None:
            choose = partial(self._store.boot_files, request.kernel_path, request.initrd_paths, skipped=frozenset[str]())
            files = await trio.to_thread.run_sync(choose)
            request = replace(request, kernel_path=files.kernel_path, initrd_paths=files.initrd_paths)
        await self._hypervisor.prepare_boot(request)

    def note_end(self, vm: BootedVm, end: End) -> bool:
        """Record why a guest has ended. Returns whether its next boot will use an older kernel for that reason."""
        state = self._runtimes[vm.vm_id].kernel
        if end.cause is Cause.REQUESTED and not vm.run:
            state.failed.clear()
        has_failed = end.cause is Cause.BOOT_FAILED and not parse_reason(end.reason).is_failing
        return has_failed and state.started_ms == vm.started_ms and _fall_back(vm.vm_id, state, end.reason)

    async def identify(self, vm: BootedVm) -> None:
        """Record a ready guest's kernel. One that was moved, restored or adopted is asked for it."""
        if self._store is None or is_on_host(vm):
            return
        state, pauses = self._runtimes[vm.vm_id].kernel, iter(_ASK_PAUSES_S)
        while state.started_ms != vm.started_ms:
            try:
                _, banner = await vm.agent.run((BUSYBOX_PROGRAM, "cat", "/proc/version"), timeout_s=_ASK_TIMEOUT_S)
            except (FormationError, trio.TooSlowError):
                await trio.sleep(next(pauses, _ASK_PAUSES_S[-1]))
            else:
                state.running, state.started_ms, state.on_trial = parse_banner(banner), vm.started_ms, None
        with suppress(HostError):
            await self._catalog.note_kernel(vm.vm_id, state.running)

    def running(self, vm_id: str) -> KernelBuild | None:
        """Return the kernel of a guest that is running or sleeping; None if there is none, or it is not known."""
        runtime = self._runtimes.get(vm_id)
        if runtime is None or (vm := runtime.live_vm) is None:
            return None
        if runtime.kernel.started_ms == vm.started_ms:
            return runtime.kernel.running
        return self.last(vm_id) if runtime.is_asleep else None

    def last(self, vm_id: str) -> KernelBuild | None:
        """Return the kernel of the VM's last guest that was ready on this node."""
        return self._catalog.kernel_of(vm_id)

    def pending(self, vm_id: str) -> KernelBuild | None:
        """Return the newer kernel that a guest gets at its next start; None if it has the newest."""
        kernel = self.running(vm_id)
        update = self._store.newest(kernel.architecture) if kernel and self._store else None
        return update.kernel if kernel and update and update.kernel.order > kernel.order else None


def _fall_back(vm_id: str, state: KernelState, reason: str) -> bool:
    if state.on_trial is None:
        state.failed.clear()
        return False
    name, version = state.on_trial
    log.warning("vm.kernel_failed", vm_id=vm_id, version=version, reason=reason)
    state.failed.add(name)
    return True
