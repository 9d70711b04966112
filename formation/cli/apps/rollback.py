"""`formation app rollback`: deploy an earlier release again."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.cli.apps.applying import IgnoreBackupFailure, Timeout, apply_plan, apps_of, parse_timeout_s, preview_plan
from formation.cli.apps.group import group
from formation.cli.apps.project import find_app_name
from formation.cli.framework.command import Yes, command
from formation.cli.framework.context import Cli


@command(
    group,
    "rollback",
    examples=(
        "formation app rollback shop             the release before the current one",
        "formation app rollback shop --to 3      a release from formation app history",
    ),
)
def roll_back_app(
    cli: Cli,
    app: Annotated[str | None, typer.Argument(metavar="[APP]", help="Default: the app of this directory.")] = None,
    to: Annotated[int | None, typer.Option("--to", metavar="RELEASE", help="The release's number.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the plan.")] = False,
    ignore_backup_failure: IgnoreBackupFailure = False,
    yes: Yes = False,
    timeout: Timeout = None,
) -> int:
    """Go back to an earlier release.

    Needs no Compose file. Data in volumes stays as it is, and jobs that have succeeded do not run again.
    """
    timeout_s = parse_timeout_s(timeout)
    plan = apps_of(cli).plan_rollback(find_app_name(app), to=to)
    if dry_run:
        return preview_plan(cli, plan)
    return apply_plan(cli, plan, yes=yes, ignore_backup_failure=ignore_backup_failure, timeout_s=timeout_s)
