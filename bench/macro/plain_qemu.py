"""Boot a copy of a node's guest directly in QEMU, with the same arguments, kernel and image, as a baseline."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from formation.core.ids import Digest
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.pack.manifest import parse_manifest
from formation.pack.store.blobs import BlobStore
from formation.vmm.guard import NICE
from formation.vmm.hypervisor.process.layout import RUN_FOLDER

DISK_GIB = 1


def copy_guest(vm: dict[str, Any], folder: Path) -> list[str]:
    """Create a directory with an initrd and an empty disk for a running VM, and return its QEMU command line.

    The copy has the address 10.0.2.15/24 and the gateway 10.0.2.2, and is not on the mesh.
    """
    command = _command_of(vm["vm_id"])
    store = BlobStore(Path(command[command.index("-kernel") + 1]).parents[2])
    manifest = parse_manifest(store.path_of(Digest(vm["spec"]["image"])).read_bytes())
    parts = [store.path_of(Digest(blob.digest)).read_bytes() for blob in manifest.initramfs]
    (folder / RUN_FOLDER).mkdir(parents=True)
    config = vm_config_cpio(VmGuestConfig(vm_id=vm["vm_id"], hostname=vm["spec"]["name"], env={}), manifest)
    (folder / "initrd.cpio").write_bytes(b"".join(parts) + config)
    disk = folder / "disk.raw"
    with disk.open("wb") as file:
        file.truncate(DISK_GIB << 30)
    subprocess.run(["mke2fs", "-q", "-t", "ext4", "-F", str(disk)], check=True)
    # The baseline boots, even if the VM started from a template.
    return [argument for argument in command if argument not in ("-S", "-incoming", "defer")]


@contextmanager
def running(command: Sequence[str], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run QEMU in a directory that `copy_guest` has made, and kill it afterwards."""
    with subprocess.Popen(
        command, cwd=folder, stdin=subprocess.DEVNULL, start_new_session=True, preexec_fn=_lower_priority
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def _command_of(vm_id: str) -> list[str]:
    for entry in Path("/proc").iterdir():
        try:
            arguments = (entry / "cmdline").read_bytes().split(b"\0")[:-1] if entry.name.isdigit() else []
        except OSError:
            continue
        if arguments and b"qemu-system" in arguments[0] and vm_id.encode() in arguments:
            return [argument.decode() for argument in arguments]
    raise RuntimeError(f"no hypervisor process found for {vm_id}")


def _lower_priority() -> None:
    """Lower the priority as a node does for its guests. On a busy machine, priority alone can double a time."""
    os.nice(NICE)
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(NICE))
