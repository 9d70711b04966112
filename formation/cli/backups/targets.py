"""`formation backup target`: places outside the cluster to which all apps are backed up."""

from __future__ import annotations

import math
import shlex
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from formation.api.backups import CheckedBackups, PrunedBackups, ShownTarget
from formation.api.vms import LIST_VMS
from formation.cli.actions.vm_columns import since_text
from formation.cli.backups.folders import warn_of_left_out
from formation.cli.backups.output import shown_progress
from formation.cli.backups.points import backups_of
from formation.cli.backups.points import group as backup_group
from formation.cli.framework.command import command, new_group
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, printable
from formation.client.copies.lookup import time_text
from formation.client.vms.condition import app_of
from formation.core.errors import FormationError, NotFoundError
from formation.core.own_names import own_name
from formation.core.units import format_count, format_duration, format_size, parse_duration_s, parse_size_bytes

if TYPE_CHECKING:
    from formation.backup.target.location import Access

group = new_group("Back up apps to a disk, S3 or SFTP.")
backup_group.add_typer(group, name="target")

ADD_HINT = "formation backup target add NAME LOCATION"
Name = Annotated[str, typer.Argument(metavar="NAME", help="The target's name.")]
Names = Annotated[str | None, typer.Argument(metavar="[NAME]", help="Default: all targets of this node.")]
Row = TypeVar("Row")
Credentials = Annotated[
    Path | None, typer.Option("--credentials", metavar="FILE", help="A private SSH key, or NAME=VALUE lines with credentials.")
]


def _state_text(row: ShownTarget) -> str:
    if not row["location"]:
        return "listed on its node" if row["is_node_up"] else "its node is unreachable"
    if row.get("is_away"):
        return "away"
    if finding := next(_findings(row), ""):
        return finding
    if row["activity"]:
        return row["activity"]
    if not row["apps"]:
        return "no apps"
    return "ok" if all(result["done_ms"] for result in row["apps"].values()) else "waiting"


def _findings(row: ShownTarget) -> Iterator[str]:
    """Yield what is wrong at a target, the most serious first."""
    for app, result in row["apps"].items():
        if result["error"]:
            yield f"{app} failed: {result['error']}"
    for app, times in row.get("damaged_ms", {}).items():
        yield f"{app} has {format_count(len(times), 'damaged backup')}"
    for drill in row.get("drills", ()):
        if drill["is_failing"]:
            yield f"{drill['app']} failed its restore drill"
    for app, result in row["apps"].items():
        for warning in result.get("warnings", ()):
            yield f"{app}: {warning}"


def _last_text(row: ShownTarget) -> str:
    ages = ((app, f"{since_text(each['done_ms'])} ago" if each["done_ms"] else "never") for app, each in row["apps"].items())
    return ", ".join(map(" ".join, ages))


TARGET_COLUMNS: tuple[Column[ShownTarget], ...] = (
    Column("NAME", lambda row: row["name"], whole=True),
    Column("NODE", lambda row: row["node"]),
    Column("LOCATION", lambda row: row["location"]),
    Column("EVERY", lambda row: format_duration(row["schedule"]["every_s"]) if row["schedule"] else ""),
    Column("LAST BACKUP", _last_text),
    Column("STATE", _state_text),
)
CHECK_COLUMNS: tuple[Column[CheckedBackups], ...] = (
    Column("TARGET", lambda row: row["target"]),
    Column("APP", lambda row: row["app"]),
    Column("WHOLE", lambda row: str(row["whole_count"] or 0)),
    Column("SIZE", lambda row: format_size(row["size_bytes"])),
    Column("DAMAGED", lambda row: ", ".join(map(time_text, row["damaged_ms"])) or "none"),
)
PRUNE_COLUMNS: tuple[Column[PrunedBackups], ...] = (
    Column("TARGET", lambda row: row["target"]),
    Column("APP", lambda row: row["app"]),
    Column("REMOVED", lambda row: str(row["removed_count"])),
    Column("KEPT", lambda row: str(row["kept_count"])),
    Column("FREED", lambda row: format_size(row["freed_bytes"])),
    Column("SIZE", lambda row: format_size(row["size_bytes"])),
)


def access_of(cli: Cli, location: str, credentials: Path | None) -> Access:
    """Complete a location with its credentials. On a terminal, ask for those that are missing."""
    from formation.client.backups.credentials import find_access

    def ask(title: str) -> str:
        return str(typer.prompt(title, hide_input=True, err=True)) if cli.is_interactive() else ""

    return find_access(location, credentials, ask=ask, warn=cli.out.warn)


