"""Builds Cloud Hypervisor's command line and its `VmConfig` for a VM.

Paths are relative to the VM's directory, which is the process's working directory and the only one that it may write to. Socket
paths start with `./`, because its Landlock setup derives the parent directory from the path's text.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from formation.core.linux.architecture import AMD64, ARM64, NATIVE, Architecture
from formation.core.linux.syscalls import landlock_version
from formation.core.units import MIB
from formation.net.mesh import MeshNic
from formation.pack.guest import kernel_arguments, layer_serial
from formation.vmm.hypervisor.cloud_hypervisor.wire import MESH_ID, WORLD_ID, VmConfig
from formation.vmm.hypervisor.hardware import PLUGGED_LAYER_COUNT_MAX, ROOT_DISK, Feature
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.hypervisor.process.layout import (
    ADDED_MEMORY_MIB_MAX,
    INITRD_FILE,
    RUN_FOLDER,
    VCPU_COUNT_MAX,
    disk_file,
    layer_file,
)
from formation.vmm.sandbox import slirp
from formation.vmm.sandbox.virtiofsd import share_socket

API_SOCKET = f"{RUN_FOLDER}/api.sock"
VSOCK_SOCKET = f"{RUN_FOLDER}/vsock.sock"
EVENTS_PIPE = f"{RUN_FOLDER}/events"

AGENT_PORT = 5000
"""The vsock port of the guest agent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Traits:
    """What Cloud Hypervisor does on one architecture."""

    features: frozenset[Feature]
    checks_processor: bool
    """Whether it rejects a saved guest that needs another CPU."""


TRAITS = {
    AMD64: Traits(features=frozenset(Feature) - {Feature.SLEEP}, checks_processor=True),
    # It announces new vCPUs and PCI devices through ACPI, which an arm64 guest has only with UEFI firmware (docs/hotplug.md).
    ARM64: Traits(
        features=frozenset(Feature) - {Feature.SLEEP, Feature.ADD_VCPUS, Feature.REMOVE_VCPUS, Feature.PLUG_DISK},
        checks_processor=False,
    ),
}

