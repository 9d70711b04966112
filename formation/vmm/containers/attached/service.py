"""Holds a container back until it can have its NAS volumes and devices, and serves those while it runs.

A container that loses a device or a permission is stopped, and then waits like a new one. Few programs open a port again by
themselves. One whose NAS goes away keeps running, and its mount options decide whether it waits or gets errors.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

import trio

from formation.core.errors import UnavailableError
from formation.core.model.workload.gate import Gate, gate_of, gates_of
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.reasons import SERIAL_DEVICE, WAITING_PREFIX
from formation.core.spec import VmRecord
from formation.net.access import AllowedAccess
from formation.pack.guest.container.attached import serial_minor
from formation.pack.guest.container.host_access import HostView
from formation.vmm.containers.app_guest import AppGuest
from formation.vmm.containers.attached.host_needs import HostNeeds
from formation.vmm.containers.attached.nas import NasClient, why_not_allowed
from formation.vmm.containers.attached.nas_wire import Obstacle
from formation.vmm.containers.attached.serial import SerialRelay
from formation.vmm.containers.attached.serial_port import SerialPort, open_port
from formation.vmm.containers.handle import Container
from formation.vmm.dependencies import State
from formation.vmm.hypervisor.interface import Hypervisor, is_on_host
from formation.vmm.secrets import SecretStore

DEVICE_RETRY_S = 2.0
# A transfer to another account also ends a container's permissions.
OWNER_POLL_S = 5.0


@dataclass(eq=False, repr=False, kw_only=True)
class Attachments:
    """Serves all containers of one node."""

    state: State
    access: AllowedAccess
    hypervisor: Hypervisor
    secrets: SecretStore
    spawn: Callable[[Callable[[], Awaitable[None]]], None]

    def __post_init__(self) -> None:
        self._clients: dict[str, NasClient] = {}
        self._host = HostNeeds(self.access)
        self._busy_ports: set[int] = set()
        self._waits: dict[tuple[str, int, int], tuple[str, float]] = {}
        """For each requested start, its obstacle and the time of the next attempt."""

    async def prepare(self, record: VmRecord, guest: AppGuest) -> str:
        """Check a container's devices, and mount its volumes. Return what it must wait for; empty if nothing.

        Raises:
          FormationError: its secrets are missing.
        """
        self._waits = {key: wait for key, wait in self._waits.items() if trio.current_time() < wait[1]}
        key = record.vm_id, record.spec.generation, record.spec.revision
        if key not in self._waits:
            if (obstacle := await self._attempt(record, guest)) is None:
                return ""
            self._waits[key] = obstacle.text, trio.current_time() + obstacle.retry_s
        return self._waits[key][0]

    async def _attempt(self, record: VmRecord, guest: AppGuest) -> Obstacle | None:
        if is_on_host(guest.process):
            try:
                await self._host.find(record)
            except UnavailableError as exc:
                return Obstacle(exc.message, DEVICE_RETRY_S)
        elif record.spec.on_host and record.spec.on_host.is_required and not record.spec.clone_of:
            return Obstacle(f"{record.spec.runs_in} to run on the host; formation vm show says why it does not")
        for path in _device_paths(record, guest):
            try:
                async with self._open(record, path):
                    pass
            except UnavailableError as exc:
                return Obstacle(f"{SERIAL_DEVICE}{path}, which {exc.message}", DEVICE_RETRY_S)
        for mount in record.spec.nas_mounts:
            secrets = await self.secrets.find(record)
            options = (secrets.private.nas_options if secrets else None) or {}
            if obstacle := await self.nas_client(guest).mount(record, mount, options.get(mount.volume.name, ())):
                return obstacle
        return None

    async def provide(self, record: VmRecord, guest: AppGuest) -> tuple[GuestOptions, HostView]:
        """See `HostNeeds.provide`."""
        return await self._host.provide(record, guest.process)

    async def release(self, record: VmRecord, guest: AppGuest) -> None:
        """See `HostNeeds.release`."""
        await self._host.release(record, guest)

    async def serve(self, record: VmRecord, guest: AppGuest, container: Container) -> str:
        """Serve a running container until cancelled, or return a status reason with what it has lost."""
        losses: list[str] = []

        async def relay(path: str) -> None:
            losses.append(f"{SERIAL_DEVICE}{path}, which {await self._relay(record, container, path)}")
            nursery.cancel_scope.cancel()

        async def follow_devices() -> None:
            await self._host.wait_change(record, container)
            losses.append("a device or a disk of its host, which was unplugged or plugged in")
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for path in _device_paths(record, guest):
                nursery.start_soon(relay, path)
            if is_on_host(guest.process):
                nursery.start_soon(follow_devices)
            while self._is_allowed(record, guest):
                if record.spec.nas_mounts:
                    self.nas_client(guest).started[record.vm_id] = record
                with trio.move_on_after(OWNER_POLL_S):
                    await self.access.changed.wait()
            losses.append("a permission that its node has withdrawn")
            nursery.cancel_scope.cancel()
        return WAITING_PREFIX + losses[0]

    def _is_allowed(self, record: VmRecord, guest: AppGuest) -> bool:
        if is_on_host(guest.process) and self._host.missing(record):
            return False
        if (self.state.view.vm(record.vm_id) or record).owner != record.owner:
            return False
        if any(why_not_allowed(self.access, record, mount.volume) for mount in record.spec.nas_mounts):
            return False
        return all(self.access.device_user(record, path) is not None for path in _device_paths(record, guest))

    def nas_client(self, guest: AppGuest) -> NasClient:
        """Return the client of an app VM's process, which follows its permissions from then on."""
        self._clients = {vm_id: each for vm_id, each in self._clients.items() if not each.process.has_ended}
        client = self._clients.get(guest.vm_id)
        if client is None or client.process is not guest.process:
            client = NasClient(guest=guest, state=self.state, access=self.access, hypervisor=self.hypervisor)
            self._clients[guest.vm_id] = client
            self.spawn(client.follow)
        return client

    def _open(self, record: VmRecord, path: str) -> AbstractAsyncContextManager[SerialPort]:
        if (uid := self.access.device_user(record, path)) is None:
            raise UnavailableError(f"is not allowed; run on its node: {self.access.command(record, path)}")
        return open_port(path, uid=uid, busy=self._busy_ports)

    async def _relay(self, record: VmRecord, container: Container, path: str) -> str:
        def is_gated() -> bool:
            return gate_of(record, gates_of(self.state.view.workflows())) is Gate.CLOSED

        try:
            async with self._open(record, path) as port:
                minor = serial_minor(record.vm_id, path)
                await SerialRelay(port=port, agent=container.agent, minor=minor, is_gated=is_gated).run()
        except UnavailableError as exc:
            return exc.message
        return "was unplugged"


def _device_paths(record: VmRecord, guest: AppGuest) -> list[str]:
    """Return the ports to relay. A clone's devices stay silent, so that it can never take one from its original."""
    spec = record.spec
    if spec.clone_of or spec.is_sealed or spec.is_in_maintenance or is_on_host(guest.process):
        return []
    return sorted({each.source for each in spec.serial_devices})
