"""The logs of containers, in `containers/VM_ID` beside the VMs' directories.

A container's directory exists for as long as this node holds it, and so marks a record that has been a container here.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import trio

from formation.core.files.os_errors import CHECK_SPACE, host_errors
from formation.vmm.guest.console import FileLog
from formation.vmm.guest.run_log import RunLog
from formation.vmm.hypervisor.process.vm_directory import remove_tree, vm_ids_in

CONTAINERS_FOLDER = "containers"


class ContainerLogs:
    """The logs on one node. `root` is the parent of all VM directories."""

    def __init__(self, root: Path) -> None:
        self._root, self._folder = root, root / CONTAINERS_FOLDER
        self.vm_ids = set(vm_ids_in(self._folder))

    def create(self, vm_id: str) -> None:
        """Create a container's directory. Idempotent. Raises `HostError`."""
        with host_errors(f"cannot create the container's log in {self._folder}", hint=CHECK_SPACE):
            (self._folder / vm_id).mkdir(mode=0o700, parents=True, exist_ok=True)
        self.vm_ids.add(vm_id)

    def log(self, vm_id: str) -> FileLog:
        """Return a container's log."""
        return FileLog(self._folder / vm_id)

    def run_log(self, vm_id: str, run: int) -> RunLog:
        """Return the log of one of a job's runs."""
        return RunLog(self._root, vm_id, run)

    async def read(self, vm_id: str, *, tail_lines: int, is_timed: bool = False, names_streams: bool = False) -> bytes:
        """Return the last lines; none if the container has not run on this node."""
        read = partial(self.log(vm_id).read_tail, tail_lines, is_timed=is_timed, names_streams=names_streams)
        return await trio.to_thread.run_sync(read)

    async def remove(self, vm_id: str) -> None:
        """Remove a container's directory, if there is one. Raises `HostError`."""
        if vm_id in self.vm_ids:
            with host_errors(f"cannot remove the container's log from {self._folder}", hint="check the node's disk"):
                await trio.to_thread.run_sync(remove_tree, self._folder / vm_id)
            self.vm_ids.discard(vm_id)
