"""Options of `formation top|bugreport|demo`. Their implementations are slow to import, so they load only when run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli

_BUGREPORT_EXAMPLES = (
    "formation bugreport                             write to the current directory",
    "formation bugreport --out /tmp/report.tar.gz",
    "tar -xOf /tmp/report.tar.gz | less              review it before you send it",
)
_DEMO_EXAMPLES = (
    "formation demo                 run the demo, then clean up",
    "formation demo --keep          leave the cluster running to experiment with",
)


@command(root, "top", examples=("formation top     press ? for the keys, q to quit",), output=False)
def _top(
    cli: Cli,
    interval: Annotated[str, typer.Option("--interval", metavar="DURATION", help="Time between refreshes.")] = "2s",
    read_only: Annotated[bool, typer.Option("--read-only", help="Disable the keys that change a VM or connect to it.")] = False,
) -> None:
    """Watch the cluster in a terminal.

    Shows your apps and what needs attention. Further panes show nodes, VMs, events, images, networks, peers and the
    replicated state.
    """
    from formation.cli.tui.app import run_top
    from formation.core.units import parse_duration_s

    run_top(cli, interval_s=parse_duration_s(interval, what="--interval"), is_read_only=read_only)


@command(root, "bugreport", examples=_BUGREPORT_EXAMPLES)
def _bugreport(
    cli: Cli,
    out: Annotated[Path | None, typer.Option("--out", metavar="FILE", help="Output file; must not exist yet.")] = None,
) -> None:
    """Write a diagnostic archive.

    The archive describes this machine's node. It contains no keys, tokens, or data passed to VMs.
    """
    from formation.cli.node.bugreport import write_report

    write_report(cli, out)


@command(root, "demo", examples=_DEMO_EXAMPLES, output=False, common=False)
def _demo(
    cli: Cli,
    keep: Annotated[bool, typer.Option("--keep", help="Leave the demo cluster running.")] = False,
    stop: Annotated[
        Path | None, typer.Option("--stop", metavar="DIRECTORY", help="Stop a demo that was started with --keep.")
    ] = None,
) -> None:
    """Run a demo cluster on this machine.

    Forms a cluster of four voters and a worker, builds an image, runs VMs, then kills one voter and restarts it.
    """
    from formation.cli.demo.run import run_demo

    run_demo(keep=keep, stop=stop)
