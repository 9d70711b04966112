"""What continuous copies cost a running guest, and how many bytes they send."""

from __future__ import annotations

import random
import re
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from bench.macro.state_network import formation_network
from bench.results import OURS
from bench.sheet import Sheet, require
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.cli.demo.local_network import LocalCluster
from formation.core.model.copies import COPY_EVERY_S_MIN
from formation.core.units import MIB

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 600.0
WITHOUT_COPIES = "copies off"
VM = "bench"
CHUNK_MIB = 16
CAPTURES = "formation_copy_captures_total"
PAUSES = "formation_copy_pause_seconds_total"
ALL_SENT = 'formation_network_bytes_total{direction="sent"}'
COPIES_SENT = "formation_copy_sent_bytes_total"
# Each chunk starts at another offset of the random seed, so that no block is written twice.
_WRITE = """
read start _ </proc/uptime; end=$((${start%.*} + $1)); count=0
while read now _ </proc/uptime; [ ${now%.*} -lt $end ]; do
    dd if=/dev/shm/seed of=/data/file bs=1M count=$2 seek=$((count * $2 % $3)) skip=$((${now%.*}${now#*.} % 262144)) \
        iflag=skip_bytes conv=notrunc,fsync 2>/dev/null || exit 1
    count=$((count + 1))
done
echo $count $start $now
"""
_CHANGE = "for block; do dd if=/dev/urandom of=/data/file bs=256k count=1 seek=$block conv=notrunc 2>/dev/null; done; sync"
_POLL_S = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    every_s: int
    interval_count: int
    """The length of each measurement of throughput, in copy intervals."""
    file_mib: int
    changed_block_count: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("qemu-system-x86_64", "mke2fs")
    with formation_network(voter_count=2, settings=('hypervisor = "qemu"',)) as voters:
        network = voters.local
        _formation(network, "image", "build", str(ROOT / "examples" / "hello"))
        node = f"node={network.nodes[0].name}"
        _formation(network, "vm", "create", "hello", VM, "--require", node, "--memory", "256MiB", "--volume", "data=1GiB:/data")
        _in_guest(network, f"head -c {(CHUNK_MIB + 1) * MIB} /dev/urandom >/dev/shm/seed")
        _in_guest(network, f"dd if=/dev/urandom of=/data/file bs=1M count={plan.file_mib} conv=fsync")
        for system in sheet.turns(plan.rounds, (WITHOUT_COPIES, OURS)):
            _measure_writes(network, plan, sheet, system)
        rng = random.Random(1)
        for _ in sheet.rounds(plan.rounds):
            _measure_changes(network, plan, sheet, rng)
        _set_copies(network, 1, COPY_EVERY_S_MIN)
        _await_captures(network, 2)
        before = _metric(network, COPIES_SENT)
        _await_captures(network, 2 * plan.interval_count)
        sheet.add("bytes sent while idle", _metric(network, COPIES_SENT) - before, "B")
        if network.nodes[0].client.get(f"/v1/vms/{VM}")["status"]["copy"]["problem"]:
            sheet.faults.append("the VM has no current copy")
        _formation(network, "vm", "delete", VM, "--yes")


def _measure_writes(network: LocalCluster, plan: Plan, sheet: Sheet, system: str) -> None:
    # Neither turn pays for the writes of the one before.
    _set_copies(network, 1, plan.every_s)
    _formation(network, "backup", "create", VM)
    if system == WITHOUT_COPIES:
        _set_copies(network, 0, plan.every_s)
    capture_count, pause_s = _metric(network, CAPTURES), _metric(network, PAUSES)
    arguments = (plan.every_s * plan.interval_count + 1, CHUNK_MIB, plan.file_mib)
    chunk_count, start_s, end_s = _in_guest(network, _WRITE, *arguments).split()
    sheet.add("guest write throughput", int(chunk_count) * CHUNK_MIB / (float(end_s) - float(start_s)), "MiB/s", system=system)
    if system == OURS and (count := _metric(network, CAPTURES) - capture_count):
        sheet.add("guest pause per point", (_metric(network, PAUSES) - pause_s) / count, "s")


def _measure_changes(network: LocalCluster, plan: Plan, sheet: Sheet, rng: random.Random) -> None:
    _set_copies(network, 1, plan.every_s)
    _formation(network, "backup", "create", VM)
    before = _metric(network, ALL_SENT)
    _in_guest(network, _CHANGE, *rng.sample(range(plan.file_mib * MIB // BLOCK_SIZE_BYTES), plan.changed_block_count))
    _formation(network, "backup", "create", VM)
    changed_bytes = plan.changed_block_count * BLOCK_SIZE_BYTES
    sheet.add("bytes sent per changed byte", (_metric(network, ALL_SENT) - before) / changed_bytes, "times")


def _set_copies(network: LocalCluster, count: int, every_s: int) -> None:
    _formation(network, "vm", "update", VM, "--copies", str(count), "--copy-every", f"{every_s}s")


def _await_captures(network: LocalCluster, count: int) -> None:
    wanted, deadline_s = _metric(network, CAPTURES) + count, time.monotonic() + TIMEOUT_S
    while _metric(network, CAPTURES) < wanted:
        if time.monotonic() > deadline_s:
            raise RuntimeError(f"no capture within {TIMEOUT_S:.0f} s")
        time.sleep(_POLL_S)


def _metric(network: LocalCluster, series: str) -> float:
    page = b"".join(network.nodes[0].client.stream("/metrics")).decode()
    found = re.search(rf"^{re.escape(series)} (\S+)$", page, re.MULTILINE)
    if found is None:
        raise RuntimeError(f"the node has no metric {series}")
    return float(found[1])


def _in_guest(network: LocalCluster, script: str, *arguments: int) -> str:
    return _formation(network, "vm", "exec", VM, "--", "sh", "-c", script, "sh", *map(str, arguments))


def _formation(network: LocalCluster, *arguments: str) -> str:
    command = [sys.executable, "-m", "formation", *arguments]
    done = subprocess.run(command, env=network.env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S)
    if done.returncode:
        raise RuntimeError(f"formation {' '.join(arguments[:3])}: {done.stderr}")
    return done.stdout
