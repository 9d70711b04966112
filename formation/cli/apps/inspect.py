"""`formation app list|show|history`: the state of the account's apps."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, cast

import typer

from formation.apps.clones.record import describe_clone, describe_expiry
from formation.apps.engine.urls import Endpoint
from formation.cli.actions.copy_columns import copy_cell, copy_style
from formation.cli.actions.lookup import own_id
from formation.cli.actions.usage_columns import (
    SIZE_COLUMN,
    USED_COLUMN,
    cpu_cell,
    disks_cell,
    memory_cell,
    print_warnings,
    root_cell,
)
from formation.cli.actions.vm_columns import since_text
from formation.cli.apps.group import group
from formation.cli.apps.project import find_app_name
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import PHASE_STYLES, Column
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.own_names import own_name, own_volume, with_noun

if TYPE_CHECKING:
    from formation.api.apps import DataPlace
    from formation.api.records import CopySummaryJson
    from formation.api.volumes import ShownVolume
    from formation.apps.status.app_status import AppStatus, AppSummary, MemberStatus, ReleaseStatus
    from formation.client.backups.folders import AppFolder

    class _VmRow(MemberStatus):
        """A service without a VM has only `service` and `state`."""

        service: str

    class _VolumeRow(ShownVolume):
        copies: CopySummaryJson | None
        own_name: str


App = Annotated[
    str | None, typer.Argument(metavar="[APP]", help="App name. Default: the Compose project in the current directory.")
]

_STYLES = {
    **PHASE_STYLES,
    **dict.fromkeys(("completed", "scheduled", "applied", "healthy"), "green"),
    **dict.fromkeys(("deploying", "applying", "reverted"), "yellow"),
    **dict.fromkeys(("degraded", "interrupted", "missing"), "red"),
    **dict.fromkeys(("down", "removed"), "dim"),
}


def _ready(app: AppSummary) -> str:
    return f"{app['ready_count']}/{len(app['services'])}"


def _nodes(app: AppSummary) -> str:
    return ", ".join(sorted({vm["node"] for service in app["services"] for vm in service["vms"] if vm["node"]}))


def _release(release: ReleaseStatus | None) -> str:
    if release is None:
        return ""
    text = f"{release['number']}, {release['outcome']}, created {since_text(release['created_ms'])} ago"
    text += f", a rollback to {release['rollback_of']}" if release["rollback_of"] else ""
    return f"{text}: {release['reason']}" if release["reason"] else text


def _current_release(app: AppSummary) -> str:
    release = app["release"]
    if release is None or (release["outcome"], app["state"]) != ("failed", "running"):
        return _release(release)
    created = f"created {since_text(release['created_ms'])} ago"
    return f"{release['number']}, {created}; its services became ready late, and formation up completes it"


def _last_attempt(app: AppSummary) -> str:
    return "" if app["newest_release"] == app["release"] else _release(app["newest_release"])


def _app_vm(app: AppSummary) -> str:
    if (vm := app["app_vm"]) is None:
        return ""
    place = f" on {vm['node']}" if vm["node"] else ""
    names = ", ".join(each["name"] for each in app["services"] if any(member["runs_in"] for member in each["vms"]))
    lines = [f"{vm['name']}, {vm['state']}{place}, with {names or 'no service'}", vm["reason"]]
    if memory_cell(use := vm["use"]):
        lines.append(f"{cpu_cell(use)} CPU, {memory_cell(use)} memory and {disks_cell(use)} of data in total")
    return "\n".join(filter(None, lines))


def _clone(app: AppSummary) -> str:
    return f"{describe_clone(clone)}; it {describe_expiry(clone)}" if (clone := app["clone"]) else ""


def _clone_cell(app: AppSummary) -> str:
    if not (clone := app["clone"]):
        return ""
    return f"{clone['original']} ({'' if clone['is_sealed'] else 'unsealed; '}{describe_expiry(clone).removeprefix('is ')})"


def _left_over(app: AppSummary) -> str:
    if not (found := app["interruption"]):
        return ""
    stopped = [f"{own_name(name)} is stopped" for name in found["stopped_vms"]]
    return ", ".join([*stopped, *(f"{with_noun('stand-in', name)} remains" for name in found["stand_ins"])])


def _last_update(app: AppStatus) -> str:
    if not (last := app["last_update"]):
        return ""
    return f"{since_text(last['at_ms'])} ago: {last['text']}\n{last['hint']}".strip()


def _urls(app: AppStatus) -> str:

    endpoints = (Endpoint(**each) for each in app["urls"])
    return "\n".join(f"{each.url}  {each.service}" + (f" ({each.remark})" if each.remark else "") for each in endpoints)


def _allowed(app: AppStatus) -> str:
    return "\n".join(f"{', '.join(node['allowed'])} on {node['name']}" for node in app["access"] if node["allowed"])


def _blocked(app: AppStatus) -> str:
    from formation.apps.access.permissions import how_to_allow

    return "\n".join(
        f"{each['permission']}, {since_text(each['at_ms'])} ago; "
        + how_to_allow(node, app["name"], [each["permission"]], owner=app["owner"])
        for node in app["access"]
        for each in node["blocked"]
    )


def _changes(release: ReleaseStatus) -> str:
    changes = ", ".join(release["changes"])
    if release["is_unattended"]:
        return f"unattended update{changes and ': '}{changes}"
    return f"rollback to {release['rollback_of']}{changes and ': '}{changes}" if release["rollback_of"] else changes


_LIST_COLUMNS: tuple[Column[AppSummary], ...] = (
    Column("NAME", lambda row: row["name"]),
    Column("STATE", lambda row: row["state"], style=lambda row: _STYLES.get(row["state"], "")),
    Column("READY", _ready),
    Column("RELEASE", lambda app: str(app["release"]["number"]) if app["release"] else ""),
    Column("NODES", _nodes),
    Column("UPDATED", lambda app: since_text(app["newest_release"]["created_ms"] if app["newest_release"] else 0)),
)
_CLONE_COLUMN: Column[AppSummary] = Column("CLONE OF", _clone_cell, whole=True)


def _mounted(volume: ShownVolume) -> str:
    if users := volume.get("services"):
        return ", ".join(f"{each['vm']}:{each['path']}" for each in users)
    if not volume["vm"] or volume["path"].startswith(f"{EXPORTS_DIRECTORY}/"):
        # No service sees the path in an app VM or a file server.
        return volume["vm"]
    return f"{volume['vm']}:{volume['path']}"


def _folder_backups(row: AppFolder) -> str:
    if not row["is_included"]:
        return "left out"
    return "included" if row["has_target"] else "none: no target takes it"


_FIELDS: tuple[Column[AppStatus], ...] = (
    Column("Name", lambda row: row["name"]),
    Column("State", lambda row: row["state"], style=lambda row: _STYLES.get(row["state"], "")),
    Column("Ready", lambda app: f"{_ready(app)} services" if app["services"] else ""),
    Column("Release", _current_release),
    Column("Last attempt", _last_attempt),
    Column("URLs", _urls),
    Column("Left over", _left_over),
    Column("Clone", _clone),
    Column("Last update", _last_update),
    Column("Allowed", _allowed),
    Column("Blocked", _blocked),
    Column("App VM", _app_vm),
)
_FOLDER_COLUMNS: tuple[Column[AppFolder], ...] = (
    Column("HOST FOLDER", lambda row: row["path"], whole=True),
    Column("ACCESS", lambda row: "read-only" if row["is_read_only"] else "writable"),
    Column("BACKUPS", _folder_backups),
)
_DATA_COLUMNS: tuple[Column[DataPlace], ...] = (
    Column("DATA", lambda row: row["place"], whole=True),
    Column("KIND", lambda row: row["kind"]),
    Column("PROTECTION", lambda row: row["protection"], whole=True),
)
_VM_COLUMNS: tuple[Column[_VmRow], ...] = (
    Column("SERVICE", lambda row: row["service"]),
    Column("VM", lambda row: row.get("name", ""), whole=True),
    Column("STATE", lambda row: row["state"], style=lambda row: _STYLES.get(row["state"], "")),
    Column("HEALTH", lambda row: row.get("health", ""), style=lambda row: _STYLES.get(row.get("health", ""), "")),
    Column("NODE", lambda row: row.get("node", "")),
    Column("CPU", lambda row: cpu_cell(row.get("use"))),
    Column("MEMORY", lambda row: memory_cell(row.get("use"))),
    Column("DISK", lambda row: root_cell(row.get("use"))),
    Column("IMAGE", lambda row: row.get("image_name", "")),
    Column("ID", lambda row: row.get("vm_id", ""), wide=True),
    Column("REASON", lambda row: row.get("reason", ""), whole=True),
)
_VOLUME_COLUMNS: tuple[Column[_VolumeRow], ...] = (
    Column("VOLUME", lambda row: row["own_name"], whole=True, released_text=lambda row: row["name"]),
    SIZE_COLUMN,
    USED_COLUMN,
    Column("MOUNTED", _mounted, whole=True),
    Column("NODE", lambda row: f"{row['node']}{'' if row['is_node_up'] else ' (unreachable)'}" if row["node"] else ""),
    Column(
        "COPY",
        lambda row: copy_cell(row["copies"]) or _stored_copy(row),
        style=lambda row: copy_style(row["copies"]) if row["copies"] else "",
    ),
)
_HISTORY_COLUMNS: tuple[Column[ReleaseStatus], ...] = (
    Column("RELEASE", lambda row: str(row["number"])),
    Column("CURRENT", lambda release: "yes" if release["is_current"] and release["outcome"] != "removed" else ""),
    Column("OUTCOME", lambda row: row["outcome"], style=lambda row: _STYLES.get(row["outcome"], "")),
    Column("AGE", lambda release: since_text(release["created_ms"])),
    Column("CHANGES", _changes),
    Column("REASON", lambda row: row["reason"], whole=True),
)


def _stored_copy(volume: ShownVolume) -> str:
    """Describe the copy of a volume that no running VM reports on."""
    copy = volume["copy"]
    holders = [holder for holder in copy["holders"] if holder != volume["node"]] if copy else []
    return f"{since_text(copy['taken_ms'])} {', '.join(holders)}" if copy and holders else "none"


@command(group, "list", examples=("formation app list", "formation app list -o json"), aliases=("ls",))
def list_apps(cli: Cli) -> None:
    """List your apps."""
    from formation.apps.status.app_status import app_summaries

    rows = app_summaries(cli.client, own_id(cli))
    # A drill makes a clone unasked, which must not change the columns that scripts read.
    shows_clones = cli.out.has_chosen_columns or (cli.out.is_terminal and any(app["clone"] for app in rows))
    columns = (*_LIST_COLUMNS, _CLONE_COLUMN) if shows_clones else _LIST_COLUMNS
    cli.out.rows(rows, columns, name="name", empty="No apps yet. In a directory with a Compose file: formation up")
    for app in rows:
        if app["interruption"] and app["newest_release"] and cli.out.is_for_people:
            parts = (f"the release of {app['name']} was interrupted", _left_over(app), app["newest_release"]["reason"])
            cli.out.warn("; ".join(filter(None, parts)))


@command(
    group,
    "show",
    examples=("formation app show                 the app of this directory", "formation app show shop -o json"),
    aliases=("inspect", "ps"),
)
def show_app(cli: Cli, app: App = None) -> None:
    """Show an app's services, URLs and volumes, and what they use."""
    from formation.apps.engine.origins import origins_of_volumes
    from formation.apps.status.app_status import app_status, members_of
    from formation.client.backups.folders import replaced_text

    status = app_status(cli.client, own_id(cli), find_app_name(app))
    cli.out.record(status, _FIELDS, name="name")
    if not cli.out.is_for_people:
        return
    vms: list[_VmRow] = [
        {**vm, "service": each["name"]}
        for each in status["services"]
        for vm in each["vms"] or [cast("MemberStatus", {"state": each["state"]})]
    ]
    members = members_of(status)
    copies = {vm["vm_id"]: vm["copies"] for vm in members}
    origins = origins_of_volumes(cli.client, own_id(cli), [volume["name"] for volume in status["volumes"]], app=status["name"])
    volumes: list[_VolumeRow] = [
        {**volume, "copies": copies.get(volume["vm_id"]), "own_name": own_volume(volume["name"], origins)}
        for volume in status["volumes"]
    ]
    if vms:
        cli.out.line("")
        cli.out.rows(vms, _VM_COLUMNS, name="name")
    if volumes and not cli.out.has_chosen_columns:
        cli.out.line("")
        cli.out.rows(volumes, _VOLUME_COLUMNS, name="name")
    # Scripts may read this table. The next one says all of it to people.
    if status["folders"] and not (cli.out.has_chosen_columns or cli.out.is_terminal):
        cli.out.line("")
        cli.out.rows(status["folders"], _FOLDER_COLUMNS, name="path")
    if status["data"] and not cli.out.has_chosen_columns:
        cli.out.line("")
        cli.out.rows(status["data"], _DATA_COLUMNS, name="place")
    for row in status["replaced"]:
        cli.out.hint(f"Note: {replaced_text(row)}")
    print_warnings(cli.out, members)
    if status["state"] == "degraded":
        start = f"formation compose -p {status['name']} start" if status["clone"] else "formation up"
        cli.out.hint(f"Find the cause: formation app logs {status['name']}. Start what is stopped or missing: {start}")


@command(group, "history", examples=("formation app history", "formation app history shop -o json"), aliases=("releases",))
def show_history(cli: Cli, app: App = None) -> None:
    """List an app's releases.

    The last ten are kept. formation app rollback applies an earlier one again.
    """
    from formation.apps.engine.heartbeat import resume_command
    from formation.apps.status.app_status import app_history, find_app

    record = find_app(cli.client, own_id(cli), find_app_name(app))
    cli.out.rows(app_history(record, resume=resume_command(cli.client, record)), _HISTORY_COLUMNS, name="number")
