"""`formation top|bugreport|demo`: the flags of programs that take long to import, which their help shall not wait for."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Annotated

import typer

from formation.cli.command import command, root
from formation.cli.context import Cli

_BUGREPORT_EXAMPLES = (
    "formation bugreport                             a file in this folder",
    "formation bugreport --out /tmp/report.tar.gz",
    "tar -xOf /tmp/report.tar.gz | less              read it before you send it",
)
_DEMO_EXAMPLES = (
    "formation demo                 cleans up behind itself",
    "formation demo --keep          leaves it running, to try things",
)


@command(root, "top", examples=("formation top     q leaves, ? shows the keys",), output=False)
def _top(
    cli: Cli,
    interval: Annotated[str, typer.Option("--interval", metavar="DURATION", help="Between looks at the node.")] = "2s",
    read_only: Annotated[bool, typer.Option("--read-only", help="No key changes a VM, or enters one.")] = False,
) -> None:
    """Watch nodes, VMs, events, images, networks, peers and the state live."""
    from formation.cli.tui.app import run_top
    from formation.core.units import parse_duration_s

    run_top(cli, interval_s=parse_duration_s(interval, what="--interval"), is_read_only=read_only)


@command(root, "bugreport", examples=_BUGREPORT_EXAMPLES)
def _bugreport(
    cli: Cli,
    out: Annotated[Path | None, typer.Option("--out", metavar="FILE", help="Where to; must not exist.")] = None,
) -> None:
    """Write one archive that tells how this machine's node is, without keys, tokens and what VMs are given."""
    import_module("formation.cli.bugreport").write_report(cli, out)


@command(root, "demo", examples=_DEMO_EXAMPLES, output=False, common=False)
def _demo(
    cli: Cli,
    keep: Annotated[bool, typer.Option("--keep", help="Leave everything running at the end.")] = False,
    stop: Annotated[Path | None, typer.Option("--stop", metavar="DIRECTORY", help="End a demo that was kept.")] = None,
) -> None:
    """Show it all on this machine: four nodes, an image, VMs, and one node killed and brought back."""
    import_module("formation.cli.demo").run_demo(keep=keep, stop=stop)
