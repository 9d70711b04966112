"""`formation disk`: list, export and remove retained disks, and export a stopped VM's disks."""

from __future__ import annotations

from base64 import urlsafe_b64encode
from pathlib import Path
from typing import Annotated

import typer

from formation.api.disks import LIST_DISKS, REMOVE_DISKS, STALL_S_MAX, RetainedDisks
from formation.cli.actions.lookup import find_vm
from formation.cli.actions.vm_columns import since_text
from formation.cli.framework.command import Yes, command, root_group
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.errors import ConflictError, HostError, NotFoundError, UnavailableError, UsageError
from formation.core.files.atomic_write import write_stream
from formation.core.ids import pick_by_name_or_prefix
from formation.core.model.workload.reasons import BEFORE_REPAIR
from formation.core.units import format_size

group = root_group("disk")

_ID_PREFIX = "disk-"

AsOperator = Annotated[
    bool, typer.Option("--as-operator", help="Act as this node's operator, on disks of any owner. Only on the node's machine.")
]


def _contents(row: RetainedDisks) -> str:
    return ", ".join((*row["disks"], *(f"snapshot {name}" for name in row["snapshots"])))


DISK_COLUMNS: tuple[Column[RetainedDisks], ...] = (
    Column("ID", lambda row: row["id"]),
    Column("VM", lambda row: (row["name"] or row["vm_id"]) if row["vm_id"] else "-"),
    Column("NODE", lambda row: row["node"]),
    Column("DISKS", _contents),
    Column("SIZE", lambda row: format_size(row["size_bytes"])),
    Column("AGE", lambda row: since_text(row["written_ms"])),
    Column("FENCE", lambda row: ".".join(map(str, row["fence"]))),
    Column("REASON", lambda row: row["reason"]),
    Column("VM ID", lambda row: row["vm_id"], wide=True),
    Column("OWNER", lambda row: row["owner"], wide=True),
)


@command(group, "list", examples=("formation disk list", "formation disk list -o json"), aliases=("ls",))
def list_disks(cli: Cli) -> None:
    """List retained disks.

    VMs leave these behind after a failover, a recovery or a state import. AGE is the time since the last write.
    """
    rows, unreachable = retained_disks(cli)
    cli.out.rows(rows, DISK_COLUMNS, name="id", empty="No retained disks.")
    if unreachable:
        cli.out.remark(f"No response from: {', '.join(unreachable)}. Their disks are not listed.")
    of_vms = [row for row in rows if "root" in row["disks"] and row["reason"] != BEFORE_REPAIR]
    if of_vms and cli.out.is_for_people:
        cli.out.hint(f"Start a VM from them: formation vm recover {of_vms[0]['name'] or 'NAME'} --disk {of_vms[0]['id']}")


@command(
    group,
    "export",
    examples=(
        "formation disk export disk-ab3de5gh7j old.tar    retained disks",
        "formation disk export db db.tar                  the disks of a stopped VM",
    ),
)
def export_disks(
    cli: Cli,
    source: Annotated[str, typer.Argument(metavar="DISK|VM", help="Id of retained disks, or a stopped VM.")],
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The archive to write; must not exist.")],
    as_operator: AsOperator = False,
) -> None:
    """Export disks to a tar archive.

    The archive is sparse and includes snapshots. Each disk in it is a raw ext4 image.
    """
    if file.exists():
        raise HostError(f"{file} already exists", hint="choose another name")
    object_id, node_id = _locate(cli, source)
    permit = b"" if as_operator else cli.permit("disk.export", object_id, node=node_id)
    chunks = cli.client.stream(f"/v1/disks/{object_id}/export", permit=permit, timeout_s=STALL_S_MAX)
    next(chunks)
    try:
        size_bytes = write_stream(chunks, file)
    except UnavailableError as exc:
        raise UnavailableError(
            f"the export of {source} was interrupted, and {file} was not written",
            hint="keep the VM stopped and try again; the log of the node that has the disks names the cause",
        ) from exc
    shown = {"path": str(file), "size_bytes": size_bytes}
    cli.out.record(shown, (Column("Wrote", lambda row: f"{row['path']}, {format_size(size_bytes)}"),), name="path")
    cli.out.hint(f"Unpack it: tar -xf {file}")


@command(
    group, "remove", examples=("formation disk remove disk-ab3de5gh7j    asks first, on a terminal",), aliases=("rm", "delete")
)
def remove_disks(
    cli: Cli,
    disks: Annotated[list[str], typer.Argument(metavar="DISK...", help="Ids of retained disks, or unique prefixes.")],
    yes: Yes = False,
    as_operator: AsOperator = False,
) -> int:
    """Delete retained disks permanently."""
    found = [find_disks(cli, wanted) for wanted in disks]
    what = "; ".join(f"{row['id']} ({_contents(row)} of {row['name'] or 'an unknown VM'})" for row in found)
    refusal = UsageError(f"this would delete {what}; nothing was deleted", hint="confirm it: --yes")
    if not yes and not is_confirmed(cli, f"Delete {what} permanently?", refusal=refusal, declined="Nothing was deleted."):
        return 1
    for row in found:
        permit = b"" if as_operator else cli.permit("disk.remove", row["id"], node=row["node_id"])
        body = {"permit": urlsafe_b64encode(permit).decode(), "as_operator": as_operator}
        cli.client.post(REMOVE_DISKS, row["id"], body=body)
        if cli.out.is_for_people:
            cli.out.line(f"{row['id']} is deleted")
    if not cli.out.is_for_people:
        cli.out.rows(found, DISK_COLUMNS, name="id")
    return 0


def retained_disks(cli: Cli) -> tuple[list[RetainedDisks], list[str]]:
    """Return all retained sets, most recently written first, and the names of the nodes that did not respond."""
    response = cli.client.fetch(LIST_DISKS)
    return sorted(response["disks"], key=lambda row: -row["written_ms"]), response["unreachable"]


def find_disks(cli: Cli, wanted: str) -> RetainedDisks:
    """Look up a retained set by id or unique prefix. Raises NotFoundError or ConflictError unless exactly one matches."""
    rows, unreachable = retained_disks(cli)
    try:
        disk_id = pick_by_name_or_prefix(wanted, candidates={(row["id"], row["id"]) for row in rows}, what="disk")
    except NotFoundError as exc:
        silent = f"; no response from {', '.join(unreachable)}" if unreachable else ""
        raise NotFoundError(f"no retained disks match {wanted!r}{silent}", hint="formation disk list") from exc
    matches = [row for row in rows if row["id"] == disk_id]
    if len(matches) > 1:
        nodes = " and ".join(row["node"] for row in matches)
        raise ConflictError(f"{nodes} each report {disk_id}", hint="stop the node that should not have it, and try again")
    return matches[0]


def _locate(cli: Cli, source: str) -> tuple[str, str]:
    """Return the id of a VM or of retained disks, and the id of the node that has the disks."""
    try:
        vm = find_vm(cli, source)
    except NotFoundError:
        if not source.startswith(_ID_PREFIX):
            raise
        row = find_disks(cli, source)
        return row["id"], row["node_id"]
    if not vm["placement"]:
        raise NotFoundError(f"{source} is not placed on a node, so it has no disks", hint="formation disk list")
    return vm["vm_id"], vm["placement"]["node_id"]
