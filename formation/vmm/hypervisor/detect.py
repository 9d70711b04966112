"""Detects this node's hypervisor and its capabilities.

QEMU runs everywhere: on KVM if a probe succeeds, otherwise emulated. Cloud Hypervisor is smaller but needs KVM. `auto` uses
every hypervisor that works, and gives new VMs to Cloud Hypervisor.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import structlog
import trio

from formation.core.clock import SystemClock
from formation.core.errors import HostError
from formation.core.linux.packages import find_program, install_hint
from formation.vmm.hypervisor.cloud_hypervisor.config import probe_arguments
from formation.vmm.hypervisor.cloud_hypervisor.wire import VERSION_MIN, is_supported
from formation.vmm.hypervisor.hardware import NO_QUOTA, Quota
from formation.vmm.hypervisor.interface import Capabilities, Hypervisor, MissingHypervisor
from formation.vmm.hypervisor.kvm_probe import KERNEL_FILE, probe_kvm
from formation.vmm.hypervisor.mixed import CLOUD_HYPERVISOR, QEMU, MixedHypervisor, kind_of_process
from formation.vmm.hypervisor.process.jail import find_jail
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, vm_ids_in
from formation.vmm.hypervisor.qemu.arguments import accelerator_arguments, confinement_arguments
from formation.vmm.hypervisor.qemu.driver import FEATURES, QemuHypervisor

log = structlog.get_logger(__name__)

PROGRAM = "qemu-system-x86_64"
CLOUD_HYPERVISOR_ENV = "FORMATION_CLOUD_HYPERVISOR"
"""Path of the binary, if it is not in PATH."""
CLOUD_HYPERVISOR_HINT = f"install version {VERSION_MIN} or later in PATH, or set ${CLOUD_HYPERVISOR_ENV} to its path"
# QEMU responds in 30 ms, but first loads about 50 libraries. That is slow on a busy disk, as just after a host boots.
VERSION_DEADLINE_S = 120.0
READY_DEADLINE_S = {"kvm": 60.0, "tcg": 120.0}
"""Boot deadline. Linux boots in 1 s under KVM and in 5 to 20 s under TCG, or longer on a busy host."""

_QEMU_PROBE_FILE = "accelerator.json"
_CLOUD_HYPERVISOR_PROBE_FILE = "accelerator-cloud-hypervisor.json"


class _NoResponseError(HostError):
    """A hypervisor is installed, but did not print its version in time."""


async def choose_hypervisor(
    kind: str, *, accelerator: str, data_dir: Path, quota: Quota = NO_QUOTA, uses_templates: bool = True
) -> Hypervisor:
    """Return this node's hypervisor, or a `MissingHypervisor` if the host has none.

    Args:
      kind: `auto`, `qemu`, `cloud-hypervisor` or `none`.
      accelerator: `auto`, `kvm` or `tcg`.
      data_dir: the node's data directory; VMs are stored in its `vms`.
      uses_templates: whether QEMU may start VMs from templates.

    Raises:
      HostError: the host lacks a hypervisor, accelerator or limit that was explicitly requested, or is too busy to tell.
    """
    folder = data_dir / "vms"
    if kind != "none":
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    hypervisor = await _choose(kind, accelerator, folder, quota, uses_templates=uses_templates)
    can = hypervisor.capabilities
    if can.name and quota.line_mbit:
        await trio.to_thread.run_sync(_need_line_limits)
    log.info("hypervisor.chosen", name=can.name, version=can.version, why=can.why)
    return hypervisor


async def examine_hypervisor(kind: str, *, accelerator: str, data_dir: Path) -> Capabilities:
    """Report what a node with these settings would use, or why it would fail. Creates no directories."""
    try:
        return (await _choose(kind, accelerator, data_dir / "vms", NO_QUOTA)).capabilities
    except HostError as exc:
        return MissingHypervisor(exc.message, hint=exc.hint).capabilities


async def _choose(kind: str, accelerator: str, folder: Path, quota: Quota, *, uses_templates: bool = False) -> Hypervisor:
    if kind == "none":
        return MissingHypervisor("chosen by the node's settings", hint="formation node --hypervisor auto")
    drivers: dict[str, Hypervisor] = {}
    errors: dict[str, HostError] = {}
    for one, examine in {CLOUD_HYPERVISOR: _cloud_hypervisor, QEMU: _qemu}.items():
        try:
            if kind in (one, "auto"):
                drivers[one] = _driver(one, *await examine(folder, accelerator), folder, quota, uses_templates=uses_templates)
        except HostError as exc:
            if kind == one:
                raise
            errors[one] = exc
    if not drivers:
        for error in errors.values():
            if isinstance(error, _NoResponseError):
                # The choice lasts as long as the node runs. If the start fails instead, systemd repeats it.
                raise error
        return MissingHypervisor(errors[QEMU].message, hint=errors[QEMU].hint)
    usable = tuple(drivers)
    for vm_id in await trio.to_thread.run_sync(vm_ids_in, folder):
        running = kind_of_process(VmDirectory(folder, vm_id))
        if running is not None and running not in drivers:
            drivers[running] = await adopting_driver(running, folder, quota)
    return MixedHypervisor(folder, drivers, usable, unusable={one: exc.message for one, exc in errors.items()})


async def adopting_driver(kind: str, folder: Path, quota: Quota = NO_QUOTA) -> Hypervisor:
    """Return a driver for VMs that are already running. It needs no probe, and their program may have been uninstalled."""
    try:
        path, version = await trio.to_thread.run_sync(find_qemu if kind == QEMU else find_cloud_hypervisor)
    except HostError:
        path, version = Path(kind), ""
    # An adopted QEMU reports its own accelerator.
    return _driver(kind, path, _capabilities(kind, version, "kvm", why="it runs VMs that were started earlier"), folder, quota)


def _driver(
    kind: str, path: Path, can: Capabilities, folder: Path, quota: Quota, *, uses_templates: bool = False
) -> Hypervisor:
    if kind == QEMU:
        return QemuHypervisor(
            root=folder, program=path, capabilities=can, clock=SystemClock(), quota=quota, uses_templates=uses_templates
        )
    # Imported lazily, because httpx takes 0.1 s to load.
    from formation.vmm.hypervisor.cloud_hypervisor.driver import CloudHypervisor

    return CloudHypervisor(root=folder, program=path, capabilities=can, clock=SystemClock(), quota=quota)


def _capabilities(kind: str, version: str, accelerator: str, *, why: str) -> Capabilities:
    features = FEATURES
    if kind == CLOUD_HYPERVISOR:
        from formation.vmm.hypervisor.cloud_hypervisor import vm

        features = vm.FEATURES
    return Capabilities(
        name=f"{kind}/{accelerator}",
        version=version,
        accelerator=accelerator,
        why=why,
        has_agent=True,
        has_console=True,
        ready_deadline_s=READY_DEADLINE_S[accelerator],
        features=features,
    )


async def unused_hypervisors(can: Capabilities) -> dict[str, str]:
    """Map each hypervisor that gets no new VMs to the reason."""
    found = {}
    for title, kind, find in (("QEMU", QEMU, find_qemu), ("Cloud Hypervisor", CLOUD_HYPERVISOR, find_cloud_hypervisor)):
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


def find_qemu() -> tuple[Path, str]:
    """Return QEMU's path and version. Blocks for about 30 ms. Raises `HostError` if it is missing or broken."""
    found = shutil.which(PROGRAM)
    if found is None:
        raise HostError("QEMU is not installed", hint=install_hint(PROGRAM))
    return Path(found), _version(Path(found), hint=install_hint(PROGRAM))


