"""`formation app logs`: the logs of an app's services, interleaved."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.cli.actions.flags import Follow, Lines, Since
from formation.cli.actions.lookup import own_id
from formation.cli.apps.group import group
from formation.cli.apps.project import find_app_name
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import paint
from formation.cli.framework.terminal_text import printable_lines, without_sequences
from formation.client.vms.condition import service_of
from formation.core.errors import FormationError, UnavailableError

# Red is left out, because it would look like an error.
COLOURS = ("cyan", "yellow", "green", "magenta", "blue")


@command(
    group,
    "logs",
    examples=(
        "formation app logs -f              all services of this directory's app",
        "formation app logs -f web worker   only these services",
        "formation app logs shop db --since 10m -t",
    ),
    output=False,
)
def show_app_logs(
    cli: Cli,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[APP] [SERVICE...]", help="Default: all services of the current directory's Compose project."),
    ] = None,
    app: Annotated[
        str | None, typer.Option("--project-name", "-p", metavar="APP", help="The app; all arguments are then services.")
    ] = None,
    follow: Follow = False,
    lines: Lines = None,
    since: Since = None,
    timestamps: Annotated[bool, typer.Option("--timestamps", "-t", help="Prefix each line with its time in UTC.")] = False,
) -> int:
    """Show an app's logs.

    Lines are ordered by time, and begin with their service. --follow continues across restarts and updates. Without it, the
    exit status is 3 if a log was unavailable.
    """
    from formation.apps.status.app_status import app_vms
    from formation.apps.status.logs import app_logs
    from formation.client.vms.log_lines import format_time

    app, services = (app, names or []) if app else _split(cli, names or [])
    vms = app_vms(cli.client, own_id(cli), app)
    colours = {name: index for index, name in enumerate(sorted(set(map(service_of, vms))))}
    shown = (vm["spec"]["name"] for vm in vms if not services or service_of(vm) in services)
    width, status = max((len(name.removeprefix(f"{app}-")) for name in shown), default=0), 0
    for line in app_logs(cli.client, cli.signer(), app, services, lines=lines, since=since or "", follow=follow):
        label = line.vm.removeprefix(f"{app}-")
        if line.is_notice:
            cli.out.warn(f"no log of {label}: {line.text}")
            status = UnavailableError.exit_status
            continue
        width = max(width, len(label))
        colour = COLOURS[colours.setdefault(line.service, len(colours)) % len(COLOURS)]
        prefix = paint(f"{label:<{width}} |", colour, color=cli.out.color_out)
        prefix += f" {format_time(line.time_ms)}" if timestamps else ""
        print_log_text(cli, f"{prefix} ", line.text)
    return status


def print_log_text(cli: Cli, prefix: str, text: str, *, is_error: bool = False) -> None:
    """Print a guest's line after a prefix that is already printable."""
    # A carriage return would let a guest overwrite its prefix with another service's.
    for part in without_sequences(text).lstrip("\r").split("\r"):
        cli.out.styled_line(prefix + printable_lines(part), is_error=is_error)


def _split(cli: Cli, names: list[str]) -> tuple[str, list[str]]:
    """Tell the app from its services. A service of the current directory's app takes precedence over an app of its name."""
    from formation.apps.engine.records import list_apps

    if not names:
        return find_app_name(None), []
    try:
        here = find_app_name(None)
    except FormationError:
        return names[0], names[1:]
    apps = {record.name: record for record in list_apps(cli.client, own_id(cli))}
    releases = apps[here].releases if here in apps else ()
    is_service = any(service.name == names[0] for release in releases for service in release.services)
    return (names[0], names[1:]) if names[0] in apps and not is_service else (here, names)
