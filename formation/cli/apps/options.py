"""The options that select an app's Compose files, and the display of what is wrong with them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.core.errors import FormationError, UsageError

if TYPE_CHECKING:
    from formation.cli.apps.suggestions import ProjectOptions
    from formation.cli.framework.context import Cli
    from formation.compose.definition import AppDefinition, Finding

    _Read = tuple[AppDefinition | None, Sequence[Finding], Sequence[Finding]]

ON_HOST_VARIABLE = "FORMATION_ON_HOST"
"""1 or 0 stands for --on-host or --in-vm, also in `formation compose`, whose flags are Docker's."""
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
OnHostFlag = Annotated[
    bool | None,
    typer.Option(
        "--on-host/--in-vm",
        help="Run the app on the host's kernel, as Docker does, or in a VM. Default: where it runs now, and a new app in a VM.",
        show_default=False,
    ),
]


def load_definition(
    cli: Cli,
    options: ProjectOptions,
    services: Sequence[str] | None,
    *,
    strict: bool = False,
    on_host: bool | None = None,
    may_offer_host: bool = False,
) -> AppDefinition:
    """Load the app and print its warnings. Raises UsageError, with every reason, if it cannot be deployed.

    Args:
      on_host: the user's choice; None: where the app runs now.
      may_offer_host: if its files need the host, choose that. The plan then asks for the permission.
    """
    on_host = chosen_place(on_host)
    app, errors, warnings = read_definition(options, services, may_use_host=on_host is None, is_on_host=bool(on_host))
    if app is None:
        return accept_definition(cli, app, errors, warnings, strict=strict)
    is_on_host = on_host if on_host is not None else _runs_on_host(cli, app.name)
    if app.vm_errors and on_host is None and may_offer_host and not is_on_host:
        for finding in app.vm_errors:
            cli.out.remark(_text(finding))
        can_omit = all(each.omission for each in app.vm_errors)
        otherwise = " Otherwise, leave that out: formation plan --write-override" if can_omit else ""
        cli.out.remark(f"So {app.name} can run only on the host.{otherwise}")
        on_host = is_on_host = True
    mapped, errors, warnings = remap_definition(app, is_on_host=is_on_host)
    if errors and app.vm_errors:
        errors = [replace(errors[0], hint=f"run it on the host: formation up --on-host; or, {errors[0].hint}"), *errors[1:]]
    return replace(accept_definition(cli, mapped, errors, warnings, strict=strict), wants_host=on_host)


def chosen_place(on_host: bool | None) -> bool | None:
    """Return the value of --on-host and --in-vm, or else that of their variable."""
    return on_host if on_host is not None else {"1": True, "0": False}.get(os.environ.get(ON_HOST_VARIABLE, ""))


def _runs_on_host(cli: Cli, name: str) -> bool:
    """The plan reports a node that does not respond."""
    from formation.apps.deploy.data.history import runs_on_host
    from formation.apps.engine.records import get_app
    from formation.cli.actions.lookup import own_id

    with suppress(FormationError):
        return runs_on_host(get_app(cli.client, own_id(cli), name))
    return False


def remap_definition(app: AppDefinition, *, is_on_host: bool) -> _Read:
    """Like `read_definition`, for its result on the host or in a VM."""
    from formation.compose.app import mapped_for
    from formation.compose.load.model import ComposeError

    try:
        app = mapped_for(app, is_on_host=is_on_host)
    except ComposeError as exc:
        return None, exc.findings, exc.warnings
    return app, (), app.warnings


def read_definition(
    options: ProjectOptions, services: Sequence[str] | None, *, may_use_host: bool = True, is_on_host: bool = False
) -> _Read:
    """Return the app if there is one, the errors and the warnings."""
    from formation.compose.app import load_app
    from formation.compose.load.model import ComposeError

    try:
        app = options.read(
            load_app, profiles=options.profiles or (), services=services or (), may_use_host=may_use_host, is_on_host=is_on_host
        )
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
