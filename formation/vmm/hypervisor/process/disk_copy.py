"""Copies disks between a VM and its snapshots on the same host."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import trio

from formation.backup.incomplete_disk import still_restoring, trailer_of
from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors, sync_file
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, tool_environment


async def copy_disks(names: Sequence[str], *, source: Path, target: Path) -> tuple[Path, ...]:
    """Copy disks into `target`, replacing existing ones, and return the paths that are new.

    Raises:
      HostError: a copy failed; nothing has changed.
    """
    files = [disk_file(name) for name in names]
    with disk_errors(source):
        if incomplete := [name for name in names if trailer_of(source / disk_file(name))]:
            raise still_restoring(incomplete[0])
    try:
        for file in files:
            # Use reflinks where the file system supports them, and keep the file sparse.
            command = ["cp", "--reflink=auto", "--sparse=auto", str(source.absolute() / file), f"./{file}.tmp"]
            # If the node dies, its successor kills what works in a VM's directory before it reuses the temporary file.
            done = await trio.run_process(command, cwd=target, env=tool_environment(), capture_stderr=True, check=False)
            if done.returncode:
                text = done.stderr.decode(errors="replace").strip()[-200:]
                raise HostError(f"cannot copy the snapshot's disks: {text}", hint="check the free space on the node's disk")
            # The copy replaces a disk, so it must be complete on disk before it gets that name.
            with disk_errors(target):
                await trio.to_thread.run_sync(sync_file, target / f"{file}.tmp")
        made = tuple(target / file for file in files if not (target / file).exists())
        for file in files:
            (target / f"{file}.tmp").replace(target / file)
        return made
    finally:
        for file in files:
            (target / f"{file}.tmp").unlink(missing_ok=True)


async def restore_disks(names: Sequence[str], snapshot: Path, folder: VmDirectory) -> tuple[Path, ...]:
    """Replace a VM's disks with those of a snapshot. Returns and raises as `copy_disks`."""
    made = await copy_disks(names, source=snapshot, target=folder.path)
    for name in names:
        folder.give(disk_file(name))
    await trio.to_thread.run_sync(folder.sync_disks)
    return made
