"""API routes that update the kernel of this node's guests. They are image operations, so `ImageRelay` can forward them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import trio

from formation.api.image_jobs import ROLLBACK_KERNEL, UPDATE_KERNEL, ImageJob, KernelChanges
from formation.core.linux.architecture import Architecture
from formation.core.model.images.kernel import LISTED_VM_COUNT_MAX, KernelBuild, KernelChange, VmKernel
from formation.core.spec.containers import without_containers
from formation.node.features.images.kernels import architectures_in_use, boot_kernel
from formation.node.features.images.operations import with_progress
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, job_route
from formation.node.queries.local import LocalNode
from formation.pack.kernel.files import KERNEL_PACKAGE
from formation.pack.kernel.store import KernelStore
from formation.vmm.devices.kernels import GuestKernels

_Line = ImageJob[KernelChanges]
_OnProgress = Callable[[_Line], None]


class KernelApi:
    """Handlers for the kernel routes."""

    def __init__(self, local: LocalNode, guest_kernels: GuestKernels, kernel_store: KernelStore) -> None:
        self._local = local
        self._guest_kernels = guest_kernels
        self._kernel_store = kernel_store

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            job_route(UPDATE_KERNEL, self.update_kernel, for_operators=True),
            job_route(ROLLBACK_KERNEL, self.rollback_kernel, for_operators=True),
        )

    async def update_kernel(self, _: RouteRequest) -> Job[_Line]:
        """Download the newest kernel, busybox and SSH server for this node's VMs, which get them at their next start."""
        return Job(partial(self._for_each_architecture, self._update))

    async def rollback_kernel(self, _: RouteRequest) -> Job[_Line]:
        """Undo this node's last kernel update, from each VM's next start."""
        return Job(partial(self._for_each_architecture, self._roll_back))

    async def _for_each_architecture(
        self, change: Callable[[Architecture, _OnProgress], Awaitable[KernelChange]], send: SendLine[_Line]
    ) -> None:
        changes = [
            await with_progress(send, partial(change, each)) for each in architectures_in_use(self._local, self._guest_kernels)
        ]
        await send({"result": {"changes": msgspec.to_builtins(changes)}})

    async def _update(self, architecture: Architecture, on_progress: _OnProgress) -> KernelChange:
        def report(text: str) -> None:
            trio.from_thread.check_cancelled()
            trio.from_thread.run_sync(lambda: on_progress({"text": text}))

        before = self._kernel_store.newest(architecture.name)
        old = boot_kernel(
            self._local,
            self._guest_kernels,
            self._kernel_store,
            architecture,
            await trio.to_thread.run_sync(self._kernel_store.built_in, architecture),
        )
        # A download takes minutes. An abandoned thread ends at its next report, and the next update waits for its lock.
        update = partial(self._kernel_store.update, architecture, report)
        after = await trio.to_thread.run_sync(update, abandon_on_cancel=True)  # type: ignore[call-arg]
        changed = dict(after.packages.items() - before.packages.items()) if before else {}
        changed.pop(KERNEL_PACKAGE, None)
        change = KernelChange(
            architecture=architecture.name, old=old.kernel if old else None, new=after.kernel, packages=changed
        )
        return self._with_vms(change, lambda kernel: kernel.order < after.kernel.order)

    async def _roll_back(self, architecture: Architecture, _: _OnProgress) -> KernelChange:
        before = self._kernel_store.newest(architecture.name)
        await trio.to_thread.run_sync(self._kernel_store.roll_back, architecture)
        after = self._kernel_store.newest(architecture.name)
        change = KernelChange(
            architecture=architecture.name, old=before.kernel if before else None, new=after.kernel if after else None
        )
        return self._with_vms(change, lambda kernel: kernel == change.old != change.new)

    def _with_vms(self, change: KernelChange, is_affected: Callable[[KernelBuild], bool]) -> KernelChange:
        here = without_containers(self._local.placed_vms())
        kernels = ((vm, self._guest_kernels.running(vm.vm_id)) for vm in here if vm.spec.job is None)
        vms = tuple(
            VmKernel(name=vm.spec.name, owner=vm.owner, kernel=kernel)
            for vm, kernel in kernels
            if kernel and kernel.architecture == change.architecture and is_affected(kernel)
        )
        return msgspec.structs.replace(change, vms=vms[:LISTED_VM_COUNT_MAX], unlisted_vm_count=len(vms[LISTED_VM_COUNT_MAX:]))
