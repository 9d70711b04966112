"""`formation vm create --replicas` and `formation vm scale`: services that scale with their CPU usage.

Only the owner can create VMs, so the CLI signs one intent for every replica that may ever run. The first replica's policy
governs the service, so a change always goes to that replica first. Repeating an interrupted command completes it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, cast

import typer

from formation.api.vms import LIST_VMS, ShownVm
from formation.cli.actions.lookup import find_replicas, own_id, with_image
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import command
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.vms.lifecycle import RETAINED_TEXT, can_retain_disks
from formation.cli.vms.placement import print_placement
from formation.cli.vms.service import SERVICE_FIELDS, ShownService, service_record, service_rollout
from formation.client.vms.condition import failure_of, label_of
from formation.core.errors import (
    EXIT_PENDING,
    ConflictError,
    DeniedError,
    FormationError,
    NotFoundError,
    UsageError,
)
from formation.core.own_names import own_name
from formation.core.units import parse_duration_s

if TYPE_CHECKING:
    from formation.core.event import VmRequested
    from formation.core.scaling import Scaling


def make_scaling(
    service: str,
    replicas: str | None,
    target_cpu: int | None,
    *,
    cooldown_out: str | None,
    cooldown_in: str | None,
    before: Scaling | None = None,
) -> Scaling:
    """Build a scaling policy from the flags, taking unset values from `before`. Raises UsageError for an invalid flag."""
    import msgspec

    from formation.core.scaling import Scaling, check_scaling, parse_replicas

    changes: dict[str, Any] = {}
    if replicas is not None:
        changes["replicas_min"], changes["replicas_max"] = parse_replicas(replicas, what="--replicas")
    if target_cpu is not None:
        changes["target_cpu_percent"] = target_cpu
    for field, text, flag in (
        ("cooldown_out_s", cooldown_out, "--cooldown-out"),
        ("cooldown_in_s", cooldown_in, "--cooldown-in"),
    ):
        if text is not None:
            changes[field] = round(parse_duration_s(text, what=flag))
    before = before or Scaling(service=service, replicas_min=1, replicas_max=1)
    return check_scaling(msgspec.structs.replace(before, **changes))


def replica_of(request: VmRequested, scaling: Scaling, number: int) -> VmRequested:
    """Build one replica's request; a fixed host port keeps replicas apart. Raises UsageError if the name gets too long."""
    import msgspec

    from formation.core.ids import check_label
    from formation.core.spec import check_vm_spec

    is_alone = any(port.host_port for port in request.spec.host_ports)
    replica = msgspec.structs.replace(
        request,
        name=check_label(f"{scaling.service}-{number}", what="NAME with its replica number"),
        replica=number,
        scaling=scaling,
        spread=request.spread or scaling.service,
        apart=request.apart or (scaling.service if is_alone else ""),
    )
    check_vm_spec(replica.spec)
    return replica


def create_service(
    cli: Cli,
    request: VmRequested,
    scaling: Scaling,
    *,
    aliases: tuple[str, ...],
    dry_run: bool,
    no_start: bool,
    no_wait: bool,
    timeout_s: float,
) -> int:
    """Request all replicas of a service, and wait until the minimum number is running."""
    from formation.cli.actions.aliases import put_aliases
    from formation.cli.vms.launch import with_log_tail

    if find_replicas(cli, scaling.service):
        raise ConflictError(
            f"service {scaling.service} already exists", hint=f"to change its replicas: formation vm scale {scaling.service}"
        )
    if any(label_of(vm) == scaling.service for vm in cli.client.fetch(LIST_VMS)):
        raise ConflictError(f"a VM named {scaling.service} already exists", hint="choose another name for the service")
    if request.volumes:
        cli.out.remark("Each replica has its own volumes. They stay on its node while the replica is not needed.")
    requests = [replica_of(request, scaling, number) for number in range(1, scaling.replicas_max + 1)]
    if dry_run:
        return print_placement(cli, cli.client.ask_placement(cli.account.sign(requests[0]).signed.raw))
    put_aliases(cli, scaling.service, aliases, networks=request.networks)
    for each in requests:
        cli.account.submit(each)
    with service_rollout(cli, timeout_s=timeout_s) as rollout:
        if not (no_wait or no_start) and (failed := rollout.await_minimum(scaling)):
            message = failure_of(failed)
            raise with_log_tail(cli, failed["vm_id"], FormationError(message, hint=f"formation vm logs {label_of(failed)}"))
    _print_service(cli, scaling.service)
    if no_start:
        cli.out.hint(f"\nStart it: formation vm start {scaling.service}")
    return EXIT_PENDING if no_wait and not no_start else 0


