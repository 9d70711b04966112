"""How long a busy app is paused for the backups and copies of its state in a host folder, compared with a volume."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.macro.density import IMAGE, TIMEOUT_S, node_with_image
from bench.macro.namespaces import require_namespaces
from bench.macro.state_network import data_folder
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.cli.demo.local_network import LocalCluster
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import Commands, wait_for

APPS = {OURS: "folder", "a volume": "volume"}
_PAUSED = re.compile(r"^formation_copy_pause_seconds_total\S* (\S+)$", re.MULTILINE)
_FILL = """
import os, sqlite3, sys
file_count, files_mib, database_mib = map(int, sys.argv[1:])
block = os.urandom((files_mib << 20) // file_count)
for number in range(file_count):
    os.makedirs(f"/state/{number // 100}", exist_ok=True)
    with open(f"/state/{number // 100}/{number}", "wb") as file:
        file.write(b"%d" % number + block)
with sqlite3.connect("/state/db") as database:
    database.execute("create table rows(data)")
    database.executemany("insert into rows values (?)", [(os.urandom(4000),)] * (database_mib * 256))
"""
_WRITE = """
import os, random, sqlite3, time
database = sqlite3.connect("/state/db", isolation_level=None)
(count,), longest_s, last_s = database.execute("select max(rowid) from rows").fetchone(), 0, time.monotonic()
print(flush=True)
while not os.path.exists("/tmp/stop"):
    database.execute("update rows set data = randomblob(4000) where rowid = ?", (random.randint(1, count),))
    longest_s, last_s = max(longest_s, time.monotonic() - last_s), time.monotonic()
os.remove("/tmp/stop")
print(longest_s)
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    file_count: int
    files_mib: int
    database_mib: int
    watch_s: float


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require_namespaces()
    require("qemu-system-x86_64", "mke2fs", "mmdebstrap", "docker-registry", "skopeo")
    with (
        data_folder() as folder,
        hub_mirror(folder / "registry", IMAGE) as registry,
        node_with_image(sheet, registry.host, voter_count=2) as (formation, _),
    ):
        _deploy(plan, formation, folder)
        _backups(plan, sheet, formation)
        formation("down", "-p", "volume", "--volumes", "--yes", timeout_s=TIMEOUT_S)
        _copies(plan, sheet, formation)


def _deploy(plan: Plan, formation: Commands, folder: Path) -> None:
    (folder / "state").mkdir()
    for app, source in (("folder", folder / "state"), ("volume", "data")):
        service = {"image": IMAGE, "command": ["sleep", "infinity"], "init": True, "volumes": [f"{source}:/state"]}
        (file := folder / app / "compose.yaml").parent.mkdir()
        file.write_text(json.dumps({"name": app, "services": {"app": service}, "volumes": {"data": None}}))
        formation("up", "-f", str(file), "--yes", timeout_s=TIMEOUT_S)
        sizes = map(str, (plan.file_count, plan.files_mib, plan.database_mib))
        formation("exec", f"{app}-app", "--", "python3", "-c", _FILL, *sizes, timeout_s=TIMEOUT_S)
    formation("backup", "target", "add", "usb", str(folder / "usb"), timeout_s=TIMEOUT_S)
    for app in APPS.values():
        _back_up(formation, app)
        wait_for(partial(_has_copy, formation, app), what="the first copy", timeout_s=TIMEOUT_S)


def _has_copy(formation: Commands, app: str) -> bool:
    return bool(formation.json("vm", "show", f"{app}--vm")["copies"]["holders"])


def _back_up(formation: Commands, app: str) -> float:
    """Return the pause."""
    (sent,) = json.loads(formation("app", "backup", app, "-o", "json", timeout_s=TIMEOUT_S).stdout)
    if sent.get("warnings"):
        raise CannotMeasureError(sent["warnings"][0])
    return float(sent["pause_ms"]) / 1000


@contextmanager
def _writing(formation: Commands, app: str) -> Iterator[list[float]]:
    """Write during the block. The list then gets the longest commit."""
    longest_s = list[float]()
    with formation.start("exec", f"{app}-app", "--", "python3", "-c", _WRITE) as writer:
        assert writer.stdout is not None
        writer.stdout.readline()
        try:
            yield longest_s
        finally:
            formation("exec", f"{app}-app", "--", "touch", "/tmp/stop")
        longest_s.append(float(writer.stdout.read()))


def _backups(plan: Plan, sheet: Sheet, formation: Commands) -> None:
    for system in sheet.turns(plan.rounds, tuple(APPS)):
        with _writing(formation, APPS[system]) as longest_s:
            sheet.add("pause for a backup", _back_up(formation, APPS[system]), "s", system=system)
        sheet.add("longest commit during a backup", longest_s, "s", system=system)


def _copies(plan: Plan, sheet: Sheet, formation: Commands) -> None:
    with _writing(formation, APPS[OURS]):
        before_s = _paused_s(formation.network)
        time.sleep(plan.watch_s)
        sheet.add("share of time paused", 100 * (_paused_s(formation.network) - before_s) / plan.watch_s, "%")
        taken_ms = formation.json("vm", "show", f"{APPS[OURS]}--vm")["copies"]["taken_ms"]
        sheet.add("age of the copy afterwards", time.time() - taken_ms / 1000, "s")


def _paused_s(cluster: LocalCluster) -> float:
    pages = b"".join(piece for node in cluster.nodes for piece in node.client.stream("/metrics"))
    return sum(map(float, _PAUSED.findall(pages.decode())))
