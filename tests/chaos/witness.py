"""Observes where VMs really run, without asking any node: from their processes and their guests' heartbeats.

Processes alone are not enough, because a migrating VM has two. So each guest sends numbered beats to an address that is local
to its machine and unaffected by partitions, and the kernel timestamps them.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import socket
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from formation.vmm.hypervisor.process.vm_directory import ARRIVING_FILE
from tests.chaos.history import Beat, Booted, Found, Ledger, Recorder
from tests.chaos.lab import WITNESS_ADDRESS, WITNESS_PORT, Lab, Machine
from tests.e2e.conftest import paths_under
from tests.e2e.nat_lab import sh

_LOOK_INTERVAL_S = 0.1
_SO_TIMESTAMPNS = 35
_BEAT = re.compile(r"beat (\S+) (\d+) (\S+) (\d+) (\d+) (\S+) (\d+) (\S+)")
_MARKER = re.compile(rb"synced-([0-9a-f-]{36})")
_VM_ID = re.compile(r"\0(vm-[a-z0-9]+)\0")


@dataclass(frozen=True, slots=True, kw_only=True)
class Hypervisor:
    pid: int
    vm_id: str

    @property
    def is_arriving(self) -> bool:
        """Whether it is waiting for a migrating guest. Its command line would be the same for a start from a template."""
        return os.path.exists(f"/proc/{self.pid}/cwd/{ARRIVING_FILE}")


def hypervisors(*machines: Machine) -> set[Hypervisor]:
    """Return the hypervisor processes of these machines."""
    found = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            line = Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
        except OSError:
            continue
        is_here = any(f"{machine.node.folder}/" in line for machine in machines)
        if is_here and "qemu-system" in line.partition("\0")[0] and (named := _VM_ID.search(line)):
            found.add(Hypervisor(pid=int(pid), vm_id=named[1]))
    return found


def synced_boots(lab: Lab) -> tuple[str, ...]:
    """The boots whose marker is in any disk file. The second pass finds a file that was renamed during the first."""
    found = set()
    for machine in 2 * lab.correct:
        for path in (each for each in paths_under(machine.node.folder) if each.suffix == ".raw"):
            with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                found.update(boot.decode() for data in _extents(file.fileno()) for boot in _MARKER.findall(data))
    return tuple(sorted(found))


def _extents(fd: int) -> Iterator[bytes]:
    end = 0
    while True:
        try:
            begin = os.lseek(fd, end, os.SEEK_DATA)
        except OSError:
            return
        end = os.lseek(fd, begin, os.SEEK_HOLE)
        yield os.pread(fd, end - begin, begin)


class Witness:
    """Records beats and hypervisor processes."""

    def __init__(self, lab: Lab, recorder: Recorder) -> None:
        self.vm_ids: dict[str, str] = {}
        """By the name in a guest's beats. The creator of a VM adds its entry."""
        self.last_beats: dict[str, Beat] = {}
        self._recorder = recorder
        self._boots: set[str] = set()
        self._ears = {machine.host.inside(_listen): machine.name for machine in lab.correct}
        self._machines = lab.correct
        self._migrated: set[Hypervisor] = set()
        self._seen: set[Hypervisor] = set()
        self._noted: set[Hypervisor] = set()

    def step(self) -> None:
        time.sleep(_LOOK_INTERVAL_S)
        while ears := select.select(list(self._ears), [], [], 0)[0]:
            self._hear(ears[0])
        self._look()

    def _hear(self, ear: socket.socket) -> None:
        data, [(_, _, stamp)], _, _ = ear.recvmsg(1024, 64)
        seconds, nanoseconds = struct.unpack("qq", stamp)
        if said := _BEAT.search(data.decode()):
            at_s = self._recorder.now_s() - (time.time() - seconds - nanoseconds / 1e9)
            node, vm, boot = self._ears[ear], self.vm_ids[said[3]], said[1]
            if boot not in self._boots:
                self._boots.add(boot)
                volume, root = Ledger(int(said[5]), said[6]), Ledger(int(said[7]), said[8])
                self._recorder.note(Found(at_s=at_s, node=node, vm=vm, boot=boot, volume=volume, root=root))
            beat = Beat(at_s=at_s, node=node, vm=vm, boot=boot, number=int(said[2]), written=int(said[4]))
            self.last_beats[beat.vm] = beat
            self._recorder.note(beat)

    def _look(self) -> None:
        found = hypervisors(*self._machines)
        self._migrated |= {each for each in found if each.is_arriving}
        # A scan takes time, but processes found by two consecutive scans were all alive between them.
        before, self._seen = self._seen, found - self._migrated
        alive = before & self._seen
        for vm_id in {each.vm_id for each in alive ^ self._noted}:
            pids = tuple(sorted(each.pid for each in alive if each.vm_id == vm_id))
            self._recorder.note(Booted(at_s=self._recorder.now_s(), vm=vm_id, pids=pids))
        self._noted = alive


def _listen() -> socket.socket:
    sh(f"ip address add {WITNESS_ADDRESS}/32 dev lo")
    ear = socket.socket(type=socket.SOCK_DGRAM)
    ear.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
    ear.bind((WITNESS_ADDRESS, WITNESS_PORT))
    return ear
