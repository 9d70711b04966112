"""Texts about jobs and their runs, for tables and details."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import UTC, datetime

from formation.api.records import JobRunJson, JobSpecJson
from formation.api.vms import ShownVm
from formation.core.units import format_duration


def job_of(vm: ShownVm) -> JobSpecJson:
    """Return a VM's job settings; empty if it is not a job."""
    return vm["spec"].get("job") or {}


def runs_of(vm: ShownVm) -> Sequence[JobRunJson]:
    """Return a job's recent runs; the newest is last."""
    return vm["status"].get("job", {}).get("runs", ())


def result_text(run: JobRunJson) -> str:
    """Describe how a run ended, such as `exited (0)`."""
    status = "" if run.get("exit_status") is None else f" ({run['exit_status']})"
    return ": ".join(filter(None, (f"{run.get('outcome')}{status}", run.get("reason"))))


def result_style(run: JobRunJson) -> str:
    """Return the colour of a run's result."""
    return "yellow" if run.get("outcome") in ("running", "stopped") else "green" if run.get("exit_status") == 0 else "red"


def last_result_text(vm: ShownVm) -> str:
    """Describe a job's newest run, and how long ago it ended."""
    if not (runs := runs_of(vm)):
        return ""
    ended_ms = runs[-1].get("ended_ms")
    ago = f", {format_duration(max(0.0, time.time() - ended_ms / 1000))} ago" if ended_ms else ""
    return result_text(runs[-1]) + ago


def schedule_text(vm: ShownVm) -> str:
    """Return a job's schedule with its time zone; empty if it has none."""
    job = job_of(vm)
    return f"{job['schedule']} ({job.get('time_zone')})" if job.get("schedule") else ""


def next_tick_text(vm: ShownVm) -> str:
    """Say when a scheduled job runs next."""
    if not job_of(vm).get("schedule"):
        return ""
    if not (tick_ms := vm.get("next_tick_ms")):
        return "never" if vm["spec"].get("desired") == "running" else "suspended"
    return f"{time_text(tick_ms)}, in {format_duration(max(0.0, tick_ms / 1000 - time.time()))}"


def time_text(at_ms: int | None) -> str:
    """Format a time in UTC; empty if it is unset."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}" if at_ms else ""


def job_text(vm: ShownVm) -> str:
    """Describe a job's settings in one line; empty if the VM is not a job."""
    if not (job := job_of(vm)):
        return ""
    parts = ["runs on its schedule" if job.get("schedule") else "runs once per start"]
    if job.get("timeout_s"):
        parts.append(f"for at most {format_duration(job['timeout_s'])}")
    if job.get("remove_after_s"):
        parts.append("and is then deleted")
    return ", ".join(parts)


def with_job_summary(vm: ShownVm, reason: str) -> str:
    """Add an idle job's last result, its next tick and its schedule to its reason."""
    if not job_of(vm) or vm["phase"] not in ("stopped", "failed"):
        return reason
    runs, schedule = runs_of(vm), schedule_text(vm)
    parts = [result_text(runs[-1]) if runs else ""]
    parts.append("" if reason in parts else reason)
    if schedule:
        parts += [f"next {next_tick_text(vm).rpartition(', ')[2]}" if vm.get("next_tick_ms") else next_tick_text(vm), schedule]
    return "; ".join(filter(None, parts))
