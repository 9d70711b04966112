"""`formation vm top`: poll guest agents for resource usage."""

from __future__ import annotations

import queue
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from formation.api.vms import ShownVm
from formation.cli.actions.lookup import find_vm
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Format, table_lines
from formation.cli.guest.exec import run_in_guest
from formation.cli.guest.usage import Sample, parse_sample, usage_between
from formation.client.session import GuestSession
from formation.client.vms.condition import label_of, shown_phase
from formation.core.errors import FormationError
from formation.core.model.guest_exec import Kind
from formation.core.model.workload.sleep import SLEEPING
from formation.core.units import format_size

# A node reports that a VM sleeps a moment after it has saved the VM.
_REPORT_DELAY_S = 1.0
# Fits one screen. `-o json` shows all processes.
_PROCESS_ROWS_MAX = 20
_SAMPLE_SIZE_MAX_BYTES = 256 * 1024
_HOME_AND_CLEAR = "\x1b[H\x1b[J"

_GUEST_COLUMNS: tuple[Column[dict[str, Any]], ...] = (
    Column("NAME", lambda row: str(row["name"])),
    Column("CPU", lambda row: f"{row['cpu_percent']:.1f}% of {row['cpu_count']}" if "cpu_count" in row else ""),
    Column("MEMORY", lambda row: _part(row, "memory")),
    Column("DISK", lambda row: _part(row, "disk")),
    Column("LOAD", lambda row: " ".join(f"{load:.2f}" for load in row.get("load", ()))),
    Column("PROCESSES", lambda row: str(len(row["processes"])) if "processes" in row else ""),
    Column("REASON", lambda row: SLEEPING if row.get("is_asleep") else str(row.get("error", ""))),
)
_PROCESS_COLUMNS: tuple[Column[dict[str, Any]], ...] = (
    Column("PID", lambda row: str(row["pid"])),
    Column("USER", lambda row: str(row["uid"])),
    Column("STATE", lambda row: str(row["state"])),
    Column("CPU", lambda row: f"{row['cpu_percent']:.1f}%"),
    Column("MEMORY", lambda row: format_size(row["memory_bytes"])),
    Column("PROGRAM", lambda row: str(row["name"])),
)


def show_guest_usage(cli: Cli, vms: Sequence[ShownVm], *, interval_s: float, once: bool) -> int:
    """Print guest usage once or until interrupted. Return 1 if no guest could be queried."""
    updates: queue.Queue[dict[str, Any]] = queue.Queue()
    for vm in vms:
        threading.Thread(target=_poll_guest, args=(cli, vm, interval_s, updates), daemon=True).start()
    is_live = not once and cli.out.format in (Format.TABLE, Format.WIDE, Format.JSONL)
    shown: dict[str, dict[str, Any]] = {}
    while True:
        row = updates.get()
        shown[row["vm_id"]] = row
        if cli.out.format is Format.JSONL:
            cli.out.rows([row], (), name="vm_id")
        elif len(shown) == len(vms):
            _print(cli, [shown[key] for key in sorted(shown, key=lambda key: shown[key]["name"])], clears=is_live)
        if len(shown) == len(vms) and (not is_live or all("error" in row for row in shown.values())):
            return int(all("error" in row for row in shown.values()))


def _print(cli: Cli, rows: Sequence[dict[str, Any]], *, clears: bool) -> None:
    if clears and sys.stdout.isatty():
        sys.stdout.write(_HOME_AND_CLEAR)
    cli.out.rows(rows, _GUEST_COLUMNS, name="vm_id")
    if len(rows) == 1 and cli.out.is_for_people and rows[0].get("processes"):
        processes = rows[0]["processes"][:_PROCESS_ROWS_MAX]
        for line in ("", *table_lines(processes, _PROCESS_COLUMNS, headers=cli.out.headers, color=False, crop=True)):
            cli.out.line(line)


def _poll_guest(cli: Cli, vm: ShownVm, interval_s: float, updates: queue.Queue[dict[str, Any]]) -> None:
    row = {"vm_id": vm["vm_id"], "name": label_of(vm)}
    # A session also ends when its VM falls asleep, which only the next attempt reveals.
    may_retry = True
    while True:
        try:
            with run_in_guest(cli, row["vm_id"], None) as session:
                before: Sample | None = None
                for sample in _samples(session, interval_s):
                    if before is not None:
                        updates.put({**row, **usage_between(before, sample)})
                        may_retry = True
                    before = sample
            problem = "the guest stopped reporting"
        except FormationError as error:
            problem = error.message
        if _is_asleep(cli, row["vm_id"]):
            updates.put({**row, "is_asleep": True})
            may_retry = True
            time.sleep(interval_s)
        elif may_retry:
            may_retry = False
            time.sleep(_REPORT_DELAY_S)
        else:
            updates.put({**row, "error": problem})
            return


def _is_asleep(cli: Cli, vm_id: str) -> bool:
    try:
        return shown_phase(find_vm(cli, vm_id)) == SLEEPING
    except FormationError:
        return False


def _samples(session: GuestSession, interval_s: float) -> Iterator[Sample]:
    session.write(b"\n")
    text = ""
    for frame in session.frames():
        if frame.kind is not Kind.DATA:
            continue
        text = (text + frame.data.decode("utf-8", "replace"))[-_SAMPLE_SIZE_MAX_BYTES:]
        if text.endswith("\nend\n"):
            yield parse_sample(text.split("\n"))
            text = ""
            time.sleep(interval_s)
            session.write(b"\n")


def _part(row: Mapping[str, Any], name: str) -> str:
    if f"{name}_bytes" not in row:
        return ""
    return f"{format_size(row[f'{name}_used_bytes'])} of {format_size(row[f'{name}_bytes'])}"
