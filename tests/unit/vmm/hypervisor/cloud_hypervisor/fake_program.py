"""A fake `cloud-hypervisor` executable with the same command line, sockets, responses and events, byte for byte.

It is a separate process on real sockets, so it exposes the driver's socket errors. Its responses were recorded from a real
process or taken from the source (vmm/src/api/http, vmm/src/lib.rs). It cannot execute code: its guests are the tiny PVH
payloads, whose text it prints and whose instructions it recognizes.

`install` writes it to a directory, with these options:

| option | meaning |
|---|---|
| `version` | v52 responds with 500 to every rejected VM operation; v53 responds with 404 if there is no VM |
| `landlock` | the kernel's Landlock ABI version, if it is to be older than this host's |
| `drivers` | what each guest supports: `agent`, `acpi` (the power button), `memory` (virtio-mem) |
| `refuse` | operation -> [status, causes]: always send this response |
| `die` | the operation during which the process panics |
| `fail` | the operation after which it exits with status 0, as after a vCPU failure |
| `hang` | the operation that never gets a response |

It uses only the standard library, so that it starts as quickly as the real one.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import fcntl
import json
import os
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

# Keep this on one line, which `install` replaces.
ORDERS: dict[str, Any] = {}

VERSION = ORDERS.get("version", "53.0")
IS_53 = int(VERSION.partition(".")[0]) >= 53
DRIVERS = ORDERS.get("drivers", [])
CODES = {name: bytes.fromhex(code) for name, code in ORDERS.get("codes", {}).items()}
AGENT_PORT = 5000
# Frame kinds of the guest agent's protocol.
HELLO, WORD, SHUTDOWN, START, EXIT = 1, 3, 4, 5, 13
LOAD_ADDRESS = 0x100000
MIB = 1 << 20
TOO_MANY_REQUESTS = 429
DIED_STATUS = 134
SECTOR_SIZE = 512
PCI_SLOT_COUNT = 31
# The random number generator, balloon, vsock, virtio-mem and pvpanic.
FIXED_DEVICE_COUNT = 5
SERIAL_BUFFER_SIZE = MIB
SYS_LANDLOCK_CREATE = 444
# ApiError, vmm/src/api/mod.rs.
COULD_NOT = {
    "vm.create": "The VM could not be created",
    "vm.boot": "The VM could not boot",
    "vm.info": "The VM info is not available",
    "vm.pause": "The VM could not be paused",
    "vm.resume": "The VM could not resume",
    "vm.shutdown": "The VM could not shutdown",
    "vm.reboot": "The VM could not reboot",
    "vm.counters": "The VM info is not available",
    "vm.power-button": "Error triggering power button",
    "vm.resize": "The VM could not be resized",
    "vm.resize-disk": "The disk could not be resized",
    "vm.add-disk": "The disk could not be added to the VM",
    "vm.add-net": "The network device could not be added to the VM",
    "vm.remove-device": "The device could not be removed from the VM",
    "vm.snapshot": "The VM could not be snapshotted",
    "vm.restore": "The VM could not be restored",
}
# TUNGETIFF, SIOCGIFMTU; struct ifreq.
TUN_GET_INTERFACE, GET_MTU, INTERFACE_REQUEST = 0x800454D2, 0x8921, struct.Struct("16si20x")
TUN_SET_INTERFACE, TAP_FLAGS = 0x400454CA, 0x5002
FD_COUNT_MAX = 8
PR_SET_NAME = 15
READS = ("vmm.ping", "vm.info", "vm.counters")
COMMANDS = ("vm.boot", "vm.delete", "vm.shutdown", "vm.reboot", "vm.pause", "vm.resume", "vm.power-button", "vmm.shutdown")
"""PUT operations without a body."""


class RefusedError(Exception):
    """An operation is rejected. `causes` follow the operation's own message in the response."""

    def __init__(self, status: int, *causes: str) -> None:
        super().__init__(*causes)
        self.status = status
        self.causes = causes


ALREADY_CREATED = RefusedError(500, "VM is already created")
NOT_RUNNING = RefusedError(500, "VM is not running")
NOT_CREATED = RefusedError(404, "VM is not created")
NO_CONFIG = RefusedError(404, "VM config is missing")
OLD_LANDLOCK = RefusedError(
    500, "Error applying landlock", "Error creating/adding/restricting ruleset", "partially incompatible access-rights"
)


