"""Cloud Hypervisor snapshots: a directory with a guest's disks and memory at one instant.

| file | content |
|---|---|
| `config.json`, `state.json`, `memory-ranges` | written by the hypervisor: configuration, devices, memory |
| `disk.raw`, `volume-NAME.raw` | sparse copies of the disks |

A snapshot is synced and then published by one rename. It is read-only, so it can be restored many times. The hypervisor sees
only its VM's directory, so the files pass through a staging directory there.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from formation.core.errors import ConflictError, HostError, UsageError
from formation.core.files.atomic_write import publish_directory
from formation.core.files.os_errors import CHECK_SPACE, host_errors
from formation.core.linux.syscalls import OwnedFd
from formation.core.units import MIB
from formation.vmm.hypervisor.cloud_hypervisor.config import (
    LAYER_SEGMENTS,
    restored_config,
    restored_net_config,
)
from formation.vmm.hypervisor.cloud_hypervisor.wire import VmConfig
from formation.vmm.hypervisor.interface import BootRequest, check_kind
from formation.vmm.hypervisor.process.layout import RUN_FOLDER
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, remove_tree

MACHINE_FILE = "config.json"
HYPERVISOR_FILES = (MACHINE_FILE, "state.json", "memory-ranges")
MEMORY_FOLDER = f"{RUN_FOLDER}/memory"
"""The staging directory, relative to the VM's directory."""
# The configuration of a VM with 31 volumes has 20 KB.
MACHINE_SIZE_MAX_BYTES = 1024 * 1024


def begin_memory(vm_folder: VmDirectory) -> str:
    """Create the staging directory and return its URL. Raises `HostError` on a disk error."""
    with host_errors("cannot write the snapshot", hint=CHECK_SPACE), _new_memory_folder(vm_folder) as folder_fd:
        # Give it to the VM's user, who owns the parent directory.
        owner = os.stat(vm_folder.path / RUN_FOLDER)
        os.fchown(folder_fd, owner.st_uid, owner.st_gid)
    return memory_url(vm_folder)


@contextmanager
def _new_memory_folder(vm_folder: VmDirectory) -> Iterator[int]:
    """Recreate the staging directory and yield a descriptor, because the hypervisor can rename entries in `run`."""
    drop_memory(vm_folder)
    path = vm_folder.path / MEMORY_FOLDER
    path.mkdir(mode=0o700)
    with _opened(path) as folder_fd:
        yield folder_fd


@contextmanager
def _opened(path: Path) -> Iterator[int]:
    with OwnedFd(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)) as folder_fd:
        yield folder_fd


def take_memory(vm_folder: VmDirectory, target: Path) -> None:
    """Move the staged files into `target`, creating it if needed. Raises `HostError` on a disk error."""
    with host_errors("cannot write the snapshot", hint=CHECK_SPACE):
        target.mkdir(mode=0o700, exist_ok=True)
        with _opened(vm_folder.path / MEMORY_FOLDER) as folder_fd:
            for name in HYPERVISOR_FILES:
                _take(folder_fd, target / name)


def finish_snapshot(folder: Path, partial: Path) -> None:
    """Sync a snapshot and rename it into place. Raises `HostError` on a disk error."""
    with host_errors("cannot write the snapshot", hint=CHECK_SPACE):
        publish_directory(partial, folder)


def _take(folder_fd: int, target: Path) -> None:
    """Move a file out of the hypervisor's reach, and only then validate it."""
    try:
        os.rename(target.name, target, src_dir_fd=folder_fd)
    except OSError as exc:
        if exc.errno != errno.EXDEV:
            raise
        # The target is on another file system.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        with open(os.open(target.name, flags, dir_fd=folder_fd), "rb") as file, target.open("xb") as new:
            shutil.copyfileobj(file, new, 1024 * 1024)
    # A compromised hypervisor could have left a link to any file.
    if not stat.S_ISREG(target.lstat().st_mode):
        with suppress(OSError):
            remove_tree(target)
        raise HostError(f"the hypervisor did not write {target.name} as a regular file", hint="see the node's log")
    if os.geteuid() == 0:
        os.chown(target, 0, 0)
    # Readable by any VM's user. No hypervisor can reach this directory.
    target.chmod(0o444)


def read_machine(snapshot: Path) -> VmConfig:
    """Read a snapshot's configuration. Raises `ConflictError` unless it is a Cloud Hypervisor snapshot."""
    try:
        machine = msgspec.json.decode(_read(snapshot), type=VmConfig)
        machine.disk_names()
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError, UsageError) as exc:
        hint = "restore it on a node with the hypervisor that created it"
        raise ConflictError(f"{snapshot.name} is not a Cloud Hypervisor snapshot", hint=hint) from exc
    return machine


def _read(snapshot: Path) -> bytes:
    with (snapshot / MACHINE_FILE).open("rb") as file:
        return file.read(MACHINE_SIZE_MAX_BYTES)


def check_machine(machine: VmConfig, request: BootRequest) -> None:
    """Raise `ConflictError` unless the snapshot's devices, vCPUs and memory fit the VM."""
    check_kind(request, is_app_vm=machine.is_app_vm, what="the snapshot")
    if not all(machine.is_app_vm and segment in LAYER_SEGMENTS for segment in machine.plugged_layers.values()):
        raise ConflictError("the snapshot describes an unsupported machine", hint="use the Formation version that created it")
    had_count, may_count = len(machine.net or ()), len(restored_net_config(request) or ())
    if had_count != may_count:
        what = "has" if had_count > may_count else "has no"
        raise ConflictError(
            f"the snapshot's machine {what} network, unlike the VM", hint="restore it on a node with the same network setup"
        )
    vcpus, memory_mib = machine.cpus.boot_vcpus, (machine.memory.size + (machine.memory.hotplugged_size or 0)) // MIB
    if vcpus > request.vcpus or memory_mib > request.memory_mib:
        had, may = f"{vcpus} vCPUs and {memory_mib}MiB", f"{request.vcpus} vCPUs and {request.memory_mib}MiB"
        raise ConflictError(f"the snapshot needs {had}, but the VM has {may}", hint="resize the VM first")


def bring_memory(request: BootRequest, vm_folder: VmDirectory, *, disk_mib: int) -> None:
    """Stage a snapshot's files before the hypervisor starts; `drop_memory` removes them. Raises `HostError`."""
    assert request.snapshot is not None
    with host_errors("cannot read the snapshot", hint=CHECK_SPACE):
        with _new_memory_folder(vm_folder) as folder_fd:
            os.fchmod(folder_fd, 0o755)
            for name in HYPERVISOR_FILES[1:]:
                source = request.snapshot / name
                try:
                    os.link(source, name, dst_dir_fd=folder_fd)
                except OSError:
                    shutil.copyfile(source, vm_folder.path / MEMORY_FOLDER / name)
        machine = read_machine(request.snapshot)
        vm_folder.layers.restore(machine.plugged_layers, request)
        config = restored_config(machine, request, disk_mib=disk_mib)
        (vm_folder.path / MEMORY_FOLDER / MACHINE_FILE).write_bytes(msgspec.json.encode(config))
        vm_folder.give(f"{MEMORY_FOLDER}/{MACHINE_FILE}", is_read_only=True)


def drop_memory(vm_folder: VmDirectory) -> None:
    """Remove the staging directory."""
    with suppress(OSError):
        remove_tree(vm_folder.path / MEMORY_FOLDER)


def memory_url(vm_folder: VmDirectory) -> str:
    """Return the staging directory as a file URL."""
    return f"file://{vm_folder.path / MEMORY_FOLDER}"
