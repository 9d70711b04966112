"""Submits the request for a new VM, follows it until the guest is ready, and prints the result."""

from __future__ import annotations

import time
from typing import cast

from formation.api.vms import GET_VM, ShownVm
from formation.cli.actions.aliases import put_aliases
from formation.cli.actions.follow import submit_and_follow
from formation.cli.actions.lookup import with_image
from formation.cli.actions.tracker import Goal, IntentTracker
from formation.cli.actions.vm_columns import VM_FIELDS
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.client.vms.condition import label_of, schedule_of
from formation.client.vms.waiting import last_lines, read_log_tail
from formation.core.errors import EXIT_PENDING, FormationError, UnavailableError
from formation.core.event import VmRequested
from formation.core.ids import vm_id_of
from formation.core.units import format_duration, format_endpoint

_HTTP_PORTS = (80, 3000, 5000, 8000, 8080)
_TITLES: tuple[str, ...] = ("Name", "Id", "Phase", "Node", "Ports", "Schedule", "Next run", "Last run", "Boot time")
# The error is known already, so a node that does not respond must not delay it for long.
_LOG_TIMEOUT_S = 5.0


def launch_vm(
    cli: Cli,
    request: VmRequested,
    *,
    aliases: tuple[str, ...] = (),
    no_start: bool = False,
    no_wait: bool = False,
    started_s: float,
    timeout_s: float,
) -> int:
    """Submit a VM request, wait until the VM is ready unless `no_start` or `no_wait` is set, and print the result.

    `started_s` is the monotonic time at which the timeout began.
    """
    intent = cli.account.sign(request)
    vm_id = vm_id_of(intent.digest)
    put_aliases(cli, vm_id, aliases, networks=request.networks)
    watch = IntentTracker(
        goal=Goal.RUNNING, vm_id=vm_id, label=request.name, generation=0, started_s=started_s, is_placed=False
    )
    try:
        submit_and_follow(cli, intent, watch, no_wait=no_wait or no_start, timeout_s=timeout_s)
    except FormationError as error:
        if error is not watch.failure or not watch.steps or isinstance(error, UnavailableError):
            raise
        raise with_log_tail(cli, vm_id, error) from error.__cause__
    _print_result(cli, watch, time.monotonic() - started_s)
    if no_start:
        cli.out.hint(f"\nStart it: formation vm start {watch.label}")
    elif no_wait:
        cli.out.hint(f"\nCheck its progress: formation vm show {watch.label}")
    elif watch.vm:
        _print_hints(cli, watch.vm)
    return EXIT_PENDING if no_wait and not no_start else 0


def with_log_tail(cli: Cli, vm_id: str, error: FormationError) -> FormationError:
    """Append the last lines of the VM's log to the error. Return it unchanged if the log is empty or unreadable."""
    try:
        lines = last_lines(read_log_tail(cli.client, vm_id, permit=cli.permit("vm.attach", vm_id), timeout_s=_LOG_TIMEOUT_S))
    except FormationError:
        return error
    return type(error)("\n".join([error.message, "Its log ends with:", *lines]), hint=error.hint) if lines else error


def _print_result(cli: Cli, watch: IntentTracker, total_s: float) -> None:
    steps = [{"step": step.name, "text": step.text, "elapsed_ms": round(step.elapsed_s * 1000)} for step in watch.steps]
    times = "\n".join(f"{format_duration(step.elapsed_s):>7}  {step.text}" for step in watch.steps)
    titles = _TITLES
    try:
        vm: Row = with_image(cli, watch.vm or cli.client.fetch(GET_VM, watch.vm_id))
    except FormationError:
        # The request is accepted, so a failed lookup does not fail the command.
        vm, titles = {"vm_id": watch.vm_id, "spec": {"name": watch.label}}, _TITLES[:2]
    columns = [
        column if column.title in titles else Column(column.title, lambda _: "")
        for column in VM_FIELDS
        if column.title in _TITLES
    ]
    columns += [Column("Steps", lambda _: times), Column("Total", lambda _: f"{format_duration(total_s):>7}")]
    cli.out.record(cast("ShownVm", {**vm, "steps": steps, "total_ms": round(total_s * 1000)}), columns, name="vm_id")


def _print_hints(cli: Cli, vm: ShownVm) -> None:
    name = label_of(vm)
    lines = [f"Logs:    formation vm logs -f {name}", f"Console: formation vm console {name}"]
    if vm["spec"].get("job"):
        other = f"Run now: formation job run {name}" if schedule_of(vm) else f"Output:  formation job logs -f {name}"
        lines = [other, f"Results: formation job runs {name}"]
    if ports := [host for guest, transport, host in vm["status"]["ports"] if guest in _HTTP_PORTS and transport == "tcp"]:
        url = f"http://{format_endpoint(vm['status']['address'], ports[0])}/"
        is_elsewhere = cli.is_remote and url.startswith(("http://127.", "http://[::1]"))
        lines.insert(0, f"Open:    {url}" + (f" (only on {vm['node'] or 'its node'})" if is_elsewhere else ""))
    cli.out.hint("\n" + "\n".join(lines))
