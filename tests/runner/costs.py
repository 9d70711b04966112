"""A pytest plugin that adds `--costs FILE`, which records what each test costs, including the processes that it starts.

    ./bootstrap test --full --costs /tmp/costs.jsonl
    python -m tests.runner.costs /tmp/costs.jsonl [--record full]

Each worker measures a cgroup of its own, which needs root. Guests move to other cgroups, so their CPU time is sampled.
"""

import argparse
import json
import os
import re
import resource
import threading
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import pytest

from tests.runner.schedule import BACKGROUND, DURATIONS_FILE, recorded_durations, unit_of
from tests.runner.tiers import TIERS

# The order of shorter units does not matter.
RECORDED_S_MIN = 10
# Nodes and guests need longer than this to start.
SAMPLE_INTERVAL_S = 0.5
COLUMNS = ("wall_s", "cpu_s", "clusters", "nodes", "guests")
# Linux ignores this limit, and all descendants inherit it. It marks the processes of a worker.
RLIMIT_LOCKS = 10


class Meter:
    def __init__(self, output):
        self._output = output
        mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
        root = next(mount[1] for mount in mounts if mount[2] == "cgroup2")
        own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
        self._cgroup = Path(root, own, f"formation-test-{os.getpid()}")
        self._cgroup.mkdir()
        (self._cgroup / "cgroup.procs").write_text("0")
        resource.setrlimit(RLIMIT_LOCKS, (os.getpid(), resource.RLIM_INFINITY))
        self._clusters, self._nodes, self._guest_ticks = set(), set(), {}
        threading.Thread(target=self._sample, daemon=True).start()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        before = self._totals()
        result = yield
        costs = {name: round(end - start, 3) for name, start, end in zip(COLUMNS, before, self._totals(), strict=True)}
        with self._output.open("a") as file:
            file.write(json.dumps({"test": item.nodeid} | costs) + "\n")
        return result

    def pytest_unconfigure(self):
        (self._cgroup.parent / "cgroup.procs").write_text("0")
        with suppress(OSError):
            self._cgroup.rmdir()

    def _totals(self):
        cpu_s = int((self._cgroup / "cpu.stat").read_text().split()[1]) / 1e6
        cpu_s += sum(self._guest_ticks.values()) / os.sysconf("SC_CLK_TCK")
        return time.monotonic(), cpu_s, len(self._clusters), len(self._nodes), len(self._guest_ticks)

    def _sample(self):
        mark, foreign = re.compile(rf"Max file locks +{os.getpid()} "), set()
        # Some tests replace time.sleep.
        while not threading.Event().wait(SAMPLE_INTERVAL_S):
            pids = set(filter(str.isdigit, os.listdir("/proc")))
            foreign &= pids
            for pid in pids - foreign:
                with suppress(OSError):
                    if mark.search(Path("/proc", pid, "limits").read_text()):
                        self._note(Path("/proc", pid))
                    else:
                        foreign.add(pid)

    def _note(self, process):
        command = (process / "cmdline").read_bytes()
        if b"qemu-system" in command.partition(b"\0")[0] and b"\0-kernel\0" in command:
            is_counted = self._cgroup.name in (process / "cgroup").read_text()
            self._guest_ticks[process] = 0 if is_counted else sum(map(int, (process / "stat").read_text().split()[13:15]))
        elif b"formation\0node\0-" in command or command.endswith(b"formation\0node\0"):
            self._nodes.add(process)
            # The nodes of a cluster keep their directories side by side.
            config = command.partition(b"\0--config\0")[2].partition(b"\0")[0]
            self._clusters.add(os.path.dirname(os.path.dirname(config)))


def pytest_addoption(parser):
    parser.addoption("--costs", type=Path, metavar="FILE", help="append each test's costs to FILE as JSON; needs root")


def pytest_collection_finish(session):
    if output := session.config.getoption("costs"):
        session.config.pluginmanager.register(Meter(output.absolute()))


def sum_costs(path, group_of):
    groups = defaultdict(Counter)
    for record in map(json.loads, path.read_text().splitlines()):
        groups[group_of(record.pop("test"))].update(record)
    return groups


def record_durations(path, tier):
    """Update the durations of the measured units, and drop those that are short or no longer exist."""
    tiers = recorded_durations()
    measured = {unit: [round(costs["wall_s"]), round(costs["cpu_s"])] for unit, costs in sum_costs(path, unit_of).items()}
    tiers[tier] = {
        unit: (wall_s, cpu_s)
        for unit, (wall_s, cpu_s) in (tiers.get(tier, {}) | measured).items()
        if (cpu_s if unit.startswith(BACKGROUND) else wall_s) >= RECORDED_S_MIN and Path(unit.partition("::")[0]).exists()
    }
    text = json.dumps(tiers, indent=1, sort_keys=True)
    DURATIONS_FILE.write_text(re.sub(r"\[\s+(\d+),\s+(\d+)\s+\]", r"[\1, \2]", text) + "\n")


def main():
    parser = argparse.ArgumentParser(description="Print the costs of each test file.")
    parser.add_argument("path", type=Path, help="a file that --costs wrote")
    parser.add_argument("--record", metavar="TIER", choices=TIERS, help="update the durations that schedule this tier")
    options = parser.parse_args()
    files = sum_costs(options.path, lambda test_id: test_id.partition("::")[0])
    files["total"] = sum(files.values(), Counter())
    print(*(f"{name:>8}" for name in COLUMNS))
    for file, costs in sorted(files.items(), key=lambda entry: -entry[1]["cpu_s"]):
        print(*(f"{costs[name]:8.0f}" for name in COLUMNS), file)
    if options.record:
        record_durations(options.path, options.record)


if __name__ == "__main__":
    main()
