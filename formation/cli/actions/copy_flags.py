"""The flags that choose a VM's copy policy, shared by `vm create` and `vm update`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.node import LIST_NODES
from formation.core.errors import UsageError
from formation.core.own_names import own_name
from formation.core.units import format_names, parse_duration_s

if TYPE_CHECKING:
    from formation.cli.framework.context import Cli
    from formation.core.event import VmRequested

# Node names that fit in one line of a warning.
_NAMED_COUNT_MAX = 5

Copies = Annotated[
    int | None,
    typer.Option(
        "--copies", metavar="COUNT", help="Other nodes that keep a copy of its disks. Default: 1 with a volume, otherwise 0."
    ),
]
CopyEvery = Annotated[
    str | None, typer.Option("--copy-every", metavar="DURATION", help="Time between copies, from 5s to 1d. Default: 1m.")
]
KeepHourly = Annotated[
    int | None, typer.Option("--keep-hourly", metavar="COUNT", help="Number of hourly backups to keep. Default: 24.")
]
KeepDaily = Annotated[
    int | None, typer.Option("--keep-daily", metavar="COUNT", help="Number of daily backups to keep. Default: 7.")
]
KeepDeleted = Annotated[
    str | None, typer.Option("--keep-deleted", metavar="DURATION", help="How long backups outlive the VM. Default: 7d.")
]


def parse_copy_flags(
    copies: int | None, *, every: str | None, hourly: int | None, daily: int | None, deleted: str | None
) -> dict[str, int]:
    """Return the fields of `CopyPolicy` that the flags set. Raises UsageError for an invalid flag."""
    flags: dict[str, tuple[str, int | str | None]] = {
        "count": ("--copies", copies),
        "every_s": ("--copy-every", every),
        "hourly": ("--keep-hourly", hourly),
        "daily": ("--keep-daily", daily),
        "keep_deleted_s": ("--keep-deleted", "0s" if deleted == "0" else deleted),
    }
    return {field: _parse(field, flag, given) for field, (flag, given) in flags.items() if given is not None}


def _parse(field: str, flag: str, given: int | str) -> int:
    from formation.cli.actions.copy_columns import whole_duration
    from formation.client.vms.copy_policy import RANGES

    low, high = RANGES[field]
    value = parse_duration_s(given, what=flag) if isinstance(given, str) else given
    if not low <= value <= high:
        allowed = f"{whole_duration(low)} to {whole_duration(high)}" if isinstance(given, str) else f"{low} to {high}"
        raise UsageError(f"{flag}: {str(given)[:40]} is out of range", hint=f"give {allowed}")
    return round(value)


def choose_copies(cli: Cli, request: VmRequested) -> VmRequested:
    """Give a new VM with a volume the default policy, and warn if its data will have no copy."""
    from formation.client.vms.copy_policy import nodes_without_copies, with_default_copies

    spec = request.spec
    if not (spec.volumes if spec.copies is None else spec.copies.count):
        return request
    nodes = cli.client.fetch(LIST_NODES)
    older = format_names(nodes_without_copies(nodes), count_max=_NAMED_COUNT_MAX)
    if older and spec.copies is None:
        cli.out.warn(
            f"{own_name(spec.name)} will have no copy; upgrade {older}, then run formation vm update {spec.name} --copies 1"
        )
    elif len(nodes) == 1 and not older:
        cli.out.warn(
            f"{own_name(spec.name)} will have no copy until the cluster has another node; its backups stay on this one"
        )
    return with_default_copies(request, nodes)
