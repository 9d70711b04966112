"""An inventory of everything that a VM could leak on a host."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path

from formation.vmm.hypervisor.process.jail import find_jail
from formation.vmm.hypervisor.pvh import payload
from formation.vmm.sandbox.limits import cgroup_of
from tests.unit.vmm.hypervisor.process.launch import SLEEP
from tests.unit.vmm.real_guest.node_life import VM


class Site:
    """A private directory and port, so that the inventory is not affected by other tests."""

    def __init__(self, folder: Path) -> None:
        self.root = folder / "vms"
        self.kernel = folder / "kernel.elf"
        self.kernel.write_bytes(payload(b"", b"HELLO\n", SLEEP))
        with socket.create_server(("127.0.0.1", 0)) as server:
            self.port: int = server.getsockname()[1]
        self._folder = str(folder)
        # These are created once and kept, so they belong in the first inventory.
        self.root.mkdir()
        find_jail()
        # Earlier tests' descriptors may be closed at any time, by the garbage collector.
        self._inherited = _descriptors()

    def inventory(self) -> dict[str, list[str]]:
        """Return the resources by kind. Unix sockets appear as files and as descriptors."""
        place = cgroup_of(self.root / VM)
        tables = [Path(f"/proc/net/{name}").read_text().splitlines() for name in ("tcp", "udp")]
        return {
            "processes": [pid for pid in os.listdir("/proc") if pid.isdigit() and self._is_ours(pid)],
            "ports": [line for table in tables for line in table if f":{self.port:04X} 00000000:0000 0A" in line],
            "groups": [str(place)] if place is not None and place.exists() else [],
            "mounts": [line for line in Path("/proc/self/mounts").read_text().splitlines() if self._folder in line],
            "files": sorted(str(path) for path in Path(self._folder).rglob("*")),
            "our descriptors": sorted(target for _, target in _descriptors() - self._inherited),
            # On the host's network, other tests' nodes add and remove mesh interfaces. These VMs are on no mesh.
            "interfaces": sorted(name for _, name in socket.if_nameindex() if not name.startswith(("fm", "fp"))),
        }

    def _is_ours(self, pid: str) -> bool:
        try:
            return self._folder.encode() in Path(f"/proc/{pid}/cmdline").read_bytes() and int(pid) != os.getpid()
        except OSError:
            return False


def _descriptors() -> set[tuple[str, str]]:
    """Return the open descriptors and their targets, except the one used to list them."""
    found = set()
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            found.add((fd, os.readlink(f"/proc/self/fd/{fd}")))
    return found
