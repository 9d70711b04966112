"""`formation compose up|create`: deploy a project with Docker Compose's flags and defaults."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.applying import IgnoreBackupFailure, apply_plan, preview_plan
from formation.cli.apps.up import Build, NoDeps, Prefer, Recreate, without_dependencies
from formation.cli.compose.attached import Attachment, run_attached
from formation.cli.compose.group import verb
from formation.cli.compose.lifecycle import StopTimeout, WaitTimeout, stop_timeout_of
from formation.cli.compose.logs import NoPrefix
from formation.cli.compose.orphans import RemoveOrphans, removes_orphans, settle_orphans
from formation.cli.compose.project import Project, Services
from formation.cli.compose.scaling import parse_counts, present_counts, scaled_definition, stated_count
from formation.cli.compose.states import has_ended, is_auxiliary
from formation.cli.framework.command import Yes, inherit_options
from formation.client.vms.condition import service_of
from formation.core.errors import ConflictError, NotFoundError, UsageError

if TYPE_CHECKING:
    from formation.apps.deploy.proposal import AppPlan
    from formation.compose.definition import AppDefinition
    from formation.compose.load.model import Project as Model

_Policy = Literal["policy", "missing", "always", "never", "build"]
Pull = Annotated[_Policy, typer.Option("--pull", metavar="always|missing|never", help="When to pull images.")]
NoBuild = Annotated[bool, typer.Option("--no-build", help="Build nothing; pull the images that have a name.")]
NoRecreate = Annotated[bool, typer.Option("--no-recreate", help="Leave the definitions of existing services as they are.")]
Scale = Annotated[list[str] | None, typer.Option("--scale", metavar="SERVICE=COUNT", help="Set a service's replicas.")]


@dataclass(frozen=True, kw_only=True)
class _Request:
    """The flags that decide what is deployed."""

    services: Sequence[str]
    build: bool
    no_build: bool
    pull: _Policy
    force_recreate: bool
    no_recreate: bool
    remove_orphans: bool
    scale: Sequence[str]
    no_deps: bool = False
    recreates_deps: bool = False
    no_start: bool = False
    aborts: bool = False
    prefer: Literal["local", "service"] | None = None


@verb(
    "up",
    examples=(
        "formation compose up -d                     return once the services are healthy",
        "formation compose up                        show the logs; Ctrl-C stops the services",
        "formation compose up -d --build web",
        "formation compose up --exit-code-from tests",
    ),
    has_dry_run=True,
    unsupported={
        "-V --renew-anon-volumes": "first delete them: formation compose rm -sfv SERVICE",
        "-w --watch": "run formation compose up -d again after a change",
    },
)
def bring_up(
    project: Project,
    services: Services = None,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="Return once the services are healthy.")] = False,
    wait: Annotated[bool, typer.Option("--wait", help="Same as --detach.")] = False,
    wait_timeout: WaitTimeout = 0,
    timeout: StopTimeout = None,
    build: Build = False,
    no_build: NoBuild = False,
    pull: Pull = "policy",
    force_recreate: Recreate = False,
    recreate_deps: Annotated[bool, typer.Option("--always-recreate-deps", help="Recreate the dependencies.")] = False,
    no_recreate: NoRecreate = False,
    no_deps: NoDeps = False,
    no_start: Annotated[bool, typer.Option("--no-start", help="Create the services without starting them.")] = False,
    remove_orphans: RemoveOrphans = False,
    scale: Scale = None,
    abort_on_exit: Annotated[bool, typer.Option("--abort-on-container-exit", help="Stop all when one ends.")] = False,
    abort_on_failure: Annotated[bool, typer.Option("--abort-on-container-failure", help="Stop all when one fails.")] = False,
    exit_code_from: Annotated[
        str, typer.Option("--exit-code-from", metavar="SERVICE", help="Stop all when one ends, and exit with its status.")
    ] = "",
    attach: Annotated[list[str] | None, typer.Option("--attach", metavar="SERVICE", help="Show only its log.")] = None,
    no_attach: Annotated[list[str] | None, typer.Option("--no-attach", metavar="SERVICE", help="Hide its log.")] = None,
    attach_dependencies: Annotated[bool, typer.Option("--attach-dependencies", help="Show their logs too.")] = False,
    timestamps: Annotated[bool, typer.Option("--timestamps", help="Show each line's time in UTC.")] = False,
    no_log_prefix: NoPrefix = False,
    ignore_backup_failure: IgnoreBackupFailure = False,
    prefer: Prefer = None,
    yes: Yes = False,
) -> int:
    """Create and start services.

    Deploys as formation up does, but leaves the services that have left the file running. Without -d, it then shows the logs
    until the services have ended, and Ctrl-C stops them.
    """
    from formation.apps.deploy.services.lifecycle import stopping_within
    from formation.apps.engine.progress import Reporter

    aborts = abort_on_exit or abort_on_failure or bool(exit_code_from)
    is_detached, stop_timeout_s = detach or wait, stop_timeout_of(timeout)
    _refuse_both(is_detached and (aborts or attach or attach_dependencies), "-d or --wait", "the options that abort or attach")
    _refuse_both(abort_on_exit and abort_on_failure, "--abort-on-container-exit", "--abort-on-container-failure")
    request = _Request(
        services=services or (),
        build=build,
        no_build=no_build,
        pull=pull,
        force_recreate=force_recreate,
        no_recreate=no_recreate,
        remove_orphans=remove_orphans,
        scale=scale or (),
        no_deps=no_deps,
        recreates_deps=recreate_deps,
        no_start=no_start,
        aborts=aborts,
        prefer=prefer,
    )
    model = project.model(request.services)
    own = [name for name in model.section("services") if not (no_deps and services) or name in request.services]
    if unknown := [name for name in (*(attach or ()), *filter(None, [exit_code_from])) if name not in own]:
        raise NotFoundError(f"no such service: {unknown[0][:80]}", hint=f"this command starts {', '.join(own)}")
    plan, later = _plan(project, model, request, is_attached=not is_detached)
    cli, timeout_s = project.messages, wait_timeout or None

    def deploy() -> int:
        updated = [each.name for each in plan.plan.services if each.steps or each.action == "remove"]
        with live_progress(cli, plan.name) as on_progress:
            with stopping_within(project.session, updated, stop_timeout_s if updated else None, Reporter(on_progress)):
                status = apply_plan(cli, plan, yes=yes, ignore_backup_failure=ignore_backup_failure, timeout_s=timeout_s)
            if later and not status:
                project.apps.start(plan.name, later, must_run=is_detached, timeout_s=timeout_s, on_progress=on_progress)
        return status

    if project.is_dry_run:
        return preview_plan(replace(project.cli, quiet=False), plan, yes=yes)
    if is_detached or no_start:
        return deploy()
    named = own if attach_dependencies else services or own
    wanted = attach or [name for name in named if model.section("services")[name].value_at("attach", default=True)]
    shown = set(wanted) - set(no_attach or ())
    attachment = Attachment(
        services={*own, *(each.name for each in plan.plan.services if each.action != "remove")},
        shown=shown,
        awaited=services or shown or own,
        abort_on="failure" if abort_on_failure else "exit" if aborts else "",
        exit_code_from=exit_code_from,
        stop_timeout_s=stop_timeout_s,
        style={"has_prefix": not no_log_prefix, "has_times": timestamps},
    )
    return run_attached(project, attachment, deploy)


@verb("create", examples=("formation compose create",), has_dry_run=True)
@inherit_options(
    bring_up,
    only=("build", "no_build", "pull", "force_recreate", "no_recreate", "remove_orphans", "scale", "prefer", "yes"),
)
def create_services(project: Project, services: Services = None, **options: Any) -> int:
    """Create services without starting them."""
    return bring_up(project, services, no_start=True, **options)


@verb("scale", examples=("formation compose scale worker=3",), has_dry_run=True)
def scale_services(
    project: Project,
    counts: Annotated[list[str], typer.Argument(metavar="SERVICE=COUNT...", help="A service and its number of replicas.")],
    no_deps: NoDeps = False,
    yes: Yes = False,
) -> int:
    """Set the number of a service's replicas.

    The number lasts until the next up.
    """
    services = [text.partition("=")[0] for text in counts]
    model = project.model(services)
    # Their dependencies may have been scaled too.
    kept = {name: count for name, count in present_counts(project, model).items() if count != stated_count(model, name)}
    counts = [*(f"{name}={count}" for name, count in kept.items() if name not in services), *counts]
    return bring_up(project, services, detach=True, scale=counts, no_deps=no_deps, yes=yes)


def _refuse_both(is_both: object, one: str, other: str) -> None:
    if is_both:
        raise UsageError(f"{one} cannot be combined with {other}", hint="omit one of them")


def _plan(project: Project, model: Model, request: _Request, *, is_attached: bool) -> tuple[AppPlan, list[str]]:
    """Return the plan, and the services to start after it."""
    if project.has_all_resources:
        hint = "omit it; a volume or network is created with the first service that uses it"
        raise UsageError("--all-resources is not supported for a deployment", hint=hint)
    _refuse_both(request.build and request.no_build, "--build", "--no-build")
    _refuse_both(request.no_recreate and (request.force_recreate or request.recreates_deps), "--no-recreate", "recreation")
    counts = parse_counts(model, request.scale)
    app, vms, declared = _definition(project, model, request, counts), project.vms(), model.section("services")
    existing, running = set(map(service_of, vms)), {service_of(vm) for vm in vms if not has_ended(vm)}
    orphans = {service_of(vm) for vm in vms if not is_auxiliary(vm)} - {*declared, *model.inactive_services}
    removes = removes_orphans(model, flag=request.remove_orphans)
    settle_orphans(project, model, orphans, removes=removes)
    named = request.services or [each.name for each in app.services if each.name in declared]
    wanted = [each.name for each in app.services if each.name in declared and (each.name in named or not request.no_deps)]
    if request.no_deps and request.services:
        app = without_dependencies(project.cli, app, {*declared} - {*named})
    kept = existing - counts.keys() if request.no_recreate else set()
    if request.no_recreate and (scaled := [name for name in existing - kept if counts[name]]):
        _check_is_unchanged(project, model, request, scaled)
    app = app.without({*(() if removes else orphans), *kept})
    # A service that ends while it is being deployed would fail the release, so these start afterwards.
    stopped = wanted if request.no_start else [name for name in wanted if request.aborts and name not in running]
    plan = project.apps.plan(
        app,
        build=request.build or request.pull == "build",
        pull=None if request.pull in ("policy", "build") else request.pull,
        force_recreate=[name for name in wanted if (request.force_recreate if name in named else request.recreates_deps)],
        remove_orphans=removes,
        stopped=stopped,
        prefer=request.prefer,
    )
    for name, source in plan.sources.by_service.items() if plan.sources and request.no_build else ():
        if source.work == "build" and name in declared:
            raise UsageError(f"the image of {name} has to be built", hint="omit --no-build")
    # As in Docker, a service that has finished runs again, but only if it is what the user has asked for.
    idle = {each.name for each in plan.plan.services if not each.steps}
    needed = {name for node in declared.values() for name in node.value_at("depends_on", default={})}
    again = [name for name in named if name in idle - running and (request.services or (is_attached and name not in needed))]
    resting = kept.intersection(wanted) - running
    later = [] if request.no_start else [*stopped, *again, *resting]
    return replace(plan, command=_command(project, request)), later


def _check_is_unchanged(project: Project, model: Model, request: _Request, scaled: Collection[str]) -> None:
    """All replicas have one definition, so new ones cannot get another than those that `--no-recreate` protects."""
    quiet = replace(project, cli=replace(project.cli, quiet=True))
    app = _definition(quiet, model, request, present_counts(project, model))
    plan = project.apps.plan(app.without({each.name for each in app.services} - {*scaled}))
    for each in plan.plan.services:
        if each.name in scaled and each.action.is_update:
            changes = ", ".join(each.changes) or "image"
            message = f"{each.name} cannot be scaled with --no-recreate, because it has changed ({changes})"
            raise ConflictError(message, hint="omit --no-recreate; replicas are updated one at a time")


def _definition(project: Project, model: Model, request: _Request, counts: Mapping[str, int]) -> AppDefinition:
    """Load the app, with the flags that change a service."""
    settings = {}
    for name, node in model.section("services").items() if request.aborts else ():
        # Otherwise a service that fails would run again before this command has seen its end.
        if not (node.get("restart") or node.get("deploy", "restart_policy")):
            settings[name] = {"restart": "no"}
    app = scaled_definition(project, model, request.services, counts, settings)
    if request.no_build:
        app = replace(app, services=tuple(replace(each, build=None) if each.image else each for each in app.services))
    return app


def _command(project: Project, request: _Request) -> str:
    """Return the command that resumes the release."""
    flags = {"--no-deps": request.no_deps, "--remove-orphans": request.remove_orphans, "--build": request.build}
    flags |= {"--force-recreate": request.force_recreate, "--no-start": request.no_start, "--no-build": request.no_build}
    words = [*(flag for flag, is_set in flags.items() if is_set), *(f"--scale={each}" for each in request.scale)]
    if request.pull != "policy":
        words.append(f"--pull={request.pull}")
    if request.prefer:
        words.append(f"--prefer={request.prefer}")
    return replace(project.options, name=project.name).up(*words, *request.services)
