"""Copies of a VM's volume between two real nodes, compared with restic and rsync on the same file.

Every figure is the time of the command that a user would run. The guest changes the volume itself, so QEMU's dirty bitmaps see
the changes. The host fills the volume beforehand, because an emulated guest would need too long. Both write within one
preallocated file, so the file system stays valid and the guest does not trim the data.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from blake3 import blake3

from bench.macro.pull import serve_folder
from bench.macro.state_network import formation_network, sent_bytes
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.backup.incomplete_disk import trailer_of
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.vmm.hypervisor.process.layout import disk_file

ROOT = Path(__file__).parents[2]
RESTIC, RSYNC = "restic", "rsync"
FIRST, RESTORE = "first copy", "restore"
INCREMENT, SCAN = "incremental point", "incremental point without dirty bitmaps"
SENT, MEMORY = "bytes sent per changed byte", "peak node memory"
VM, VOLUME = "db", "data"
# Long enough for 10 GiB on a slow disk.
TIMEOUT_S = 3600.0
_FILE_SYSTEM_BLOCK_BYTES = 4096
_POLL_S = 0.05
_WRITE_BLOCKS = f"""
device=/dev/$(grep -lx "$0" /sys/block/*/serial | cut -d/ -f4)
test -b "$device" || exit 1
for block; do
    dd if=/dev/urandom of="$device" bs={BLOCK_SIZE_BYTES} seek=$block count=1 iflag=fullblock conv=notrunc || exit 1
done
sync
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    sizes_mib: tuple[int, ...]
    """The data in the volume, up to what its file system holds. A run needs five times as much disk space.

    Volumes have whole GiB, and restic and rsync also read the holes, so other sizes flatter Formation.
    """
    rounds: int
    """Clusters per size."""
    point_count: int
    """Incremental points per cluster."""
    changed_percent: float


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("qemu-system-x86_64", "mke2fs", "debugfs", "ss")
    rivals = [tool for tool in (RESTIC, RSYNC) if sheet.has(tool)]
    for number in range(plan.rounds):
        for size_mib in plan.sizes_mib:
            sheet.round = number * plan.point_count
            settings = ('hypervisor = "qemu"', 'log_level = "warning"')
            with sheet.attempt(f"{size_mib} MiB"), formation_network(voter_count=2, settings=settings) as voters:
                _Run(voters.local, plan, size_mib, sheet).run(rivals)


class VolumeRun(ABC):
    """One cluster with one VM, whose volume is full of random data."""

    vm, volume = VM, VOLUME

    def __init__(self, cluster: LocalCluster, plan: Plan, size_mib: int, sheet: Sheet) -> None:
        self._cluster, self._plan, self._sheet = cluster, plan, sheet
        self._add = partial(sheet.add, at=size_mib)
        self._rng = Random(sheet.round)
        self._changed_count = max(1, round((size_mib << 20) / BLOCK_SIZE_BYTES * plan.changed_percent / 100))
        self._repository = str(cluster.folder / RESTIC / "repository")
        self._formation("image", "build", str(ROOT / "examples" / "hello"))
        self._create_vm(-(-size_mib // 1024))
        self._formation("vm", "exec", "--user", "root", self.vm, "--", "umount", "/data")
        self._runner = next(filter(self._volumes_at, cluster.nodes))
        (self._disk,) = self._volumes_at(self._runner)
        self._blocks = _preallocate(self._disk, size_mib)
        self._write_on_host(self._blocks)

    @abstractmethod
    def _create_vm(self, size_gib: int) -> None:
        """Start the VM without copies, with its volume at /data."""

    def _volumes_at(self, node: LocalNode) -> list[Path]:
        return list(node.folder.glob(f"vms/vm-*/{disk_file(self.volume)}"))

    def _forget_peaks(self) -> None:
        """Forget the memory that the image build took."""
        for node in self._cluster.nodes:
            Path(f"/proc/{_pid(node)}/clear_refs").write_text("5")

    def _change_in_guest(self) -> None:
        blocks = map(str, self._rng.sample(self._blocks, self._changed_count))
        self._formation("vm", "exec", "--user", "root", self.vm, "--", "sh", "-c", _WRITE_BLOCKS, self.volume, *blocks)

    def _back_up_with_restic(self) -> None:
        self._restic("backup", "--force", self._disk)

    def _time(self, work: Callable[[], object]) -> float:
        # No system pays for what the one before it left unwritten.
        _run("sync", "--file-system", self._cluster.folder)
        started_s = time.monotonic()
        work()
        return time.monotonic() - started_s

    def _time_rate(self, what: str, system: str, work: Callable[[], object]) -> None:
        self._add(what, len(self._blocks) * BLOCK_SIZE_BYTES / 1e6 / self._time(work), "MB/s", system=system)

    def _restore_with_restic(self) -> None:
        target = self._cluster.folder / "restored"
        self._restic("restore", "latest", "--target", target)
        # Formation's restore is durable when it ends.
        _run("sync", target / self._disk.relative_to("/"))

    def _write_on_host(self, blocks: Sequence[int]) -> None:
        with self._disk.open("r+b", buffering=0) as file:
            for block in blocks:
                os.pwrite(file.fileno(), blake3(self._rng.randbytes(16)).digest(BLOCK_SIZE_BYTES), block * BLOCK_SIZE_BYTES)

    def _formation(self, *arguments: str) -> str:
        return _run(sys.executable, "-m", "formation", *arguments, env=self._cluster.env)

    def _restic(self, *arguments: str | Path) -> None:
        folder = self._cluster.folder / RESTIC
        env = {**self._cluster.env, "RESTIC_PASSWORD": "bench", "RESTIC_CACHE_DIR": str(folder / "cache")}
        _run("restic", "--quiet", "--repo", self._repository, *arguments, env=env)

    def _digest(self, disk: Path) -> bytes:
        digest = blake3()
        with disk.open("rb", buffering=0) as file:
            for block in self._blocks:
                digest.update(os.pread(file.fileno(), BLOCK_SIZE_BYTES, block * BLOCK_SIZE_BYTES))
        return digest.digest()

    def _peak_mib(self, node: LocalNode) -> float:
        return int(Path(f"/proc/{_pid(node)}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


class _Run(VolumeRun):
    @property
    def _holder(self) -> LocalNode:
        return next(node for node in self._cluster.nodes if node is not self._runner)

    def _create_vm(self, size_gib: int) -> None:
        self._formation("vm", "create", "hello", VM, "--volume", f"{VOLUME}={size_gib}GiB:/data", "--copies", "0")

    def run(self, rivals: Sequence[str]) -> None:
        folder = self._cluster.folder
        # The daemon's directory must be writable for the user nobody.
        folder.chmod(0o711)
        (folder / RSYNC).mkdir()
        (folder / RSYNC).chmod(0o777)
        with serve_folder(RSYNC, folder / RSYNC, is_writable=True) if RSYNC in rivals else nullcontext(0) as port:
            # --inplace spares rsync a second copy of the file, and -I makes it compare a file of unchanged size and time.
            rsync = (
                "rsync",
                "--inplace",
                "--sparse",
                "--no-whole-file",
                "--fsync",
                "-I",
                self._disk,
                f"rsync://127.0.0.1:{port}/served/",
            )
            commands: dict[str, Callable[[], object]] = {RESTIC: self._back_up_with_restic, RSYNC: partial(_run, *rsync)}
            if RESTIC in rivals:
                self._restic("init")
            self._copy_and_change({name: commands[name] for name in rivals})
        shutil.rmtree(folder / RSYNC)
        expected = self._digest(self._disk)
        if RESTIC in rivals:
            self._time_rate(RESTORE, RESTIC, self._restore_with_restic)
            shutil.rmtree(folder / "restored")
            shutil.rmtree(folder / RESTIC)
        self._time_rate(RESTORE, OURS, self._restore)
        if self._digest(self._volumes_at(self._holder)[0]) != expected:
            raise CannotMeasureError("the restored volume differs from the original")
        for role, node in (("runner", self._runner), ("holder", self._holder)):
            self._add(f"{MEMORY}, {role}", self._peak_mib(node), "MiB")

    def _copy_and_change(self, rivals: dict[str, Callable[[], object]]) -> None:
        self._forget_peaks()
        for name, copy in {OURS: self._copy_first, **rivals}.items():
            self._time_rate(FIRST, name, copy)
        systems = {OURS: self._take_point, **rivals}
        first_round = self._sheet.round
        for number in range(self._plan.point_count):
            self._sheet.round = first_round + number
            self._change_in_guest()
            for name in reversed(systems) if number % 2 else systems:
                before_bytes = sent_bytes([_pid(self._runner)])
                self._add(INCREMENT, self._time(systems[name]), "s", system=name)
                if name == OURS:
                    self._add(
                        SENT, (sent_bytes([_pid(self._runner)]) - before_bytes) / self._changed_count / BLOCK_SIZE_BYTES, "×"
                    )
        self._formation("vm", "stop", VM)
        self._take_point()
        self._write_on_host(self._rng.sample(self._blocks, self._changed_count))
        for name, copy in systems.items():
            self._add(SCAN, self._time(copy), "s", system=name)

    def _copy_first(self) -> None:
        self._formation("vm", "update", VM, "--copies", "1", "--copy-every", "24h")
        wait_until(self._is_copied, "the first copy")

    def _take_point(self) -> None:
        self._formation("backup", "create", VM, "--name", f"p{self._rng.getrandbits(64):x}")
        if not self._is_copied():
            raise CannotMeasureError("the point is not on the other node")

    def _is_copied(self) -> bool:
        points: list[dict[str, Any]] = [
            p for each in self._runner.client.rows("/v1/backups", "backups") for p in each["points"]
        ]
        return bool(points) and self._holder.key.node_id in points[-1]["holders"]

    def _restore(self) -> None:
        self._formation("backup", "restore", VM, "--as", "restored", "--to", self._holder.name, "--no-wait", "--yes")
        wait_until(partial(self._volumes_at, self._holder), "the restored disks")
        # The VM starts before its data has arrived.
        wait_until(lambda: not any(map(trailer_of, self._volumes_at(self._holder))), "their data")


def _run(*command: str | Path, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S)
    # 8: Formation accepted the request, which is still in progress.
    if done.returncode and not (done.returncode == 8 and "--no-wait" in command):
        raise CannotMeasureError(f"{' '.join(map(str, command[:6]))}: {done.stderr[-500:]}")
    return done.stdout


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Poll a condition."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise CannotMeasureError(f"timed out waiting for {what}")
        time.sleep(_POLL_S)


def _preallocate(disk: Path, size_mib: int) -> list[int]:
    """Create a file of up to this size in an unmounted volume, and return the disk's blocks that lie wholly within it."""
    free = re.search(r"Free blocks: +(\d+)", _run("debugfs", "-R", "stats -h", disk))
    assert free is not None
    # The file's extent tree needs a few blocks.
    count = min((size_mib << 20) // _FILE_SYSTEM_BLOCK_BYTES, int(free[1]) - 64)
    for request in (
        "write /dev/null fill",
        f"fallocate fill 0 {count - 1}",
        f"sif fill size {count * _FILE_SYSTEM_BLOCK_BYTES}",
    ):
        _run("debugfs", "-w", "-R", request, disk)
    per_block = BLOCK_SIZE_BYTES // _FILE_SYSTEM_BLOCK_BYTES
    extents = re.findall(r"(\d+) - +(\d+) +\d+ Uninit", _run("debugfs", "-R", "dump_extents -l fill", disk))
    if not extents:
        raise CannotMeasureError("debugfs did not preallocate the file")
    return [block for first, last in extents for block in range(-(-int(first) // per_block), (int(last) + 1) // per_block)]


def _pid(node: LocalNode) -> int:
    assert node.process is not None
    return node.process.pid
