"""Builds QEMU's command line for a VM. Does no I/O.

Every VM is the machine of its architecture in `BOARDS`, with virtio devices and no defaults. Socket and disk paths are
relative to the VM's directory, the process's working directory, so they stay short and contain no commas.

Buses cannot be hot-plugged, so every VM starts with slots for volumes and added memory, and with spare vCPU sockets where those
can be filled. Other optional devices are omitted, because each adds 0.1 s to an emulated boot. The layout depends on neither
the host nor the devices that were hot-plugged, so another QEMU process can take the guest over.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec

from formation.core.linux.architecture import NATIVE, Architecture
from formation.core.units import MIB
from formation.net.config.plan import LINK_MTU
from formation.pack.guest import AGENT_PORT_NAME, kernel_arguments, layer_serial
from formation.vmm.guard import TAP_FD
from formation.vmm.hypervisor.hardware import ROOT_DISK, Feature, Volume
from formation.vmm.hypervisor.process.layout import (
    ADDED_MEMORY_MIB_MAX,
    AGENT_SOCKET,
    INITRD_FILE,
    QMP_SOCKET,
    RESTORE_SOCKET,
    RUN_FOLDER,
    SERIAL_SOCKET,
    VCPU_COUNT_MAX,
    disk_file,
    layer_file,
)
from formation.vmm.hypervisor.qemu.boards import Board, board_of
from formation.vmm.sandbox.virtiofsd import share_socket

DISKS_SOCKET = f"{RUN_FOLDER}/disks.sock"
ARRIVAL_SOCKET = f"{RUN_FOLDER}/arrival.sock"
"""The sockets on which a migration target receives the disks and the memory."""
MESH_NIC = "mesh0"
AGENT_CHARDEV = "agent0"

MACHINE_VERSION = "7.2"
"""The machine type of new VMs; see `machine_types`."""

ADDED_MEMORY = "memory-added"
ADDED_MEMORY_HOST = "memory-added-host"
BALLOON = "balloon"
LAYER_BUS = "layers"
"""The SCSI controller of an app VM."""
EXTRAS = (ADDED_MEMORY, BALLOON, LAYER_BUS)
"""The ids of the devices that only some guests have."""
BLOCK_MIB = 2
"""The unit in which memory is hot-plugged."""

# Cache of translated code. QEMU's default grows to 1 GiB per VM; 64 MiB boots as fast, with at most 130 MB of overhead.
TCG_CACHE_MIB = 64
# How long requests wait for a node that has stopped: 68 years. Afterwards the guest would see I/O errors.
_RECONNECT_S_MAX = (1 << 31) - 1
# Root ports need unique chassis numbers; the lower ones are left for other devices.
_GPU_CHASSIS_FIRST = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """The parameters of a QEMU command line."""

    vm_id: str
    architecture: Architecture = NATIVE
    vcpus: int
    memory_mib: int
    kernel_path: str
    netdev: str
    """The `-netdev` argument of `nic0`; empty for no network."""
    mac: str
    nic_queue_count: int = 1
    mesh_mac: str = ""
    """MAC address of the mesh NIC; empty for none."""
    accelerator: str
    """`kvm` or `tcg`."""
    version: str = MACHINE_VERSION
    """The version of the machine type; empty for the newest."""
    hides_nesting: bool = True
    """See `HostShape`."""
    has_disk: bool = True
    layers: tuple[str, ...] = ()
    """Absolute paths of the image layers, lowest first."""
    plugged_layers: Mapping[str, int] = field(default_factory=dict)
    """The LUNs on `LAYER_BUS`, by serial."""
    gpus: tuple[str, ...] = ()
    """PCI addresses on the host."""
    shares: tuple[str, ...] = ()
    """Names of the shared directories."""
    memory_node: int | None = None
    """Host NUMA node to bind the memory to; None for any."""
    volumes: Mapping[int, Volume] = field(default_factory=dict)
    """Volumes by slot, starting at 1."""
    incomplete_disks: frozenset[str] = frozenset()
    """The disks that the node serves, because they are still being restored."""
    extras: tuple[str, ...] = ()
    """Those of `EXTRAS` that the guest has."""
    is_taken_over: bool = False
    """Whether the guest's state comes from a snapshot or a migration."""
    has_flaw_register: bool = False
    """See `Capabilities`."""
    needless_mitigations: tuple[str, ...] = ()
    """Further kernel arguments under KVM; see `mitigations`."""

    @property
    def board(self) -> Board:
        """The facts about its architecture."""
        return board_of(self.architecture, is_app_vm=LAYER_BUS in self.extras)


