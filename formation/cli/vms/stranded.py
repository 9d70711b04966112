"""`formation vm recover --all`: the step after the loss of a machine that brings its VMs and volumes back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict

from formation.apps.engine.origins import origins_of_volumes
from formation.apps.engine.progress import Reporter
from formation.apps.engine.urls import app_urls
from formation.apps.recovery.stranded_apps import AppRecovery, origin_text
from formation.apps.status.app_status import app_vms
from formation.cli.actions.live_progress import live_progress
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.client.stranded import Stranded
from formation.core.errors import EXIT_PENDING, FormationError, UsageError
from formation.core.own_names import Origins, own_name, own_volume, own_volumes

_COLUMNS: tuple[Column[Row], ...] = (
    Column("KIND", lambda row: str(row["kind"])),
    Column("NAME", lambda row: str(row["name"]), whole=True),
    Column("WAS ON", lambda row: str(row["node"])),
    Column("CONTINUES", lambda row: _source(row), whole=True),
)


def recover_all(cli: Cli, *, yes: bool, no_wait: bool, timeout_s: float) -> int:
    """Show the plan, ask, and carry it out. Raises FormationError if anything is not back at the end."""
    recovery = AppRecovery(cli.client, cli.signer())
    items = recovery.plan()
    if cli.out.is_for_people:
        _print(cli, items)
    for text in recovery.consequences():
        cli.out.warn(text)
    if not yes and any(not item.problem for item in items):
        refusal = UsageError("the recovery was not confirmed; nothing was changed", hint="confirm it: --yes")
        if not is_confirmed(cli, "\nWhat is not in a copy stays behind on the old node. Continue?", refusal=refusal):
            return 1
    with live_progress(cli, "the home") as on_progress:
        recovery.report = Reporter(on_progress)
        items = recovery.apply(items)
        late = {} if no_wait else recovery.wait_until_back(items, timeout_s)
    for text in recovery.damage_warnings():
        cli.out.warn(text)
    if not cli.out.is_for_people:
        _print(cli, items)
    failed = [item for item in items if item.problem]
    origins = origins_of_volumes(cli.client, cli.signer().account_id, [item.name for item in failed if item.kind == "volume"])
    for item in failed:
        cli.out.warn(f"{_title(item, origins)} is not back: {item.problem}")
        cli.out.remark(item.hint and f"Hint: {item.hint}")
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


def _print(cli: Cli, items: Sequence[Stranded]) -> None:
    cli.out.rows([asdict(item) for item in items], _COLUMNS, name="id", empty="You have nothing on an unreachable node.")


def _source(row: Row) -> str:
    if row["problem"]:
        return "NO: it lacks a usable copy or a host folder"
    return origin_text(row["taken_ms"])
