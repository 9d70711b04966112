"""A script that runs a VM manager on QEMU, boots and deletes a VM, and kills itself with SIGKILL along the way.

Arguments: the directory of a `Site`, its port, and one of `MOMENTS`.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio

from formation.core.spec import Placement, PortMap
from tests.unit.vmm.fakes import FakeImage, Rig, make_rig, record, run_vmm
from tests.unit.vmm.real_guest.node_life import VM, die_when, make_hypervisor

# Each moment is a file that appears in the VM's directory, or a call and whether the kill comes before or after it.
MOMENTS: dict[str, str | tuple[str, str]] = {
    "its ports are leased": ("attach_nic", "after"),
    "its folder is made": "run",
    "its disk is made": "disk.tmp",
    "its process is started": "run/qmp.sock",
    "its process is recorded": "state.json",
    "it runs, and nobody has said so": ("boot_vm", "after"),
    "it runs": ("vm.booted", "after"),
    "it is about to be stopped": ("stop", "before"),
    "it is stopped": ("stop", "after"),
    "it is about to be removed": ("remove_vm", "before"),
    "it is removed": ("remove_vm", "after"),
    "its ports are given back": ("detach_nic", "after"),
    "its end is said": ("vm.gone", "after"),
}


def make_manager(folder: Path) -> Rig:
    """Create a restarted node whose view has no VMs. As in a real one, its ledger and its hypervisor share a directory."""
    rig = make_rig(folder, make_hypervisor(folder / "vms"))
    kernel = folder / "kernel.elf"
    rig.pack.image = FakeImage(kernel_path=kernel, initrd_paths=(kernel,), layer_paths=())
    return rig


def request_vm(rig: Rig, port: int) -> None:
    """Add the VM to the view."""
    rig.view.vm_records[VM] = record(VM, memory_mib=128, publish=(PortMap(80, "tcp", port),))


def delete_vm(rig: Rig) -> None:
    """Mark the VM as deleted in the view."""
    rig.view.vm_records.pop(VM, None)
    rig.view.deleted.add(VM)
    rig.view.last_placements.setdefault(VM, Placement(node_id="n1", why="", hlc=0, fence=(1, 0), expires_ms=0))


def die() -> None:
    """Kill this process without cleanup."""
    os.kill(os.getpid(), signal.SIGKILL)


def die_at(thing: Any, name: str, when: str, is_it: Callable[..., bool] = lambda *_: True) -> None:
    """Kill this process before or after a method call."""
    inner = getattr(thing, name)

    async def call(*args: Any, **kwargs: Any) -> Any:
        if when == "before" and is_it(*args):
            die()
        result = await inner(*args, **kwargs)
        if when == "after" and is_it(*args):
            die()
        return result

    setattr(thing, name, call)


async def main() -> None:
    folder, port, moment = Path(sys.argv[1]), int(sys.argv[2]), MOMENTS[sys.argv[3]]
    rig = make_manager(folder)
    if isinstance(moment, str):
        threading.Thread(target=die_when, args=(folder / "vms" / VM / moment,), daemon=True).start()
    elif hasattr(rig.hypervisor, moment[0]):
        die_at(rig.hypervisor, *moment)
    elif hasattr(rig.net, moment[0]):
        die_at(rig.net, *moment)
    elif moment[0] != "stop":
        die_at(rig.state, "append_event", moment[1], lambda event, _: event.verb == moment[0])
    request_vm(rig, port)
    async with trio.open_nursery() as nursery:
        await nursery.start(run_vmm, rig.service)
        while "vm.booted" not in rig.state.verbs():  # noqa: ASYNC110 - a process
            await trio.sleep(0.02)
        if moment[0] == "stop":
            die_at(rig.service.guests.require(VM), *moment)
        delete_vm(rig)
        await rig.service.reconcile_vm(VM)
        await trio.sleep(60)


if __name__ == "__main__":
    trio.run(main)
