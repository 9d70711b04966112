"""`formation compose exec|run|attach`: commands with a service's user, variables and mounts, and its own input."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from formation.api.vms import GET_VM, ShownVm
from formation.cli.apps.applying import apply_plan
from formation.cli.apps.up import Build
from formation.cli.compose.group import verb
from formation.cli.compose.lifecycle import WaitTimeout
from formation.cli.compose.orphans import removes_orphans, settle_orphans
from formation.cli.compose.project import Index, Project, Service
from formation.cli.compose.scaling import present_counts, scaled_definition, stated_count
from formation.cli.compose.states import has_ended, state_of
from formation.cli.framework.command import Yes
from formation.client.vms.condition import is_one_off
from formation.core.errors import ConflictError, FormationError, UsageError

if TYPE_CHECKING:
    from formation.core.model.guest_exec import Program

Detach = Annotated[bool, typer.Option("--detach", "-d", help="Run the command in the background.")]
Variables = Annotated[list[str] | None, typer.Option("--env", "-e", metavar="NAME[=VALUE]", help="Set a variable.")]
User = Annotated[str, typer.Option("--user", "-u", metavar="USER", help="Default: the service's user.")]
Workdir = Annotated[str, typer.Option("--workdir", "-w", metavar="DIR", help="Default: the service's directory.")]
NoTty = Annotated[bool, typer.Option("--no-tty", "--no-TTY", "-T", help="Allocate no terminal, even if this is one.")]
Interactive = Annotated[bool, typer.Option("--interactive/--no-interactive", "-i", hidden=True)]
Privileged = Annotated[bool, typer.Option("--privileged", hidden=True)]
Tty = Annotated[bool, typer.Option("--tty/--without-tty", "-t", hidden=True)]


@verb(
    "exec",
    examples=("formation compose exec db psql", "formation compose exec -T db psql <dump.sql"),
    passes_on=True,
)
def run_beside_service(
    project: Project,
    service: Service,
    arguments: Annotated[list[str], typer.Argument(metavar="COMMAND [ARG]...", help="No shell is involved.")],
    detach: Detach = False,
    env: Variables = None,
    index: Index = 0,
    no_tty: NoTty = False,
    user: User = "",
    workdir: Workdir = "",
    interactive: Interactive = True,
    tty: Tty = True,
    privileged: Privileged = False,
) -> int:
    """Run a command in a running service.

    The command gets this standard input, and a terminal if this is one. The exit status is the command's.
    """
    from formation.cli.guest.copy import running_guest
    from formation.cli.guest.exec import run_program
    from formation.client.vms.commands import as_service

    vm = project.vm(service, index)
    if state_of(vm) in ("created", "exited") and not index:
        vm = next((each for each in project.one_offs([service]) if state_of(each) == "running"), vm)
    if state_of(vm) in ("created", "exited"):
        hint = f"start it with formation compose up -d {service}, or use formation compose run --rm {service} COMMAND"
        raise ConflictError(f"service {service} is not running", hint=hint)
    if privileged:
        _warn_of_capabilities(project, vm, "--privileged")
    has_tty = tty and not (no_tty or detach)
    program = _program(arguments, _variables(project, env or ()), user=user, folder=workdir, has_tty=has_tty)
    if not program.arguments:
        raise UsageError("no command given", hint=f"formation compose exec {service} sh")
    program = as_service(running_guest(project.cli, vm["vm_id"]), program, is_detached=detach)
    return run_program(project.cli, vm["vm_id"], program, with_input=interactive and not detach)


@verb(
    "attach",
    examples=("formation compose attach minecraft",),
    unsupported={
        "--no-stdin": "formation compose logs -f SERVICE",
        "--detach-keys": "omit it, and detach with Ctrl-]",
        "--sig-proxy": "omit it: no signal is passed on, and formation compose kill -s sends one",
    },
)
def attach_service(project: Project, service: Service, index: Index = 0) -> int:
    """Type into a running service.

    The service needs `stdin_open: true`, and keeps running when you detach.
    """
    from formation.cli.guest.console import attach_to_service

    vm = project.vm(service, index)
    options = (vm["spec"].get("guest") or {}).get("container") or {}
    if not options.get("has_open_input"):
        hint = f"set stdin_open: true on a service in the app VM, or only read with formation compose logs -f {service}"
        raise ConflictError(f"service {service} takes no input", hint=hint)
    attach_to_service(project.cli, vm, has_terminal=options.get("has_terminal", False))
    return 0


@verb(
    "run",
    examples=(
        "formation compose run --rm web ./manage.py migrate",
        "formation compose run --rm -v .:/backup db tar -czf /backup/db.tar.gz /data",
    ),
    passes_on=True,
    unsupported={
        "-p --publish": "add the port to the service's `ports`, and use --service-ports",
        "--use-aliases": "a one-off gets no name in DNS; give the service this `command`, and run formation compose up",
        "-l --label --labels": "omit it; a one-off has no labels",
    },
)
def run_one_off(
    project: Project,
    service: Service,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[COMMAND] [ARG]...", help="Default: the service's command.")
    ] = None,
    detach: Detach = False,
    entrypoint: Annotated[str | None, typer.Option("--entrypoint", metavar="COMMAND", help="Replace the entrypoint.")] = None,
    env: Variables = None,
    env_files: Annotated[list[Path] | None, typer.Option("--env-from-file", metavar="FILE", help="Read variables.")] = None,
    no_tty: NoTty = False,
    user: User = "",
    workdir: Workdir = "",
    volumes: Annotated[
        list[str] | None,
        typer.Option("--volume", "--volumes", "-v", metavar="PATH:PATH[:ro]", help="Copy a local path in, and changes back."),
    ] = None,
    no_deps: Annotated[bool, typer.Option("--no-deps", help="Do not start the service's dependencies.")] = False,
    wait_timeout: WaitTimeout = 0,
    build: Build = False,
    pull: Annotated[
        Literal["policy", "missing", "always", "never"],
        typer.Option("--pull", metavar="always|missing|never", help="When to pull images."),
    ] = "policy",
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="The name of the one-off's container.")] = "",
    remove: Annotated[bool, typer.Option("--rm", help="Remove the container afterwards, unless it is detached.")] = False,
    service_ports: Annotated[
        bool, typer.Option("--service-ports", "-P", help="Run in the service's own container, which has its ports.")
    ] = False,
    cap_add: Annotated[list[str] | None, typer.Option("--cap-add", metavar="NAME", help="Add a capability.")] = None,
    cap_drop: Annotated[list[str] | None, typer.Option("--cap-drop", metavar="NAME", help="Drop a capability.")] = None,
    remove_orphans: Annotated[bool, typer.Option("--remove-orphans", help="First remove the ended one-offs.")] = False,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Show no progress.")] = False,
    yes: Yes = False,
    interactive: Interactive = True,
    tty: Tty = True,
    privileged: Privileged = False,
) -> int:
    """Run a one-off command for a service.

    Starts the service's dependencies, but not the service. The command runs in a container of its own, with the service's
    volumes and a fresh copy of its image. The exit status is the command's.
    """
    from formation.cli.guest.copy import opened_guest
    from formation.cli.guest.exec import run_program
    from formation.client.vms.commands import one_off, parse_mount

    project = replace(project, cli=replace(project.cli, quiet=project.cli.quiet or quiet))
    mounts = [mount for mount in map(parse_mount, volumes or ()) if mount is not None]
    if mounts and detach:
        raise UsageError("-v cannot be combined with --detach, because its files are copied", hint="omit --detach")
    variables = (*_file_variables(env_files or ()), *_variables(project, env or ()))
    program = _program(arguments or (), variables, user=user, folder=workdir, has_tty=tty and not (no_tty or detach))
    program = replace(program, arguments=(*_split_entrypoint(entrypoint or ""), *program.arguments))
    container = _Container(
        name=name,
        added=_capabilities(cap_add or ()),
        dropped=_capabilities(cap_drop or ()),
        has_ports=service_ports,
        will_stay=detach or not remove,
    )
    model = project.model([service])
    settle_orphans(project, model, (), removes=removes_orphans(model, flag=remove_orphans))
    options = {"build": build, "pull": None if pull == "policy" else pull}
    if status := _prepare(project, service, options, no_deps=no_deps, yes=yes, timeout_s=wait_timeout or None):
        return status
    if privileged:
        _warn_of_capabilities(project, project.vm(service), "--privileged")
    with (
        _container_for(project, service, container) as vm,
        opened_guest(project.messages, vm) as guest,
        one_off(
            guest,
            program,
            replaces_entrypoint=entrypoint is not None,
            is_detached=detach,
            has_open_input=interactive,
            owns_guest=is_one_off(vm),
            mounts=mounts,
        ) as launcher,
    ):
        status = run_program(project.cli, vm["vm_id"], launcher, with_input=interactive and not detach)
    if detach and not status:
        project.cli.out.line(vm["spec"]["name"] if is_one_off(vm) else name or vm["spec"]["name"])
    return status


@dataclass(frozen=True, kw_only=True)
class _Container:
    """What the flags of `run` ask of its container."""

    name: str
    added: Sequence[str]
    dropped: Sequence[str]
    has_ports: bool
    will_stay: bool


@contextmanager
def _container_for(project: Project, service: str, wanted: _Container) -> Iterator[ShownVm]:
    """Yield a new one-off, or the service's own VM if the command needs something that only that has."""
    from formation.apps.deploy.one_offs import can_have_one_offs, create_one_off, delete_one_offs, one_off_spec

    session, vm = project.session, project.vm(service)
    observed = session.observe()
    spec = observed.vms[vm["spec"]["name"]].spec
    if wanted.has_ports or not can_have_one_offs(spec):
        if wanted.dropped:
            message = f"--cap-drop is not supported here, because the command runs beside the service {service}"
            raise UsageError(message, hint="run the command as another user: -u USER")
        if wanted.added:
            _warn_of_capabilities(project, vm, "--cap-add")
        yield vm
        return
    spec = one_off_spec(spec, wanted.name, added=wanted.added, dropped=wanted.dropped)
    vm_id = create_one_off(session, observed, spec, will_stay=wanted.will_stay)
    try:
        yield project.cli.client.fetch(GET_VM, vm_id)
    finally:
        if not wanted.will_stay:
            delete_one_offs(session, [vm_id])


