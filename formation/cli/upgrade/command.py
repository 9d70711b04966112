"""`formation upgrade`."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from formation import __version__
from formation.cli.framework.command import Yes, command, root
from formation.cli.framework.context import Cli
from formation.core.errors import FormationError, UsageError
from formation.core.units import parse_duration_s

if TYPE_CHECKING:
    from formation.cli.upgrade.machine import Machine

EXAMPLES = (
    "git pull && formation upgrade                        install what the clone has now",
    "formation upgrade https://example.org/formation.git --tag v0.6.0",
    "formation upgrade formation-0.6.0-py3-none-any.whl",
    "formation upgrade --undo                             return to the previous version",
)
_OUTCOMES = {
    "checking": "is being checked",
    "done": "passed its checks",
    "undone": "failed, and was undone",
    "failed": "failed, and there was no other version",
    "interrupted": "was interrupted, and undone",
}


@command(root, "upgrade", examples=EXAMPLES)
def upgrade(
    cli: Cli,
    source: Annotated[
        str | None, typer.Argument(metavar="[SOURCE]", help="A clone, a git URL or a wheel. Default: what you installed from.")
    ] = None,
    tag: Annotated[str | None, typer.Option("--tag", metavar="TAG", help="The git tag, branch or commit to install.")] = None,
    undo: Annotated[bool, typer.Option("--undo", help="Return to the previous version.")] = False,
    finish: Annotated[bool, typer.Option("--finish", help="End the trial: turn new features on, and give up --undo.")] = False,
    status: Annotated[bool, typer.Option("--status", help="Show the installed versions, and change nothing.")] = False,
    local: Annotated[bool, typer.Option("--local", help="Only this machine, and not your others.")] = False,
    timeout: Annotated[
        str, typer.Option("--timeout", metavar="DURATION", help="How long the node and its apps may take to be healthy.")
    ] = "5m",
    yes: Yes = False,
    after_apt: Annotated[str | None, typer.Option("--after-apt", hidden=True)] = None,
) -> None:
    """Upgrade Formation, and undo that if it fails.

    Installs the new version beside the old one, and opens a copy of the node's state with it. Then it restarts the node, checks
    the node and its apps, and switches back if they work less well than before. Apps keep running. In a cluster, your machines
    are upgraded one by one.
    """
    from formation.cli.upgrade import level, package
    from formation.cli.upgrade.machine import this_machine
    from formation.packaging.units import is_package

    if undo + finish + status + (source is not None or tag is not None) > 1:
        raise UsageError("give only one of SOURCE, --undo, --finish and --status", hint="formation upgrade --help")
    timeout_s = parse_duration_s(timeout, what="--timeout")
    if finish:
        level.finish_trial(cli)
        return
    with this_machine(cli, timeout_s=timeout_s, is_sure=yes) as machine:
        if after_apt is not None:
            package.finish_installation(machine.cli, after_apt, timeout_s=timeout_s)
        elif is_package() and not status:
            raise package.use_apt(is_undo=undo)
        elif not status:
            _change(cli, machine, source, tag, is_undo=undo, is_local=local)
        _show(cli, machine, is_all=status)


def _change(cli: Cli, machine: Machine, source: str | None, tag: str | None, *, is_undo: bool, is_local: bool) -> None:
    from formation.cli.upgrade.cluster import upgrade_machines

    wheel = None if is_undo else machine.wheel_of(source, tag, node_version="" if is_local else _node_version(cli))

    def change_this_machine() -> None:
        if wheel is None:
            machine.undo()
        else:
            machine.upgrade(wheel)

    has_node = machine.cli.path("node.manifest").exists() and not cli.is_remote
    if is_local:
        change_this_machine()
    else:
        upgrade_local = change_this_machine if has_node else None
        upgrade_machines(replace(cli), wheel.path if wheel else None, upgrade_local=upgrade_local, yes=machine.is_sure)


def _node_version(cli: Cli) -> str:
    """Return that of the connected node; empty if it does not respond."""
    from formation.api.node import GET_STATUS

    try:
        return replace(cli).own_client.fetch(GET_STATUS)["node"]["version"]
    except FormationError:
        return ""


def _show(cli: Cli, machine: Machine, *, is_all: bool) -> None:
    import msgspec

    from formation.cli.upgrade.level import check_way_back, describe_level
    from formation.packaging.installation import PREVIOUS

    installation = machine.installation
    current, previous, record = installation.copy(), installation.copy(PREVIOUS), installation.last_upgrade()
    if not cli.out.is_for_people:
        shown = {
            "version": current.identity.version if current else __version__,
            "current": current and current.identity,
            "previous": previous and previous.identity,
            "last_upgrade": record and msgspec.structs.replace(record, units={}),
        }
        cli.out.record(msgspec.to_builtins(shown), (), name="version")
        return
    cli.out.line(f"This machine has Formation {current.identity.label if current else __version__}.")
    if previous is not None:
        with suppress(FormationError):
            check_way_back(machine.cli, previous.identity.version)
            cli.out.line(f"The previous version, for formation upgrade --undo, is {previous.identity.label}.")
    if record is not None and is_all:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(record.at_ms / 1000))
        outcome = ": ".join(filter(None, (_OUTCOMES[record.outcome], record.reason)))
        cli.out.line(f"The switch to {record.new.label} on {when} {outcome}.")
    if _node_version(cli):
        describe_level(replace(cli))
