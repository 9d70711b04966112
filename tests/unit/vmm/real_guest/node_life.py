"""A script that boots a VM, and kills itself with SIGKILL at a chosen step of the boot.

Arguments: the VMs' directory, a kernel, a port to publish, and the file in the VM's directory that triggers the kill. If
the last is "cp", it restores a snapshot first.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import threading
import time
from pathlib import Path

import trio

from formation.core.clock import SystemClock
from formation.core.spec import PortMap
from formation.net.lease import NicLease
from formation.vmm.hypervisor.detect import PROGRAM
from formation.vmm.hypervisor.interface import BootRequest, Capabilities
from formation.vmm.hypervisor.process.snapshots import bring_disks
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.driver import QemuHypervisor

VM = "vm-abcdefghabcdefgh"
TCG = Capabilities(name="qemu/tcg", version="", accelerator="tcg", why="")


def make_hypervisor(root: Path) -> QemuHypervisor:
    """Create a hypervisor, as a starting node does."""
    return QemuHypervisor(root=root, program=Path(shutil.which(PROGRAM) or PROGRAM), capabilities=TCG, clock=SystemClock())


def make_request(kernel: Path, port: int) -> BootRequest:
    """Return a boot request with a disk, a network and a published port."""
    ports = (PortMap(80, "tcp", port),)
    nic = NicLease(vm_id=VM, address="127.0.0.1", bind_address="127.0.0.1", ports=ports, mac="02:00:00:00:00:01")
    return BootRequest(
        vm_id=VM,
        generation=1,
        vcpus=1,
        memory_mib=128,
        disk_gib=1,
        kernel_path=kernel,
        initrd_paths=(kernel,),
        config_cpio=b"x" * 512,
        nic=nic,
    )


def die_when(path: Path) -> None:
    """Kill this process without cleanup as soon as `path` exists."""
    while not path.exists():
        time.sleep(0.0005)
    os.kill(os.getpid(), signal.SIGKILL)


async def main() -> None:
    root, kernel, port, moment = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
    threading.Thread(target=die_when, args=(root / VM / moment,), daemon=True).start()
    hypervisor = make_hypervisor(root)
    async with trio.open_nursery() as nursery:
        await nursery.start(lambda *, task_status: hypervisor.run(task_status=task_status))
        if moment == "cp":
            await bring_disks(VmDirectory(root, VM), root)
        await hypervisor.boot_vm(make_request(kernel, port))
        print("it runs", flush=True)
        await trio.sleep(60)


if __name__ == "__main__":
    trio.run(main)
