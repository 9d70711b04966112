"""Gives a container on the host what it is allowed of that host, and notices when a device is plugged in again."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from formation.core.errors import UnavailableError
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.on_host import OnHost
from formation.core.model.workload.host.rights import as_clone, as_on_host, host_permissions
from formation.core.spec import VmRecord
from formation.net.access import AllowedAccess
from formation.pack.guest.container.host_access import NETWORK_MOUNT, HostView
from formation.vmm.containers.attached.host_view import find_identities, find_view
from formation.vmm.hypervisor.interface import BootedVm

POLL_S = 1.0
# A device's files appear one after another, and udev then sets their owners.
SETTLE_S = 1.0


@dataclass(eq=False, repr=False)
class HostNeeds:
    """Serves all containers of one node."""

    access: AllowedAccess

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
        for name, path in view.shown_paths(record.spec.name).items():
            await process.show_host_path(name, path)
        if guest.on_host and guest.on_host.shares_network:
            await process.show_host_path(NETWORK_MOUNT, Path("/proc/self/ns/net"))
        return guest, view

    async def wait_replug(self, record: VmRecord, identities: dict[str, object] | None) -> str:
        """Return the device that is no longer the one in `identities`; None: the present ones."""
        assert record.spec.guest is not None
        needs = as_on_host(record.spec.guest).on_host or OnHost()
        if not needs.devices or _is_clone(record):
            await trio.sleep_forever()
        while True:
            found = await trio.to_thread.run_sync(find_identities, needs)
            identities = found if identities is None else identities
            if changed := [source for source, identity in found.items() if identity != identities.get(source)]:
                await trio.sleep(SETTLE_S)
                return changed[0]
            await trio.sleep(POLL_S)


def _is_clone(record: VmRecord) -> bool:
    return bool(record.spec.clone_of or record.spec.is_sealed)
