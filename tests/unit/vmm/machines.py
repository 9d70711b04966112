"""Hypervisors and tiny guests for contract tests, provided by the `bench` fixture in conftest.py."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
import trio

from formation.core.clock import SystemClock
from formation.core.errors import FormationError, UnavailableError
from formation.core.linux.architecture import NATIVE
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.hypervisor.cloud_hypervisor.config import TRAITS
from formation.vmm.hypervisor.cloud_hypervisor.driver import CloudHypervisor
from formation.vmm.hypervisor.cloud_hypervisor.vm import CloudHypervisorVm
from formation.vmm.hypervisor.cloud_hypervisor.wire import LAYER_IDS
from formation.vmm.hypervisor.detect import CLOUD_HYPERVISOR, CLOUD_HYPERVISOR_ENV, PROGRAM
from formation.vmm.hypervisor.hardware import NO_QUOTA, ROOT_DISK, Quota
from formation.vmm.hypervisor.interface import Arrival, BootRequest, Capabilities, Hypervisor, OpenChannel
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.pvh import RESET, payload
from formation.vmm.hypervisor.qemu.boards import BOARDS
from formation.vmm.hypervisor.qemu.disks import list_disks
from formation.vmm.hypervisor.qemu.driver import QemuHypervisor
from formation.vmm.hypervisor.qemu.vm import QemuVm
from formation.vmm.sandbox.confine import Sandbox
from tests.conftest import NO_CLOUD_HYPERVISOR
from tests.unit.vmm.hypervisor.cloud_hypervisor.fake_program import install
from tests.unit.vmm.hypervisor.process.launch import SLEEP

VM = "vm-abcdefghabcdefgh"
GREETING = b"HELLO FROM THE GUEST\n"
NEEDS_QEMU = pytest.mark.skipif(shutil.which(PROGRAM) is None, reason="QEMU is not installed: apt install qemu-system-x86")
CLOUD_PROGRAM = shutil.which(os.environ.get(CLOUD_HYPERVISOR_ENV) or CLOUD_HYPERVISOR)
NEEDS_CLOUD_HYPERVISOR = pytest.mark.skipif(CLOUD_PROGRAM is None, reason=NO_CLOUD_HYPERVISOR)
COUNTING = bytes.fromhex("b061 66baf803 ee b9 00000400 49 75fd fec0 3c7b 75f1 b061 ebed")
"""Machine code that prints a to z in a loop, a few thousand letters per second."""

ECHOING = bytes.fromhex("66bafd03 ec a801 74fb 66baf803 ec ee ebef")
"""Machine code that prints each byte that it receives on the serial port."""

LETTING_GO = bytes.fromhex("66bad00c 31c0 ef 66bac40c ed 85c0 74f0 66bac80c ef ebe9")
"""Machine code that handles ACPI unplug in a loop: select bus 0 (0xcd0), read pending removals (0xcc4), eject (0xcc8).

