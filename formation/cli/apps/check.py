"""`formation plan --check` and `--write-override`, which need no node, key or network."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import chdir
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from formation.apps.deploy.copied import prepare_copied
from formation.cli.apps.options import accept_definition, read_definition, remap_definition
from formation.cli.apps.suggestions import ProjectOptions
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Format
from formation.client.images.names import docker_reference
from formation.compose.definition import AccessRequest, AppDefinition, Finding, Location
from formation.compose.load.discovery import default_env_files, read_variables
from formation.compose.load.model import ComposeError, Report
from formation.compose.load.project import load_project
from formation.compose.override import override_path, write_override
from formation.compose.survey import compose_file_in, find_projects
from formation.core.errors import UsageError
from formation.core.model.workload.host.access import allow_command, describe_permission, destination_of
from formation.core.units import format_count

_SHOWN_REASON_COUNT_MAX = 2
_COLUMNS: tuple[Column[dict[str, Any]], ...] = (
    Column("PROJECT", lambda row: row["directory"], whole=True),
    Column("RESULT", lambda row: row["result"]),
    Column("DETAILS", lambda row: row["details"], whole=True),
)


@dataclass(frozen=True, slots=True)
class _Checked:
    app: AppDefinition | None
    errors: Sequence[Finding]
    warnings: Sequence[Finding]
    host_reasons: Sequence[Finding] = ()
    """The errors and limitations in a VM because of which it was checked for the host."""

    def obstacles(self, *, strict: bool) -> Sequence[Finding]:
        return (*self.errors, *self.warnings) if strict else self.errors

    def record(self, *, strict: bool) -> dict[str, Any]:
        return {
            "app": self.app.name if self.app else "",
            "ok": not self.obstacles(strict=strict),
            "is_on_host": bool(self.app and self.app.is_on_host),
            "host_reasons": [_record(finding) for finding in self.host_reasons],
            "services": [service.name for service in self.app.services] if self.app else [],
            "access": [_access_record(request) for request in self.app.access] if self.app else [],
            "errors": [_record(finding) for finding in self.errors],
            "warnings": [_record(finding) for finding in self.warnings],
        }


def check(cli: Cli, options: ProjectOptions, arguments: Sequence[str], *, strict: bool, on_host: bool | None = None) -> int:
    """Report whether an app can be deployed, or each app in some directories. Return the exit status."""
    if projects := _surveyed_projects(cli, options, arguments):
        return _check_all(cli, options, projects, strict=strict, on_host=on_host)
    checked = _checked(options, arguments, on_host)
    if cli.format in (Format.JSON, Format.JSONL, Format.YAML):
        cli.out.record(checked.record(strict=strict), (), name="app")
        return UsageError.exit_status if checked.obstacles(strict=strict) else 0
    app = accept_definition(cli, checked.app, checked.errors, checked.warnings, strict=strict)
    if not cli.quiet:
        _print_host_reasons(cli, app, checked.host_reasons)
        _print_access(cli, app)
        counts = (format_count(len(app.services), "service"), format_count(len(app.volumes), "volume"))
        verdict = f"{app.name} can be deployed{' on the host' if app.is_on_host else ''}"
        cli.out.line(f"{verdict}: {', '.join(counts)}, {format_count(len(checked.warnings), 'warning')}")
    return 0


def override(cli: Cli, options: ProjectOptions, services: Sequence[str], *, strict: bool) -> int:
    """Write the override file that leaves out what a VM cannot have, and check the result."""
    project = options.read(load_project, profiles=options.profiles or (), services=services)
    _, errors, warnings = read_definition(options, services, may_use_host=False)
    omissions = list(dict.fromkeys(finding.omission for finding in (*errors, *warnings) if finding.omission))
    if not omissions:
        cli.out.remark("Nothing needs to be left out, so no file was written.")
        return check(cli, options, services, strict=strict)
    is_discovered = not (options.files or project.environment.get("COMPOSE_FILE"))
    path = override_path(project, is_discovered=is_discovered)
    write_override(path, project, omissions)
    cli.out.remark(f"Wrote {os.path.relpath(path)}, which changes nothing in Docker:")
    for omission in omissions:
        cli.out.remark(f"  {omission.service} runs without {omission.name}")
    if not is_discovered and path not in project.files:
        options = replace(options, files=(*project.files, path))
        cli.out.remark(f"Name it with the other files: {options.up()}")
    return check(cli, options, services, strict=strict)


def _checked(options: ProjectOptions, services: Sequence[str], on_host: bool | None) -> _Checked:
    """Unless the user has chosen, check an app for the host if that cures an error or a limitation."""
    app, errors, warnings = read_definition(options, services, may_use_host=on_host is None, is_on_host=bool(on_host))
    host_reasons = (*app.vm_errors, *app.vm_limitations) if app and on_host is None else ()
    if app and host_reasons:
        app, errors, warnings = remap_definition(app, is_on_host=True)
    return _Checked(app, errors if app is None else _source_errors(app), warnings, host_reasons)


def _surveyed_projects(cli: Cli, options: ProjectOptions, arguments: Sequence[str]) -> list[Path]:
    """Return the projects in the directories that the user means; none if they mean one project and its services."""
    start = Path(os.path.abspath(options.directory or "."))
    has_paths = any("/" in each or each in (".", "..") for each in arguments)
    if options.files or (not has_paths and _is_in_project(start, options)):
        return []
    projects: list[Path] = []
    for root in [Path(os.path.abspath(each)) for each in arguments] or [start]:
        survey = find_projects(root, os.environ)
        if has_paths and not survey.projects:
            reason = survey.gaps[0] if survey.gaps else f"no compose.yaml or docker-compose.yml in {root} or below it"
            raise UsageError(reason, hint="name a directory of projects, or one file with -f")
        for gap in survey.gaps if survey.projects else ():
            cli.out.warn(gap)
        projects += survey.projects
    return list(dict.fromkeys(projects))


def _is_in_project(directory: Path, options: ProjectOptions) -> bool:
    if any(map(compose_file_in, (directory, *directory.parents))) or os.environ.get("COMPOSE_ENV_FILES"):
        return True
    paths = options.env_files or default_env_files(directory, os.environ)
    try:
        # A pipe can be read only once.
        return not all(map(os.path.isfile, paths)) or "COMPOSE_FILE" in read_variables(paths, os.environ, Report())
    except ComposeError:
        return True


def _check_all(cli: Cli, options: ProjectOptions, projects: Sequence[Path], *, strict: bool, on_host: bool | None) -> int:
    env_files = [path.absolute() for path in options.env_files or ()]
    rows = []
    for directory in projects:
        name = os.path.relpath(directory)
        # COMPOSE_FILE in a project's `.env` is relative to the working directory.
        with chdir(directory):
            checked = _checked(ProjectOptions(profiles=options.profiles, env_files=env_files), (), on_host)
        result, details = _summary(checked, strict=strict)
        rows.append({"directory": name, "result": result, "details": details, **checked.record(strict=strict)})
    cli.out.rows(rows, _COLUMNS, name="directory")
    passed_count = sum(row["ok"] for row in rows)
    cli.out.remark(f"{passed_count} of {format_count(len(rows), 'project')} can be deployed.")
    cli.out.hint("For the lines and their fixes, run formation plan --check in a project's directory.")
    return 0 if passed_count == len(rows) else UsageError.exit_status


def _summary(checked: _Checked, *, strict: bool) -> tuple[str, str]:
    if (obstacles := checked.obstacles(strict=strict)) or checked.app is None:
        return "blocked", _reasons(obstacles)
    if limitations := [finding for finding in checked.warnings if finding.is_limitation]:
        return "limited", ("on the host: " if checked.app.is_on_host else "") + _reasons(limitations)
    permissions = dict.fromkeys(request.permission for request in checked.app.access)
    return "ready", f"asks for {', '.join(permissions)}" if permissions else ""


def _reasons(findings: Sequence[Finding]) -> str:
    texts = [*dict.fromkeys(finding.message.removeprefix("service ") for finding in findings)]
    shown, others = texts[:_SHOWN_REASON_COUNT_MAX], texts[_SHOWN_REASON_COUNT_MAX:]
    return "; ".join(shown) + (f"; and {len(others)} more" if others else "")


def _source_errors(app: AppDefinition) -> list[Finding]:
    """Return what `up` would find wrong with the images' references and the copied files."""
    errors = []
    for service in app.services:
        try:
            prepare_copied(service.copied)
            if service.build is None:
                docker_reference(service.image)
        except UsageError as exc:
            errors.append(Finding(service.location, f"service {service.name}: {exc.message}", exc.hint))
    return errors


