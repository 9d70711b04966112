"""`formation app regroup`: move an app's services into one VM, or out of it."""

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
    "regroup",
    examples=(
        "formation app regroup shop --dry-run    which services would move",
        "formation app regroup shop",
        "formation app regroup shop --separate   a VM for each service",
    ),
)
def regroup_app(
    cli: Cli,
    app: Annotated[str | None, typer.Argument(metavar="[APP]", help="Default: the app of this directory.")] = None,
    separate: Annotated[bool, typer.Option("--separate", help="Give each service a VM of its own.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the plan.")] = False,
    ignore_backup_failure: IgnoreBackupFailure = False,
    yes: Yes = False,
    timeout: Timeout = None,
) -> int:
    """Run an app's services in one VM.

    Backs up the volumes, and restarts the services with them. Needs no Compose file, and later deployments keep the layout.
    """
    timeout_s = parse_timeout_s(timeout)
    plan = apps_of(cli).plan_regroup(find_app_name(app), separate=separate)
    if dry_run:
        return preview_plan(cli, plan)
    return apply_plan(cli, plan, yes=yes, ignore_backup_failure=ignore_backup_failure, timeout_s=timeout_s)
