"""The commands, in the order in which people meet them.

What a command needs beyond its flags is imported when it is called.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.main import get_command

from formation import __version__
from formation.cli import account, api, cell, config, dns, image, key, net, network, op, peer, state, value, vm, vm_guest, voter
from formation.cli import dns_setup as _dns_setup  # noqa: F401 - its command is in the group of `dns` by its import
from formation.cli import image_build as _image_build
from formation.cli import image_exchange as _image_exchange  # noqa: F401 - the same
from formation.cli import image_history as _image_history  # noqa: F401 - the same
from formation.cli import image_tag as _image_tag  # noqa: F401 - its command is in the group of `image` by its import
from formation.cli import ingress as _ingress  # noqa: F401 - its commands are in the group of `net` by its import
from formation.cli import migrate as _migrate  # noqa: F401 - its command is in the group of `vm` by its import
from formation.cli import net_devices as _net_devices  # noqa: F401 - its commands are in the group of `net` by its import
from formation.cli import net_networks as _net_networks  # noqa: F401 - the same
from formation.cli import net_path as _net_path  # noqa: F401 - its commands are in the group of `net` by its import
from formation.cli import node_look as _node_look  # noqa: F401 - its commands are in the group of `node` by its import
from formation.cli import vm_change as _vm_change  # noqa: F401 - its commands are in the group of `vm` by its import
from formation.cli import vm_look as _vm_look  # noqa: F401 - the same
from formation.cli import vm_scale as _vm_scale  # noqa: F401 - the same
from formation.cli import vm_snapshot as _vm_snapshot  # noqa: F401 - the same
from formation.cli import vm_update as _vm_update  # noqa: F401 - the same
from formation.cli.command import HELP_NAMES, command
from formation.cli.completion import EXAMPLES as COMPLETION_EXAMPLES
from formation.cli.completion import print_completion
from formation.cli.context import Cli
from formation.cli.context_command import group as context_group
from formation.cli.cordon import CORDON_EXAMPLES, DRAIN_EXAMPLES, UNCORDON_EXAMPLES, cordon_node, drain_node, uncordon_node
from formation.cli.dashboard import EXAMPLES as DASHBOARD_EXAMPLES
from formation.cli.dashboard import open_dashboard
from formation.cli.doctor import EXAMPLES as DOCTOR_EXAMPLES
from formation.cli.doctor import examine
from formation.cli.events import EXAMPLES as EVENTS_EXAMPLES
from formation.cli.events import show_events
from formation.cli.help import EXAMPLES as HELP_EXAMPLES
from formation.cli.help import show_help
from formation.cli.init import EXAMPLES as INIT_EXAMPLES
from formation.cli.init import init
from formation.cli.node_command import group as node_group
from formation.cli.plain_values import PlainGroup
from formation.cli.status import EXAMPLES as STATUS_EXAMPLES
from formation.cli.status import show_status
from formation.cli.vm_create import EXAMPLES as CREATE_EXAMPLES
from formation.cli.vm_create import create_vm

_EPILOG = """First steps:

\b
  formation init                          keys and a network of this machine alone
  formation node                          run it
  formation image build examples/hello    make an image
  formation create hello                  run it in a VM

Each command has examples: formation COMMAND --help