def processor_arguments(machine: Machine) -> tuple[str, ...]:
    """Return the arguments for the machine type, its CPUs and its memory, which the KVM probe shares with VMs."""
    board = machine.board
    if machine.accelerator == "kvm":
        # Nested virtualisation exposes much more of the host's kernel to the guest.
        hidden = (
            "" if machine.has_flaw_register else board.flaw_register,
            *(board.nesting_flags if machine.hides_nesting else ()),
        )
        accelerator, cpu = "kvm", ",-".join(("host", *filter(None, hidden)))
    else:
        accelerator, cpu = f"tcg,thread=multi,tb-size={TCG_CACHE_MIB}", board.emulated_cpu
    socket_count = max(machine.vcpus, VCPU_COUNT_MAX) if Feature.ADD_VCPUS in board.features else machine.vcpus
    return (
        *_machine(machine),
        *("-accel", accelerator, "-cpu", cpu),
        *("-m", f"size={machine.memory_mib}M,slots=1,maxmem={machine.memory_mib + ADDED_MEMORY_MIB_MAX}M"),
        *("-smp", f"cpus={machine.vcpus},maxcpus={socket_count}"),
    )


def confinement_arguments() -> tuple[str, ...]:
    """Return the seccomp options that stop a compromised QEMU from spawning programs or gaining privileges."""
    return ("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny")


def qemu_arguments(machine: Machine) -> tuple[str, ...]:
    """Return QEMU's arguments. The guest starts paused (`-S`), so that none of its output is missed."""
    return (
        "-nodefaults",
        "-no-user-config",
        *("-name", machine.vm_id),
        *("-display", "none"),
        *processor_arguments(machine),
        *_boot(machine),
        *_serial(),
        *_agent(),
        *_main_devices(machine),
        *(_added_memory(machine) if ADDED_MEMORY in machine.extras else ()),
        *(_balloon(machine.board) if BALLOON in machine.extras else ()),
        *(argument for slot, volume in sorted(machine.volumes.items()) for argument in _volume(volume, slot, machine)),
        *(argument for index, address in enumerate(machine.gpus) for argument in _gpu(index, address)),
        *(argument for name in machine.shares for argument in _share(name)),
        # Last, so that it does not shift the PCI addresses of the other devices.
        *(_mesh_nic(machine.mesh_mac) if machine.mesh_mac else ()),
        *("-qmp", f"unix:{QMP_SOCKET},server=on,wait=off"),
        # Exit on a reset, so that the node notices a kernel panic.
        "-no-reboot",
        "-S",
        *(("-incoming", "defer") if machine.is_taken_over else ()),
        *confinement_arguments(),
    )


def _main_devices(machine: Machine) -> tuple[str, ...]:
    own = (
        *(_disk(machine, ROOT_DISK, {}, is_read_only=False) if machine.has_disk else ()),
        *(argument for index, path in enumerate(machine.layers) for argument in _layer(index, path)),
        *(_nic(machine) if machine.netdev else ()),
    )
    common = (
        *("-object", "rng-random,id=entropy0,filename=/dev/urandom"),
        *("-device", "virtio-rng-pci,rng=entropy0"),
        *(argument for device in machine.board.slots.devices() for argument in ("-device", device)),
        *(_layer_bus(machine.plugged_layers) if LAYER_BUS in machine.extras else ()),
    )
    # The order decides the PCI addresses. A template's devices come first, so that they are the same in all of its clones.
    # Guests of Formation 0.2.0, which have no balloon, keep their addresses.
    return (*common, *own) if BALLOON in machine.extras else (*own, *common)


def _boot(machine: Machine) -> tuple[str, ...]:
    board = machine.board
    if machine.is_taken_over and not board.has_firmware:
        # QEMU would keep a private copy of the kernel, for a reset that never comes.
        return ()
    shortcuts = machine.needless_mitigations if machine.accelerator == "kvm" else (board.emulation_shortcuts,)
    if LAYER_BUS in machine.extras:
        # Otherwise the kernel probes 256 empty targets.
        shortcuts += ("scsi_mod.scan=manual",)
    return (
        *("-kernel", machine.kernel_path),
        *("-initrd", INITRD_FILE),
        *("-append", " ".join((kernel_arguments(machine.architecture), board.kernel_arguments, *shortcuts))),
        # The firmware then initialises no disks, because none is in the boot order.
        *(("-boot", "strict=on") if board.has_firmware else ()),
    )