def has_landlock() -> bool:
    """Whether the kernel has the ABI version that vmm/src/landlock.rs requires."""
    return ORDERS.get("landlock", ctypes.CDLL(None).syscall(SYS_LANDLOCK_CREATE, None, 0, 1)) >= 3


def unknown_device(name: str) -> RefusedError:
    text = "Failed to find device corresponding to the given identifier"
    return RefusedError(500, "Error from device manager", f"{text}: {name}" if IS_53 else text)


class TerminalSerial:
    """The serial port in mode `Tty`: blocking writes to stdout, and input only if stdin is a terminal."""

    def __init__(self, on_input: Callable[[bytes], None]) -> None:
        if os.isatty(0):
            asyncio.get_running_loop().add_reader(0, lambda: on_input(os.read(0, 64)))

    def write(self, text: bytes) -> None:
        os.write(1, text)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(0)


class SocketSerial:
    """The serial port in mode `Socket`, with the faults of vmm/src/serial_manager.rs and serial_buffer/src/lib.rs.

    Each byte is sent by itself, so the socket is full after about 280. Then v52 blocks, and v53 keeps the rest until the next
    write or client. A client that closes with unread bytes ends the thread that accepts and reads.
    """

    def __init__(self, path: str, on_input: Callable[[bytes], None]) -> None:
        self.path, self.on_input = path, on_input
        self.client: socket.socket | None = None
        self.unsent = bytearray()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(path)
        self.listener.listen()
        asyncio.get_running_loop().add_reader(self.listener, self.accept)

    def accept(self) -> None:
        self.detach()
        self.client, _ = self.listener.accept()
        self.client.setblocking(not IS_53)
        asyncio.get_running_loop().add_reader(self.client, self.read)
        self.write(b"")

    def read(self) -> None:
        assert self.client is not None
        try:
            data = self.client.recv(64)
        except ConnectionResetError:
            asyncio.get_running_loop().remove_reader(self.client)
            asyncio.get_running_loop().remove_reader(self.listener)
            return
        if data:
            self.on_input(data)
        else:
            self.detach()

    def write(self, text: bytes) -> None:
        if self.client is not None or IS_53:
            self.unsent += text
            del self.unsent[:-SERIAL_BUFFER_SIZE]
        with contextlib.suppress(BlockingIOError):
            while self.unsent and self.client is not None:
                del self.unsent[: self.client.send(self.unsent[:1])]

    def detach(self) -> None:
        if self.client is not None:
            asyncio.get_running_loop().remove_reader(self.client)
            self.client.close()
            self.client = None

    def close(self) -> None:
        self.detach()
        asyncio.get_running_loop().remove_reader(self.listener)
        self.listener.close()
        os.unlink(self.path)


class Guest:
    """A simulated guest, which prints its payload's text and then acts as its code would."""

    def __init__(self, vmm: Vmm, kernel: bytes) -> None:
        self.vmm = vmm
        self.text = text_of(kernel)
        code = kernel.removesuffix(self.text + b"\0")
        self.does = next((name for name, known in CODES.items() if code.endswith(known)), "sleep")

    async def run(self) -> None:
        for at in range(0, len(self.text), 4096):
            await self.print(self.text[at : at + 4096])
        if self.does == "reset":
            await asyncio.sleep(0.01)
            keep(self.vmm.vm_reboot(None))
        while self.does == "count":
            # Use as much CPU time as the real guest would.
            until_s = time.monotonic() + 0.01
            while self.vmm.state == "Running" and time.monotonic() < until_s:
                pass
            if self.vmm.state == "Running":
                await self.print(b"abcdefghijklmnopqrstuvwxyz" * 8)
            await asyncio.sleep(0.005)
        while self.does == "echo":
            await self.print(await self.vmm.typed.get())

    async def print(self, text: bytes) -> None:
        try:
            self.vmm.serial.write(text)
        except OSError:
            # A failed write raises no interrupt (devices/src/legacy/serial.rs), and Linux waits for one.
            await asyncio.Event().wait()
        await asyncio.sleep(0)


