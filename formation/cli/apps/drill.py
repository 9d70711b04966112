"""`formation app drill`: tests now that apps start from their backups."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.backups import ShownDrill
from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.applying import apps_of
from formation.cli.apps.group import group
from formation.cli.backups.points import backups_of
from formation.cli.backups.targets import ADD_HINT
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, printable
from formation.client.copies.lookup import time_text
from formation.core.errors import InterruptedByUserError, NotFoundError, UsageError


def _result_text(row: ShownDrill) -> str:
    return "passed, without its host folders" if row["outcome"] == "passed" and row["lacks_folders"] else row["outcome"] or ""


DRILL_COLUMNS: tuple[Column[ShownDrill], ...] = (
    Column("APP", lambda row: row["app"], whole=True),
    Column("TARGET", lambda row: row["target"]),
    Column("BACKUP", lambda row: time_text(row["taken_ms"]) if row["taken_ms"] else ""),
    Column("RESULT", _result_text, whole=True),
)


@command(group, "drill", examples=("formation app drill", "formation app drill notes --from cloud"))
def drill_apps(
    cli: Cli,
    apps: Annotated[list[str] | None, typer.Argument(metavar="[APP]...", help="Default: all that are deployed.")] = None,
    target: Annotated[str | None, typer.Option("--from", metavar="TARGET", help="Needed if you have several targets.")] = None,
) -> int:
    """Test that apps start from their backups.

    A node reads each app's newest backup from a target, starts it as a sealed clone, and removes that. The live app is not
    changed. The exit status is 0 only if every drill has passed.
    """
    name = _only_target(cli) if target is None else target
    try:
        with live_progress(cli, name) as on_progress:
            rows = apps_of(cli).drill(name, apps or (), on_progress=on_progress)
    except InterruptedByUserError:
        raise InterruptedByUserError("interrupted; the node goes on", hint="formation status shows the result") from None
    cli.out.rows(rows, DRILL_COLUMNS, name="app", empty="The apps were taken down meanwhile.")
    others = [row for row in rows if row["outcome"] != "passed"]
    for row in others:
        cli.out.warn(f"{row['app']}: {row['cause']}")
        if row["hint"]:
            cli.out.remark(f"Hint: {printable(row['hint'])}")
    return 1 if others or not rows else 0


def _only_target(cli: Cli) -> str:
    """A download may cost money, so the command does not choose."""
    names = sorted({row["name"] for row in backups_of(cli).targets.list()})
    if not names:
        raise NotFoundError("you have no backup target", hint=ADD_HINT)
    if len(names) > 1:
        raise UsageError(f"you have several backup targets: {', '.join(names)}", hint=f"choose one, as with --from {names[0]}")
    return names[0]