def warn_of_omissions(cli: Cli, app: str = "") -> None:
    """Name the data of one app, or of the account, that targets do not get."""
    for vm in cli.client.fetch(LIST_VMS):
        if vm["owner"] != cli.signer().account_id or app not in ("", app_of(vm)):
            continue
        spec = vm["spec"]
        included = spec["named_volumes"] if spec.get("app") else ()
        omitted = [f"volume {each['name']}" for each in spec["volumes"] if each["name"] not in included]
        shares = [each["name"] for each in spec["shares"] if not each["is_read_only"]]
        omitted += [f"share {name}" for name in shares if not (spec.get("app") and name.startswith("folder-"))]
        if omitted:
            cli.out.warn(
                f"only the volumes and folders of apps are backed up, and not {', '.join(omitted)} of {own_name(spec['name'])}"
            )
    warn_of_left_out(cli, app)


@command(
    group,
    "add",
    examples=(
        "formation backup target add usb /mnt/usb/formation",
        "formation backup target add cloud s3:https://s3.example.com/bucket",
        "formation backup target add nas sftp://me@nas/~/backups --every 6h",
    ),
)
def add_target(
    cli: Cli,
    name: Name,
    location: Annotated[str, typer.Argument(metavar="LOCATION", help="A directory of the node, or an S3 or SFTP address.")],
    credentials: Credentials = None,
    every: Annotated[str | None, typer.Option("--every", metavar="DURATION", help="The interval. Default: 1h.")] = None,
    hourly: Annotated[int | None, typer.Option("--keep-hourly", metavar="N", help="Hours to keep. Default: 24.")] = None,
    daily: Annotated[int | None, typer.Option("--keep-daily", metavar="N", help="Days to keep. Default: 14.")] = None,
    monthly: Annotated[int | None, typer.Option("--keep-monthly", metavar="N", help="Months to keep. Default: 6.")] = None,
    verify_limit: Annotated[
        str | None, typer.Option("--verify-limit", metavar="SIZE", help="Monthly downloads to verify, or none. For S3: 50GiB.")
    ] = None,
    away: Annotated[str | None, typer.Option("--away", metavar="DURATION", help="How long its disk may be unplugged.")] = None,
    drill_every: Annotated[
        str | None,
        typer.Option("--drill-every", metavar="DURATION", help="Interval of restore drills, or none. New directory: 7d."),
    ] = None,
    create: Annotated[bool, typer.Option("--create", help="Create the bucket, or start on another disk.")] = False,
) -> int:
    """Back up all your apps to a location.

    The backups are encrypted. S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and SFTP needs SFTP_PASSWORD or a key: in
    the environment, in --credentials, or at the prompt. Run it again to change the credentials or the schedule.
    """
    every_s = None if every is None else round(parse_duration_s(every, what="--every"))
    given = {"every_s": every_s, "hourly": hourly, "daily": daily, "monthly": monthly}
    schedule = {key: value for key, value in given.items() if value is not None}
    away_s = None if away is None else round(parse_duration_s(away, what="--away"))
    limit_bytes, access = _parse_limit(verify_limit), access_of(cli, location, credentials)
    add = partial(
        backups_of(cli).targets.add,
        name,
        access,
        verify_limit_bytes=limit_bytes,
        away_s=away_s,
        drill_every_s=_parse_drill_interval(drill_every),
    )
    try:
        # A script cannot be asked. It gets a new target's bucket, with a warning.
        added = add(create=create if create or cli.is_interactive() else None, **schedule)
    except FormationError as exc:
        if create or not cli.is_interactive() or not exc.hint.endswith("add --create"):
            raise
        cli.out.warn(f"{exc.message}; {exc.hint.partition(';')[0]}")
        if not is_confirmed(cli, "Create it?", refusal=None):
            return exc.exit_status
        added = add(create=True, **schedule)
    if cli.out.is_for_people:
        cli.out.line(
            f"Added {name}. Your apps will be backed up now, and then every {format_duration(added['schedule']['every_s'])}."
        )
        if drill_s := added["drill_every_s"]:
            cli.out.line(f"Every {format_duration(drill_s)}, a drill will test that each app starts from its backup.")
        cli.out.line("Keep your key (formation key backup FILE), any credentials and this command away from this machine:")
        cli.out.line(f"  formation recover --from {shlex.quote(added['location'])} --key FILE")
    else:
        cli.out.record(added, (Column("NAME", lambda _: name, whole=True),), name="name")
    if added["is_on_data_disk"]:
        cli.out.warn(f"{added['location']} is on the same file system as the node's data, and would be lost with it")
    for note in added.get("notes", ()):
        cli.out.warn(note)
    warn_of_omissions(cli)
    return 0


def _parse_drill_interval(text: str | None) -> int | None:
    if text is None:
        return None
    return 0 if text == "none" else math.ceil(parse_duration_s(text, what="--drill-every"))


