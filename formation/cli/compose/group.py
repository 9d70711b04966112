"""The `formation compose` command group, whose options come before the verb, as in Docker Compose.

A verb is a function whose first parameter is a `Project`. Verbs have Docker's `-q` and `--format`, not our output options.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from formation.cli.apps.options import EnvFiles, Files, Profiles, ProjectDirectory, ProjectName
from formation.cli.apps.suggestions import ProjectOptions
from formation.cli.compose.project import Project
from formation.cli.framework.command import F, command, root_group
from formation.cli.framework.context import Cli
from formation.core.errors import EXIT_INTERRUPTED, FormationError, UsageError

DryRun = Annotated[bool, typer.Option("--dry-run", help="Only show what would be done.")]
_Ansi = Literal["auto", "always", "never"]
_Progress = Literal["auto", "tty", "plain", "json", "quiet"]
_BuildProgress = Literal[_Progress, "rawjson"]
_BEFORE_THE_VERB = ("-f", "--file", "-p", "--project-name", "--profile", "--env-file", "--project-directory")
# Every verb takes the flags that only change the display. Formation has no menu, and prints one line for a pull or a build.
_DISPLAY_OPTIONS: dict[str, tuple[Any, Any]] = {
    "display_progress": (Annotated[_BuildProgress | None, typer.Option("--progress", hidden=True)], None),
    "display_ansi": (Annotated[_Ansi | None, typer.Option("--ansi", hidden=True)], None),
    "display_no_color": (Annotated[bool, typer.Option("--no-ansi", "--no-color", hidden=True)], False),
    "display_other": (Annotated[bool, typer.Option("--menu", "--quiet-pull", "--quiet-build", hidden=True)], False),
}
_STDIN = Path("-")

group = root_group("compose")


@group.callback(invoke_without_command=True)
def _read_options(
    context: typer.Context,
    files: Files = None,
    name: ProjectName = "",
    profiles: Profiles = None,
    env_files: EnvFiles = None,
    project_directory: ProjectDirectory = None,
    progress: Annotated[_Progress | None, typer.Option("--progress", help="Progress format on stderr.")] = None,
    ansi: Annotated[_Ansi | None, typer.Option("--ansi", help="Colour the output.")] = None,
    dry_run: DryRun = False,
    all_resources: Annotated[bool, typer.Option("--all-resources", help="In config, include unused resources.")] = False,
    no_ansi: Annotated[bool, typer.Option("--no-ansi", hidden=True)] = False,
    verbose: Annotated[bool, typer.Option("--verbose", hidden=True)] = False,
    compatibility: Annotated[bool, typer.Option("--compatibility", hidden=True)] = False,
    parallel: Annotated[int, typer.Option("--parallel", hidden=True)] = -1,
    version: Annotated[bool, typer.Option("--version", "-v", hidden=True)] = False,
) -> None:
    if version:
        from formation import __version__

        typer.echo(f"formation {__version__}")
        raise typer.Exit
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())
    options = ProjectOptions(
        name=name, profiles=profiles, files=files, env_files=env_files, directory=project_directory, is_compose=True
    )
    if files and _STDIN in files:
        project_directory = project_directory or next((path.parent for path in files if path != _STDIN), Path())
        files = [_saved_input(context) if path == _STDIN else path for path in files]
    context.obj = Project(
        cli=_with_display(
            Cli(is_verbose=verbose),
            progress or _variable("COMPOSE_PROGRESS", _Progress),
            "never" if no_ansi else ansi or _variable("COMPOSE_ANSI", _Ansi),
        ),
        source=replace(options, files=files, directory=project_directory),
        is_dry_run=dry_run,
        has_all_resources=all_resources,
        options=options,
    )


def verb(
    name: str,
    *,
    examples: Sequence[str],
    aliases: Sequence[str] = (),
    hidden: bool = False,
    passes_on: bool = False,
    has_dry_run: bool = False,
    unsupported: Mapping[str, str] | None = None,
) -> Callable[[F], F]:
    """Register a function as a verb. The other arguments are those of `command`.

    Args:
      has_dry_run: the verb honours `Project.is_dry_run`, or changes nothing. The others refuse `--dry-run`.
    """
    hints = {flag: f"put it before the verb: formation compose {flag} … {name}" for flag in _BEFORE_THE_VERB}
    hints |= unsupported or {}

    def register(function: F) -> F:
        @wraps(function)
        def call(cli: Cli, *, parent: typer.Context, dry_run: bool = False, **values: Any) -> Any:
            given: Project = parent.obj
            if given.is_dry_run and not has_dry_run:
                raise UsageError(f"formation compose {name} has no dry run; nothing was done", hint="omit --dry-run")
            cli = replace(
                cli,
                progress=given.cli.progress,
                quiet=given.cli.quiet,
                color=given.cli.color if cli.color == "auto" else cli.color,
                is_verbose=cli.is_verbose or given.cli.is_verbose,
            )
            display = {key: values.pop(key) for key in _DISPLAY_OPTIONS}
            cli = _with_display(
                cli, display["display_progress"], "never" if display["display_no_color"] else display["display_ansi"]
            )
            try:
                with given.options.in_hints():
                    return function(replace(given, cli=cli, is_dry_run=given.is_dry_run or dry_run), **values)
            except FormationError as error:
                # Docker Compose has one status for all its own errors.
                vars(error)["exit_status"] = EXIT_INTERRUPTED if error.exit_status == EXIT_INTERRUPTED else 1
                raise

        keyword = inspect.Parameter.KEYWORD_ONLY
        parameters = [
            *inspect.signature(function, eval_str=True).parameters.values(),
            inspect.Parameter("parent", keyword, annotation=typer.Context),
            *([inspect.Parameter("dry_run", keyword, default=False, annotation=DryRun)] if has_dry_run else ()),
            *(
                inspect.Parameter(key, keyword, default=default, annotation=kind)
                for key, (kind, default) in _DISPLAY_OPTIONS.items()
            ),
        ]
        call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        command(
            group, name, examples=examples, aliases=aliases, hidden=hidden, output=False, passes_on=passes_on, unsupported=hints
        )(call)
        return function

    return register


def _with_display(cli: Cli, progress: _BuildProgress | None, ansi: _Ansi | None) -> Cli:
    if progress == "rawjson":
        progress = "json"
    if progress is not None:
        cli = replace(cli, progress="auto" if progress == "quiet" else progress, quiet=progress == "quiet")
    return replace(cli, color=ansi or cli.color)


def _saved_input(context: typer.Context) -> Path:
    """Copy standard input to a private file, because a verb may load the project more than once."""
    import tempfile

    from formation.compose.load.yaml_file import FILE_SIZE_MAX_BYTES

    path = Path(context.with_resource(tempfile.TemporaryDirectory()), "stdin")
    path.write_bytes(sys.stdin.buffer.read(FILE_SIZE_MAX_BYTES + 1))
    return path


def _variable(name: str, choices: Any) -> Any:
    if (value := os.environ.get(name) or "auto") not in choices.__args__:
        raise UsageError(f"{name} is {value[:40]!r}", hint=f"set it to one of {', '.join(choices.__args__)}")
    return value