What holds for all of them: formation help topics
"""


_BUGREPORT_EXAMPLES = (
    "formation bugreport                             a file in this folder",
    "formation bugreport --out /tmp/report.tar.gz",
    "tar -xOf /tmp/report.tar.gz | less              read it before you send it",
)
_DEMO_EXAMPLES = (
    "formation demo                 cleans up behind itself",
    "formation demo --keep          leaves it running, to try things",
)


def make_command(arguments: Sequence[str] = ()) -> Any:
    """The command line, ready for `main`.

    Args:
      arguments: what will be run with it; a command that they name is all that there is then.
    """
    app = typer.Typer(
        name="formation",
        cls=PlainGroup,
        epilog=_EPILOG,
        rich_markup_mode=None,
        context_settings=HELP_NAMES,
        pretty_exceptions_enable=False,
    )
    app.callback(invoke_without_command=True)(_root)
    _add_commands(app)
    return get_command(_only_called(app, arguments))


def _only_called(app: typer.Typer, arguments: Sequence[str]) -> typer.Typer:
    """Without the commands beside the one that is called: typer takes 1 ms to get ready for each, and there are 140.

    Help names groups, and needs nothing of what is in them. A word that is no command is looked for among all.
    """
    called = arguments[0] if arguments else ""
    commands = [info for info in app.registered_commands if info.name == called]
    groups = [copy(info) for info in app.registered_groups if info.name == called]
    if called in HELP_NAMES["help_option_names"]:
        commands, groups = app.registered_commands, [copy(info) for info in app.registered_groups]
    elif not commands and not groups:
        return app
    for group in groups:
        assert group.typer_instance is not None
        inner = group.typer_instance
        group.typer_instance = _only_called(inner, arguments[1:]) if group.name == called else _with_only(inner, [], [])
    return _with_only(app, commands, groups)


def _with_only(app: typer.Typer, commands: list[Any], groups: list[Any]) -> typer.Typer:
    # The groups are their modules' own, and stay as they are.
    only = copy(app)
    only.registered_commands, only.registered_groups = commands, groups
    return only


def _root(
    context: typer.Context, version: Annotated[bool, typer.Option("--version", "-V", help="Print the version.")] = False
) -> None:
    """One cloud without a centre, run by the machines of the people who use it."""
    if version:
        typer.echo(f"formation {__version__}")
        raise typer.Exit
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())


def _add_commands(app: typer.Typer) -> None:
    command(app, "create", examples=CREATE_EXAMPLES, aliases=("launch", "run"))(create_vm)
    command(app, "ps", examples=vm.LIST_EXAMPLES)(vm.list_vms)
    command(app, "ssh", examples=vm_guest.SSH_EXAMPLES, output=False, passes_on=True)(vm_guest.log_in)
    command(app, "logs", examples=vm.LOGS_EXAMPLES, output=False)(vm.show_logs)
    command(app, "status", examples=STATUS_EXAMPLES, forwarded=True)(show_status)
    command(app, "doctor", examples=DOCTOR_EXAMPLES, forwarded=True)(examine)
    command(app, "bugreport", examples=_BUGREPORT_EXAMPLES)(_bugreport)
    command(app, "events", examples=EVENTS_EXAMPLES, aliases=("event",))(show_events)
    command(app, "top", examples=("formation top     q leaves, ? shows the keys",), output=False)(_top)
    command(app, "dashboard", examples=DASHBOARD_EXAMPLES)(open_dashboard)
    command(app, "cordon", examples=CORDON_EXAMPLES, output=False)(cordon_node)
    command(app, "uncordon", examples=UNCORDON_EXAMPLES, output=False)(uncordon_node)
    command(app, "drain", examples=DRAIN_EXAMPLES, output=False)(drain_node)
    app.add_typer(vm.group, name="vm")
    app.add_typer(image.group, name="image")
    app.add_typer(node_group, name="node")
    app.add_typer(config.group, name="config")
    app.add_typer(key.group, name="key")
    app.add_typer(account.group, name="account")
    app.add_typer(account.grant_group, name="grant")
    app.add_typer(value.group, name="value")
    app.add_typer(value.claim_group, name="claim")
    app.add_typer(context_group, name="context")
    app.add_typer(network.group, name="network")
    app.add_typer(cell.group, name="cell")
    app.add_typer(voter.group, name="voter")
    app.add_typer(peer.group, name="peer")
    app.add_typer(net.group, name="net")
    app.add_typer(dns.group, name="dns")
    app.add_typer(state.group, name="state")
    app.add_typer(op.group, name="op")
    command(app, "init", examples=INIT_EXAMPLES, common=False)(init)
    command(app, "api", examples=api.EXAMPLES, output=False)(api.call_api)
    command(app, "demo", examples=_DEMO_EXAMPLES, output=False, common=False)(_demo)
    command(app, "completion", examples=COMPLETION_EXAMPLES, output=False, common=False)(print_completion)
    command(app, "help", examples=HELP_EXAMPLES, output=False, common=False)(show_help)
    command(app, "version", examples=("formation version -o json",), common=False)(_version)
    command(app, "pack", examples=_image_build.BUILD_EXAMPLES, hidden=True)(_image_build.build_image)


def _top(
    cli: Cli,
    interval: Annotated[str, typer.Option("--interval", metavar="DURATION", help="Between looks at the node.")] = "2s",
    read_only: Annotated[bool, typer.Option("--read-only", help="No key changes a VM, or enters one.")] = False,
) -> None:
    """Watch nodes, VMs, events, images, networks, peers and the state live."""
    from formation.cli.tui.app import run_top
    from formation.core.units import parse_duration_s

    run_top(cli, interval_s=parse_duration_s(interval, what="--interval"), is_read_only=read_only)


def _bugreport(
    cli: Cli,
    out: Annotated[Path | None, typer.Option("--out", metavar="FILE", help="Where to; must not exist.")] = None,
) -> None:
    """Write one archive that tells how this machine's node is, without keys, tokens and what VMs are given."""
    import_module("formation.cli.bugreport").write_report(cli, out)


def _version(cli: Cli) -> None:
    """Print the version."""
    import platform

    from formation.cli.output import Column

    shown = {"version": __version__, "python": platform.python_version()}
    if cli.out.is_for_people:
        cli.out.line(f"formation {__version__}")
    else:
        cli.out.record(shown, (Column("Version", lambda row: str(row["version"])),), name="version")


def _demo(
    cli: Cli,
    keep: Annotated[bool, typer.Option("--keep", help="Leave everything running at the end.")] = False,
    stop: Annotated[Path | None, typer.Option("--stop", metavar="DIRECTORY", help="End a demo that was kept.")] = None,
) -> None:
    """Show it all on this machine: four nodes, an image, VMs, and one node killed and brought back."""
    import_module("formation.cli.demo").run_demo(keep=keep, stop=stop)
