"""`formation plan` and `formation up`: preview and deploy the app of a Compose file."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from formation.cli.actions.lookup import own_id
from formation.cli.apps.applying import (
    IgnoreBackupFailure,
    Timeout,
    apply_plan,
    apps_of,
    parse_timeout_s,
    preview_plan,
    rehearse_plan,
)
from formation.cli.apps.options import (
    EnvFiles,
    Files,
    OnHostFlag,
    Profiles,
    ProjectDirectory,
    ProjectName,
    Strict,
    chosen_place,
    load_definition,
)
from formation.cli.apps.suggestions import ProjectOptions
from formation.cli.framework.command import Yes, command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.termination import interrupted_by_termination
from formation.client.vms.condition import service_of

if TYPE_CHECKING:
    from formation.apps.deploy.proposal import AppPlan
    from formation.compose.definition import AppDefinition

Pull = Literal["missing", "always", "never"]
Services = Annotated[
    list[str] | None, typer.Argument(metavar="[SERVICE]...", help="Only these services, and those that they depend on.")
]
Build = Annotated[bool, typer.Option("--build", help="Build images even if their inputs have not changed.")]
PullFlag = Annotated[
    Pull | None, typer.Option("--pull", help="When to pull images. Default: a tag stays pinned to its first image.")
]
Recreate = Annotated[bool, typer.Option("--force-recreate", help="Restart unchanged services too, with fresh root disks.")]
NoDeps = Annotated[bool, typer.Option("--no-deps", help="Leave the dependencies of the named services as they are.")]
Prefer = Annotated[
    Literal["local", "service"] | None,
    typer.Option("--prefer", help="Whose version counts if both you and a service have changed a bind-mounted file."),
]
FromDocker = Annotated[
    bool, typer.Option("--from-docker", help="Stop the project in Docker, and copy its images and volumes from there.")
]
RemoveOrphans = Annotated[
    bool, typer.Option("--remove-orphans", help="Do not ask even if every existing service has left the file.")
]


@command(
    root,
    "plan",
    examples=(
        "formation plan                      what formation up would do here",
        "formation plan --check              only validate the file; needs no node",
        "formation plan --check ~/stacks     one line for each project in there",
        "formation plan --write-override     leave out what a VM cannot have",
        "formation plan -f prod.yaml -o json",
    ),
)
def plan_app(
    cli: Cli,
    services: Services = None,
    files: Files = None,
    name: ProjectName = "",
    profiles: Profiles = None,
    env_files: EnvFiles = None,
    project_directory: ProjectDirectory = None,
    is_check: Annotated[bool, typer.Option("--check", help="Only validate the files, without a node (exit 2).")] = False,
    write_override: Annotated[
        bool, typer.Option("--write-override", help="Write an override file that leaves out what a VM cannot have.")
    ] = False,
    strict: Strict = False,
    build: Build = False,
    pull: PullFlag = None,
    force_recreate: Recreate = False,
    no_deps: NoDeps = False,
    remove_orphans: RemoveOrphans = False,
    prefer: Prefer = None,
    from_docker: FromDocker = False,
    on_host: OnHostFlag = None,
) -> int:
    """Show what up would change.

    Lists what would be pulled, built, created, changed and removed, with placement and total size. Deploys nothing.

    --check also takes directories, and checks each project in them.
    """
    options = ProjectOptions(name=name, profiles=profiles, files=files, env_files=env_files, directory=project_directory)
    if is_check or write_override:
        from formation.cli.apps.check import check, override

        if write_override:
            return override(cli, options, services or (), strict=strict)
        return check(cli, options, services or (), strict=strict, on_host=chosen_place(on_host))
    app = load_definition(cli, options, services, strict=strict, on_host=on_host, may_offer_host=cli.is_interactive())
    if not app.services:
        return _report_empty(cli, app)
    request = _Request(
        services or (), no_deps, remove_orphans, force_recreate, build, pull, prefer, from_docker, app.wants_host
    )
    with options.in_hints():
        preview_plan(cli, plan := request.plan(cli, app))
    cli.out.hint(f"Apply it: {options.up(*request.words())}" if plan.has_changes or plan.questions else "Nothing would change.")
    if plan.on_host is not None and cli.out.is_for_people and (reason := plan.on_host.find_reason()):
        command = options.up("--on-host", *request.words())
        cli.out.hint(f"Note that {reason}. To share the host's kernel instead, as in Docker: {command}")
    return 0


@command(
    root,
    "up",
    examples=(
        "formation up                        deploy compose.yaml, or update its app",
        "formation up --build web            only web, with a new build",
        "formation up --pull always          take the newest image of each tag",
        "formation up --rehearse             only if it works on a copy of the data",
        "formation up --from-docker          move the project here with its data",
        "formation up --on-host              without a VM: for a GPU, or without KVM",
        "formation up -f prod.yaml -p shop",
    ),
    unsupported={
        "--scale": "set deploy.replicas in the file",
        "--abort-on-container-exit": "up returns once the app is healthy; follow it with formation app logs -f",
        "--exit-code-from": "up fails if a job does; to run one command, use formation run --rm",
    },
)
def deploy_app(
    cli: Cli,
    services: Services = None,
    files: Files = None,
    name: ProjectName = "",
    profiles: Profiles = None,
    env_files: EnvFiles = None,
    project_directory: ProjectDirectory = None,
    strict: Strict = False,
    build: Build = False,
    pull: PullFlag = None,
    force_recreate: Recreate = False,
    no_deps: NoDeps = False,
    remove_orphans: RemoveOrphans = False,
    prefer: Prefer = None,
    from_docker: FromDocker = False,
    on_host: OnHostFlag = None,
    rehearse: Annotated[
        bool, typer.Option("--rehearse", help="First try the change on a sealed clone with the app's data.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the plan, and rehearse it if requested.")] = False,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="No effect: up returns once the app is healthy.")] = False,
    wait: Annotated[bool, typer.Option("--wait", help="No effect: up always waits.")] = False,
    ignore_backup_failure: IgnoreBackupFailure = False,
    yes: Yes = False,
    timeout: Timeout = None,
) -> int:
    """Deploy an app from a Compose file.

    Shows the plan, applies it, and prints the app's URLs. An update that does not become healthy is reverted. Run it again to
    resume after an interruption, or to repair the app.
    """
    timeout_s = parse_timeout_s(timeout)
    options = ProjectOptions(name=name, profiles=profiles, files=files, env_files=env_files, directory=project_directory)
    may_offer_host = cli.is_interactive() and not yes
    app = load_definition(cli, options, services, strict=strict, on_host=on_host, may_offer_host=may_offer_host)
    if not app.services:
        return _report_empty(cli, app)
    request = _Request(
        services or (), no_deps, remove_orphans, force_recreate, build, pull, prefer, from_docker, app.wants_host
    )
    # The nodes finish an ordinary deployment by themselves, but only this command can go back to Docker.
    with options.in_hints(), interrupted_by_termination() if from_docker else nullcontext():
        plan = replace(request.plan(cli, app), command=replace(options, name=app.name).up(*request.words()))
        if dry_run:
            return rehearse_plan(cli, plan, yes=yes, timeout_s=timeout_s) if rehearse else preview_plan(cli, plan, yes=yes)
        return apply_plan(
            cli, plan, yes=yes, ignore_backup_failure=ignore_backup_failure, timeout_s=timeout_s, rehearse=rehearse
        )


def _report_empty(cli: Cli, app: AppDefinition) -> int:
    """It is no failure, so that a loop over all projects of a server continues."""
    if cli.out.is_for_people:
        cli.out.line(f"{app.name} has only an updater, so there is nothing to deploy.")
    else:
        cli.out.record({"name": app.name, "services": []}, (), name="name")
    return 0


def without_dependencies(cli: Cli, app: AppDefinition, names: Collection[str]) -> AppDefinition:
    """Leave services as they are, for `--no-deps`. A node would wait for those that are off, so nothing depends on them."""
    from formation.apps.status.app_status import app_vms
    from formation.compose.mapping.file_server import NAME as FILE_SERVER

    vms = app_vms(cli.client, own_id(cli), app.name)
    present = {service_of(vm) for vm in vms if vm["spec"]["desired"] != "stopped" and not vm["spec"].get("stands_in_for")}
    # The file server is no service of the files, and its clients cannot boot without it.
    absent = {each.fields["name"] for each in app.services if each.name in {*names} - present and each.name != FILE_SERVER}
    services = []
    for service in app.services:
        if dependencies := service.fields.get("depends_on"):
            kept = tuple(each for each in dependencies if each.name not in absent)
            service = replace(service, fields={**service.fields, "depends_on": kept})
        services.append(service)
    return replace(app, services=tuple(services)).without(names)


@dataclass(frozen=True, slots=True)
class _Request:
    """The arguments that decide what is deployed."""

    services: Sequence[str]
    no_deps: bool
    remove_orphans: bool
    force_recreate: bool
    build: bool
    pull: Pull | None
    prefer: Literal["local", "service"] | None
    from_docker: bool
    on_host: bool | None

    def plan(self, cli: Cli, app: AppDefinition) -> AppPlan:
        if self.no_deps and self.services:
            app = without_dependencies(cli, app, {service.name for service in app.services} - {*self.services})
        return apps_of(cli).plan(
            app,
            build=self.build,
            pull=self.pull,
            force_recreate=self.force_recreate and (list(self.services) or True),
            remove_orphans=self.remove_orphans,
            prefer=self.prefer,
            from_docker=self.from_docker,
        )

    def words(self) -> list[str]:
        flags = {"--no-deps": self.no_deps, "--remove-orphans": self.remove_orphans, "--force-recreate": self.force_recreate}
        flags |= {"--build": self.build, f"--pull={self.pull}": bool(self.pull), f"--prefer={self.prefer}": bool(self.prefer)}
        flags |= {"--from-docker": self.from_docker, "--on-host": self.on_host is True, "--in-vm": self.on_host is False}
        return [*(flag for flag, is_set in flags.items() if is_set), *self.services]
