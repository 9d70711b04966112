"""`formation compose down|rm|wait`: delete the VMs of an app, or of some of its services, or wait for their end."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import typer

from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.down import is_removal_confirmed, print_removal
from formation.cli.apps.project import named_volumes
from formation.cli.compose.group import verb
from formation.cli.compose.hooks import check_stop_hooks, hooked_services
from formation.cli.compose.lifecycle import StopTimeout, stop_in_order, stop_timeout_of
from formation.cli.compose.project import Project, Services
from formation.cli.compose.states import UNKNOWN_STATUS, exit_status_of, has_ended, is_auxiliary
from formation.cli.framework.command import Yes
from formation.cli.framework.confirm import is_confirmed
from formation.client.vms.condition import service_of
from formation.core.errors import NotFoundError, UsageError
from formation.core.own_names import own_name

if TYPE_CHECKING:
    from formation.apps.deploy.removal import Removal


@verb(
    "down",
    examples=(
        "formation compose down              its data stays",
        "formation compose down -v           also deletes its volumes, without asking",
        "formation compose down worker       only this service, and those that depend on it",
    ),
    has_dry_run=True,
)
def take_down(
    project: Project,
    services: Services = None,
    volumes: Annotated[bool, typer.Option("--volumes", "--volume", "-v", help="Also delete the volumes.")] = False,
    rmi: Annotated[
        Literal["local", "all"] | None, typer.Option("--rmi", help="Also remove images: those without a name, or all.")
    ] = None,
    timeout: StopTimeout = None,
    remove_orphans: Annotated[bool, typer.Option("--remove-orphans", help="No effect: all services are removed.")] = False,
    yes: Yes = False,
) -> int:
    """Stop and remove services."""
    from formation.apps.deploy.removal import prepare_removal, remove
    from formation.apps.deploy.services.lifecycle import stopping_within
    from formation.apps.deploy.services.removal import narrowed, remove_images, remove_services
    from formation.apps.engine.progress import Reporter
    from formation.apps.planning.lifecycle import dependencies_of, reversed_edges
    from formation.cli.images.session import image_session
    from formation.compose.graph import reachable

    cli, session, names = project.messages, project.session, set[str]()
    named = named_volumes(project.name, project.source) if volumes else ()
    removal = prepare_removal(session, volumes=volumes, named=named, is_whole=not services)
    if services:
        names = reachable(set(map(service_of, project.vms(services))), reversed_edges(dependencies_of(removal.observed)))
        removal = narrowed(removal, names)
    if project.is_dry_run or (services and not names):
        return _preview(project, removal)
    if not (yes or is_removal_confirmed(cli, removal, project.origin, asks_about_volumes=False)):
        return 1
    _stop_before_removal(project, names, stop_timeout_of(timeout))
    with live_progress(cli, project.name) as on_progress:
        report = Reporter(on_progress)
        with stopping_within(session, names, stop_timeout_of(timeout), report):
            if services:
                remove_services(session, removal, report)
            else:
                remove(session, removal, yes=True, timeout_s=None, on_progress=on_progress)
        if rmi:
            remove_images(image_session(cli), removal, report, only_untagged=rmi == "local")
    if not services and not cli.quiet:
        print_removal(cli, removal)
    return 0


@verb("rm", examples=("formation compose rm -f", "formation compose rm -sf web"), has_dry_run=True)
def remove_stopped(
    project: Project,
    services: Services = None,
    force: Annotated[bool, typer.Option("--force", "-f", help="Do not ask for confirmation.")] = False,
    stop: Annotated[bool, typer.Option("--stop", "-s", help="Also stop and remove running services.")] = False,
    volumes: Annotated[bool, typer.Option("--volumes", "-v", help="Also delete their anonymous volumes.")] = False,
    all_: Annotated[bool, typer.Option("--all", "-a", hidden=True)] = False,
    yes: Yes = False,
) -> int:
    """Remove stopped services.

    Deletes their VMs with their root disks. Named volumes stay.
    """
    from formation.apps.deploy.removal import prepare_removal
    from formation.apps.deploy.services.removal import narrowed, remove_services
    from formation.apps.engine.progress import Reporter

    cli, vms = project.messages, [vm for vm in project.vms(services) if not is_auxiliary(vm)]
    names = set(map(service_of, vms)) - {service_of(vm) for vm in vms if not (stop or has_ended(vm))}
    removal = narrowed(prepare_removal(project.session, volumes=volumes, is_whole=False), names, only_anonymous=True)
    if project.is_dry_run or not names:
        return _preview(project, removal)
    refusal = UsageError(
        f"this would remove {', '.join(map(own_name, removal.vms))}; nothing was changed", hint="confirm it with -f"
    )
    if not (force or yes or is_confirmed(cli, f"Remove {', '.join(map(own_name, removal.vms))}?", refusal=refusal)):
        return 1
    if not (yes or is_removal_confirmed(cli, removal, project.origin, asks_about_volumes=False)):
        return 1
    _stop_before_removal(project, names, None)
    with live_progress(cli, project.name) as on_progress:
        remove_services(project.session, removal, Reporter(on_progress))
    return 0


@verb("wait", examples=("formation compose wait tests", "formation compose wait --down-project tests"))
def await_services(
    project: Project,
    services: Annotated[list[str], typer.Argument(metavar="SERVICE...", help="The services to wait for.")],
    down_project: Annotated[bool, typer.Option("--down-project", help="Then take the whole app down.")] = False,
) -> int:
    """Wait until services have ended.

    The exit status is that of the first one that has failed.
    """
    from formation.client.polling import poll

    statuses: dict[str, int] = {}
    # As in Docker, only the services' end limits this wait.
    for vms in poll(lambda: [vm for vm in project.vms(services) if vm["phase"] != "standby"]):
        if not vms:
            raise NotFoundError(f"service {services[0]} has not been created", hint=f"formation compose up -d {services[0]}")
        for vm in vms:
            name, status = vm["spec"]["name"], exit_status_of(vm)
            if name not in statuses and (status is not None or has_ended(vm)):
                statuses[name] = UNKNOWN_STATUS if status is None else status
                project.cli.out.line(f"{own_name(name)} exited with code {statuses[name]}")
        if all(vm["spec"]["name"] in statuses for vm in vms):
            break
    down_status = take_down(project) if down_project else 0
    return next(filter(None, statuses.values()), down_status)


def _stop_before_removal(project: Project, services: set[str], timeout_s: int | None) -> None:
    """A failed `pre_stop` hook may have left data unsaved, so it ends the command while the data and the log still exist."""
    if hooked := hooked_services(project, services):
        stop_in_order(project, sorted(services), timeout_s)
        outcome = "nothing was removed; to remove it anyway, run the command again"
        check_stop_hooks(project, hooked, outcome=outcome, needs_log=True)


def _preview(project: Project, removal: Removal) -> int:
    parts = [*map(own_name, removal.vms), *removal.describe_losses()]
    project.cli.out.remark(f"This would delete {', '.join(parts)}." if parts else "There is nothing to remove.")
    return 0