Source: QEMU, docs/specs/acpi_pci_hotplug.rst.
"""

TCG = Capabilities(
    name="qemu/tcg",
    version="7.2",
    accelerator="tcg",
    why="",
    features=BOARDS[NATIVE].features,
)
CLOUD = replace(TCG, name="cloud-hypervisor/kvm", version="53.0", accelerator="kvm", features=TRAITS[NATIVE].features)

_QEMU = pytest.param("qemu", marks=[pytest.mark.vm, NEEDS_QEMU])
_CLOUD = pytest.param("cloud-hypervisor", marks=[pytest.mark.vm, NEEDS_CLOUD_HYPERVISOR])
BENCHES = ("fake", "fake cloud-hypervisor", _QEMU, _CLOUD)
qemu_only = pytest.mark.parametrize("bench", [_QEMU], indirect=True)
processes_only = pytest.mark.parametrize("bench", BENCHES[1:], indirect=True)
cloud_hypervisor_only = pytest.mark.parametrize("bench", ["fake cloud-hypervisor", _CLOUD], indirect=True)
letting_go_only = pytest.mark.parametrize("bench", BENCHES[:-1], indirect=True)
"""Hypervisors whose guests can release a device. `LETTING_GO` does not work on the real Cloud Hypervisor."""


class StandIn(CloudHypervisor):
    """Runs the fake Cloud Hypervisor, which needs a Python interpreter in its sandbox."""

    def _sandbox(self, folder: VmDirectory, request: BootRequest) -> Sandbox | None:
        sandbox = super()._sandbox(folder, request)
        if sandbox is not None:
            sandbox.read += [os.path.realpath(sys.base_prefix)]
            sandbox.device = [device for device in sandbox.device if device != "/dev/kvm"]
        return sandbox


@dataclass
class Bench:
    """A hypervisor that can be restarted, and boot requests that it can run."""

    kind: str
    folder: Path
    world: FakeHost
    capabilities: Capabilities = TCG
    quota: Quota = NO_QUOTA
    orders: dict[str, Any] = field(default_factory=dict)
    """Options for the fake Cloud Hypervisor."""

    def make(self) -> Hypervisor:
        if "cloud-hypervisor" in self.kind:
            path = self.program()
            kind = CloudHypervisor if self.kind == "cloud-hypervisor" else StandIn
            return kind(root=self.folder / "vms", program=path, capabilities=CLOUD, clock=SystemClock())
        if self.kind == "fake":
            return FakeHypervisor(clock=SystemClock(), world=self.world, is_ready_at_once=False)
        path = Path(shutil.which(PROGRAM) or PROGRAM)
        root, clock = self.folder / "vms", SystemClock()
        return QemuHypervisor(root=root, program=path, capabilities=self.capabilities, clock=clock, quota=self.quota)

    def program(self) -> Path:
        """Return the path of the real or fake Cloud Hypervisor."""
        if self.kind == "cloud-hypervisor":
            assert CLOUD_PROGRAM is not None
            return Path(CLOUD_PROGRAM).absolute()
        codes = {"reset": RESET.hex(), "count": COUNTING.hex(), "let go": LETTING_GO.hex(), "echo": ECHOING.hex()}
        return install(self.folder, codes=codes, **self.orders)

    @asynccontextmanager
    async def run(self) -> AsyncIterator[Hypervisor]:
        """Run a new hypervisor instance, as one run of the node does."""
        hypervisor = self.make()
        async with trio.open_nursery() as nursery:
            await nursery.start(lambda *, task_status: hypervisor.run(task_status=task_status))
            yield hypervisor
            nursery.cancel_scope.cancel()

    def request(self, after: bytes = SLEEP, *, text: bytes = GREETING) -> BootRequest:
        kernel, layer = self.folder / "kernel.elf", self.folder / "layer.raw"
        kernel.write_bytes(payload(b"", text, after))
        # Before version 54, Cloud Hypervisor rejects a disk that is smaller than a sector.
        layer.write_bytes(bytes(4096))
        return BootRequest(
            vm_id=VM,
            generation=3,
            vcpus=1,
            memory_mib=128,
            disk_gib=1,
            kernel_path=kernel,
            initrd_paths=(kernel,),
            config_cpio=b"x" * 512,
            layer_paths=(layer,),
            nic=None,
        )


class Pipe:
    """One end of a stream between two nodes."""

    def __init__(self, sock: trio.SocketStream) -> None:
        self._sock = sock

    async def receive_some(self, size_max_bytes: int) -> bytes:
        with broken_is_unavailable():
            return bytes(await self._sock.receive_some(size_max_bytes))

    async def send_all(self, data: bytes) -> None:
        with broken_is_unavailable():
            await self._sock.send_all(data)

    async def send_eof(self) -> None:
        with broken_is_unavailable():
            await self._sock.send_eof()

    async def wait_reset(self) -> None:
        await trio.sleep_forever()

    async def aclose(self) -> None:
        await trio.aclose_forcefully(self._sock)


@contextmanager
def broken_is_unavailable() -> Iterator[None]:
    try:
        yield
    except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
        raise UnavailableError("the stream broke") from exc


def channels_to(arrival: Arrival, nursery: trio.Nursery) -> OpenChannel:
    """Return a function that opens streams to a migration target, as two nodes would."""

    async def serve(name: str, stream: Pipe) -> None:
        try:
            await arrival.accept(name, stream)
        except FormationError:
            # A node would log this. The sender sees the stream end.
            pass
        finally:
            await stream.aclose()

    async def open_channel(name: str) -> Pipe:
        ours, theirs = trio.socket.socketpair()
        nursery.start_soon(serve, name, Pipe(trio.SocketStream(theirs)))
        return Pipe(trio.SocketStream(ours))

    return open_channel


async def until_printed(hypervisor: Hypervisor, vm: Any) -> bytes:
    """Wait for the guest's greeting and return the log. A fake guest is made to print it."""
    if hasattr(vm, "crash"):
        await vm.console.feed(GREETING)
    with trio.fail_after(60):
        while not (data := await hypervisor.read_log(VM, tail_lines=10)).endswith(GREETING):  # noqa: ASYNC110 - a process
            await trio.sleep(0.02)
    return data


async def until_counting(hypervisor: Hypervisor, vm: Any) -> None:
    """Wait until the guest prints new output."""
    if isinstance(hypervisor, FakeHypervisor):
        return
    stream = await vm.console.follow(tail_lines=0)
    printed = b""
    with trio.fail_after(60):
        # A KVM that emulates each instruction prints about one letter per second.
        while not re.search(rb"[a-z]{2}", printed):
            data = await stream.receive_some()
            assert data, await vm.wait_exit()
            printed += data
    await stream.aclose()


def processes_in(folder: Path) -> list[int]:
    """Return the processes whose working directory is under `folder`."""
    found = []
    for name in os.listdir("/proc"):
        try:
            if name.isdigit() and os.readlink(f"/proc/{name}/cwd").startswith(str(folder)):
                found.append(int(name))
        except OSError:
            continue
    return found


def hypervisors_in(folder: Path) -> list[int]:
    """Return the hypervisor processes whose working directory is under `folder`."""
    return [pid for pid in processes_in(folder) if Path(f"/proc/{pid}/comm").read_text().startswith(("qemu", "cloud-hyper"))]


async def attached_disks(vm):
    """Return the names of the disks that the hypervisor reports."""
    if isinstance(vm, QemuVm):
        return set(await list_disks(vm.control))
    if isinstance(vm, CloudHypervisorVm):
        counters = await vm._control.get("vm.counters")
        return {name for name, each in counters.items() if "read_ops" in each and name not in LAYER_IDS}
    return {ROOT_DISK, *vm.plugged}
