"""Lets a VM's published ports queue a burst of connections.

libslirp, in QEMU and in slirp4netns, listens with a backlog of 1 and has no option for it. The kernel then drops most
connections of a burst, and their clients retry after 1, 3, 7, … seconds. Calling listen(2) on a listening socket only changes
its backlog, so the node copies each such socket out of the VM's processes and calls it again.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import structlog

from formation.core.files.starvation import StarvedError
from formation.vmm.hypervisor.process.descriptors import copy_listeners
from formation.vmm.hypervisor.process.handle import find_processes_in

log = structlog.get_logger(__name__)

# The default of net.core.somaxconn, to which the kernel caps it.
BACKLOG = 4096


def set_backlogs(vm_dir: Path, backlog: int = BACKLOG) -> None:
    """Set the backlog of each TCP listener of a VM's processes. Blocks for some milliseconds.

    A failure is only logged, because the ports still work for clients that do not come in bursts.
    """
    try:
        with contextlib.ExitStack() as stack:
            processes = [stack.enter_context(contextlib.closing(process)) for process in find_processes_in(vm_dir)]
            for process in processes:
                for listener in copy_listeners(process, stack):
                    listener.listen(backlog)
    except (OSError, StarvedError) as exc:
        log.warning("vm.backlog_not_raised", vm_id=vm_dir.name, error=str(exc))
