"""Detects this node's hypervisor and its capabilities.

QEMU runs everywhere: on KVM if a probe succeeds, otherwise emulated. Cloud Hypervisor is smaller but needs KVM. `auto` uses
every hypervisor that works, and gives new VMs to Cloud Hypervisor.

The result describes the architecture that the node offers. Only QEMU runs any other than the host's, by emulation.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import structlog
import trio

from formation.core.clock import SystemClock
from formation.core.errors import HostError
from formation.core.linux.architecture import AMD64, ARCHITECTURES, ARM64, HOST, NATIVE, Architecture
from formation.core.linux.packages import find_program, install_hint
from formation.vmm.host.cpus import bind_threads, cpus_for_kvm
from formation.vmm.host.numa import CpuShare
from formation.vmm.hypervisor.cloud_hypervisor.config import TRAITS, probe_arguments
from formation.vmm.hypervisor.cloud_hypervisor.wire import VERSION_MIN, is_supported
from formation.vmm.hypervisor.hardware import NO_QUOTA, Quota
from formation.vmm.hypervisor.interface import HOST_DRIVER, Capabilities, Hypervisor
from formation.vmm.hypervisor.kvm_probe import EMULATED, KERNEL_FILE, KVM_DEVICE, ProbeResult, probe_kvm
from formation.vmm.hypervisor.missing import MissingHypervisor
from formation.vmm.hypervisor.mixed import CLOUD_HYPERVISOR, QEMU, MixedHypervisor, kind_of_process
from formation.vmm.hypervisor.process.jail import find_jail
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, vm_ids_in
from formation.vmm.hypervisor.qemu.arguments import Machine, confinement_arguments, processor_arguments
from formation.vmm.hypervisor.qemu.boards import BOARDS
from formation.vmm.hypervisor.qemu.driver import QemuHypervisor

log = structlog.get_logger(__name__)

PROGRAM = NATIVE.qemu_program
CLOUD_HYPERVISOR_ENV = "FORMATION_CLOUD_HYPERVISOR"
"""Path of the binary, if it is not in PATH."""
CLOUD_HYPERVISOR_HINT = (
    f"install version {VERSION_MIN} or later as an executable in PATH, or set ${CLOUD_HYPERVISOR_ENV} to its path"
)
# QEMU responds in 30 ms, but first loads about 50 libraries. That is slow on a busy disk, as just after a host boots.
VERSION_DEADLINE_S = 120.0
READY_DEADLINE_S = {"kvm": 60.0, "tcg": 120.0}
"""Boot deadline. Linux boots in 1 s under KVM and in 5 to 20 s under TCG, or longer on a busy host."""

# The names under which Cloud Hypervisor publishes its releases.
_RELEASE_FILES = {AMD64: "cloud-hypervisor-static", ARM64: "cloud-hypervisor-static-aarch64"}
_QEMU_PROBE_FILE = "accelerator.json"
_REDUCED_QEMU_PROBE_FILE = "accelerator-reduced.json"
_CLOUD_HYPERVISOR_PROBE_FILE = "accelerator-cloud-hypervisor.json"


@dataclass(frozen=True, slots=True)
class _Wanted:
    """The node's settings; see `choose_hypervisor`."""

    folder: Path
    accelerator: str = "auto"
    architecture: Architecture = NATIVE
    quota: Quota = NO_QUOTA
    uses_templates: bool = False
    prepare_runtime: Callable[[], Path] | None = None


class _NoResponseError(HostError):
    """A hypervisor is installed, but did not print its version in time."""


async def choose_hypervisor(
    kind: str,
    *,
    accelerator: str,
    data_dir: Path,
    architecture: Architecture = NATIVE,
    quota: Quota = NO_QUOTA,
    uses_templates: bool = True,
    prepare_runtime: Callable[[], Path] | None = None,
) -> Hypervisor:
    """Return this node's hypervisor, or a `MissingHypervisor` if the host has none.

    Args:
      kind: `auto`, `qemu`, `cloud-hypervisor` or `none`.
      accelerator: `auto`, `kvm` or `tcg`.
      data_dir: the node's data directory; VMs are stored in its `vms`.
      architecture: of the VMs that the node offers to run.
      uses_templates: whether QEMU may start VMs from templates.
      prepare_runtime: see `HostDriver`.

    Raises:
      HostError: the host lacks a hypervisor, accelerator or limit that was explicitly requested, or is too busy to tell.
    """
    folder = data_dir / "vms"
    if kind != "none":
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    hypervisor = await _choose(kind, _Wanted(folder, accelerator, architecture, quota, uses_templates, prepare_runtime))
    can = hypervisor.capabilities
    if can.name and quota.line_mbit:
        await trio.to_thread.run_sync(_need_line_limits)
    log.info("hypervisor.chosen", name=can.name, architecture=architecture.name, version=can.version, why=can.why)
    return hypervisor


