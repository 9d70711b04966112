"""`formation job`: the results and logs of jobs, and runs on request."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.records import JobRunJson
from formation.api.vms import LIST_VMS, ShownVm
from formation.cli.actions.flags import Follow, Name, NoWait
from formation.cli.actions.job_columns import (
    job_of,
    last_result_text,
    next_tick_text,
    result_style,
    result_text,
    runs_of,
    schedule_text,
    time_text,
)
from formation.cli.actions.lookup import find_vm, node_names
from formation.cli.actions.tracker import short_id
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.vms.condition import label_of
from formation.core.errors import EXIT_PENDING, InterruptedByUserError
from formation.core.own_names import own_name
from formation.core.units import format_duration, parse_duration_s

group = root_group("job")


class _Run(JobRunJson):
    node: str


JOB_COLUMNS: tuple[Column[ShownVm], ...] = (
    Column("NAME", label_of),
    Column("SCHEDULE", schedule_text),
    Column("NEXT", next_tick_text),
    Column("NODE", lambda vm: vm["node"]),
    Column("LAST RESULT", last_result_text, style=lambda vm: result_style(runs_of(vm)[-1]) if runs_of(vm) else ""),
    Column("ID", lambda vm: vm["vm_id"], wide=True),
)
RUN_COLUMNS: tuple[Column[_Run], ...] = (
    Column("RUN", lambda run: str(run["number"])),
    Column("TICK", lambda run: time_text(run["tick_ms"]) or "requested"),
    Column("STARTED", lambda run: time_text(run["started_ms"])),
    Column(
        "DURATION", lambda run: format_duration((run["ended_ms"] - run["started_ms"]) / 1000) if run.get("ended_ms") else ""
    ),
    Column("NODE", lambda run: run["node"]),
    Column("RESULT", result_text, style=result_style),
    Column("ENDED", lambda run: time_text(run["ended_ms"]), wide=True),
)


def _find_job(cli: Cli, wanted: str) -> ShownVm:
    from formation.client.vms.jobs import check_is_job

    vm = find_vm(cli, wanted)
    check_is_job(vm)
    return vm


@command(group, "list", examples=("formation job list",), aliases=("ls",))
def list_jobs(cli: Cli) -> None:
    """List jobs with their last results.

    Create a job with `formation create --job` or `--schedule`. `formation stop` suspends a schedule, `formation start`
    resumes it, and `formation rm` deletes the job.
    """
    jobs = sorted((vm for vm in cli.client.fetch(LIST_VMS) if job_of(vm)), key=label_of)
    cli.out.rows(jobs, JOB_COLUMNS, name="vm_id", empty="No jobs yet. Create one: formation create IMAGE --schedule @daily")


@command(group, "runs", examples=("formation job runs backup", "formation job runs backup -o json"))
def list_runs(cli: Cli, vm: Name) -> None:
    """List a job's ten most recent runs."""
    job, names = _find_job(cli, vm), node_names(cli)
    rows: list[_Run] = [{**run, "node": names.get(run["node_id"]) or short_id(run["node_id"])} for run in runs_of(job)]
    cli.out.rows(rows, RUN_COLUMNS, name="number", empty=f"{own_name(label_of(job))} has not run yet.")


@command(
    group,
    "logs",
    examples=("formation job logs backup      the newest run", "formation job logs backup 7    run 7"),
    output=False,
)
def show_run_log(
    cli: Cli,
    vm: Name,
    run: Annotated[int | None, typer.Argument(metavar="[RUN]", help="The run's number. Default: the newest.")] = None,
    follow: Follow = False,
) -> None:
    """Show the output of a job's run."""
    from formation.cli.actions.job_output import print_output

    print_output(cli, _find_job(cli, vm)["vm_id"], run, follow=follow)


@command(group, "run", examples=("formation job run backup", "formation job run backup --no-wait"), output=False)
def run_job(
    cli: Cli,
    vm: Name,
    no_wait: NoWait = False,
    timeout: Annotated[str, typer.Option("--timeout", metavar="DURATION", help="How long to wait for the start.")] = "5m",
) -> int:
    """Run a job now.

    Prints its output and exits with its status, or with 125 if it has none. Ctrl-C leaves the job running.
    """
    from formation.cli.actions.job_output import attach_to_run
    from formation.client.vms.jobs import run_request

    timeout_s, job = parse_duration_s(timeout, what="--timeout"), find_vm(cli, vm)
    (event, number), name = run_request(job), label_of(job)
    cli.account.submit(event, job["vm_id"])
    if no_wait:
        cli.out.remark(f"Requested run {number} of {name}.")
        return EXIT_PENDING
    try:
        return attach_to_run(cli, job["vm_id"], name, number, timeout_s=timeout_s)
    except KeyboardInterrupt as exc:
        raise InterruptedByUserError(f"interrupted; {name} keeps running", hint=f"formation job logs -f {name}") from exc
