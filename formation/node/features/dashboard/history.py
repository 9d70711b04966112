"""Keeps the last hour of what each app, and each VM outside an app, uses.

It reads the measurements that nodes exchange anyway, and keeps them only in memory. An app's series outlasts the VMs that
a release replaces. Steps follow the wall clock, so that the time for which a machine was suspended is a gap.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

import trio

from formation.api.overview import UseSeries
from formation.core.clock import NS_PER_S
from formation.core.model.workload.use import VmUse
from formation.core.spec import VmRecord
from formation.core.spec.containers import without_containers
from formation.node.queries.local import LocalNode
from formation.vmm.service.use import ROUND_S, Uses

STEP_S = 30
STEP_COUNT_MAX = 3600 // STEP_S
# The least that a graph spans, on a node that has just started.
STEP_COUNT_MIN = 600 // STEP_S
# A full series takes about 30 KiB. Apps come first.
SERIES_COUNT_MAX = 128


def app_key(owner: str, name: str) -> str:
    """Return the key of an app's series. That of a VM outside an app is its id."""
    return f"{owner}/{name}"


class UseHistory:
    """The series, by key."""

    def __init__(self) -> None:
        self._sums: dict[str, dict[int, tuple[int, ...]]] = {}
        """Key -> step -> the number of samples, and their total CPU, memory and disk use."""
        self._latest: dict[str, tuple[int, ...]] = {}
        self._sampled_s = 0
        self._first_step: int | None = None

    def __contains__(self, key: str) -> bool:
        """Whether a series is kept."""
        return key in self._sums

    async def run(self, local: LocalNode, uses: Uses) -> None:
        """Take samples until cancelled."""
        while True:
            await trio.sleep(ROUND_S)
            # An app VM's use includes that of its containers.
            vms = without_containers(local.state.view.vms())
            self.record(((vm, uses.of(vm)) for vm in vms), local.clock.now_ns() // NS_PER_S)

    def record(self, measured: Iterable[tuple[VmRecord, VmUse | None]], now_s: int) -> None:
        """Add a sample of every VM. An app with an unmeasured VM gets none, because a partial sum would look like a drop."""
        groups, step = defaultdict[str, list[VmUse | None]](list), now_s // STEP_S
        self._latest, self._sampled_s, self._first_step = {}, now_s, min(step, self._first_step or step)
        for vm, use in sorted(measured, key=lambda pair: pair[0].spec.app is None):
            groups[app_key(vm.owner, vm.spec.app.app) if vm.spec.app else vm.vm_id] += [use] if vm.placement else []
        keys = [*groups, *(key for key, sums in self._sums.items() if sums and key not in groups)]
        self._sums = {key: self._sums.get(key, {}) for key in keys[:SERIES_COUNT_MAX]}
        for key, sums in self._sums.items():
            if step not in sums:
                for old in [old for old in sums if not 0 < step - old < STEP_COUNT_MAX]:
                    del sums[old]
            rows = [_row_of(use) for use in groups[key] if use]
            if rows and len(rows) == len(groups[key]):
                sample = self._latest[key] = (1, *map(sum, zip(*rows, strict=True)))
                sums[step] = tuple(map(sum, zip(sample, sums.get(step, (0, 0, 0, 0)), strict=True)))

    def series(self, key: str, now_s: int) -> UseSeries:
        """Return a series for the last hour, or since this node started. It is all gaps if the key is unknown."""
        sums, last = self._sums.get(key, {}), now_s // STEP_S
        count = max(STEP_COUNT_MIN, min(STEP_COUNT_MAX, last - (self._first_step or last) + 1))
        steps = [sums.get(step) for step in range(last - count + 1, last)]
        steps.append(self._latest.get(key) if abs(now_s - self._sampled_s) <= STEP_S else None)
        cpu, memory, disk = _means(steps, column=1), _means(steps, column=2), _means(steps, column=3)
        return {"step_s": STEP_S, "cpu_percent": cpu, "memory_bytes": memory, "disk_bytes": disk}


def _row_of(use: VmUse) -> tuple[int, int, int]:
    """Return the use of CPU, memory and disks."""
    return use.cpu_percent, use.memory_bytes, sum(disk.used_bytes for disk in use.disks)


def _means(steps: Iterable[tuple[int, ...] | None], *, column: int) -> list[int | None]:
    """Divide one of each step's sums by its number of samples, which is in column 0."""
    return [sums[column] // sums[0] if sums else None for sums in steps]