async def examine_hypervisor(
    kind: str, *, accelerator: str, data_dir: Path, architecture: Architecture = NATIVE
) -> Capabilities:
    """Report what a node with these settings would use, or why it would fail. Creates no directories."""
    try:
        return (await _choose(kind, _Wanted(data_dir / "vms", accelerator, architecture))).capabilities
    except HostError as exc:
        return MissingHypervisor(exc.message, hint=exc.hint).capabilities


async def _choose(kind: str, wanted: _Wanted) -> Hypervisor:
    if kind == "none":
        return MissingHypervisor("chosen by the node's settings", hint="formation node --hypervisor auto")
    if wanted.accelerator != "tcg" and os.access(KVM_DEVICE, os.R_OK | os.W_OK):
        await trio.to_thread.run_sync(_keep_to_cpus_for_kvm)
    drivers: dict[str, Hypervisor] = {}
    errors: dict[str, HostError] = {}
    for one, examine in {CLOUD_HYPERVISOR: _cloud_hypervisor, QEMU: _qemu}.items():
        try:
            if kind in (one, "auto"):
                drivers[one] = _driver(one, *await examine(wanted), wanted)
        except HostError as exc:
            errors[one] = exc
    usable = tuple(drivers)
    for error in errors.values():
        if isinstance(error, _NoResponseError) and not usable:
            # The choice lasts as long as the node runs. If the start fails instead, systemd repeats it.
            raise error
    vm_ids = await trio.to_thread.run_sync(vm_ids_in, wanted.folder) if usable or _has_only_other_qemu(wanted) else ()
    if vm_ids and QEMU in errors and _has_only_other_qemu(wanted):
        # It gets no new VMs, but keeps those of the other architecture.
        can = _capabilities(QEMU, "", "tcg", wanted.architecture, why=errors[QEMU].message)
        drivers[QEMU] = _driver(QEMU, Path(QEMU), replace(can, name="", accelerator="", hint=errors[QEMU].hint), wanted)
    if not drivers:
        if kind in errors:
            raise errors[kind]
        return MissingHypervisor(errors[QEMU].message, hint=errors[QEMU].hint)
    if not os.geteuid():
        drivers[HOST_DRIVER] = _host_driver(wanted)
    for vm_id in vm_ids:
        running = kind_of_process(VmDirectory(wanted.folder, vm_id))
        if running is not None and running not in drivers:
            drivers[running] = await adopting_driver(running, wanted.folder, wanted.quota)
    unusable = {one: exc.message for one, exc in errors.items()}
    return MixedHypervisor(wanted.folder, drivers, usable or (QEMU,), unusable=unusable)


def _keep_to_cpus_for_kvm() -> None:
    """Restrict this process, so that the probes, templates and VMs inherit that, and dedicated CPUs are chosen within it."""
    usable = os.sched_getaffinity(0)
    cpus = cpus_for_kvm(usable, release=os.uname().release)
    if cpus == usable:
        return
    try:
        bind_threads(os.getpid(), {}, CpuShare(others=cpus))
    except OSError as exc:
        log.warning("node.cpus_not_bound", error=exc.strerror)
    else:
        log.info("node.cpus_restricted", cpus=sorted(cpus), why="before Linux 6.3, KVM cannot mix big and little cores")


def _has_only_other_qemu(wanted: _Wanted) -> bool:
    installed = [each for each in ARCHITECTURES if shutil.which(each.qemu_program)]
    return bool(installed) and wanted.architecture not in installed and os.access(wanted.folder, os.R_OK)