# There is no SCSI controller, and a PCI segment has only 31 slots. So an app VM has further segments.
_SEGMENT_SLOT_COUNT = 31
_VOLUME_SEGMENT = 1
LAYER_SEGMENTS = range(2, 2 + PLUGGED_LAYER_COUNT_MAX // _SEGMENT_SLOT_COUNT)

# Context ids below 3 are reserved. Each process has its own socket, so all guests can share one id.
_GUEST_CID = 3
# Granularity of virtio-mem regions and Linux memory blocks.
MEMORY_STEP_MIB = 128
# An empty token bucket blocks I/O for 100 ms (docs/io_throttling.md), which is at most a tenth of this interval.
_REFILL_MS = 1000
# With an older Landlock (before Linux 6.2), Cloud Hypervisor fails instead of using what there is. The sandbox still applies.
_LANDLOCK_VERSION_MIN = 3
# They are off by default since version 54. Without them, the host handles each small packet of the mesh separately.
_OFFLOADS = {"offload_csum": True, "offload_tso": True, "offload_ufo": True}


def program_arguments() -> tuple[str, ...]:
    """Return the command line arguments; the VM itself is configured through the API.

    With `--no-shutdown` the process survives a guest power-off, so any spontaneous exit is a failure, whatever its status.
    """
    return (
        "--api-socket",
        f"path={API_SOCKET}",
        "--event-monitor",
        f"path={EVENTS_PIPE}",
        "--seccomp",
        "true",
        "--no-shutdown",
    )


def probe_arguments(program: Path, kernel: str) -> tuple[str, ...]:
    """Return the command that boots a test guest with the host features of `vm_config`, and its serial port on stdout.

    The command creates a socket in its working directory.
    """
    hotplug = f"hotplug_method=virtio-mem,hotplug_size={ADDED_MEMORY_MIB_MAX}M"
    return (
        *(str(program), "--kernel", kernel, "--seccomp", "true"),
        *("--cpus", f"boot=1,max={_socket_count(1, NATIVE)},nested=off"),
        *("--memory", f"size={MEMORY_STEP_MIB}M,shared=on,{hotplug}"),
        *("--balloon", "size=0,deflate_on_oom=on,free_page_reporting=on"),
        *("--rng", "src=/dev/urandom", "--vsock", f"cid={_GUEST_CID},socket=./vsock.sock", "--pvpanic"),
        *("--serial", "tty", "--console", "off"),
        *(("--landlock", "--landlock-rules", "path=.,access=rw") if _has_landlock() else ()),
    )


def _socket_count(vcpus: int, architecture: Architecture) -> int:
    return max(vcpus, VCPU_COUNT_MAX) if Feature.ADD_VCPUS in TRAITS[architecture].features else vcpus


def _has_landlock() -> bool:
    return landlock_version() >= _LANDLOCK_VERSION_MIN


def vm_config(request: BootRequest, *, disk_mib: int = 0) -> dict[str, Any]:
    """Build the body of `vm.create`. `disk_mib` limits each disk, in MiB/s."""
    # Cloud Hypervisor's own rule for a device has its PCI address in place of its group. The sandbox hides other groups.
    writable = (".", "/dev/vfio") if request.gpus else (".",)
    return {
        "payload": payload_config(request),
        **({"platform": {"num_pci_segments": LAYER_SEGMENTS.stop}} if request.is_app_vm else {}),
        "cpus": {
            "boot_vcpus": request.vcpus,
            "max_vcpus": _socket_count(request.vcpus, request.architecture),
            "affinity": affinity_config(request),
            # Nested virtualisation exposes much more of the host's KVM to the guest.
            "nested": False,
        },
        "memory": {
            "size": request.memory_mib * MIB,
            "hotplug_method": "VirtioMem",
            "hotplug_size": ADDED_MEMORY_MIB_MAX * MIB,
            # Only shared memory gives sparse snapshots, and virtiofsd needs it too.
            "shared": True,
        },
        "disks": [
            disk_config(ROOT_DISK, mib_per_s=disk_mib),
            *layer_configs(request),
            *(
                disk_config(v.name, is_read_only=v.is_read_only, mib_per_s=disk_mib, is_app_vm=request.is_app_vm)
                for v in request.volumes
            ),
        ],
        "net": tap_config(request),
        "fs": [{"tag": share.name, "socket": f"./{share_socket(RUN_FOLDER, share.name)}"} for share in request.shares] or None,
        "devices": [{"path": f"/sys/bus/pci/devices/{address}"} for address in request.gpus] or None,
        "rng": {"src": "/dev/urandom"},
        "serial": {"mode": "Tty"},
        "console": {"mode": "Off"},
        # The balloon is never inflated: it only returns the guest's free pages to the host. It cannot do that beside a GPU,
        # which would keep writing to those pages.
        "balloon": {"size": 0, "deflate_on_oom": True, "free_page_reporting": not request.gpus},
        "vsock": {"cid": _GUEST_CID, "socket": f"./{VSOCK_SOCKET}"},
        "pvpanic": True,
        "landlock_enable": _has_landlock(),
        "landlock_rules": [{"path": path, "access": "rw"} for path in writable],
    }


def restored_config(machine: VmConfig, request: BootRequest, *, disk_mib: int) -> dict[str, Any]:
    """Build the configuration of a restored guest: this node's own, with the sizes and disks that the guest expects.

    Nothing else is copied from `machine`, because a compromised hypervisor or another node may have written it.
    """
    config = vm_config(request)
    config["cpus"] |= {"boot_vcpus": machine.cpus.boot_vcpus, "max_vcpus": machine.cpus.max_vcpus}
    config["memory"] |= {"size": machine.memory.size, "hotplugged_size": machine.memory.hotplugged_size}
    config["vsock"]["id"] = machine.vsock.id if machine.vsock is not None else None
    layers = {layer["id"]: layer for layer in layer_configs(request)}
    layers |= {serial: plugged_layer_config(serial, segment) for serial, segment in machine.plugged_layers.items()}
    disks = [
        layers.get(d.id) or disk_config(d.id, is_read_only=d.readonly, mib_per_s=disk_mib, is_app_vm=request.is_app_vm)
        for d in machine.disks
    ]
    return config | {"disks": disks, "net": restored_net_config(request)}


def affinity_config(request: BootRequest) -> list[dict[str, Any]] | None:
    """Return the dedicated host CPU of each vCPU; None if the VM is not pinned."""
    vcpus = request.cpus.vcpus if request.cpus is not None else ()
    return [{"vcpu": index, "host_cpus": [cpu]} for index, cpu in enumerate(vcpus)] or None


def payload_config(request: BootRequest) -> dict[str, str]:
    """Return the kernel, initrd and kernel command line."""
    return {
        "kernel": str(request.kernel_path.absolute()),
        "initramfs": INITRD_FILE,
        "cmdline": kernel_arguments(request.architecture),
    }


def tap_config(request: BootRequest) -> list[dict[str, Any]] | None:
    """Configure the primary NIC. Using a tap that exists and is up needs no privileges."""
    nic = request.nic
    if nic is None:
        return None
    return [{"id": WORLD_ID, "tap": nic.tap or slirp.TAP, "mac": nic.mac, "num_queues": 2 * nic.queue_count, **_OFFLOADS}]


def mesh_config(nic: MeshNic) -> dict[str, Any]:
    """Build the body of `vm.add-net`. Unlike `vm.create`, that call accepts the tap as a file descriptor."""
    return {"id": MESH_ID, "mac": nic.mac, "num_queues": 2, **_OFFLOADS}


def restored_net_config(request: BootRequest) -> list[dict[str, Any]] | None:
    """Configure all NICs of a restored guest. A -1 stands for each descriptor passed with `vm.restore`."""
    mesh = request.nic.mesh if request.nic is not None else None
    return [*(tap_config(request) or ()), *([mesh_config(mesh) | {"fds": [-1]}] if mesh is not None else ())] or None


def layer_configs(request: BootRequest) -> list[dict[str, Any]]:
    """Configure the image layers as read-only disks. Their ids cannot collide with volume names."""
    return [_layer_config(layer_serial(index), path=str(path.absolute())) for index, path in enumerate(request.layer_paths)]


def plugged_layer_config(serial: str, segment: int) -> dict[str, Any]:
    """Configure a layer of an app VM's container, on one of `LAYER_SEGMENTS`."""
    return _layer_config(serial, path=layer_file(serial)) | {"pci_segment": segment}


def _layer_config(serial: str, *, path: str) -> dict[str, Any]:
    return {"id": serial, "path": path, "readonly": True, "image_type": "Raw", "serial": serial}


def disk_config(name: str, *, is_read_only: bool = False, mib_per_s: int = 0, is_app_vm: bool = False) -> dict[str, Any]:
    """Configure a disk for `VmConfig` or `vm.add-disk`. The guest finds it by serial; `mib_per_s` 0 is unlimited."""
    config: dict[str, Any] = {
        "id": name,
        "path": disk_file(name),
        "readonly": is_read_only,
        "image_type": "Raw",
        "serial": name,
    }
    if is_app_vm and name != ROOT_DISK:
        config["pci_segment"] = _VOLUME_SEGMENT
    if mib_per_s:
        config["rate_limiter_config"] = {"bandwidth": {"size": mib_per_s * MIB, "refill_time": _REFILL_MS}}
    return config
