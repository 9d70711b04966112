"""Guests shut themselves down before their machine does, so that their disks are whole.

The node has ended by then, and the network is told nothing: each VM is still wished to run, and its node's next life, or
another node, goes by that as after any other end.
"""

from __future__ import annotations

import trio

from formation.core.errors import FormationError
from formation.vmm.hypervisor import Hypervisor, StopHow


async def shut_down_guests(hypervisor: Hypervisor) -> dict[str, StopHow | FormationError]:
    """End all VMs' processes at once, each as gently as it can be. A VM that had one -> how it ended, or why it has not."""
    ends: dict[str, StopHow | FormationError] = {}

    async def shut_down(vm_id: str) -> None:
        try:
            if (vm := await hypervisor.adopt_vm(vm_id)) is not None:
                # One that stands still may have moved, and run on another node by now.
                ends[vm_id] = await vm.stop(ask_guest=not vm.is_paused)
        except FormationError as exc:
            ends[vm_id] = exc

    async with trio.open_nursery() as watching:
        await watching.start(hypervisor.run)
        async with trio.open_nursery() as nursery:
            for vm_id in hypervisor.inventory():
                nursery.start_soon(shut_down, vm_id)
        watching.cancel_scope.cancel()
    return ends