def _print_host_reasons(cli: Cli, app: AppDefinition, reasons: Sequence[Finding]) -> None:
    for each in reasons:
        cli.out.remark(f"{_place(each.location)}: {each.message}")
    if reasons:
        cli.out.remark(f"The host's kernel avoids that, so {app.name} was checked for the host. For a VM, add --in-vm.")


def _print_access(cli: Cli, app: AppDefinition) -> None:
    """These are no warnings, because nothing in the file needs to change."""
    for each in app.access:
        place, verb = _place(each.location), "needs" if each.is_required else "asks"
        cli.out.remark(f"{place}: service {each.service} {verb} to {describe_permission(each.permission)}, for {each.origin}")
    permissions = dict.fromkeys(each.permission for each in app.access)
    if app.is_on_host:
        cli.out.remark("That is blocked until root confirms it in formation up. In a script: formation up --on-host --yes")
    elif permissions:
        cli.out.remark(f"That is blocked until you confirm it in formation up, or run: {allow_command(app.name, permissions)}")
    if any(map(destination_of, permissions)):
        cli.out.remark("Addresses in the setting node.vm_reach are open to every VM, and need no permission.")


def _place(location: Location) -> str:
    return f"{os.path.relpath(location.path)}:{location.line}"


def _access_record(request: AccessRequest) -> dict[str, str | int]:
    return {
        "file": str(request.location.path),
        "line": request.location.line,
        "service": request.service,
        "permission": request.permission,
        "origin": request.origin,
        "is_required": request.is_required,
    }


def _record(finding: Finding) -> dict[str, str | int]:
    return {
        "file": str(finding.location.path),
        "line": finding.location.line,
        "message": finding.message,
        "hint": finding.hint,
        "is_limitation": finding.is_limitation,
    }
