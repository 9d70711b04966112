"""Keeps an app VM free of what its containers no longer need: deleted containers, and the layers of earlier images."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.files.atomic_write import disk_errors
from formation.core.ids import Digest
from formation.core.spec import Desired, VmRecord
from formation.core.spec.architectures import running_image
from formation.vmm.containers.app_guest import AppGuest
from formation.vmm.containers.note import total_stop_timeout_s
from formation.vmm.dependencies import Pack
from formation.vmm.devices.boot_request import boot_digest
from formation.vmm.guest.containers import GuestContainers
from formation.vmm.hypervisor.hardware import layer_serial_of

log = structlog.get_logger(__name__)

# Each reconciliation of a container asks for a round, and those of one sweep share it.
ROUND_PAUSE_S = 1.0
RETRY_PAUSE_S = 10.0


@dataclass(eq=False, repr=False, kw_only=True)
class Upkeep:
    """Belongs to one boot of an app VM. A round in which nothing has changed does not involve the guest."""

    guest: AppGuest
    pack: Pack
    records: Callable[[], Sequence[VmRecord]]
    """Returns the app VM's containers."""

    def __post_init__(self) -> None:
        self.deleted: set[str] = set()
        """The containers in the guest that are known to be deleted. The state forgets them."""
        self._serials: dict[str, tuple[str, ...]] = {}
        """The layers of the images that are plugged in, by digest."""
        self._may_have_others = True
        self._stop_timeout_s: int | None = None
        self._lock, self._is_due = trio.Lock(), trio.Event()

    def request(self) -> None:
        """Ask for a round."""
        self._is_due.set()

    async def run(self, is_stray: Callable[[str], bool]) -> None:
        """Run until cancelled. `is_stray` tells whether a container in the guest is to be removed."""
        while True:
            await self._is_due.wait()
            self._is_due = trio.Event()
            try:
                if self.guest.is_reachable:
                    await self._set_stop_timeout()
                    await self.tidy(is_stray)
            except FormationError as exc:
                # A shutdown ends the guest's programs.
                if self.guest.is_reachable:
                    log.warning("vm.containers_not_pruned", vm_id=self.guest.vm_id, error=exc.message)
                await trio.sleep(RETRY_PAUSE_S)
            await trio.sleep(ROUND_PAUSE_S)

    async def plug(self, digest: str, layer_paths: Sequence[Path]) -> tuple[str, ...]:
        """Give the guest the layers of an image that is in `AppGuest.starting`, and return their serial numbers."""
        async with self._lock:
            self._serials[digest] = tuple(map(layer_serial_of, layer_paths))
            return await self.guest.process.plug_layers(layer_paths)

    async def restore_root(self, container_id: str, disk: Path) -> None:
        """Let the guest copy a container's root from a disk, which a later round unplugs. Raises `FormationError`."""
        # It counts as an image with one layer.
        self.guest.starting[container_id] = serial = layer_serial_of(disk)
        try:
            with disk_errors(disk):
                await trio.to_thread.run_sync(disk.chmod, 0o444)
            await self.plug(serial, [disk])
            await GuestContainers(self.guest.process.agent).restore(container_id, serial)
        finally:
            del self.guest.starting[container_id]

    async def tidy(self, is_stray: Callable[[str], bool]) -> None:
        """Remove the stray containers, and unplug the unused layers. Raises `FormationError`."""
        for vm_id in filter(is_stray, sorted(self.guest.stored)):
            if (container := self.guest.containers.get(vm_id)) is not None:
                await container.stop(ask_guest=True)
            await self.guest.remove(vm_id)
            log.info("vm.container_pruned", vm_id=self.guest.vm_id, container=vm_id)
        self.deleted &= self.guest.stored
        await self._identify_images()
        async with self._lock:
            await self._unplug_unused()

    async def _set_stop_timeout(self) -> None:
        timeout_s = total_stop_timeout_s(record.spec for record in self.records())
        if timeout_s != self._stop_timeout_s:
            await self.guest.process.set_stop_timeout(timeout_s)
            self._stop_timeout_s = timeout_s

    async def _identify_images(self) -> None:
        """Find the layers of the adopted containers. Those of an outdated one stay unknown until it is replaced."""
        for record in self.records():
            container, digest = self.guest.containers.get(record.vm_id), running_image(record.spec)
            if container is not None and not container.image and container.recipe == boot_digest(record.spec):
                image = await self.pack.resolve_image(Digest(digest), holders=(), progress=lambda _: None)
                container.image, self._serials[digest] = digest, tuple(map(layer_serial_of, image.layer_paths))

    async def _unplug_unused(self) -> None:
        if "" in (needed := self._needed_images()) or (needed >= self._serials.keys() and not self._may_have_others):
            return
        # A start that was cancelled may have succeeded.
        await self.guest.survey()
        if "" not in (needed := self._needed_images()):
            self._serials = {digest: serials for digest, serials in self._serials.items() if digest in needed}
            self._may_have_others = True
            await self.guest.process.keep_layers({serial for serials in self._serials.values() for serial in serials})
            self._may_have_others = False

    def _needed_images(self) -> set[str]:
        """Return the images in use, with "" for unknown ones. A restart or a job's next run finds its layers in place."""
        wanted = (running_image(record.spec) for record in self.records() if record.spec.desired is not Desired.STOPPED)
        return {*wanted, *self.guest.starting.values(), *(container.image for container in self.guest.containers.values())}