async def adopting_driver(kind: str, folder: Path, quota: Quota = NO_QUOTA) -> Hypervisor:
    """Return a driver for VMs that are already running. It needs no probe, and their program may have been uninstalled."""
    if kind == HOST_DRIVER:
        return _host_driver(_Wanted(folder, quota=quota))
    try:
        path, version = await trio.to_thread.run_sync(find_qemu if kind == QEMU else find_cloud_hypervisor)
    except HostError:
        path, version = Path(kind), ""
    # An adopted QEMU reports its own architecture and accelerator.
    can = _capabilities(kind, version, "kvm", NATIVE, why="it runs VMs that were started earlier")
    return _driver(kind, path, can, _Wanted(folder, quota=quota))


def _host_driver(wanted: _Wanted) -> Hypervisor:
    from formation.vmm.hypervisor.host_kernel.driver import HostDriver

    return HostDriver(root=wanted.folder, clock=SystemClock(), quota=wanted.quota, prepare_runtime=wanted.prepare_runtime)


def _driver(kind: str, path: Path, can: Capabilities, wanted: _Wanted) -> Hypervisor:
    async def examine(architecture: Architecture) -> tuple[Path, Capabilities]:
        accelerator = wanted.accelerator if architecture is HOST else "auto"
        return await _qemu(replace(wanted, architecture=architecture, accelerator=accelerator))

    if kind == QEMU:
        return QemuHypervisor(
            root=wanted.folder,
            program=path,
            capabilities=can,
            clock=SystemClock(),
            quota=wanted.quota,
            uses_templates=wanted.uses_templates,
            examine=examine,
        )
    # Imported lazily, because httpx takes 0.1 s to load.
    from formation.vmm.hypervisor.cloud_hypervisor.driver import CloudHypervisor

    return CloudHypervisor(root=wanted.folder, program=path, capabilities=can, clock=SystemClock(), quota=wanted.quota)


def _capabilities(kind: str, version: str, accelerator: str, architecture: Architecture, *, why: str) -> Capabilities:
    return Capabilities(
        name=f"{kind}/{accelerator}",
        version=version,
        accelerator=accelerator,
        why=why,
        architecture=architecture,
        ready_deadline_s=READY_DEADLINE_S[accelerator],
        features=BOARDS[architecture].features if kind == QEMU else TRAITS[architecture].features,
        starts_early=kind == QEMU,
    )


async def unused_hypervisors(can: Capabilities) -> dict[str, str]:
    """Map each hypervisor that gets no new VMs to the reason."""
    found = {}
    qemu = partial(find_qemu, can.architecture)
    for title, kind, find in (("QEMU", QEMU, qemu), ("Cloud Hypervisor", CLOUD_HYPERVISOR, find_cloud_hypervisor)):
        if can.other.startswith(kind):
            found[title] = f"{can.other} runs only the VMs that it ran before"
        elif not can.name.startswith(kind):
            found[title] = can.unusable.get(kind) or await _state_of(find, f"--hypervisor {kind} selects it")
    return found


async def _state_of(find: Callable[[], tuple[Path, str]], why: str) -> str:
    try:
        _, version = await trio.to_thread.run_sync(find)
    except HostError as exc:
        return exc.message
    return f"{version} is installed; {why}"


def find_qemu(architecture: Architecture = NATIVE) -> tuple[Path, str]:
    """Return QEMU's path and version. Blocks for about 30 ms. Raises `HostError` if it is missing or broken."""
    found, hint = shutil.which(architecture.qemu_program), install_hint(architecture.qemu_program)
    if found is None:
        raise HostError(f"QEMU is not installed for {architecture} guests", hint=hint)
    return Path(found), _version(Path(found), hint=hint)


def find_cloud_hypervisor() -> tuple[Path, str]:
    """Return Cloud Hypervisor's path and version. Blocks. Raises `HostError` if it is missing, broken or too old."""
    named = os.environ.get(CLOUD_HYPERVISOR_ENV)
    found = shutil.which(named) if named else shutil.which(CLOUD_HYPERVISOR) or shutil.which(_RELEASE_FILES[NATIVE])
    if found is None:
        raise HostError("Cloud Hypervisor is not installed", hint=CLOUD_HYPERVISOR_HINT)
    version = _version(Path(found), hint=CLOUD_HYPERVISOR_HINT)
    if not is_supported(version):
        raise HostError(f"Cloud Hypervisor {version} is too old", hint=CLOUD_HYPERVISOR_HINT)
    return Path(found).absolute(), version


