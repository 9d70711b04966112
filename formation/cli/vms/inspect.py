"""`formation vm wait|port|events`: query one VM."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from formation.api.vms import ShownVm
from formation.cli.actions.flags import Name, Names, Timeout
from formation.cli.actions.lookup import find_vm
from formation.cli.actions.tracker import port_endpoints
from formation.cli.actions.vm_group import group
from formation.cli.events import show_events
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.vms.condition import label_of
from formation.core.errors import ConflictError, FormationError, NotFoundError, UsageError
from formation.core.model.workload.sleep import SLEEPING
from formation.core.own_names import own_name
from formation.core.units import parse_duration_s

_PHASES = {"ready": "running"} | {phase: phase for phase in ("running", SLEEPING, "paused", "stopped", "failed")}
_DELETED, _COMPLETED = "deleted", "completed"
_CONDITIONS = (*_PHASES, _COMPLETED, _DELETED)

PORT_COLUMNS: tuple[Column[dict[str, str]], ...] = (
    Column("GUEST", lambda row: row["guest"]),
    Column("PUBLISHED AT", lambda row: row["address"]),
)


@command(
    group,
    "wait",
    examples=(
        "formation vm wait web                              until its guest is ready",
        "formation vm wait web db --for stopped --timeout 2m",
        "formation vm wait migrate --for completed          until the job has exited with status 0",
        "formation vm wait web --for deleted && echo gone",
    ),
)
def wait_for_vms(
    cli: Cli,
    vms: Names,
    for_: Annotated[str, typer.Option("--for", metavar="PHASE", help=f"One of {', '.join(_CONDITIONS)}.")] = "ready",
    timeout: Timeout = "5m",
) -> None:
    """Wait for a VM phase.

    Waits until each VM is in the phase. A sleeping VM also counts as ready and running. Exits with status 7 on timeout, and
    1 if a VM fails instead.
    """
    if for_ not in _CONDITIONS:
        raise UsageError(f"--for: {for_[:40]!r} is not a valid phase", hint=f"give {', '.join(_CONDITIONS)}")
    timeout_s = parse_duration_s(timeout, what="--timeout")
    deadline_s = time.monotonic() + timeout_s
    for wanted in vms:
        try:
            found = find_vm(cli, wanted)
            wait_until(cli, found, for_, timeout_s=max(0.0, round(deadline_s - time.monotonic(), 1)))
        except NotFoundError:
            if for_ != _DELETED:
                raise
            cli.out.remark(f"{wanted} is {for_}")
        else:
            cli.out.remark(f"{own_name(label_of(found))} is {for_}")


def wait_until(cli: Cli, vm: ShownVm, condition: str, *, timeout_s: float) -> None:
    """Wait for a condition that `vm wait --for` accepts. Raises NotFoundError once the VM is deleted."""
    from formation.client.vms.waiting import await_phase, await_vm

    try:
        if condition == _DELETED:
            await_vm(cli.client, vm["vm_id"], lambda _: False, what="is not deleted", timeout_s=timeout_s)
        elif condition == _COMPLETED:
            _wait_for_completion(cli, vm, timeout_s=timeout_s)
        else:
            await_phase(cli.client, vm["vm_id"], _PHASES[condition], timeout_s=timeout_s)
    except ConflictError as exc:
        # The command has exit status 1 for this.
        raise FormationError(exc.message, hint=exc.hint) from exc


def _wait_for_completion(cli: Cli, vm: ShownVm, *, timeout_s: float) -> None:
    from formation.client.vms.jobs import await_job

    name, spec = label_of(vm), vm["spec"]
    if not spec.get("job") and (spec.get("guest") or {}).get("service_restart", "always") == "always":
        raise UsageError(f"{name} never completes: it is not a job", hint="create a job with: formation create --job")
    if status := await_job(cli.client, vm["vm_id"], generation=spec["generation"], timeout_s=timeout_s):
        raise FormationError(f"{name} exited with status {status}", hint=f"formation logs {name}")


@command(
    group,
    "port",
    examples=(
        "formation vm port web          all published ports",
        "formation vm port web 80       127.0.0.1:40123, for scripts",
        "formation vm port dns 53/udp",
    ),
)
def show_ports(
    cli: Cli,
    vm: Name,
    port: Annotated[str, typer.Argument(metavar="[PORT]", help="Guest port, such as 80 or 53/udp.")] = "",
) -> None:
    """List a VM's published ports."""
    found = find_vm(cli, vm)
    rows = [{"guest": guest, "address": endpoint} for endpoint, guest in port_endpoints(found["status"])]
    if not port:
        cli.out.rows(rows, PORT_COLUMNS, name="address", empty=f"{own_name(label_of(found))} publishes no ports.")
        return
    wanted = port if "/" in port else f"{port}/tcp"
    for row in rows:
        if row["guest"] == wanted:
            cli.out.result(row["address"], row, PORT_COLUMNS, name="address")
            return
    raise NotFoundError(
        f"{own_name(label_of(found))} does not publish {wanted}",
        hint=f"it publishes {', '.join(row['guest'] for row in rows) or 'nothing'}; see formation vm update --publish",
    )


@command(
    group,
    "events",
    examples=(
        "formation vm events web              past events",
        "formation vm events web -f           follow new events",
    ),
)
def show_vm_events(
    cli: Cli,
    vm: Name,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Follow new events, from now unless --since is set.")] = False,
    since: Annotated[
        str | None, typer.Option("--since", metavar="CURSOR|TIME", help="Start after this cursor, or at a time such as 10m.")
    ] = None,
) -> None:
    """Show a VM's events."""
    show_events(cli, follow=follow, since=since, vm=vm)
