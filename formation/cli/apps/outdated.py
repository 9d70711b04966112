"""`formation app outdated`: the image tags that have moved in their registries."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from formation.cli.apps.applying import apps_of
from formation.cli.apps.group import group
from formation.cli.apps.project import find_app_name
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.errors import UnavailableError
from formation.core.units import format_count

_STYLES = {"current": "green", "moved": "yellow", "unknown": "red"}


def _column(key: str) -> Column[dict[str, str]]:
    def style(row: dict[str, str]) -> str:
        return _STYLES[row[key]] if key == "status" else ""

    return Column(key.upper(), lambda row: row[key], style=style, whole=True)


@command(
    group,
    "outdated",
    examples=("formation app outdated              all your apps", "formation app outdated shop --all"),
)
def list_outdated(
    cli: Cli,
    app: Annotated[str | None, typer.Argument(metavar="[APP]", help="Default: all your apps.")] = None,
    all_: Annotated[bool, typer.Option("--all", "-a", help="Also list the tags that are current.")] = False,
) -> int:
    """List the image tags that have moved.

    Asks each registry what a tag means now, and downloads nothing. The exit status is 3 if that is unknown for a tag.
    """
    tags = apps_of(cli).outdated(find_app_name(app) if app else "")
    rows = [asdict(tag) for tag in tags if all_ or tag.status != "current"]
    columns = tuple(map(_column, ("app", "service", "image", "status", "reason")))
    empty = f"No tag has moved; checked {format_count(len(tags), 'service')}." if tags else "No service runs a registry's tag."
    cli.out.rows(rows, columns, name="service", empty=empty)
    if apps := ", ".join(dict.fromkeys(tag.app for tag in tags if tag.status == "moved")):
        cli.out.hint(f"To update, run this in the directory of {apps}: formation compose pull && formation compose up -d")
    return UnavailableError.exit_status if any(tag.status == "unknown" for tag in tags) else 0
