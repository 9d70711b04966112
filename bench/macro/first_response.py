"""Time until an app responds from its data after a clone, a failover and a restore, compared with an empty volume."""

from __future__ import annotations

import hashlib
import json
import os
import random
import shutil
import subprocess
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPException
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from bench.macro.lost_machine import POLL_S, await_copy, kill_machine
from bench.macro.state_network import data_folder, formation_network, wait_until
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.client import connect
from formation.core.errors import FormationError
from formation.core.linux.syscalls import memfd_create
from formation.core.units import KIB, MIB
from formation.vmm.hypervisor.process.layout import disk_file
from tests.e2e.conftest import Commands

EMPTY = "an empty volume"
TIMEOUT_S = 1800.0
PAGE_BYTES = 8 * KIB
TABLE_PAGE_COUNT = 256 * MIB // PAGE_BYTES
SAMPLE_COUNT = 16
# Each node would otherwise offer only the free space of the disk that they all share.
_SETTINGS = ('hypervisor = "qemu"', "disk_gib = 1000")
_ROWS = b"".join(b"%6d|customer|shipped|EUR|\n" % number for number in range(PAGE_BYTES))[: PAGE_BYTES * 3 // 4]
_FORMFILE = 'NAME tables\nFROM busybox\nCOPY serve /serve\nENTRYPOINT ["sh", "/serve"]\n'
_SERVE = f"""\
cd /data
cat samples | while read table page; do dd if=$table bs={PAGE_BYTES} skip=$page count=1; done | sha256sum >index.html
sync
exec httpd -f -p 80
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    size_mib: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("qemu-system-x86_64", "mke2fs", "debugfs")
    for system in sheet.turns(plan.rounds, (EMPTY, OURS)):
        add = partial(sheet.add, unit="s", system=system, at=plan.size_mib)
        with data_folder() as folder:
            with formation_network(settings=_SETTINGS) as voters:
                app = _deploy(voters.local, folder, plan.size_mib * MIB // PAGE_BYTES if system == OURS else 1)
                with sheet.attempt(f"clone, {system}"):
                    add("first response of a clone", app.clone())
                app.back_up(folder / "target")
                with sheet.attempt(f"failover, {system}"):
                    add("first response after a failover", app.fail_over())
                key = (voters.local.folder / "account.key").read_bytes()
            with formation_network(voter_count=1, settings=_SETTINGS) as voters, sheet.attempt(f"restore, {system}"):
                (voters.local.folder / "account.key").write_bytes(key)
                app = _App(voters.local, voters.local.nodes[0], app.checksum)
                add("first response after a restore", app.restore(folder / "target"))


@dataclass(frozen=True, slots=True)
class _App:
    cluster: LocalCluster
    home: LocalNode
    checksum: bytes

    def clone(self) -> float:
        _evict(*self.cluster.folder.glob("*/vms/copies"))
        took_s = self._time("trial-db", "app", "clone", "shop", "trial")
        self._run("down", "-p", "trial")
        return took_s

    def back_up(self, target: Path) -> None:
        self._run("backup", "target", "add", "bench", str(target), "--create", "--drill-every=none")
        self._run("app", "backup", "shop")
        self._run("backup", "target", "remove", "bench")

    def fail_over(self) -> float:
        _evict(*self.cluster.folder.glob("*/vms/copies"))
        witness = next(node for node in self.cluster.nodes if node is not self.home)
        kill_machine(self.cluster, self.home, _volume_in(self.home, "vm-*").parent.name)
        killed_s = time.monotonic()
        with ThreadPoolExecutor() as pool:
            # The standby needs the space of the lost machine's disk.
            removal = pool.submit(shutil.rmtree, self.home.folder / "vms", ignore_errors=True)
            return self._await_response("shop-db", witness, removal) - killed_s

    def restore(self, target: Path) -> float:
        _evict(target)
        return self._time("shop-db", "app", "restore", "shop", "--from", str(target))

    def _run(self, *arguments: str) -> None:
        done = Commands(self.cluster)(*arguments, node=self.home, status=None, timeout_s=TIMEOUT_S)
        if done.returncode:
            raise CannotMeasureError(f"formation {' '.join(arguments)}: {done.stderr}")

    def _time(self, service: str, *arguments: str) -> float:
        with ThreadPoolExecutor() as pool:
            started_s = time.monotonic()
            return self._await_response(service, self.home, pool.submit(self._run, *arguments)) - started_s

    def _await_response(self, service: str, witness: LocalNode, work: Future[None]) -> float:
        """Return the time of a service's first response. A failure of `work` ends the wait."""
        cloud = connect(str(witness.socket), account_key=self.cluster.folder / "account.key")
        running = {node.name for node in self.cluster.nodes if node.is_running}
        deadline_s, opener = time.monotonic() + TIMEOUT_S, build_opener(ProxyHandler({}))
        while time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            if work.done():
                work.result()
            with suppress(FormationError, OSError, HTTPException):
                if (vm := cloud.vms.get(service)).node not in running or vm.phase != "running":
                    continue
                with opener.open(f"http://{vm.address}:{vm.ports[0].host_port}/", timeout=TIMEOUT_S) as response:
                    if not response.read().startswith(self.checksum):
                        raise CannotMeasureError(f"{service} responded without its data")
                return time.monotonic()
        raise CannotMeasureError(f"{service} did not respond within {TIMEOUT_S:.0f} s")


def _deploy(cluster: LocalCluster, folder: Path, page_count: int) -> _App:
    """Return the running app, once another node has a copy of its data."""
    formation = Commands(cluster)

    def up(options: object) -> None:
        service = {"image": "tables", "pull_policy": "never", "init": True, "ports": ["80"], "volumes": ["data:/data"]}
        content = {"name": "shop", "x-formation": options, "services": {"db": service}, "volumes": {"data": {}}}
        (folder / "compose.yaml").write_text(json.dumps(content))
        formation("up", "-f", str(folder / "compose.yaml"), timeout_s=TIMEOUT_S)

    (folder / "Formfile").write_text(_FORMFILE)
    (folder / "serve").write_text(_SERVE)
    formation("image", "build", str(folder))
    up({"copies": 0})
    name = connect(str(cluster.nodes[0].socket), account_key=cluster.folder / "account.key").vms.get("shop-db").node
    home = next(node for node in cluster.nodes if node.name == name)
    formation("down", "-p", "shop")
    wait_until(lambda: _volume_in(home, "retained/*"), "the release of the volume")
    checksum = _fill(_volume_in(home, "retained/*"), page_count)
    started_ms = time.time_ns() // 1_000_000
    up({"copies": 1, "failover": "15s"})
    await_copy(cluster, "shop-db", after_ms=started_ms, timeout_s=TIMEOUT_S)
    # Until then, a clone would find the blocks on its own node, which it cannot count on in real life.
    store = home.folder / "vms/copies" / _volume_in(home, "vm-*").parent.name
    wait_until(lambda: _size_bytes(store) < MIB + page_count * PAGE_BYTES / 100, "the removal of sent blocks", pause_s=2)
    # The standby makes its template once, which would slow the clone. A host that cannot make any has none.
    wait_until(lambda: sum(map(_has_template, cluster.nodes)) != 1, "the standby's template", pause_s=1)
    return _App(cluster, home, checksum)


def _has_template(node: LocalNode) -> bool:
    return any(not path.parent.suffix for path in node.folder.glob("vms/templates/*/memory"))


def _volume_in(node: LocalNode, pattern: str) -> Path:
    for path in node.folder.glob(f"vms/{pattern}/{disk_file('shop-data')}"):
        return path
    raise CannotMeasureError(f"{node.name} does not have the volume")


def _size_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*"))


def _fill(volume: Path, page_count: int) -> bytes:
    """Write the tables and the list of sample pages into a volume that no guest has. Return the samples' checksum."""
    samples = sorted(divmod(random.randrange(page_count), TABLE_PAGE_COUNT) for _ in range(SAMPLE_COUNT))
    checksum, noise = hashlib.sha256(), [os.urandom(PAGE_BYTES - len(_ROWS)) + _ROWS for _ in range(TABLE_PAGE_COUNT)]
    for number, first in enumerate(range(0, page_count, TABLE_PAGE_COUNT)):
        # Blocks are compressed one by one, so another order makes the same pages as good as new ones.
        pages = random.sample(noise, min(TABLE_PAGE_COUNT, page_count - first))
        checksum.update(b"".join(pages[page] for table, page in samples if table == number))
        _write_file(volume, f"table{number}", pages)
    _write_file(volume, "samples", [b"table%d %d\n" % sample for sample in samples])
    return checksum.hexdigest().encode()


def _write_file(volume: Path, name: str, parts: list[bytes]) -> None:
    with open(memfd_create(name), "wb", buffering=MIB) as file:
        file.writelines(parts)
        file.flush()
        subprocess.run(("debugfs", "-w", "-R", f"write /dev/stdin {name}", volume), stdin=file, capture_output=True, check=True)


def _evict(*folders: Path) -> None:
    """Drop synced files from the page cache."""
    for path in (path for folder in folders for path in folder.rglob("*")):
        with suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
