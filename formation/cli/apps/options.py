"""The options that select an app's Compose files, and the display of what is wrong with them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.core.errors import UsageError

if TYPE_CHECKING:
    from formation.cli.apps.suggestions import ProjectOptions
    from formation.cli.framework.context import Cli
    from formation.compose.definition import AppDefinition, Finding

Files = Annotated[
    list[Path] | None,
    typer.Option("--file", "-f", metavar="FILE", help="Compose file; repeat it to merge several. Default: compose.yaml."),
]
ProjectName = Annotated[
    str, typer.Option("--project-name", "-p", metavar="NAME", help="The app's name. Default: the file's, or its directory's.")
]
Profiles = Annotated[
    list[str] | None, typer.Option("--profile", metavar="NAME", help="Enable a profile's services. Repeatable.")
]
EnvFiles = Annotated[
    list[Path] | None,
    typer.Option("--env-file", metavar="FILE", help="Read variables from this file instead of .env. Repeatable."),
]
ProjectDirectory = Annotated[
    Path | None,
    typer.Option("--project-directory", metavar="DIR", help="Base of relative paths. Default: the first file's directory."),
]
Strict = Annotated[bool, typer.Option("--strict", help="Treat warnings about the Compose file as errors.")]


def load_definition(
    cli: Cli, options: ProjectOptions, services: Sequence[str] | None, *, strict: bool = False
) -> AppDefinition:
    """Load the app and print its warnings. Raises UsageError, with every reason, if it cannot be deployed."""
    return accept_definition(cli, *read_definition(options, services), strict=strict)


def read_definition(
    options: ProjectOptions, services: Sequence[str] | None
) -> tuple[AppDefinition | None, Sequence[Finding], Sequence[Finding]]:
    """Return the app if there is one, the errors and the warnings."""
    from formation.compose.app import load_app
    from formation.compose.load.model import ComposeError

    try:
        app = options.read(load_app, profiles=options.profiles or (), services=services or ())
    except ComposeError as exc:
        return None, exc.findings, exc.warnings
    return app, (), app.warnings


def accept_definition(
    cli: Cli, app: AppDefinition | None, errors: Sequence[Finding], warnings: Sequence[Finding], *, strict: bool
) -> AppDefinition:
    """Print the warnings and return the app, or raise UsageError."""
    if strict:
        errors, warnings = (*errors, *warnings), ()
    for finding in warnings:
        cli.out.warn(_text(finding) + (f" ({finding.hint})" if finding.hint else ""))
    if app is not None and not errors:
        return app
    if len(errors) == 1:
        raise UsageError(_text(errors[0]), hint=errors[0].hint)
    lines = [f"the app cannot be deployed, for {len(errors)} reasons"]
    for finding in errors:
        lines += [_text(finding), *([f"  {finding.hint}"] if finding.hint else [])]
    raise UsageError("\n".join(lines), hint="docs/reference/compose.md explains what is supported")


def _text(finding: Finding) -> str:
    path, line = finding.location.path, finding.location.line
    shown = path.relative_to(Path.cwd()) if Path.cwd() in path.parents else path
    return f"{shown}{f':{line}' if line else ''}: {finding.message}"
