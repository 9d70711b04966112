"""Assigns the host's GPUs and dedicated CPUs to VMs.

Rules:
1. An assignment, with each device's previous driver, is recorded before anything changes and removed after everything is
restored, so the node can continue after a crash.
2. A VM has exclusive use from before its process starts until it exits.
3. A device is reset before each VM gets it.
4. A host reboot invalidates all records.
5. An unavailable device may be freed soon by a stopping VM, so that error is retryable.

The allocator checks capacity by the same counts.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.errors import FormationError, HostError
from formation.core.files.atomic_write import holds
from formation.core.files.formats import encode_file, read_file
from formation.core.model.gpu import gpus_text
from formation.core.spec import VmSpec
from formation.core.spec.sealing import host_shares
from formation.vmm.devices.folders.layout import lay_out_shares
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.devices.shares import pick_shares, why_no_folders, why_not_shared
from formation.vmm.host.cpus import bind_threads, read_cpus
from formation.vmm.host.gpu import Gpu, GpuSelector, choose_gpus, count_models, find_gpus
from formation.vmm.host.numa import Cpu, CpuShare, choose_cpus, memory_node_of
from formation.vmm.host.pci import PciBus, product_names
from formation.vmm.hypervisor.hardware import Feature, Share
from formation.vmm.hypervisor.interface import BootedVm, BootRequest, Capabilities
from formation.vmm.hypervisor.process.handle import boot_id
from formation.vmm.hypervisor.process.vm_directory import write_durably

log = structlog.get_logger(__name__)

# Unbinding takes up to 2 s and a reset up to 5 s. A driver that takes longer is waiting for a program that uses the device.
DRIVER_DEADLINE_S = 30.0

_FILE_NAME = "devices.json"


class NotFreeError(HostError):
    """The device or CPU is still in use."""

    retryable = True


class PreviousBinding(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A PCI device's binding before it was assigned to a VM."""

    driver: str
    """Empty if no driver was bound."""
    override: str
    """The previous `driver_override`; empty for none."""


