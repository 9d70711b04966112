"""`formation vm recover --all`: the step after the loss of a machine that brings its VMs and volumes back."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import asdict

from formation.apps.engine.origins import origins_of_volumes
from formation.apps.engine.urls import app_urls
from formation.apps.status.app_status import app_vms
from formation.cli.actions.progress import Progress
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.cli.images.session import image_session
from formation.cli.vms.stranded_apps import AppRecovery
from formation.client.apps.api import Apps
from formation.client.stranded import Stranded, StrandedRecovery
from formation.core.errors import EXIT_PENDING, FormationError, UsageError
from formation.core.own_names import Origins, own_name, own_volume, own_volumes
from formation.core.units import format_duration

_COLUMNS: tuple[Column[Row], ...] = (
    Column("KIND", lambda row: str(row["kind"])),
    Column("NAME", lambda row: str(row["name"]), whole=True),
    Column("WAS ON", lambda row: str(row["node"])),
    Column("CONTINUES", lambda row: _source(row), whole=True),
)


def recover_all(cli: Cli, *, yes: bool, no_wait: bool, timeout_s: float) -> int:
    """Show the plan, ask, and carry it out. Raises FormationError if anything is not back at the end."""
    recovery = AppRecovery(cli.client, cli.signer(), Apps(cli.client, cli.signer, image_session(cli)))
    items = recovery.plan()
    if cli.out.is_for_people:
        _print(cli, items)
    for text in recovery.consequences():
        cli.out.warn(text)
    if not yes and any(not item.problem for item in items):
        refusal = UsageError("the recovery was not confirmed; nothing was changed", hint="confirm it: --yes")
        if not is_confirmed(cli, "\nWhat is not in a copy stays behind on the old node. Continue?", refusal=refusal):
            return 1
    items = recovery.apply(items)
    for app, damage in recovery.damage.items():
        cli.out.warn(f"{app} continues from its older copy, because its last backup is damaged: {damage}")
    if not cli.out.is_for_people:
        _print(cli, items)
    failed = [item for item in items if item.problem]
    origins = origins_of_volumes(cli.client, cli.signer().account_id, [item.name for item in failed if item.kind == "volume"])
    for item in failed:
        cli.out.warn(f"{_title(item, origins)} is not back: {item.problem}")
        cli.out.remark(item.hint and f"Hint: {item.hint}")
    late = {} if no_wait else wait_until_back(cli, recovery, items, timeout_s)
    if failed or late:
        raise FormationError(
            "not everything is back: "
            + ", ".join([*(_name(item, origins) for item in failed), *(f"{own_name(n)} ({s})" for n, s in late.items())]),
            hint="see the cause with formation vm show VM or formation logs VM; retry one that has ended: formation start VM",
        )
    if no_wait:
        return EXIT_PENDING if items else 0
    if items and cli.out.is_for_people:
        cli.out.line("Everything is recovered. What was stopped or down stays so until you start it.")
        owner = cli.signer().account_id
        for app in sorted({item.app for item in items} - {""}):
            for each in app_urls(cli.client, owner, app_vms(cli.client, owner, app)):
                cli.out.line(f"  {app} {each.service}  {each.url}" + (f"  ({each.remark})" if each.remark else ""))
    return 0


def _name(item: Stranded, origins: Origins) -> str:
    return own_volumes([item.name], origins) if item.kind == "volume" else own_name(item.name)


def _title(item: Stranded, origins: Origins) -> str:
    if item.kind == "volume":
        return f"volume {own_volume(item.name, origins)}"
    return f"vm {item.name}" if own_name(item.name) == item.name else own_name(item.name)


def continuation_of(item: Stranded) -> str:
    """Say what becomes of a VM or a volume."""
    return f"cannot continue: {item.problem}" if item.problem else f"continues {_source(asdict(item))}"


def wait_until_back(cli: Cli, recovery: StrandedRecovery, items: Sequence[Stranded], timeout_s: float) -> dict[str, str]:
    """Show the progress, and return the states of the VMs that are not back in time, by name."""
    started_s, before = time.monotonic(), dict[str, str]()
    with Progress(cli.out) as progress:
        for late in recovery.wait(items):
            for name in sorted(before.keys() - late.keys()):
                progress.step(f"{own_name(name)} is back", time.monotonic() - started_s)
            before = late
            if not late or time.monotonic() - started_s > timeout_s:
                break
            progress.tick("; ".join(f"{own_name(name)}: {state}" for name, state in late.items()), started_s)
    return before


def _print(cli: Cli, items: Sequence[Stranded]) -> None:
    cli.out.rows([asdict(item) for item in items], _COLUMNS, name="id", empty="You have nothing on an unreachable node.")


def _source(row: Row) -> str:
    if row["problem"]:
        return "NO: it lacks a usable copy or a host folder"
    if not row["taken_ms"]:
        return "from its image, with a new root disk"
    return f"from a copy that is {format_duration(max(0, int(time.time()) - row['taken_ms'] // 1000))} old"