@command(
    group,
    "scale",
    examples=(
        "formation vm scale web --replicas 2..8      two to eight, by CPU usage",
        "formation vm scale web --replicas 3         always three",
        "formation vm scale web --target-cpu 40      scale out earlier",
    ),
)
def scale_service(
    cli: Cli,
    service: Annotated[str, typer.Argument(metavar="SERVICE", help="The service's name.")],
    replicas: Annotated[
        str | None,
        typer.Option("--replicas", metavar="MIN..MAX", help="Range or fixed number. Replicas above MAX are deleted."),
    ] = None,
    target_cpu: Annotated[int | None, typer.Option("--target-cpu", metavar="PERCENT", help="CPU target: 20 to 95.")] = None,
    cooldown_out: Annotated[
        str | None, typer.Option("--cooldown-out", metavar="DURATION", help="Delay from any scaling to the next scale-out.")
    ] = None,
    cooldown_in: Annotated[
        str | None, typer.Option("--cooldown-in", metavar="DURATION", help="Delay from any scaling to the next scale-in.")
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Delete replicas that have volumes or snapshots without asking.")
    ] = False,
) -> int:
    """Change a service's scaling policy.

    A replica that is deleted loses its disks. Without a terminal or --yes, those with volumes or snapshots are retained.
    """
    import msgspec

    from formation.core.event import VmDeleted, VmScaled
    from formation.core.scaling import Scaling

    if replicas is None and target_cpu is None and cooldown_out is None and cooldown_in is None:
        raise UsageError("no change was specified", hint=f"formation vm scale {service} --replicas 2..8")
    known = find_replicas(cli, service)
    if not known:
        raise NotFoundError(f"no service named {service!r}", hint="create one: formation vm create IMAGE NAME --replicas 1..5")
    before = msgspec.convert(known[0]["spec"]["scaling"], Scaling)
    scaling = make_scaling(service, replicas, target_cpu, cooldown_out=cooldown_out, cooldown_in=cooldown_in, before=before)
    staying = [vm for vm in known if vm["spec"]["replica"] <= scaling.replicas_max]
    with_data = [vm for vm in known if vm not in staying and (vm["spec"].get("volumes") or vm["spec"].get("snapshots"))]
    retains_disks = bool(with_data) and not (yes or cli.is_interactive()) and can_retain_disks(cli)
    if with_data and not (yes or retains_disks):
        names = ", ".join(map(label_of, with_data))
        refusal = UsageError(
            f"this would delete {names} with volumes and snapshots; nothing was changed", hint="confirm it: --yes"
        )
        if not is_confirmed(cli, f"Delete {names} with all data?", refusal=refusal):
            return 1
    missing = _missing(cli, known, scaling)
    for vm in staying:
        cli.account.submit(VmScaled(scaling=scaling), vm["vm_id"])
    for request in missing:
        cli.account.submit(request)
    for vm in reversed(known):
        if vm not in staying:
            is_retained = retains_disks and vm in with_data
            cli.account.submit(VmDeleted(retains_disks=is_retained or msgspec.UNSET), vm["vm_id"])
            retained_note = f". {RETAINED_TEXT}" if is_retained else ""
            cli.out.remark(f"{own_name(label_of(vm))} is deleted{retained_note}")
    _print_service(cli, service)
    return 0


def _missing(cli: Cli, known: list[ShownVm], scaling: Scaling) -> list[VmRequested]:
    """Build requests for the replicas that do not exist yet, modelled on the first one."""
    import msgspec

    from formation.client.vm_request import request_like
    from formation.core.spec import VmSpec

    numbers = set(range(1, scaling.replicas_max + 1)) - {vm["spec"]["replica"] for vm in known}
    if not numbers:
        return []
    if own_id(cli) != known[0]["owner"]:
        raise DeniedError(
            f"only the owner of {scaling.service} can add replicas", hint=f"you can scale it up to {len(known)} replicas"
        )
    spec = msgspec.convert(known[0]["spec"], VmSpec)
    like = request_like(spec, app=spec.app, depends_on=spec.depends_on)
    return [replica_of(like, scaling, number) for number in sorted(numbers)]


def _print_service(cli: Cli, service: str) -> None:
    replicas = find_replicas(cli, service)
    if replicas:
        origin = {key: value for key, value in with_image(cli, replicas[0]).items() if key == "image"}
        cli.out.record(cast("ShownService", {**origin, **service_record(replicas)}), SERVICE_FIELDS, name="name")
