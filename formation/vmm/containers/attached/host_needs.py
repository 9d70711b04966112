"""Gives a container on the host what it is allowed of that host, and notices when its devices or disks change."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.on_host import OnHost
from formation.core.model.workload.host_rights import as_clone, as_on_host, host_permissions
from formation.core.spec import VmRecord
from formation.net.access import AllowedAccess
from formation.pack.guest.container.host_access import NETWORK_MOUNT, HostView, mount_name
from formation.vmm.containers.app_guest import AppGuest
from formation.vmm.containers.attached.host_view import find_identity, find_view
from formation.vmm.containers.handle import Container
from formation.vmm.hypervisor.interface import BootedVm

POLL_S = 1.0
# A device's files appear one after another, and udev then sets their owners.
SETTLE_S = 1.0


@dataclass(eq=False, repr=False)
class HostNeeds:
    """Serves all containers of one node."""

    access: AllowedAccess
    _lock: trio.Lock = field(default_factory=trio.Lock)

    def missing(self, record: VmRecord) -> list[str]:
        """Return the permissions that a container lacks. A clone goes without those."""
        assert record.spec.guest is not None
        needed, allowed = host_permissions(record.spec.guest), self.access.on_host(record)
        return [] if _is_clone(record) else [each for each in needed if each not in allowed]

    def options(self, record: VmRecord) -> GuestOptions:
        """Return a container's options on the host. Raises `UnavailableError`, whose message continues `waiting for`."""
        assert record.spec.guest is not None
        if missing := self.missing(record):
            command = self.access.command(record, *missing)
            raise UnavailableError(f"a permission, which this command gives on its node: sudo {command}")
        guest = as_on_host(record.spec.guest)
        return as_clone(guest, self.access.on_host(record)) if _is_clone(record) else guest

    async def find(self, record: VmRecord) -> tuple[GuestOptions, HostView]:
        """Return a container's options, and what the host has for them now. Raises as `options` does."""
        guest = self.options(record)
        is_privileged = bool(guest.container and guest.container.is_privileged)
        view = await trio.to_thread.run_sync(partial(find_view, guest.on_host or OnHost(), is_privileged=is_privileged))
        view.silent_ports = tuple(each.path for each in record.spec.serial_devices if _is_clone(record))
        return guest, view

    async def provide(self, record: VmRecord, process: BootedVm) -> tuple[GuestOptions, HostView]:
        """Like `find`, and show the runtime the paths. Raises `FormationError`."""
        guest, view = await self.find(record)
        async with self._lock:
            for name, path in view.shown_paths(record.spec.name).items():
                await process.show_host_path(name, path)
        if guest.on_host and guest.on_host.shares_network:
            await process.show_host_path(NETWORK_MOUNT, Path("/proc/self/ns/net"))
        return guest, view

    async def wait_change(self, record: VmRecord, container: Container) -> None:
        """Return once a container's devices or disks are no longer the host's."""
        assert record.spec.guest is not None
        needs = as_on_host(record.spec.guest).on_host or OnHost()
        if _is_clone(record) or not (needs.devices or needs.mounts):
            await trio.sleep_forever()
        while await trio.to_thread.run_sync(find_identity, needs) == container.note.host_identity:  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        await trio.sleep(SETTLE_S)

    async def release(self, record: VmRecord, guest: AppGuest) -> None:
        """Unmount the system paths of a container that has ended, so that the host can let go of their disks."""
        async with self._lock:
            for mount in record.spec.on_host.mounts if record.spec.on_host and record.vm_id not in guest.starting else ():
                with suppress(FormationError):
                    await guest.process.show_host_path(mount_name(record.spec.name, mount.path), None)


def _is_clone(record: VmRecord) -> bool:
    return bool(record.spec.clone_of or record.spec.is_sealed)