async def _qemu(wanted: _Wanted) -> tuple[Path, Capabilities]:
    path, version = await trio.to_thread.run_sync(find_qemu, wanted.architecture)
    _need_mke2fs()
    works = has_flaw_register = False
    if wanted.architecture is not HOST:
        why = f"{wanted.architecture} guests are emulated on this {os.uname().machine} host"
    elif wanted.accelerator == "tcg":
        why = "chosen by the node's settings"
    else:
        found, has_flaw_register = await _probe_qemu(path, version, wanted.folder)
        works, why = found.works, found.why
    if wanted.accelerator == "kvm" and not works:
        raise HostError(why, hint="formation node --accelerator auto")
    can = _capabilities(QEMU, version, "kvm" if works else "tcg", wanted.architecture, why=why)
    return path, replace(can, has_flaw_register=has_flaw_register)


async def _probe_qemu(path: Path, version: str, directory: Path) -> tuple[ProbeResult, bool]:
    """Return whether KVM works, and whether it does so with the board's `flaw_register`."""
    complete, reduced = qemu_probe(path, has_flaw_register=True), qemu_probe(path)
    found = await probe_kvm(complete, version=version, cache_path=directory / _QEMU_PROBE_FILE)
    if found.works or found.why == EMULATED or complete == reduced:
        return found, found.works
    return await probe_kvm(reduced, version=version, cache_path=directory / _REDUCED_QEMU_PROBE_FILE), False


async def _cloud_hypervisor(wanted: _Wanted) -> tuple[Path, Capabilities]:
    path, version = await trio.to_thread.run_sync(find_cloud_hypervisor)
    from formation.vmm.hypervisor.cloud_hypervisor.driver import check_uplink

    _need_mke2fs()
    await trio.to_thread.run_sync(check_uplink)
    if wanted.accelerator == "tcg" or wanted.architecture is not HOST:
        raise HostError("Cloud Hypervisor cannot emulate a processor", hint="formation node --hypervisor qemu")
    found = await probe_kvm(
        probe_arguments(path, KERNEL_FILE), version=version, cache_path=wanted.folder / _CLOUD_HYPERVISOR_PROBE_FILE
    )
    if not found.works:
        raise HostError(f"Cloud Hypervisor needs KVM: {found.why}", hint="use emulation with: formation node --hypervisor qemu")
    return path, _capabilities(CLOUD_HYPERVISOR, version, "kvm", wanted.architecture, why=found.why)


def qemu_probe(
    path: Path, architecture: Architecture = NATIVE, accelerator: str = "kvm", *, has_flaw_register: bool = False
) -> Sequence[str | Path]:
    """Return the command that boots the probe guest in QEMU, with the same processor options as VMs."""
    machine = Machine(
        vm_id="probe",
        architecture=architecture,
        vcpus=1,
        memory_mib=64,
        kernel_path=KERNEL_FILE,
        netdev="",
        mac="",
        accelerator=accelerator,
        version="",
        has_flaw_register=has_flaw_register,
    )
    return (
        *(path, "-nodefaults", "-no-user-config", "-display", "none"),
        *processor_arguments(machine),
        *("-kernel", KERNEL_FILE, "-no-reboot"),
        *("-chardev", "stdio,id=serial0,signal=off", "-serial", "chardev:serial0"),
        *confinement_arguments(),
    )


def _need_line_limits() -> None:
    jail = find_jail()
    if not jail.has_bpf:
        raise HostError(
            f"cannot enforce node.vm_mbit on this host: {jail.why}", hint="run the node as root, or remove that setting"
        )


def _need_mke2fs() -> None:
    if find_program("mke2fs") is None:
        raise HostError("mke2fs is not installed", hint=install_hint("mke2fs"))


def _version(path: Path, *, hint: str) -> str:
    try:
        done = subprocess.run(
            [path, "--version"], stdin=subprocess.DEVNULL, capture_output=True, timeout=VERSION_DEADLINE_S, check=False
        )
    except OSError as exc:
        raise HostError(f"{path.name} cannot be started: {exc.strerror}", hint=hint) from exc
    except subprocess.TimeoutExpired as exc:
        raise _NoResponseError(
            f"{path.name} --version timed out", hint="check whether the host is overloaded, and try again"
        ) from exc
    # `QEMU emulator version 7.2.22 (Debian …)`, `cloud-hypervisor v53.0`.
    match = re.search(rb"(?:version |\bv)(\d+\.\d+(?:\.\d+)?)", done.stdout)
    if match is None:
        raise HostError(f"{path.name} --version printed no version", hint=hint)
    return match[1].decode()
