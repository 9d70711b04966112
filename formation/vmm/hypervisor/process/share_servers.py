"""The node's side of starting the servers of a VM's shares."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors
from formation.core.files.os_errors import host_errors
from formation.vmm import share_guard
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.process.handle import ProcessHandle, guard_environment
from formation.vmm.hypervisor.process.jail import make_sandbox
from formation.vmm.sandbox.preload import preloaded_library
from formation.vmm.sandbox.virtiofsd import LIBRARY_FILE, PROGRAM

# A server starts in 0.1 s; the rest is margin for a busy host, and for a disk that spins up.
START_DEADLINE_S = 30.0


def write_library(vm_dir: Path) -> None:
    """Provide the library that the servers preload, if the node can compile it. Blocks, and raises `HostError`."""
    if (library := preloaded_library()) is not None:
        with disk_errors(vm_dir):
            (vm_dir / LIBRARY_FILE).write_bytes(library)


async def start_server(vm_dir: Path, share: Share, hypervisor: ProcessHandle) -> None:
    """Start a further server for a running VM, which then listens on its `share_socket`. Raises `HostError`."""
    sandbox = await trio.to_thread.run_sync(partial(make_sandbox, vm_dir, Path(PROGRAM), shares=(share,)))
    if sandbox is None:
        raise HostError("shared directories need a node that can sandbox VMs", hint="formation doctor")
    await trio.to_thread.run_sync(write_library, vm_dir)
    output = b"its server did not start in time"
    with trio.move_on_after(START_DEADLINE_S), host_errors("cannot start the server of a shared directory"):
        started = await trio.run_process(
            (sys.executable, "-I", "-S", share_guard.__file__, str(hypervisor.pidfd), *sandbox.arguments()),
            cwd=vm_dir,
            env=guard_environment(),
            pass_fds=(hypervisor.pidfd,),
            capture_stdout=True,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            check=False,
        )
        output = started.stdout or b"its server did not start"
    if output != share_guard.READY:
        raise HostError(output.decode(errors="replace"), hint="formation folder list")
