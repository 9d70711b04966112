"""Follows a job's run in the terminal, and runs the temporary VM of `run --rm`."""

from __future__ import annotations

import time
from functools import partial

from formation.api.vms import ShownVm
from formation.cli.actions.aliases import put_aliases
from formation.cli.actions.follow import follow_change
from formation.cli.actions.lookup import find_vm
from formation.cli.actions.named_volumes import take_last_point
from formation.cli.actions.progress import Progress
from formation.cli.framework.context import Cli
from formation.cli.framework.terminal_text import DataWriter
from formation.cli.framework.termination import interrupted_by_termination
from formation.client.intents import submit_with_retry
from formation.client.vm_request import desire_of
from formation.client.vms.jobs import RunOutput, await_start
from formation.core.errors import FormationError, InterruptedByUserError, NotFoundError, NotRunError
from formation.core.event import VmDeleted, VmRequested
from formation.core.ids import vm_id_of
from formation.core.model.workload.runs import JobRun
from formation.core.units import format_size

# A guest that has named volumes gets its stop timeout first.
_REMOVAL_TIMEOUT_S = 120.0


def print_output(cli: Cli, vm_id: str, number: int | None, *, follow: bool) -> JobRun:
    """Write a run's output to stdout, and return the run."""
    writer = DataWriter()
    output = RunOutput(
        cli.client,
        vm_id,
        number,
        make_permit=partial(cli.permit, "vm.attach", vm_id),
        follow=follow,
        on_gap=lambda size_bytes: cli.out.warn(f"skipped {format_size(size_bytes)} of output that the node no longer has"),
    )
    try:
        for data in output:
            writer.write(data)
    finally:
        writer.end_line()
    return output.run


def attach_to_run(cli: Cli, vm_id: str, name: str, number: int, *, timeout_s: float) -> int:
    """Wait for a run to begin, print its output, and return its exit status. Raises `NotRunError` if there is none."""
    started_s = time.monotonic()
    try:
        with Progress(cli.out) as progress:

            def show(vm: ShownVm) -> None:
                progress.tick(f"{name} to start: {vm['reason'] if vm['phase'] == 'pending' else vm['phase']}", started_s)

            await_start(cli.client, vm_id, number, timeout_s=timeout_s, on_tick=show)
        run = print_output(cli, vm_id, number, follow=True)
    except FormationError as exc:
        # Any other exit status could be mistaken for the job's.
        raise NotRunError(exc.message, hint=exc.hint) from exc
    if run.exit_status is None:
        raise NotRunError(f"{name} has no exit status: {run.result}", hint="check what it has done before you run it again")
    if run.reason:
        cli.out.warn(f"{name} {run.result}")
    return run.exit_status


def run_and_remove(cli: Cli, request: VmRequested, *, aliases: tuple[str, ...], timeout_s: float) -> int:
    """Create a job, attach to its run, and delete it whatever happens."""
    intent, is_submitted = cli.account.sign(request), False
    vm_id = vm_id_of(intent.digest)
    try:
        with interrupted_by_termination():
            put_aliases(cli, vm_id, aliases, networks=request.networks)
            submit_with_retry(cli.client, intent)
            is_submitted = True
            return attach_to_run(cli, vm_id, request.name, 1, timeout_s=timeout_s)
    except KeyboardInterrupt as exc:
        raise InterruptedByUserError("interrupted") from exc
    finally:
        try:
            _remove(cli, vm_id)
        except NotFoundError:
            pass  # The request was rejected, or someone else has deleted the VM.
        except FormationError as exc:
            if is_submitted:
                cli.out.warn(f"{request.name} is not deleted yet: {exc.message}; its node deletes it after the run")


def _remove(cli: Cli, vm_id: str) -> None:
    """Delete the VM, and wait until its node has released its named volumes."""
    vm = find_vm(cli, vm_id)
    change = partial(follow_change, cli.quietly(), vm, timeout_s=_REMOVAL_TIMEOUT_S)
    take_last_point(cli, vm, stop=partial(change, desire_of(vm, "stopped")))
    change(VmDeleted())
