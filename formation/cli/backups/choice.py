"""The options and the output of the commands that choose one of an app's backups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.vm_columns import since_text
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.copies.lookup import time_text

if TYPE_CHECKING:
    from formation.apps.backups.catalog import Found
    from formation.apps.backups.listing import ListedBackup

From = Annotated[str | None, typer.Option("--from", metavar="LOCATION", help="A location, or a target's name.")]
Machine = Annotated[str, typer.Option("--machine", metavar="NAME", help="Use the backups that this machine made.")]

BACKUP_COLUMNS: tuple[Column[ListedBackup], ...] = (
    Column("AT", lambda row: row["at"], whole=True),
    Column("AGE", lambda row: since_text(row["taken_ms"])),
    Column("SOURCE", lambda row: row["source"]),
    Column("MACHINE", lambda row: row["machine"], whole=True),
    Column("CONTENTS", lambda row: "; ".join([row["contents"], *row["warnings"]]), whole=True),
)


def describe_backup(cli: Cli, found: Found) -> None:
    """Print when a backup was taken, by which machine, and what it holds."""
    from formation.apps.backups.catalog import source_text

    backup = found.backup
    when = f"{since_text(backup.taken_ms)} ago, at {time_text(backup.taken_ms)}"
    cli.out.remark(f"The backup of {backup.app} from {source_text(found.source)} was taken {when}.")
    maker = f"Machine {found.machine}" if found.machine else "This cluster"
    cli.out.remark(f"{maker} made it. It holds {found.contents}.")