def _capabilities(names: Sequence[str]) -> list[str]:
    return [name.upper().removeprefix("CAP_") for name in names]


def _warn_of_capabilities(project: Project, vm: ShownVm, flag: str) -> None:
    """In a VM of its own, root has every capability anyway."""
    options = (vm["spec"].get("guest") or {}).get("container") or {}
    if vm["spec"].get("runs_in") and not options.get("is_privileged"):
        project.cli.out.warn(f"{flag} has no effect: the command has the service's capabilities; add to its cap_add")


def _prepare(
    project: Project, service: str, options: dict[str, Any], *, no_deps: bool, yes: bool, timeout_s: float | None
) -> int:
    """Start a service's dependencies, and bring its VM up to date without starting it. No service is scaled."""
    model = project.model([service])
    # A service without replicas is there only for `run`, which needs a container to copy.
    counts = {service: 1} if stated_count(model, service) == 0 else {}
    app = scaled_definition(project, model, [service], counts | present_counts(project, model))
    if no_deps:
        app = app.without(set(model.section("services")) - {service})
    if all(map(has_ended, project.vms([service]))):
        plan = project.apps.plan(app, stopped=[service], **options)
    else:
        plan = project.apps.plan(app, **options)
        if changed := next((each for each in plan.plan.services if each.name == service and each.action.is_update), None):
            # The command would silently get the old image or settings, as when it is the migration before an upgrade.
            raise ConflictError(
                f"{service} is running with other settings than it now has ({', '.join(changed.changes) or 'image'})",
                hint=f"stop it first: formation compose stop {service}",
            )
        if len(app.services) == 1:
            return 0
        plan = project.apps.plan(app.without({service}), **options) if plan.has_changes else plan
    if not plan.has_changes:
        plan.check()
        return 0
    return apply_plan(project.messages, plan, yes=yes, ignore_backup_failure=False, timeout_s=timeout_s)