def _parse_limit(text: str | None) -> int | None:
    from formation.backup.target.messages import NO_LIMIT

    if text is None:
        return None
    return NO_LIMIT if text == "none" else parse_size_bytes(text, what="--verify-limit")


@command(group, "list", examples=("formation backup target list",), aliases=("ls",))
def list_targets(cli: Cli) -> None:
    """List targets and their last backups."""
    rows = backups_of(cli).targets.list()
    cli.out.rows(rows, TARGET_COLUMNS, name="name", empty=f"No targets. Add one: {ADD_HINT}")
    for row in rows if cli.out.is_for_people else ():
        for drill in row.get("drills", ()):
            cli.out.remark(printable(f"{drill['app']} from {row['name']}: {drill['text']}"))
        if row["apps"] and row.get("drills") == [] and not row.get("drill_every_s"):
            cli.out.remark(f"No restore from {row['name']} has been tested: formation app drill --from {row['name']}")
    for row in rows:
        for note in row.get("notes", ()):
            cli.out.warn(note)
    warn_of_left_out(cli)


@command(group, "remove", examples=("formation backup target remove usb",), aliases=("rm", "delete"), output=False)
def remove_target(cli: Cli, name: Name) -> None:
    """Stop backing up to a target.

    The backups that it has stay there.
    """
    backups_of(cli).targets.remove(name)
    cli.out.line(f"Removed {name}. Its backups were not deleted.")


@command(group, "check", examples=("formation backup target check", "formation backup target check cloud --quick"))
def check_targets(
    cli: Cli,
    name: Names = None,
    quick: Annotated[bool, typer.Option("--quick", help="Only check that no file is missing.")] = False,
    remove_damaged: Annotated[bool, typer.Option("--remove-damaged", help="Delete the backups that are damaged.")] = False,
) -> int:
    """Read and verify a target's backups.

    It needs no write access. Afterwards, the node repairs damage from the live data and from your other targets.
    """
    check = partial(backups_of(cli).targets.check, quick=quick, remove_damaged=remove_damaged)
    rows, status = _for_targets(cli, name, check, verb="check", done="read")
    cli.out.rows(rows, CHECK_COLUMNS, name="app", empty="There are no backups of this node to check.")
    _remark_on_folders(cli, {row["target"] for row in rows})
    for row in rows:
        if row["unchecked_count"]:
            what = f"{format_count(row['unchecked_count'], 'backup')} of {row['app']} at {row['target']}"
            cli.out.warn(f"not checked: {what}, made by another node or with another key")
        if row["whole_count"] == 0 or (row["damaged_ms"] and not remove_damaged):
            cli.out.warn(f"{row['target']} has lost backups of {row['app']}; make a new one: formation app backup {row['app']}")
            status = 1
    warn_of_left_out(cli)
    return status


@command(group, "prune", examples=("formation backup target prune usb",))
def prune_targets(cli: Cli, name: Names = None) -> int:
    """Delete expired backups and unused data.

    To keep fewer backups, first add the target again with lower --keep options.
    """
    rows, status = _for_targets(cli, name, backups_of(cli).targets.prune, verb="prune", done="pruned")
    cli.out.rows(rows, PRUNE_COLUMNS, name="app", empty="There are no backups of this node to prune.")
    _remark_on_folders(cli, {row["target"] for row in rows})
    return status


def _remark_on_folders(cli: Cli, names: set[str]) -> None:
    """Apps share the storage of their host folders, so no row has its size."""
    for row in backups_of(cli).targets.list():
        if row["name"] in names and (size_bytes := row.get("folders_size_bytes")):
            cli.out.remark(f"Host folders take another {format_size(size_bytes)} at {row['name']}.")


def _for_targets(
    cli: Cli, name: str | None, work: Callable[..., Sequence[Row]], *, verb: str, done: str
) -> tuple[list[Row], int]:
    """Run a job on one target, or on all of this node. Return their rows and an exit status."""
    own = [row for row in backups_of(cli).targets.list() if row["location"]]
    if not (names := [row["name"] for row in own] if name is None else [name]):
        raise NotFoundError("this node has no backup targets", hint=ADD_HINT)
    rows: list[Row] = []
    failures: dict[str, int] = {}
    for each in names:
        try:
            with shown_progress(cli, f"{done} {each}") as on_progress:
                rows += work(each, on_progress=on_progress)
        except FormationError as exc:
            if len(names) == 1:
                raise
            cli.out.warn(f"cannot {verb} {each}: {exc.message} ({exc.hint})")
            failures[each] = exc.exit_status
    away = {row["name"] for row in backups_of(cli).targets.list() if row.get("is_away")} if rows else set()
    return rows, max((status for each, status in failures.items() if each not in away), default=0)
