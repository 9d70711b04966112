"""`formation config show|path`: the effective settings on this machine."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row, to_json_line
from formation.core.errors import NotFoundError

group = root_group("config")


@command(group, "show", examples=("formation config show --origin", "formation config show node.mesh -o wide"), common=False)
def show_config(
    cli: Cli,
    prefix: Annotated[str, typer.Argument(metavar="[NAME]", help="Only settings with this prefix.", show_default=False)] = "",
    origin: Annotated[bool, typer.Option("--origin", help="Show each value's source: environment, file or default.")] = False,
) -> None:
    """Show the effective settings."""
    from formation.core.config import SETTINGS

    rows = [
        {"name": name, "value": found.value, "origin": found.origin, "meaning": SETTINGS[name].meaning}
        for name, found in cli.settings.items()
        if name.startswith(prefix)
    ]
    cli.check_config()
    if not rows:
        raise NotFoundError(f"no setting begins with {prefix!r}", hint="formation config show")
    columns: tuple[Column[Row], ...] = (
        Column("SETTING", lambda row: str(row["name"])),
        Column("VALUE", lambda row: to_json_line(row["value"]), whole=True),
        Column("ORIGIN", lambda row: str(row["origin"]), wide=not origin, whole=True),
        Column("MEANING", lambda row: str(row["meaning"]), wide=True),
    )
    cli.out.rows(rows, columns, name="name")


@command(group, "path", examples=('$EDITOR "$(formation config path)"',), output=False, common=False)
def show_path(cli: Cli) -> None:
    """Print the configuration file's path."""
    cli.out.line(str(cli.config_file))
