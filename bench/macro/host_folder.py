"""A host folder, compared with a volume of the same service, and the host's memory after the service has scanned a library."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from pathlib import Path

from bench.macro.density import IMAGE, TIMEOUT_S, node_with_image
from bench.macro.namespaces import require_namespaces
from bench.macro.podman import descendants_of
from bench.macro.state_network import data_folder
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.core.units import KIB
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import Commands

VOLUME = "a volume"
PLACES = {OURS: "/folder", VOLUME: "/volume"}
DIRECTORY_FILE_COUNT = 1000
# An emulated guest examines a few thousand files a second.
SCAN_TIMEOUT_S = 3600
_ANONYMOUS = re.compile(r"^RssAnon:\s+(\d+) kB", re.MULTILINE)
_COMMIT = """
import sqlite3, sys, tempfile, time
database, count = sqlite3.connect(tempfile.mkdtemp(dir=sys.argv[1]) + "/db", isolation_level=None), int(sys.argv[2])
database.execute("pragma journal_mode = " + sys.argv[3])
database.execute("create table rows(text)")
started_s = time.monotonic()
for _ in range(count):
    database.execute("insert into rows values (randomblob(200))")
print(count / (time.monotonic() - started_s))
"""
_READ = """
import os, sys, time
path, size_mib, block = sys.argv[1] + "/large", int(sys.argv[2]), bytearray(os.urandom(1 << 20))
if not os.path.exists(path):
    with open(path, "wb") as file:
        file.writelines([block] * size_mib)
with open(path, "rb", buffering=0) as file:
    os.fsync(file.fileno())
    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    started_s = time.monotonic()
    while file.readinto(block):
        pass
print(size_mib / (time.monotonic() - started_s))
"""
_SCAN = """
import os, sys, time
started_s = time.monotonic()
count = sum(entry.stat().st_nlink for directory in os.scandir("/library") for entry in os.scandir(directory))
print(count, time.monotonic() - started_s)
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    commit_count: int
    read_mib: int
    file_counts: tuple[int, ...]
    """The library grows to each of these sizes, and is scanned."""


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require_namespaces()
    require("qemu-system-x86_64", "mke2fs", "mmdebstrap", "docker-registry", "skopeo")
    with (
        data_folder() as folder,
        hub_mirror(folder / "registry", IMAGE) as registry,
        node_with_image(sheet, registry.host) as (formation, node_pid),
    ):
        _deploy(formation, folder)
        _rates(plan, sheet, formation)
        _scans(plan, sheet, formation, folder / "library", node_pid)
        formation("down", "-p", "folders", "--volumes", "--yes", timeout_s=TIMEOUT_S)


def _deploy(formation: Commands, folder: Path) -> None:
    for name in ("folder", "library", "project"):
        (folder / name).mkdir()
    mounts = ["data:/volume", f"{folder}/folder:/folder", f"{folder}/library:/library"]
    service = {"image": IMAGE, "command": ["sleep", "infinity"], "init": True, "volumes": mounts}
    file = folder / "project/compose.yaml"
    file.write_text(json.dumps({"name": "folders", "services": {"app": service}, "volumes": {"data": None}}))
    formation("up", "-f", str(file), "--yes", timeout_s=TIMEOUT_S)


def _run(formation: Commands, program: str, *arguments: object) -> list[float]:
    command = ("exec", "folders-app", "--", "python3", "-c", program, *map(str, arguments))
    return [float(word) for word in formation(*command, timeout_s=SCAN_TIMEOUT_S).stdout.split()]


def _rates(plan: Plan, sheet: Sheet, formation: Commands) -> None:
    workloads: dict[str, tuple[str, str, tuple[object, ...]]] = {
        "SQLite commits": ("commits/s", _COMMIT, (plan.commit_count, "delete")),
        "SQLite commits with a WAL": ("commits/s", _COMMIT, (plan.commit_count, "wal")),
        "sequential read": ("MiB/s", _READ, (plan.read_mib,)),
    }
    for what, (unit, program, arguments) in workloads.items():
        for system in sheet.turns(plan.rounds, tuple(PLACES)):
            sheet.add(what, _run(formation, program, PLACES[system], *arguments), unit, system=system)


def _scans(plan: Plan, sheet: Sheet, formation: Commands, library: Path, node_pid: int) -> None:
    first_mib: dict[str, float] = {}
    for start, count in zip((0, *plan.file_counts), plan.file_counts, strict=False):
        for number in range(start, count):
            directory = library / str(number // DIRECTORY_FILE_COUNT)
            directory.mkdir(exist_ok=True)
            (directory / f"{number}.jpg").touch()
        found_count, took_s = _run(formation, _SCAN)
        if found_count != count:
            raise CannotMeasureError(f"the scan found {found_count:.0f} of {count} files")
        sheet.add("scan", count / took_s, "files/s", at=count)
        for name, pids in (("the node", [node_pid]), ("virtiofsd", _servers(node_pid))):
            used_mib = sum(map(_anonymous_mib, pids))
            sheet.add(f"memory of {name}", used_mib, "MiB", at=count)
            sheet.add(
                f"memory of {name}, relative to the first scan",
                used_mib / first_mib.setdefault(name, used_mib),
                "times",
                at=count,
            )


def _servers(node_pid: int) -> list[int]:
    if not (pids := [pid for pid in descendants_of(node_pid) if _status(pid).startswith("Name:\tvirtiofsd")]):
        raise CannotMeasureError("no virtiofsd runs")
    return pids


def _anonymous_mib(pid: int) -> float:
    return sum(map(int, _ANONYMOUS.findall(_status(pid)))) / KIB


def _status(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return ""
