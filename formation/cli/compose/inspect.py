"""`formation compose version`: what a project runs."""

from __future__ import annotations

from typing import Annotated

import typer

from formation import __version__
from formation.cli.compose.group import verb
from formation.cli.compose.project import Project
from formation.cli.framework.output import to_json_line


@verb("version", examples=("formation compose version --short",), has_dry_run=True)
def print_version(
    project: Project,
    short: Annotated[bool, typer.Option("--short", help="Print only the number.")] = False,
    format_: Annotated[str, typer.Option("--format", "-f", metavar="pretty|json", help="Output format.")] = "pretty",
) -> None:
    """Print Formation's version."""
    text = to_json_line({"version": __version__}) if format_ == "json" else f"formation {__version__}"
    project.cli.out.line(__version__ if short else text)
