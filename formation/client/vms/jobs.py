"""Starts the runs of jobs, waits for their results and reads their output.

Everything here polls, so it carries on through a restart of the node.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING

import msgspec

from formation.api.vms import READ_RUN_LOG, ShownVm
from formation.client.polling import ABSENCE_S_MAX
from formation.client.vm_request import desire_of
from formation.client.vms.condition import has_ended, schedule_of
from formation.client.vms.waiting import OnTick, await_vm, late_error, watch_vm
from formation.core.errors import ConflictError, NotFoundError, UnavailableError
from formation.core.event.jobs import JobRequested
from formation.core.model.workload.runs import JobRun, JobStatus, RunLogChunk, RunOutcome
from formation.core.own_names import own_name

if TYPE_CHECKING:
    from formation.client.node import Client
    from formation.core.event import Event

# Well within the lifetime of an intent.
_PERMIT_AGE_S_MAX = 60.0


def job_status(vm: ShownVm) -> JobStatus:
    """Return a job's history; an empty one for any other VM."""
    try:
        return msgspec.convert(vm["status"].get("job", {}), JobStatus)
    except msgspec.ValidationError as exc:
        raise UnavailableError(
            f"the node returned a malformed job: {exc}", hint="check that the node runs the same version of Formation"
        ) from exc


def check_is_job(vm: ShownVm) -> None:
    """Raise `ConflictError` unless the VM is a job."""
    if not vm["spec"].get("job"):
        raise ConflictError(f"{own_name(vm['spec']['name'])} is not a job", hint="formation job list")


def run_request(vm: ShownVm) -> tuple[Event, int]:
    """Return the event that runs a job now, and the number of that run. Raises `ConflictError` if it cannot run now."""
    check_is_job(vm)
    name, job = vm["spec"]["name"], job_status(vm)
    if job.open_run is not None:
        raise ConflictError(
            f"run {job.open_run.number} of {own_name(name)} has not ended", hint=f"formation job logs -f {name}"
        )
    if not schedule_of(vm):
        # A restart is valid in every phase, such as while the previous guest powers off.
        return desire_of(vm, "running", is_restart=True), job.next_number
    if vm["spec"]["desired"] != "running":
        raise ConflictError(
            f"the schedule of {own_name(name)} is suspended", hint=f"resume it first: formation vm start {name}"
        )
    return JobRequested(number=job.next_number), job.next_number


def await_job(api: Client, vm_id: str, *, generation: int, timeout_s: float) -> int:
    """Wait until a VM's service has ended in this spec generation or a later one, and return its exit status.

    Raises:
      ConflictError: the VM failed or was stopped, or its run ended without an exit status.
      QuorumError: the timeout expired.
    """
    for vm in watch_vm(api, vm_id, timeout_s=timeout_s):
        if vm["spec"]["generation"] >= generation and (status := _exit_status(vm)) is not None:
            return status
    raise late_error(vm, "has not ended", timeout_s)


def _exit_status(vm: ShownVm) -> int | None:
    spec, job = vm["spec"], job_status(vm)
    if (status := vm["status"].get("exit_status")) is not None:
        return status
    run = job.run_of(spec["generation"])
    if spec.get("job") and run is not None and run is not job.open_run:
        return exit_status_of(run, spec["name"])
    if spec["desired"] == "stopped" or (has_ended(vm) and not schedule_of(vm)):
        what = f"{vm['phase']}: {vm['reason']}" if vm["reason"] else "stopped"
        raise ConflictError(
            f"{own_name(spec['name'])} has no exit status: it is {what}", hint=f"formation vm start {spec['name']}"
        )
    return None


def exit_status_of(run: JobRun, name: str) -> int:
    """Return the exit status of a run that has ended. Raises `ConflictError` if it has none."""
    if run.exit_status is None:
        raise ConflictError(
            f"run {run.number} of {own_name(name)} has no exit status: {run.result}", hint=f"formation job runs {name}"
        )
    return run.exit_status


def await_start(api: Client, vm_id: str, number: int, *, timeout_s: float, on_tick: OnTick | None = None) -> None:
    """Wait until a job's run has begun. Raises QuorumError at the timeout."""
    await_vm(
        api, vm_id, lambda vm: job_status(vm).next_number > number, what="has not started", timeout_s=timeout_s, on_tick=on_tick
    )


@dataclass(eq=False)
class RunOutput:
    """The output of one run, as an iterable of bytes. Afterwards `run` is the run as it was last seen.

    Args:
      number: the run's number; None: the newest.
      make_permit: signs a `vm.attach` permit for the VM.
      follow: go on until the run has ended.
      on_gap: gets the number of bytes that are skipped, because the node no longer has them.
    """

    api: Client
    vm_id: str
    number: int | None
    _: KW_ONLY
    make_permit: Callable[[], bytes]
    follow: bool
    on_gap: Callable[[int], object] = lambda _: None

    def __post_init__(self) -> None:
        self._permit, self._signed_s = b"", -math.inf
        self._node_id, self._offset = "", 0

    def __iter__(self) -> Iterator[bytes]:
        """Raises `NotFoundError` for an unknown run, and `UnavailableError` if the node with its log does not respond."""
        read_s = time.monotonic()
        for vm in watch_vm(self.api, self.vm_id):
            # The run is read before its output, so the output of a run that has ended is complete.
            self.run = run = self._find_run(vm)
            try:
                yield from self._read(run)
            except (UnavailableError, NotFoundError):
                if not self.follow or run.outcome is RunOutcome.INTERRUPTED or time.monotonic() - read_s > ABSENCE_S_MAX:
                    raise
                continue
            if not self.follow or run.outcome is not RunOutcome.RUNNING:
                return
            read_s = time.monotonic()

    def _find_run(self, vm: ShownVm) -> JobRun:
        name, runs = vm["spec"]["name"], job_status(vm).runs
        for run in reversed(runs):
            if self.number in (None, run.number):
                self.number = run.number
                return run
        what = f"no recent run {self.number}" if runs else "not run yet"
        raise NotFoundError(f"{own_name(name)} has {what}", hint=f"formation job runs {name}")

    def _read(self, run: JobRun) -> Iterator[bytes]:
        if run.node_id != self._node_id:
            # After a live migration, the new node has the rest.
            self._node_id, self._offset = run.node_id, 0
        while True:
            if time.monotonic() - self._signed_s > _PERMIT_AGE_S_MAX:
                self._permit, self._signed_s = self.make_permit(), time.monotonic()
            query = {"run": str(run.number), "offset": str(self._offset)}
            chunk = msgspec.convert(self.api.fetch(READ_RUN_LOG, self.vm_id, query=query, permit=self._permit), RunLogChunk)
            if not chunk.data:
                return
            if chunk.offset > self._offset:
                self.on_gap(chunk.offset - self._offset)
            self._offset = chunk.offset + len(chunk.data)
            yield chunk.data