def _program(arguments: Sequence[str], variables: Sequence[str], *, user: str, folder: str, has_tty: bool) -> Program:
    from formation.cli.guest.exec import terminal_size
    from formation.core.model.guest_exec import Program

    has_tty = has_tty and all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stdout))
    return Program(
        arguments=tuple(arguments[1:] if arguments[:1] == ["--"] else arguments),
        variables=("TERM=xterm", *variables) if has_tty else tuple(variables),
        folder=folder,
        user=user,
        terminal=terminal_size() if has_tty else None,
    )


def _variables(project: Project, given: Sequence[str]) -> list[str]:
    """Resolve `-e NAME` from the environment and the project's `.env`. One that neither has is left out."""
    if unnamed := [text for text in given if not text.partition("=")[0]]:
        raise UsageError(f"-e {unnamed[0][:40]!r} has no name", hint="write -e NAME=value")
    known = dict(os.environ)
    if any("=" not in text and text not in known for text in given):
        # With -p, there may be no project.
        with suppress(FormationError):
            known |= project.model().environment
    return [text if "=" in text else f"{text}={known[text]}" for text in given if "=" in text or text in known]


def _file_variables(paths: Sequence[Path]) -> list[str]:
    """Read files of variables. As in Docker, the first file that has a variable decides."""
    from formation.compose.definition import Location
    from formation.compose.load.env_file import read_env_file
    from formation.compose.load.model import Report

    report, found = Report(), dict[str, str]()
    for path in paths:
        nodes = read_env_file(path, {}, report, named_at=Location(path, 0), earlier=found)
        found = {name: node.value for name, node in nodes.items() if isinstance(node.value, str)} | found
    report.raise_errors()
    return [f"{name}={value}" for name, value in found.items()]


def _split_entrypoint(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as exc:
        raise UsageError(f"--entrypoint {text[:80]!r}: {str(exc).lower()}", hint="quote it as for a shell") from exc