def find_cloud_hypervisor() -> tuple[Path, str]:
    """Return Cloud Hypervisor's path and version. Blocks. Raises `HostError` if it is missing, broken or too old."""
    found = shutil.which(os.environ.get(CLOUD_HYPERVISOR_ENV) or CLOUD_HYPERVISOR)
    if found is None:
        raise HostError("Cloud Hypervisor is not installed", hint=CLOUD_HYPERVISOR_HINT)
    version = _version(Path(found), hint=CLOUD_HYPERVISOR_HINT)
    if not is_supported(version):
        raise HostError(f"Cloud Hypervisor {version} is too old", hint=CLOUD_HYPERVISOR_HINT)
    return Path(found).absolute(), version


async def _qemu(folder: Path, wanted: str) -> tuple[Path, Capabilities]:
    path, version = await trio.to_thread.run_sync(find_qemu)
    _need_mke2fs()
    if wanted == "tcg":
        return path, _capabilities(QEMU, version, "tcg", why="chosen by the node's settings")
    found = await probe_kvm(qemu_probe(path), version=version, cache_path=folder / _QEMU_PROBE_FILE)
    if wanted == "kvm" and not found.works:
        raise HostError(found.why, hint="formation node --accelerator auto")
    return path, _capabilities(QEMU, version, "kvm" if found.works else "tcg", why=found.why)


async def _cloud_hypervisor(folder: Path, wanted: str) -> tuple[Path, Capabilities]:
    path, version = await trio.to_thread.run_sync(find_cloud_hypervisor)
    from formation.vmm.hypervisor.cloud_hypervisor.driver import check_uplink

    _need_mke2fs()
    await trio.to_thread.run_sync(check_uplink)
    if wanted == "tcg":
        raise HostError("Cloud Hypervisor cannot emulate a processor", hint="formation node --hypervisor qemu")
    found = await probe_kvm(
        probe_arguments(path, KERNEL_FILE), version=version, cache_path=folder / _CLOUD_HYPERVISOR_PROBE_FILE
    )
    if not found.works:
        raise HostError(f"Cloud Hypervisor needs KVM: {found.why}", hint="use emulation with: formation node --hypervisor qemu")
    return path, _capabilities(CLOUD_HYPERVISOR, version, "kvm", why=found.why)


def qemu_probe(path: Path) -> Sequence[str | Path]:
    """Return the command that boots the probe guest in QEMU, with the same KVM options as VMs."""
    return (
        *(path, "-nodefaults", "-no-user-config", "-display", "none", "-machine", "q35"),
        *accelerator_arguments("kvm"),
        *("-m", "64", "-kernel", KERNEL_FILE, "-no-reboot"),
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