class Assignment(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The GPUs and CPUs assigned to one VM."""

    gpus: tuple[str, ...] = ()
    """PCI addresses that are passed through to the guest."""
    devices: dict[str, PreviousBinding] = {}
    """All devices in those GPUs' IOMMU groups, by address."""
    cpus: tuple[int, ...] = ()
    """Host CPU of each vCPU."""


class _DevicesFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of `devices.json`."""

    boot_id: str
    vms: dict[str, Assignment]


NO_ASSIGNMENT = Assignment()


class HostDevices:
    """The host's GPUs and CPUs, and their assignment to VMs.

    Args:
      folder: an existing directory for the assignment file.
      cpus: the host's CPUs; empty disables pinning.
      shares: the directories that any VM may request.
      folders: the directories that single accounts may request.
      boot: returns the host's boot id.
      bind_node: moves this node's own threads to the shared CPUs.
    """

    def __init__(
        self,
        *,
        folder: Path,
        bus: PciBus,
        gpus: Iterable[Gpu],
        cpus: Iterable[Cpu],
        shares: Iterable[Share] = (),
        folders: FolderOffers | None = None,
        boot: Callable[[], str] = boot_id,
        bind_node: Callable[[CpuShare], None] | None = None,
    ) -> None:
        self._path = folder / _FILE_NAME
        self._bus = bus
        self._cpus = tuple(cpus)
        self.gpus = tuple(gpus)
        self.shares = {share.name: share for share in shares}
        self.folders = folders or FolderOffers(folder)
        self._boot_id = boot()
        self._bind_node = bind_node or _bind_node
        self._taken = _read(self._path, self._boot_id)
        self._lock = trio.Lock()
        self._bound: dict[str, CpuShare | None] = {}
        """The applied affinity by VM id; the empty id is the node itself."""
        self._everywhere = CpuShare(others=frozenset(cpu.number for cpu in self._cpus))
        # If VMs were pinned before a node restart, the affinity of the others is unknown.
        self._unbound = None if any(taken.cpus for taken in self._taken.values()) else self._everywhere
        self._waiting: set[str] = set()
        """Addresses of the devices with a driver call in progress."""

    @property
    def models(self) -> dict[str, int]:
        """The number of offered GPUs by model."""
        return count_models(self.gpus)

    @property
    def cpu_count(self) -> int:
        """The number of host CPUs; 0 if pinning is not supported."""
        return len(self._cpus)

    def vm_ids(self) -> tuple[str, ...]:
        """Return the VMs with an assignment that has not been returned yet."""
        return tuple(self._taken)

    def taken(self, vm_id: str) -> Assignment:
        """Return a VM's assignment."""
        return self._taken.get(vm_id, NO_ASSIGNMENT)

    def holder(self, address: str) -> str:
        """Return the id of the VM that has a device; empty for none."""
        return next((vm_id for vm_id, taken in self._taken.items() if address in taken.devices), "")

    def report(self) -> list[dict[str, str]]:
        """Describe each GPU: its address, model, VM, and why it is not offered."""
        return [
            {"address": gpu.address, "model": gpu.model, "vm_id": self.holder(gpu.address), "why_not": gpu.why_not}
            for gpu in self.gpus
        ]

    def share(self, vm_id: str) -> CpuShare | None:
        """Return the CPUs for a VM's threads; None if pinning is not supported."""
        if not self._cpus:
            return None
        dedicated = {number for taken in self._taken.values() for number in taken.cpus}
        own = self.taken(vm_id).cpus
        return CpuShare(
            vcpus=own,
            others=frozenset(cpu.number for cpu in self._cpus) - dedicated,
            memory_node=memory_node_of(self._cpus, own),
        )

    async def equip(self, request: BootRequest, spec: VmSpec, *, others: Iterable[BootedVm]) -> BootRequest:
        """Assign a VM's devices, move the other VMs off its CPUs, and add the result to the request.

        Raises:
          HostError: as `take`, `pick_shares` and `FolderOffers.resolve`.
        """
        shares = await self.resolve_shares(request.owner, spec)
        taken = await self.take(request.vm_id, spec)
        await self.spread(others)
        share = self._bound[request.vm_id] = self.share(request.vm_id)
        request = replace(request, gpus=taken.gpus, shares=shares, cpus=None if share == self._everywhere else share)
        return await trio.to_thread.run_sync(lay_out_shares, request) if shares else request

    async def resolve_shares(self, owner: str, spec: VmSpec) -> tuple[Share, ...]:
        """Return the directories of a VM's shares. Raises `HostError` as `pick_shares` and `FolderOffers.resolve`."""
        wanted = host_shares(spec)
        return pick_shares(self.shares | await self.folders.resolve(owner, wanted), wanted)

    async def welcome(self, vm_id: str, spec: VmSpec, *, running: Iterable[BootedVm]) -> None:
        """Assign dedicated CPUs to a migrated VM that requests them. Its memory is not moved between NUMA nodes."""
        try:
            await self.take(vm_id, spec)
        except HostError as exc:
            log.warning("vm.not_pinned", vm_id=vm_id, error=exc.message, until="its next start")
        await self.spread(running)

    async def take(self, vm_id: str, spec: VmSpec) -> Assignment:
        """Assign the requested GPUs and CPUs, keeping an existing assignment that still matches.

        Raises:
          NotFreeError: other VMs use them, or a driver does not release a device.
          HostError: the host rejected a change; everything is returned.
        """
        wants_cpus = spec.vcpus if spec.cpu_pin else 0
        before = self._taken.get(vm_id)
        is_other = before is not None and (not self._suits(before, spec) or len(before.cpus) != wants_cpus)
        if is_other and not await self.give_back(vm_id):
            raise NotFreeError(
                f"the previous devices of {vm_id} have not been returned to the host yet", hint="see the node's log"
            )
        if not spec.gpus and not wants_cpus:
            return NO_ASSIGNMENT
        async with self._lock:
            taken = self._taken.get(vm_id) or self._choose(spec, wants_cpus)
            await self._write({**self._taken, vm_id: taken})
        try:
            for address in taken.devices:
                await self._call_driver(address, partial(self._bus.give_to_vms, address))
        except BaseException:
            with trio.CancelScope(shield=True):
                await self.give_back(vm_id)
            raise
        log.info("devices.taken", vm_id=vm_id, gpus=list(taken.gpus), cpus=list(taken.cpus))
        return taken

    async def give_back(self, vm_id: str) -> bool:
        """Return a stopped VM's devices to the host. True if it had any and all were returned.

        Idempotent. If a driver fails, the assignment stays; call this again.
        """
        self._bound.pop(vm_id, None)
        taken = self._taken.get(vm_id)
        if taken is None:
            return False
        try:
            for address, former in taken.devices.items():
                call = partial(self._bus.give_back, address, driver=former.driver, override=former.override)
                await self._call_driver(address, call)
            async with self._lock:
                await self._write({other: kept for other, kept in self._taken.items() if other != vm_id})
        except FormationError as exc:
            log.warning("devices.not_returned", vm_id=vm_id, error=exc.message)
            return False
        log.info("devices.returned", vm_id=vm_id, devices=list(taken.devices), cpus=list(taken.cpus))
        return True

    async def spread(self, vms: Iterable[BootedVm]) -> None:
        """Pin each VM's threads to its CPUs, and this node's threads to the shared CPUs."""
        if not self._cpus:
            return
        for vm in vms:
            share = self.share(vm.vm_id)
            assert share is not None
            if vm.has_ended or self._bound.get(vm.vm_id, self._unbound) == share:
                continue
            try:
                await vm.bind_cpus(share)
                self._bound[vm.vm_id] = share
            except FormationError as exc:
                log.warning("vm.cpus_not_bound", vm_id=vm.vm_id, error=exc.message)
        share = self.share("")
        if share is not None and self._bound.get("", self._unbound) != share:
            # Processes that the node starts later inherit this.
            self._bind_node(share)
            self._bound[""] = share

    def _suits(self, taken: Assignment, spec: VmSpec) -> bool:
        return count_models(gpu for gpu in self.gpus if gpu.address in taken.gpus) == spec.gpus

    def _choose(self, spec: VmSpec, cpu_count: int) -> Assignment:
        cpus: tuple[int, ...] = ()
        if cpu_count:
            dedicated = {number for taken in self._taken.values() for number in taken.cpus}
            found = choose_cpus(self._cpus, cpu_count, taken=dedicated)
            if found is None:
                raise NotFreeError(
                    f"this node does not have {cpu_count} free CPUs to dedicate to the VM",
                    hint="see the free capacity with: formation vm why",
                )
            cpus = found
        away = {address for taken in self._taken.values() for address in taken.devices} | self._waiting
        node = next((cpu.node for cpu in self._cpus if cpu.number in cpus), None)
        gpus = choose_gpus(self.gpus, spec.gpus, taken=away, near=node)
        if gpus is None:
            raise NotFreeError(
                f"this node does not have {gpus_text(spec.gpus)} free", hint="see which VMs use the GPUs with: formation status"
            )
        devices = {
            address: PreviousBinding(driver=self._bus.driver(address), override=self._bus.override(address))
            for gpu in gpus
            for address in gpu.group
        }
        return Assignment(gpus=tuple(gpu.address for gpu in gpus), devices=devices, cpus=cpus)

    async def _call_driver(self, address: str, call: Callable[[], None]) -> None:
        """Run a driver call that may block forever. Raises `NotFreeError` if it does not return in time."""

        def work() -> None:
            self._waiting.add(address)
            try:
                call()
            finally:
                self._waiting.discard(address)

        if address not in self._waiting:
            with trio.move_on_after(DRIVER_DEADLINE_S):
                await trio.to_thread.run_sync(work, abandon_on_cancel=True)  # type: ignore[call-arg] # newer than its stubs
                return
        raise NotFreeError(
            f"the driver of {address} has not released the device",
            hint="stop the programs that use it, such as a display server or nvidia-persistenced",
        )

    async def _write(self, taken: dict[str, Assignment]) -> None:
        if taken != self._taken:
            data = encode_file(_DevicesFile(boot_id=self._boot_id, vms=taken))
            try:
                await trio.to_thread.run_sync(write_durably, self._path, data)
            except HostError:
                # The write may have taken effect despite the error.
                self._taken = taken if holds(self._path, data) else self._taken
                raise
            self._taken = taken


async def find_host_devices(
    named: Sequence[GpuSelector] | None,
    *,
    can: Capabilities,
    folder: Path,
    shares: Sequence[Share] = (),
    private: Sequence[Path] = (),
    bus: PciBus | None = None,
) -> HostDevices:
    """Find the host devices that the hypervisor can give to VMs.

    Args:
      named: the entries of `node.gpus`; None if it is not set.
      folder: the VM manager's data directory.
      shares: the entries of `node.shares`.
      private: the node's own files and directories, which no host folder may overlap.
      bus: defaults to this host's PCI bus.
    """

    def find(bus: PciBus, shares: Sequence[Share]) -> HostDevices:
        gpus, missing = examine_gpus(named, can=can, bus=bus)
        for gpu in gpus:
            log.info("gpu.found", address=gpu.address, model=gpu.model, why_not=gpu.why_not)
        for which in missing:
            log.warning("gpu.missing", which=which, why="listed in node.gpus, but not found on this host")
        if shares and (why_not := why_not_shared(can)):
            log.warning("shares.not_given", names=[share.name for share in shares], why=why_not)
            shares = ()
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        cpus = read_cpus() if Feature.PIN_CPUS in can.features else ()
        folders = FolderOffers(folder, private=private, why_not=partial(why_no_folders, can))
        return HostDevices(folder=folder, bus=bus, gpus=gpus, cpus=cpus, shares=shares, folders=folders)

    return await trio.to_thread.run_sync(find, bus or PciBus(), shares)


def examine_gpus(
    named: Sequence[GpuSelector] | None, *, can: Capabilities, bus: PciBus | None = None
) -> tuple[tuple[Gpu, ...], tuple[str, ...]]:
    """Return the host's GPUs, and the entries of `node.gpus` that match no device. Blocks."""
    devices = (bus or PciBus()).devices()
    names = product_names({device.ids for device in devices if device.is_gpu})
    gpus = find_gpus(devices, named=named, names=names)
    lack = "" if Feature.PASS_GPU in can.features else f"{can.name or 'this node'} cannot {Feature.PASS_GPU}"
    if os.geteuid():
        lack = lack or "GPU passthrough needs a node that runs as root"
    known = {which for device in devices for which in (device.address, device.ids)}
    missing = tuple(each.which for each in named or () if each.which not in known)
    return tuple(replace(gpu, why_not=gpu.why_not or lack) for gpu in gpus), missing


def _bind_node(share: CpuShare) -> None:
    try:
        bind_threads(os.getpid(), {}, share)
    except OSError as exc:
        log.warning("node.cpus_not_bound", error=exc.strerror)


def _read(path: Path, this_boot: str) -> dict[str, Assignment]:
    stored = read_file(path, _DevicesFile, fix="remove the file, then reboot the host if VMs had GPUs or dedicated CPUs")
    return stored.vms if stored is not None and stored.boot_id == this_boot else {}
