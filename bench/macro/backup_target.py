"""Backups of an app on one real node to a target, compared with restic on the same target and the same file."""

from __future__ import annotations

import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.macro import backup
from bench.macro.backup import MEMORY, RESTIC, RESTORE, VolumeRun, wait_until
from bench.macro.s3_server import CREDENTIALS, s3_server
from bench.macro.state_network import formation_network
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.vmm.hypervisor.process.layout import disk_file

_MOUNT = 'mount -t ext4 "/dev/$(grep -lx "$0" /sys/block/*/serial | cut -d/ -f4)" /data'


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan(backup.Plan):
    """Scenario parameters. `sizes_mib` are for a directory."""

    s3_sizes_mib: tuple[int, ...]


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("qemu-system-x86_64", "mke2fs", "debugfs", RESTIC)
    s3_sizes = plan.s3_sizes_mib if plan.s3_sizes_mib and sheet.has("weed") and sheet.has("rclone") else ()
    for number in range(plan.rounds):
        for kind, size_mib in (*(("directory", size) for size in plan.sizes_mib), *(("S3", size) for size in s3_sizes)):
            sheet.round = number * plan.point_count
            with sheet.attempt(f"{kind}, {size_mib} MiB"), ExitStack() as stack:
                settings = ('hypervisor = "qemu"', 'log_level = "warning"')
                cluster = stack.enter_context(formation_network(voter_count=1, settings=settings)).local
                cluster.env.update(CREDENTIALS)
                if kind == "S3":
                    location = f"s3:http://127.0.0.1:{stack.enter_context(s3_server(cluster.folder / 'target'))}/bench"
                else:
                    os.mkdir(location := str(cluster.folder / "target"))
                _Run(cluster, plan, size_mib, sheet).run(kind, location)


class _Run(VolumeRun):
    vm, volume = "shop-db", "shop-data"

    def _create_vm(self, size_gib: int) -> None:
        options = {"volume_size": f"{size_gib}GiB", "disk": "1GiB", "copies": 0, "vm": "own"}
        service = {"image": "hello", "volumes": ["data:/data"], "x-formation": options}
        file = self._cluster.folder / "compose.yaml"
        file.write_text(json.dumps({"name": "shop", "services": {"db": service}, "volumes": {"data": {}}}))
        self._formation("up", "-f", str(file))

    def run(self, kind: str, location: str) -> None:
        self._repository = f"{location}/restic"
        self._restic("init")
        systems = {OURS: self._back_up, RESTIC: self._back_up_with_restic}
        self._forget_peaks()

        def add_and_back_up() -> None:
            # Both are timed, because the schedule starts a backup by itself.
            self._formation("backup", "target", "add", "bench", f"{location}/formation", "--create")
            systems[OURS]()

        self._time_rate(f"first backup, {kind}", OURS, add_and_back_up)
        self._time_rate(f"first backup, {kind}", RESTIC, self._back_up_with_restic)
        for number in range(self._plan.point_count):
            self._sheet.round += bool(number)
            self._change_in_guest()
            for name in reversed(systems) if number % 2 else systems:
                self._add(f"incremental backup, {kind}", self._time(systems[name]), "s", system=name)
        self._measure_waits(kind)
        expected = self._digest(self._disk)
        self._formation("backup", "target", "remove", "bench")
        _evict(self._cluster.folder / "target")
        self._time_rate(f"{RESTORE}, {kind}", RESTIC, self._restore_with_restic)
        shutil.rmtree(self._cluster.folder / "restored")
        self._formation("down", "-p", "shop", "--volumes", "--yes")
        wait_until(lambda: not self._files(), "the volume's deletion")
        _evict(self._cluster.folder / "target")
        self._restore(kind, f"{location}/formation")
        if self._digest(self._files()[0]) != expected:
            raise CannotMeasureError("the restored volume differs from the original")
        self._add(f"{MEMORY}, {kind}", self._peak_mib(self._runner), "MiB")

    def _back_up(self) -> None:
        (row,) = json.loads(self._formation("app", "backup", "shop", "-o", "json"))
        if row["warnings"]:
            raise CannotMeasureError(row["warnings"][0])
        self._pause_ms: int = row["pause_ms"]

    def _measure_waits(self, kind: str) -> None:
        """Only a mounted volume is frozen, and the other steps write to its device."""
        self._formation("vm", "exec", "--user", "root", self.vm, "--", "sh", "-c", _MOUNT, self.volume)
        for _ in range(self._plan.point_count):
            self._formation("vm", "exec", "--user", "root", self.vm, "--", "sh", "-c", "touch /data/fill")
            self._back_up()
            self._add(f"wait of the guest's writes, {kind}", self._pause_ms, "ms")

    def _restore(self, kind: str, location: str) -> None:
        with ThreadPoolExecutor() as pool:
            commands = []

            def fetch() -> None:
                commands.append(pool.submit(self._formation, "app", "restore", "shop", "--from", location))
                wait_until(lambda: self._files() or commands[0].done(), "the restored volume")

            self._time_rate(f"{RESTORE}, {kind}", OURS, fetch)
            self._add(f"start after the restore, {kind}", self._time(commands[0].result), "s")

    def _files(self) -> list[Path]:
        name = disk_file(self.volume)
        return [*self._runner.folder.glob(f"vms/retained/*/{name}"), *self._volumes_at(self._runner)]


def _evict(folder: Path) -> None:
    """Drop a target from the page cache, which a new machine would not have."""
    os.sync()
    for path in filter(Path.is_file, folder.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