def _machine(machine: Machine) -> tuple[str, ...]:
    board = machine.board
    fitting = [options for count, options in board.emulated_options if machine.vcpus > count][-1:]
    further = [board.kvm_options] if machine.accelerator == "kvm" else fitting
    kind = f"{board.prefix}{machine.version}" if machine.version else board.alias
    options = ",".join(filter(None, (kind, board.options, *further)))
    if machine.memory_node is None and not machine.shares:
        return ("-machine", options)
    # virtiofsd accesses the guest's memory directly.
    kind = "memory-backend-memfd,share=on" if machine.shares else "memory-backend-ram"
    # Use QEMU's default name for the RAM block, so that another process can take the guest over.
    memory = f"{kind},id={board.memory_block},size={machine.memory_mib}M"
    if machine.memory_node is not None:
        memory += f",host-nodes={machine.memory_node},policy=bind"
    options += f",memory-backend={board.memory_block}"
    return ("-machine", options, "-object", f"{memory},x-use-canonical-path-for-ramblock-id=off")


def _gpu(index: int, address: str) -> tuple[str, ...]:
    # Use a root port, as on real hardware, because GPU drivers inspect the link.
    port = f"gpu-port{index}"
    return (
        *("-device", f"pcie-root-port,id={port},chassis={_GPU_CHASSIS_FIRST + index}"),
        *("-device", f"vfio-pci,id=gpu{index},host={address},bus={port}"),
    )


def _share(name: str) -> tuple[str, ...]:
    return (
        *("-chardev", f"socket,id={share_id(name)},path={share_socket(RUN_FOLDER, name)}"),
        *("-device", f"vhost-user-fs-pci,chardev={share_id(name)},tag={name}"),
    )


def share_id(name: str) -> str:
    """Return QEMU's id for a share's socket, and for its device if that was hot-plugged."""
    return f"share-{name}"


def share_chardev(name: str) -> dict[str, object]:
    """Return the connection to a share's server for `chardev-add`."""
    address = {"type": "unix", "data": {"path": share_socket(RUN_FOLDER, name)}}
    return {"id": share_id(name), "backend": {"type": "socket", "data": {"addr": address, "server": False}}}


def share_device(name: str, place: Mapping[str, str]) -> dict[str, object]:
    """Return a share's device in the `place` of a slot, for `device_add`."""
    return {"driver": "vhost-user-fs-pci", "id": share_id(name), "chardev": share_id(name), "tag": name, **place}


def _serial() -> tuple[str, ...]:
    return ("-chardev", f"socket,id=serial0,path={SERIAL_SOCKET},server=on,wait=off", "-serial", "chardev:serial0")


def _agent() -> tuple[str, ...]:
    return (
        *("-chardev", f"socket,id={AGENT_CHARDEV},path={AGENT_SOCKET},server=on,wait=off"),
        *("-device", "virtio-serial-pci,id=ports0,max_ports=2"),
        *("-device", f"virtserialport,bus=ports0.0,chardev={AGENT_CHARDEV},name={AGENT_PORT_NAME}"),
    )


def _disk(machine: Machine, name: str, place: Mapping[str, str], *, is_read_only: bool) -> tuple[str, ...]:
    is_served = name in machine.incomplete_disks
    node = disk_node(name, is_read_only=is_read_only, is_served=is_served)
    return _drive(node, disk_device(name, place, is_served=is_served))


def _layer(index: int, path: str) -> tuple[str, ...]:
    # Layers lack the `disk-` prefix, which keeps them out of snapshots and migrations.
    name = f"layer-{index}"
    file = {"driver": "file", "filename": path, "locking": "off"}
    device = {"driver": "virtio-blk-pci", "id": name, "drive": name, "serial": layer_serial(index), "num-queues": 1}
    return _drive({"driver": "raw", "node-name": name, "read-only": True, "file": file}, device)


def _layer_bus(luns: Mapping[str, int]) -> tuple[str, ...]:
    # `hotplug` controls only the events for the guest; see pack/guest/setup/layers.c.
    controller = f"virtio-scsi-pci,id={LAYER_BUS},num_queues=1,hotplug=off"
    drives = (_drive(plugged_layer_node(serial), plugged_layer_device(serial, lun)) for serial, lun in luns.items())
    return ("-device", controller, *(argument for drive in drives for argument in drive))


def lun_id(lun: int) -> str:
    """Return QEMU's id for a device on `LAYER_BUS`."""
    return f"lun-{lun}"


def plugged_layer_node(serial: str) -> dict[str, object]:
    """Return a plugged layer's block node for `-blockdev` and `blockdev-add`."""
    return {"driver": "file", "node-name": serial, "filename": layer_file(serial), "read-only": True, "locking": "off"}


def plugged_layer_device(serial: str, lun: int) -> dict[str, object]:
    """Return a plugged layer's device for `-device` and `device_add`."""
    place = {"bus": f"{LAYER_BUS}.0", "scsi-id": 0, "lun": lun}
    return {"driver": "scsi-hd", "id": lun_id(lun), "drive": serial, "serial": serial, **place}