class Vmm:
    """The hypervisor process. Each `vm_…` method is an API operation and returns the response body."""

    def __init__(self, events_fd: int) -> None:
        self.config: dict[str, Any] = {}
        """Empty until a VM is created."""
        self.state = ""
        """Running or Paused; empty until the VM is booted."""
        self.devices: dict[str, Any] = {}
        self.taps: dict[str, int] = {}
        """File descriptors received with requests, by device id."""
        self.vcpus_end = threading.Event()
        self.vcpus: list[threading.Thread] = []
        self.added_bytes = 0
        self.leaving_vcpu_count = 0
        self.busy_count = 0
        """How many more resize requests are rejected while the guest is releasing vCPUs."""
        self.kernel = b""
        self.running: asyncio.Task[None] | None = None
        self.servers: list[asyncio.Server] = []
        self.serial: TerminalSerial | SocketSerial
        self.typed: asyncio.Queue[bytes] = asyncio.Queue()
        self.fds: list[int] = []
        """File descriptors received with the current request."""
        self.events_fd = events_fd
        self.started_s = time.monotonic()
        self.ended = asyncio.Event()

    def event(self, source: str, event: str) -> None:
        since_ns = int((time.monotonic() - self.started_s) * 1e9)
        stamp = {"secs": since_ns // 10**9, "nanos": since_ns % 10**9}
        text = json.dumps({"timestamp": stamp, "source": source, "event": event, "properties": None}, indent=2)
        try:
            os.write(self.events_fd, text.encode() + b"\n\n")
        except OSError:
            pass  # The real one also drops events if the reader is missing or slow.

    def warn(self, location: str, text: str) -> None:
        since_s = time.monotonic() - self.started_s
        # Nobody reads it once the node has restarted.
        with contextlib.suppress(OSError):
            os.write(2, f"cloud-hypervisor: {since_s:10.6f}s: <vmm> WARN:{location} -- {text}\n".encode())

    async def vmm_ping(self, _: Any) -> Any:
        features = ["io_uring", "kvm"]
        return {"build_version": f"v{VERSION}", "version": f"{VERSION}.0", "pid": os.getpid(), "features": features}

    async def vmm_shutdown(self, _: Any) -> None:
        """Exit with status 0, as the real one also does on SIGTERM and on any failure."""
        await self.vm_delete(None)
        self.event("vmm", "shutdown")
        self.ended.set()

    async def vm_create(self, config: Any) -> None:
        if self.config:
            raise ALREADY_CREATED
        for net in config.get("net") or ():
            # Passed descriptors are ignored: see VmCreate in vmm/src/api/http/http_endpoint.rs.
            net["fds"] = None
        self.config = config
        self.open_console()

    async def vm_boot(self, _: Any) -> None:
        self.event("vm", "booting")
        if not self.config:
            raise NO_CONFIG
        if self.state:
            raise ALREADY_CREATED if IS_53 else RefusedError(500, "invalid VM state transition: Running to Running")
        await self.build()
        self.event("vm", "booted")

    async def vm_info(self, _: Any) -> Any:
        if not self.config:
            raise NOT_CREATED
        info = {"config": self.config, "state": self.state or "Created"}
        info["memory_actual_size"] = self.config["memory"]["size"] + self.added_bytes
        if self.state:
            info["device_tree"] = {name: {"id": name, "resources": [], "children": []} for name in self.devices}
        return info

    async def vm_counters(self, _: Any) -> Any:
        self.need_machine()
        counters = {"read_bytes": 0, "write_bytes": 0, "read_ops": 0, "write_ops": 0, "read_latency_min": 2**64 - 1}
        return dict.fromkeys(self.devices, counters)

    async def vm_pause(self, _: Any) -> None:
        self.need_machine()
        self.move("Paused", "Cannot pause VM", "Failed to pause migratable component")

    async def vm_resume(self, _: Any) -> None:
        self.need_machine()
        self.move("Running", "Cannot resume VM", "Failed to resume migratable component")

    def move(self, state: str, *causes: str) -> None:
        doing, done = {"Paused": ("pausing", "paused"), "Running": ("resuming", "resumed")}[state]
        self.event("vm", doing)
        if self.state == state:
            raise RefusedError(500, *causes, f"Invalid transition: InvalidStateTransition({state}, {state})")
        self.state = state
        self.event("vm", done)

    async def vm_shutdown(self, _: Any) -> None:
        self.need_machine()
        await self.drop_machine()
        self.event("vm", "shutdown")

    async def vm_reboot(self, _: Any) -> None:
        self.event("vm", "rebooting")
        if not self.state:
            raise NOT_CREATED
        await self.drop_machine()
        self.open_console()
        await self.build()
        self.event("vm", "rebooted")

    async def vm_delete(self, _: Any) -> None:
        if self.state:
            await self.vm_shutdown(None)
        if self.config:
            self.config = {}
            self.event("vm", "deleted")

    async def vm_power_button(self, _: Any) -> None:
        self.need_machine()
        if "acpi" in DRIVERS:
            keep(self.power_off())

    async def power_off(self) -> None:
        await asyncio.sleep(0.01)
        await self.vm_shutdown(None)

    async def vm_resize(self, wanted: Any) -> None:
        if not self.config:
            raise NOT_CREATED
        self.event("vm", "resizing")
        if "desired_vcpus" in wanted:
            self.resize_vcpus(wanted["desired_vcpus"])
        if "desired_ram" in wanted:
            self.resize_memory(wanted["desired_ram"])
        self.event("vm", "resized")

    def resize_memory(self, wanted: int) -> None:
        memory = self.config["memory"]
        added_bytes = wanted - memory["size"]
        if added_bytes < 0:
            if IS_53:
                text = f"Invalid resize request: desired_size = {wanted} below boot size = {memory['size']}"
                raise RefusedError(500, "Memory manager error", text)
            return
        is_same = added_bytes == (memory.get("hotplugged_size") or 0)
        if is_same or added_bytes % (128 * MIB) or added_bytes > memory["hotplug_size"]:
            raise RefusedError(500, "Memory manager error", "Failed to virtio-mem resize", "Resize invalid argument")
        memory["hotplugged_size"] = added_bytes or None
        self.added_bytes = added_bytes if "memory" in DRIVERS else 0

    def resize_vcpus(self, wanted: int) -> None:
        cpus = self.config["cpus"]
        if wanted > cpus["max_vcpus"]:
            raise RefusedError(500, "Error from CPU manager", "Requested vCPUs exceed maximum")
        if self.busy_count and wanted != cpus["boot_vcpus"] + self.leaving_vcpu_count:
            self.busy_count -= 1
            raise RefusedError(TOO_MANY_REQUESTS)
        self.leaving_vcpu_count = max(0, cpus["boot_vcpus"] - wanted)
        self.busy_count = 2 if self.leaving_vcpu_count else 0
        cpus["boot_vcpus"] = wanted

    async def vm_resize_disk(self, wanted: Any) -> None:
        disk = next((disk for disk in self.config["disks"] if disk["id"] == wanted["id"]), None)
        if disk is None:
            raise unknown_device(wanted["id"])
        if disk.get("readonly"):
            causes = ("Disk resize error", "Disk resize failed", "I/O error", "Resize failed", "Invalid argument (os error 22)")
            raise RefusedError(500, "Error from device manager", *causes)
        os.truncate(disk["path"], wanted["desired_size"])

    async def vm_add_disk(self, disk: Any) -> Any:
        if not self.config:
            raise NOT_CREATED
        if any(disk["id"] == other["id"] for other in self.config["disks"]):
            raise RefusedError(500, "Failed to validate config", f"Identifier {disk['id']} is not unique")
        if disk["id"] in self.devices:
            raise RefusedError(500, "Error from device manager", f"Invalid identifier as it is not unique: {disk['id']}")
        address = self.plug(disk) if self.state else ""
        self.config["disks"].append(disk)
        return {"id": disk["id"], "bdf": address} if address else None

    async def vm_add_net(self, net: Any) -> None:
        """Add a network device to a VM that has not booted yet."""
        if not self.config:
            raise NOT_CREATED
        if 2 * len(self.fds) != net["num_queues"]:
            text = "Number of queues to virtio_net does not match the number of input FDs"
            raise RefusedError(500, "Failed to validate config", text)
        assert not self.state, "the driver adds network devices only before boot"
        (self.taps[net["id"]],) = self.fds
        self.config["net"] = [*(self.config["net"] or ()), net | {"fds": self.fds}]

    async def vm_remove_device(self, wanted: Any) -> None:
        self.need_machine()
        name = wanted["id"]
        is_pending = all(disk["id"] != name for disk in self.config["disks"])
        if name not in self.devices or (is_pending and IS_53):
            raise unknown_device(name)
        self.config["disks"] = [disk for disk in self.config["disks"] if disk["id"] != name]
        if self.guest.does == "let go":
            asyncio.get_running_loop().call_later(0.02, self.devices.pop, name, None)

    async def vm_snapshot(self, wanted: Any) -> None:
        self.need_machine()
        self.event("vm", "snapshotting")
        if self.state != "Paused":
            texts = ("Failed to snapshot migratable component", "Trying to snapshot while VM is running")
            raise RefusedError(500, "Cannot snapshot VM", *texts)
        self.event("vm", "snapshotted")
        memory = {"kernel": self.kernel.hex(), "added_bytes": self.added_bytes}
        folder = Path(wanted["destination_url"].removeprefix("file://"))
        try:
            for name, value in ("config.json", self.config), ("state.json", {}), ("memory-ranges", memory):
                write_new(folder / name, value)
            with (folder / "memory-ranges").open("r+b") as file:
                file.truncate(size := self.config["memory"]["size"] + self.added_bytes)
                # Unused pages are known only for shared memory (vmm/src/memory_manager.rs).
                if not self.config["memory"]["shared"]:
                    os.posix_fallocate(file.fileno(), 0, size)
        except OSError as exc:
            raise RefusedError(500, "Cannot send VM snapshot", said(exc)) from exc

    async def vm_restore(self, wanted: Any) -> None:
        if self.config:
            raise ALREADY_CREATED
        self.event("vm", "restoring")
        folder = Path(wanted["source_url"].removeprefix("file://"))
        try:
            self.config = json.loads((folder / "config.json").read_bytes())
            json.loads((folder / "state.json").read_bytes())
            memory = json.loads(read(str(folder / "memory-ranges"), "Cannot restore VM", size=MIB).partition(b"\0")[0])
        except OSError as exc:
            raise RefusedError(500, "Cannot restore VM", said(exc)) from exc
        given = {net["id"]: fd for net, fd in zip(wanted.get("net_fds") or (), self.fds, strict=True)}
        for net in self.config["net"] or ():
            if net.get("fds") is None:
                continue
            if net["id"] not in given:
                raise RefusedError(500, "Cannot restore VM", f"Net id {net['id']} is associated with FDs and is required")
            self.taps[net["id"]] = given[net["id"]]
        self.open_console()
        await self.build(bytes.fromhex(memory["kernel"]))
        self.state, self.added_bytes = "Paused", memory["added_bytes"]
        self.event("vm", "restored")

    def need_machine(self) -> None:
        if not self.state:
            raise NOT_RUNNING

    def open_console(self) -> None:
        """Set up the serial port, and then Landlock."""
        serial = self.config["serial"]
        if serial["mode"] == "Tty":
            self.serial = TerminalSerial(self.typed.put_nowait)
        else:
            self.serial = SocketSerial(serial["socket"], self.typed.put_nowait)
        if self.config.get("landlock_enable") and not has_landlock():
            raise OLD_LANDLOCK

    async def build(self, memory: bytes = b"") -> None:
        """Build the machine and start its guest. `memory` is that of a restored guest."""
        self.kernel = memory
        if not memory:
            self.kernel = read(self.config["payload"]["kernel"], "Cannot open kernel file")
            read(self.config["payload"]["initramfs"], "Cannot open initramfs file")
            if not self.kernel.startswith(b"\x7fELF"):
                cause = "Kernel Loader: Invalid bzImage"
                loader = f"Kernel Loader: failed to load bzImage kernel image: {cause}"
                raise RefusedError(500, "Cannot load the kernel into memory", loader, cause)
        for disk in self.config["disks"]:
            self.plug(disk)
        self.open_host_devices()
        for name, fd in self.taps.items():
            ask_mtu(fd)
            self.devices[name] = {}
        self.servers.append(await asyncio.start_unix_server(self.take_vsock, self.config["vsock"]["socket"]))
        self.vcpus_end = threading.Event()
        cpus = self.config["cpus"]
        homes = {home["vcpu"]: home["host_cpus"] for home in cpus.get("affinity") or ()}
        for index in range(cpus["boot_vcpus"]):
            begun = threading.Event()
            self.vcpus.append(
                threading.Thread(target=be_vcpu, args=(index, homes.get(index), begun, self.vcpus_end), daemon=True)
            )
            self.vcpus[-1].start()
            begun.wait()
        self.state = "Running"
        self.guest = Guest(self, self.kernel)
        if memory:
            self.guest.text = b""
        self.running = asyncio.create_task(self.guest.run())

    def open_host_devices(self) -> None:
        for net in self.config.get("net") or ():
            # Other taps in the tests do not exist.
            if net.get("tap") == "world0" and net["id"] not in self.taps:
                self.taps[net["id"]] = os.open("/dev/net/tun", os.O_RDWR)
                fcntl.ioctl(self.taps[net["id"]], TUN_SET_INTERFACE, INTERFACE_REQUEST.pack(b"world0", TAP_FLAGS))
        for share in self.config.get("fs") or ():
            if not self.config["memory"]["shared"]:
                raise RefusedError(
                    500, "Failed to validate config", "Using vhost-user requires using shared memory or huge pages"
                )
            server = socket.socket(socket.AF_UNIX)
            server.connect(share["socket"])
            # VHOST_USER_GET_FEATURES, version 1: the real server must answer.
            server.sendall(struct.pack("<III", 1, 1, 0))
            assert len(server.recv(20, socket.MSG_WAITALL)) == 20
            self.devices[f"_fs{len(self.devices)}"] = {"server": server}

    def plug(self, disk: dict[str, Any]) -> str:
        """Give the guest a disk, and return its PCI address."""
        cannot_open = ("Error from device manager", "Cannot open disk path")
        if len(read(disk["path"], *cannot_open, f"I/O error (path={disk['path']} op=open)", size=SECTOR_SIZE)) < SECTOR_SIZE:
            raise RefusedError(500, *cannot_open, "I/O error (op=detect_image_type)", "failed to fill whole buffer")
        segment = disk.get("pci_segment", 0)
        if segment >= self.config.get("platform", {}).get("num_pci_segments", 1):
            raise RefusedError(500, "Failed to validate config", f"Invalid PCI segment id: {segment}")
        if disk.get("readonly"):
            self.warn("virtio-devices/src/block.rs:859", "sparse=on requested but backend does not support sparse operations")
        taken_count = sum(device.get("pci_segment", 0) == segment for device in self.devices.values())
        slot = (0 if segment else FIXED_DEVICE_COUNT) + taken_count + 1
        if slot > PCI_SLOT_COUNT:
            # The id stays in use, on no segment.
            self.devices[disk["id"]] = {"pci_segment": None}
            causes = ("Failed to find an available PCI device ID", "Could not find an available device slot on the PCI bus")
            raise RefusedError(500, "Error from device manager", *causes)
        self.devices[disk["id"]] = disk
        return f"{segment:04x}:00:{slot:02x}.0"

    async def drop_machine(self) -> None:
        if self.running is not None:
            self.running.cancel()
        self.state, self.devices, self.added_bytes = "", {}, 0
        self.vcpus_end.set()
        while self.vcpus:
            self.vcpus.pop().join()
        for server in self.servers:
            server.close()
        self.serial.close()
        # Since Python 3.13, closing the server removes it.
        Path(self.config["vsock"]["socket"]).unlink(missing_ok=True)

    async def take_vsock(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle `CONNECT PORT`, then act as the guest agent."""
        if "agent" in DRIVERS and await reader.readline() == b"CONNECT %d\n" % AGENT_PORT:
            writer.write(b"OK 1073741824\n")
            while kind := await reader.read(1):
                if kind == b"\0":
                    continue
                place, size = struct.unpack(">BH", await reader.readexactly(3))
                data = await reader.readexactly(size + 1)
                if kind[0] == HELLO:
                    writer.write(frame(HELLO, data[:16]) + frame(WORD, b"ready"))
                elif kind[0] == SHUTDOWN:
                    keep(self.power_off())
                elif kind[0] == START:
                    # Every program succeeds.
                    writer.write(frame(EXIT, b"\0", place))
        writer.close()

    async def serve(self, listener: socket.socket) -> None:
        """Accept connections until cancelled."""
        while True:
            connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            keep(self.serve_one(connection))

    async def serve_one(self, connection: socket.socket) -> None:
        """Serve the subset of HTTP that micro_http has. Received descriptors belong to the current request."""
        loop, data = asyncio.get_running_loop(), b""
        fds: list[int] = []
        with connection:
            while True:
                head, is_whole, rest = data.partition(b"\r\n\r\n")
                first, *lines = head.decode(errors="replace").lower().split("\r\n")
                size = int(dict(line.split(": ", 1) for line in lines if line).get("content-length", 0)) if is_whole else 0
                if is_whole and len(rest) >= size:
                    method, path, _ = first.split()
                    self.fds, fds, data = fds, [], rest[size:]
                    await loop.sock_sendall(connection, await self.answer(method, path, rest[:size]))
                    continue
                await readable(connection)
                try:
                    new, new_fds, _, _ = socket.recv_fds(connection, 65536, FD_COUNT_MAX)
                except ConnectionError:
                    return
                if not new:
                    return
                data, fds = data + new, fds + new_fds

    async def answer(self, method: str, path: str, body: bytes) -> bytes:
        operation = path.removeprefix("/api/v1/")
        if operation not in (*READS, *COMMANDS, *COULD_NOT):
            return response(404, ["Not Found"])
        if operation == ORDERS.get("hang"):
            await asyncio.sleep(3600)
        if operation in ORDERS.get("refuse", {}):
            return response(*ORDERS["refuse"][operation])
        if method != ("get" if operation in READS else "put") or bool(body) == (operation in (*READS, *COMMANDS)):
            return response(400, ["Bad Request"])
        try:
            value = json.loads(body) if body else None
        except ValueError:
            return response(400, ["Failed to deserialize JSON", "expected value at line 1 column 1"])
        try:
            result = await getattr(self, operation.replace(".", "_").replace("-", "_"))(value)
        except RefusedError as refused:
            if refused.status == TOO_MANY_REQUESTS:
                return response(TOO_MANY_REQUESTS, ["Too Many Requests"])
            return response(refused.status if IS_53 else 500, ["Error from API", COULD_NOT[operation], *refused.causes])
        if operation == ORDERS.get("die"):
            print("thread 'vmm' panicked: no memory", file=sys.stderr, flush=True)
            # A signal would not work: the kernel protects PID 1 of a namespace from its own signals.
            os._exit(DIED_STATUS)
        if operation == ORDERS.get("fail"):
            keep(self.vmm_shutdown(None))
        return response(204) if result is None else response(200, result)


async def readable(connection: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(connection, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(connection)


def ask_mtu(tap_fd: int) -> int:
    """Query a tap's MTU by name in this network namespace (net_util/src/tap.rs). Newer versions tolerate a failure."""
    name, _ = INTERFACE_REQUEST.unpack(fcntl.ioctl(tap_fd, TUN_GET_INTERFACE, bytes(INTERFACE_REQUEST.size)))
    try:
        with socket.socket(socket.AF_UNIX) as asking:
            return int(INTERFACE_REQUEST.unpack(fcntl.ioctl(asking, GET_MTU, INTERFACE_REQUEST.pack(name, 0)))[1])
    except OSError as exc:
        raise RefusedError(500, "Error from device manager", "Cannot create virtio-net device", said(exc)) from exc


def be_vcpu(index: int, host_cpus: list[int] | None, begun: threading.Event, end: threading.Event) -> None:
    """Run a vCPU thread, as vmm/src/cpu.rs does."""
    ctypes.CDLL(None).prctl(PR_SET_NAME, b"vcpu%d" % index, 0, 0, 0)
    if host_cpus is not None:
        os.sched_setaffinity(0, host_cpus)
    begun.set()
    end.wait()
    # The thread stays in /proc briefly after Python has joined it.
    ctypes.CDLL(None).prctl(PR_SET_NAME, b"ended", 0, 0, 0)


def response(status: int, value: Any = None) -> bytes:
    """Encode a response as micro_http does: no reason phrase, and no Content-Length without a body."""
    head = b"HTTP/1.1 %d \r\nServer: Cloud Hypervisor API\r\nConnection: keep-alive\r\n" % status
    if value is None:
        return head + b"\r\n"
    body = json.dumps(value, separators=(",", ":")).encode()
    return head + b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)


def read(path: str, *causes: str, size: int = -1) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(size)
    except OSError as exc:
        raise RefusedError(500, *causes, said(exc)) from exc


def write_new(path: Path, value: Any) -> None:
    with path.open("x") as file:
        json.dump(value, file)


def said(exc: OSError) -> str:
    return f"{exc.strerror} (os error {exc.errno})"


def frame(kind: int, data: bytes, place: int = 0) -> bytes:
    """Encode a guest agent frame."""
    return struct.pack(">BBH", kind, place, len(data)) + data + b"\n"


def text_of(kernel: bytes) -> bytes:
    """Return the text that a payload prints. Its address is the operand of the print routine's `mov esi, ADDRESS`."""
    (address,) = struct.unpack_from("<I", kernel, kernel.find(b"\xfc\xbe") + 2)
    return kernel[address - LOAD_ADDRESS :].partition(b"\0")[0]


_kept: set[asyncio.Task[None]] = set()


def keep(job: Any) -> None:
    """Run a coroutine in the background."""
    task = asyncio.create_task(job)
    _kept.add(task)
    task.add_done_callback(_kept.discard)


async def run(arguments: list[str]) -> None:
    options = {}
    while arguments:
        name = arguments.pop(0)
        if name in ("--api-socket", "--event-monitor", "--seccomp"):
            options[name] = arguments.pop(0).removeprefix("path=")
        elif name != "--no-shutdown":
            sys.exit(f"Error: unrecognized argument {name}")
    # This blocks until there is a reader, if the path is a pipe.
    events_fd = os.open(options["--event-monitor"], os.O_WRONLY | os.O_CREAT, 0o600)
    os.set_blocking(events_fd, False)
    vmm = Vmm(events_fd)
    vmm.event("vmm", "starting")
    path = options["--api-socket"]
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen()
    listener.setblocking(False)
    keep(vmm.serve(listener))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, lambda: keep(vmm.vmm_shutdown(None)))
    vmm.event("vmm", "started")
    await vmm.ended.wait()
    os.unlink(path)
    os._exit(0)


