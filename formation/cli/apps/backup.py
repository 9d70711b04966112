"""`formation app backup` and `formation app restore`."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.applying import Timeout, apps_of, parse_timeout_s, print_urls
from formation.cli.apps.group import group
from formation.cli.apps.project import find_app_name
from formation.cli.backups.choice import BACKUP_COLUMNS, From, Machine, describe_backup
from formation.cli.backups.output import shown_progress
from formation.cli.backups.points import KeyFile, backups_of, decryption_key
from formation.cli.backups.targets import ADD_HINT, Credentials, access_of, warn_of_omissions
from formation.cli.framework.command import Yes, command
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.copies.lookup import time_text
from formation.core.errors import UsageError
from formation.core.own_names import Origins, own_volumes
from formation.core.units import format_count, format_size

if TYPE_CHECKING:
    from formation.api.backups import SentBackup
    from formation.client.apps.api import Restoration

App = Annotated[str | None, typer.Argument(metavar="[APP]", help="Default: the app of this directory.")]

RESULT_COLUMNS: tuple[Column[SentBackup], ...] = (
    Column("TARGET", lambda row: row["target"] or "the cluster"),
    Column("TAKEN", lambda row: time_text(row["taken_ms"]), whole=True),
    Column("SENT", lambda row: format_size(row["sent_bytes"])),
)


@command(group, "backup", examples=("formation app backup shop",))
def back_up_app(cli: Cli, app: App = None) -> None:
    """Back up an app now.

    Returns when all your backup targets have its definition, secrets, images and volumes.
    """
    name = find_app_name(app)
    with shown_progress(cli, f"backed up {name}") as on_progress:
        rows = apps_of(cli).backup(name, on_progress=on_progress)
    cli.out.rows(rows, RESULT_COLUMNS, name="target")
    for warning in dict.fromkeys(text for row in rows for text in row.get("warnings", ())):
        cli.out.warn(warning)
    if not rows[0]["target"]:
        cli.out.warn(f"the backup is only within the cluster; keep one outside it: {ADD_HINT}")
    warn_of_omissions(cli, name)


@command(
    group,
    "restore",
    examples=(
        "formation app restore shop --list",
        "formation app restore shop --at 2h                      in place; asks first",
        "formation app restore shop --volume uploads             only that volume",
        "formation app restore shop --from /mnt/usb/formation    on a new machine",
    ),
)
def restore_app(
    cli: Cli,
    app: App = None,
    at: Annotated[
        str | None, typer.Option("--at", metavar="TIME", help="Such as 2h or 2026-01-31T12:00. Default: the last backup.")
    ] = None,
    from_: From = None,
    machine: Machine = "",
    volumes: Annotated[
        list[str] | None,
        typer.Option("--volume", metavar="NAME", help="Restore only this volume, and keep the present release."),
    ] = None,
    salvage: Annotated[bool, typer.Option("--salvage", help="Restore what is intact, and name the damaged files.")] = False,
    verify_first: Annotated[
        bool, typer.Option("--verify-first", help="Fetch and verify all data before the app is changed.")
    ] = False,
    folders: Annotated[
        str, typer.Option("--folders", metavar="MODE", help="For the files of host folders: missing, overwrite or keep.")
    ] = "missing",
    only_list: Annotated[bool, typer.Option("--list", help="Only list the backups.")] = False,
    platform: Annotated[
        str, typer.Option("--platform", metavar="PLATFORM", help="Use its volumes with images for this platform.")
    ] = "",
    credentials: Credentials = None,
    key: KeyFile = None,
    yes: Yes = False,
    timeout: Timeout = None,
) -> int:
    """Restore an app from a backup.

    Brings back its definition, secrets, images and volumes, and needs no Compose file. The data that it replaces is retained.
    The app starts at once, and the command ends when all data has arrived.
    """
    name, apps, timeout_s = find_app_name(app), apps_of(cli), parse_timeout_s(timeout)
    targets = [row["name"] for row in backups_of(cli).targets.list()]
    source = from_ if from_ is None or from_ in targets else access_of(cli, from_, credentials)
    if only_list:
        rows = apps.list_backups(name, source=source, key=decryption_key(cli, key), warn=cli.out.warn)
        cli.out.rows(rows, BACKUP_COLUMNS, name="at", empty=f"No backups of {name} were found.")
        return 0
    plan = apps.plan_restore(
        name,
        at=at,
        source=source,
        key=decryption_key(cli, key),
        platform=platform,
        machine=machine,
        volumes=volumes or (),
        salvage=salvage,
        folders=folders,
        verify_first=verify_first,
    )
    describe_backup(cli, plan.found)
    for note in plan.folders.notes:
        cli.out.remark(f"  {note}")
    for finding in (*plan.notes, *plan.questions, *plan.saved_access.questions):
        cli.out.warn(finding)
    refusal = UsageError("this restore needs a confirmation; nothing was changed", hint="confirm it with --yes")
    if not (yes or plan.needs_yes or cli.is_interactive()):
        plan = plan.unconfirmed()
    elif (plan.questions or plan.saved_access.questions) and not yes:
        if not is_confirmed(cli, "Restore it?", refusal=refusal):
            return 1
        plan = replace(plan, objection=None)
    with live_progress(cli, name) as on_progress:
        done = apps.apply_restore(plan, yes=True, timeout_s=timeout_s, on_progress=on_progress)
    if cli.out.is_for_people:
        cli.out.line(_outcome(done, plan.found.origins, is_partial=plan.is_partial))
        print_urls(cli, done)
    else:
        cli.out.record(asdict(done), (), name="name")
    if plan.keeps_data:
        cli.out.warn(f"{name} has kept what it wrote since the interrupted command; to replace that too, run this again")
    if done.damaged_files:
        cli.out.warn(
            "an earlier backup may have the damaged files: formation backup cp VOLUME:PATH . --from LOCATION --at TIME"
        )
    if done.waiting:
        cli.out.warn(f"to start {', '.join(done.waiting)}, run formation up in the project's directory")
    if plan.homes.keys() & plan.observed.volumes.keys():
        cli.out.hint("The replaced data takes space until you remove it: formation disk list")
    if plan.settings is not None and plan.found.backup.release.project:
        cli.out.hint(f"To get its compose.yaml and .env back: formation app files {name}")
    if source is not None and not targets:
        cli.out.warn(f"this cluster has no backup target yet: {ADD_HINT}")
        if plan.settings is not None:
            cli.out.hint("To bring back all other apps and settings: formation recover --from LOCATION")
    return 0


def _outcome(done: Restoration, origins: Origins, *, is_partial: bool) -> str:
    damage = f", except for {format_count(len(done.damaged_files), 'damaged path')}" if done.damaged_files else ""
    if is_partial:
        return f"The data in {own_volumes(done.volumes, origins)} is restored{damage}."
    return f"{done.name} is restored{damage}: release {done.release}."
