"""File names in a VM's directory, and size limits that both hypervisors share."""

from __future__ import annotations

from formation.vmm.hypervisor.hardware import ROOT_DISK

RUN_FOLDER = "run"
"""The subdirectory of a VM in which its hypervisor may create files."""
QMP_SOCKET = f"{RUN_FOLDER}/qmp.sock"
SERIAL_SOCKET = f"{RUN_FOLDER}/serial.sock"
AGENT_SOCKET = f"{RUN_FOLDER}/agent.sock"
RESTORE_SOCKET = "restore.sock"
LAYERS_FOLDER = "layers"
PLUGGED_FOLDER = f"{LAYERS_FOLDER}/plugged"
DISK_FILE = "disk.raw"
INITRD_FILE = "initrd.cpio"
# Hot-plug limit. Each socket costs the guest a few kilobytes; a VM that needs more vCPUs gets them at boot.
VCPU_COUNT_MAX = 8
# Hot-plug limit; only address space is reserved. Growing by more needs a reboot.
ADDED_MEMORY_MIB_MAX = 8 * 1024


def disk_file(name: str) -> str:
    """Return the name of a disk's file in the VM's directory."""
    return DISK_FILE if name == ROOT_DISK else f"volume-{name}.raw"


def layer_file(serial: str) -> str:
    """Return the path of a plugged layer, relative to the VM's directory."""
    return f"{PLUGGED_FOLDER}/{serial}"


def scratch_file(index: int | str) -> str:
    """Return the name of the file in which a hypervisor preserves a disk's blocks for a capture."""
    return f"capture-{index}.tmp"