def boot_on_terminal(kernel: Path) -> None:
    """Boot a kernel from the command line, with the serial port on stdout. A guest that resets itself boots forever."""
    if "--landlock" in sys.argv and not has_landlock():
        chain = "".join(f"\n  {level}: {cause}" for level, cause in enumerate(("Error creating VM", *OLD_LANDLOCK.causes)))
        sys.exit(f"Error: Cloud Hypervisor exited with the following chain of errors:{chain}")
    while True:
        print(text_of(kernel.read_bytes()).decode(), end="", flush=True)
        time.sleep(0.05)


def install(folder: Path, **orders: Any) -> Path:
    """Write the executable with these options to a directory, and return its path."""
    before, line, after = Path(__file__).read_text().partition("ORDERS: dict[str, Any] = {}\n")
    assert line, "the ORDERS line is missing"
    path = folder / "cloud-hypervisor"
    path.write_text(f"#!{os.path.realpath(sys.executable)} -IS\n{before}ORDERS: dict[str, Any] = {orders!r}\n{after}")
    path.chmod(0o755)
    return path


if __name__ == "__main__":
    if sys.argv[1:] == ["--version"]:
        print(f"cloud-hypervisor v{VERSION}")
    elif "--kernel" in sys.argv:
        boot_on_terminal(Path(sys.argv[sys.argv.index("--kernel") + 1]))
    else:
        asyncio.run(run(sys.argv[1:]))