def _volume(volume: Volume, slot: int, machine: Machine) -> tuple[str, ...]:
    return _disk(machine, volume.name, machine.board.slots.place(slot), is_read_only=volume.is_read_only)


def _drive(node: Mapping[str, object], device: Mapping[str, object]) -> tuple[str, ...]:
    return ("-blockdev", msgspec.json.encode(node).decode(), "-device", msgspec.json.encode(device).decode())


def _balloon(board: Board) -> tuple[str, ...]:
    # It is never inflated: it only returns the guest's free pages to the host. Without `page-poison`, the guest does not count
    # on what they contain afterwards.
    place = f"id={BALLOON},{board.slots.balloon_place()}"
    return ("-device", f"virtio-balloon-pci,{place},free-page-reporting=on,page-poison=off")


def _added_memory(machine: Machine) -> tuple[str, ...]:
    host, device = added_memory_host(), added_memory_device(machine.board, machine.version)
    return ("-object", msgspec.json.encode(host).decode(), "-device", msgspec.json.encode(device).decode())


def added_memory_device(board: Board, version: str) -> dict[str, object]:
    """The virtio-mem device for hot-plugged memory, as `-device` and `device_add` expect it."""
    slot = {"id": ADDED_MEMORY, **board.slots.place(board.slots.disk_slot_count + 1)}
    # In the sandbox, the default block size depends on the QEMU release. Guests that Formation 0.1.0 started on a later
    # machine type have that default.
    block = {"block-size": BLOCK_MIB * MIB} if version == MACHINE_VERSION else {}
    return {**slot, **block, "driver": "virtio-mem-pci", "memdev": ADDED_MEMORY_HOST, "requested-size": 0}


def added_memory_host() -> dict[str, object]:
    """Return the backend of hot-plugged memory for `-object` and `object-add`. It reserves no memory."""
    size_bytes = ADDED_MEMORY_MIB_MAX * MIB
    return {"qom-type": "memory-backend-ram", "id": ADDED_MEMORY_HOST, "size": size_bytes, "reserve": False}


def disk_id(name: str) -> str:
    """Return QEMU's id for a disk's device and block node."""
    return f"disk-{name}"


def disk_node(name: str, *, is_read_only: bool, is_served: bool = False) -> dict[str, object]:
    """Return a disk's block node for `-blockdev` and `blockdev-add`."""
    return {
        "driver": "raw",
        "node-name": disk_id(name),
        "read-only": is_read_only,
        "discard": "unmap",
        "file": _served_node(name) if is_served else file_node(name),
    }


def file_node(name: str) -> dict[str, object]:
    """Return the block node of a disk's file, which is locked against other processes."""
    return {"driver": "file", "filename": disk_file(name), "discard": "unmap", "locking": "on"}


def served_id(name: str) -> str:
    """Return the name of the block node through which the node serves a disk."""
    return f"served-{name}"


def _served_node(name: str) -> dict[str, object]:
    return {
        "driver": "nbd",
        "node-name": served_id(name),
        "server": {"type": "unix", "path": RESTORE_SOCKET},
        "export": name,
        "reconnect-delay": _RECONNECT_S_MAX,
        "discard": "unmap",
    }


def disk_device(name: str, place: Mapping[str, str], *, is_served: bool = False) -> dict[str, object]:
    """Return a disk's device for `-device` and `device_add`. A volume has the `place` of a slot."""
    # The default is one queue per vCPU, which would break migration after a vCPU hot-plug.
    device = {"driver": "virtio-blk-pci", "id": disk_id(name), "drive": disk_id(name), "serial": name, "num-queues": 1, **place}
    # By default, ENOSPC pauses the guest only for a write.
    return {**device, "rerror": "enospc"} if is_served else device


def _nic(machine: Machine) -> tuple[str, ...]:
    # No option ROM: guests do not boot from the network, and the ROM is in a separate package.
    device = f"virtio-net-pci,netdev=nic0,mac={machine.mac},romfile="
    if machine.nic_queue_count > 1:
        # One interrupt per queue, plus one each for configuration and control.
        device += f",mq=on,vectors={2 * machine.nic_queue_count + 2}"
    return ("-netdev", machine.netdev, "-device", device)


def _mesh_nic(mac: str) -> tuple[str, ...]:
    # `host_mtu` passes the MTU to the guest.
    device = f"virtio-net-pci,id={MESH_NIC},netdev={MESH_NIC},mac={mac},romfile=,host_mtu={LINK_MTU}"
    return ("-netdev", f"tap,id={MESH_NIC},fd={TAP_FD}", "-device", device)
