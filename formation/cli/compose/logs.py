"""`formation compose logs`, and the logs that `up` attaches to."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.vms import ShownVm
from formation.cli.apps.logs import COLOURS, print_log_text
from formation.cli.compose.group import verb
from formation.cli.compose.project import Index, Project, Services, replica_of
from formation.cli.compose.states import has_ended, is_auxiliary
from formation.cli.framework.output import paint
from formation.client.vms.condition import service_of
from formation.client.vms.log_lines import SHELL_OFFER, TAIL_COUNT_MAX, format_time
from formation.core.errors import UsageError

if TYPE_CHECKING:
    from formation.apps.status.logs import LogLine

NoPrefix = Annotated[bool, typer.Option("--no-log-prefix", help="Do not begin each line with its service.")]
_UNIX_TIME = re.compile(r"[0-9]{1,11}(\.[0-9]*)?")
# What a guest prints at each boot and shutdown. Its other messages explain a problem, and are shown.
ROUTINE = re.compile(
    rf"{SHELL_OFFER.pattern}|formation: (ready( after .*)?|shutting down|the service ended with status [0-9]+)"
    r"|\[ *[0-9.]+\] reboot: Power down"
)


class LogPrinter:
    """Prints the lines of some VMs with Docker's prefixes, such as `web-1  | `."""

    def __init__(self, project: Project, vms: Sequence[ShownVm], *, has_prefix: bool, has_times: bool) -> None:
        self._cli, self._has_prefix, self._has_times = project.cli, has_prefix, has_times
        self._has_color = project.cli.out.color_out
        self._app = project.name
        self._labels = {vm["spec"]["name"]: f"{service_of(vm)}-{replica_of(vm)}" for vm in vms}

    def prefix(self, vm_name: str) -> str:
        """Return the printable prefix for a VM."""
        label = self._labels.setdefault(vm_name, vm_name.removeprefix(f"{self._app}-"))
        colour, width = COLOURS[list(self._labels).index(vm_name) % len(COLOURS)], max(map(len, self._labels.values()))
        return paint(f"{label:<{width}}  | ", colour, color=self._has_color) if self._has_prefix else ""

    def show(self, line: LogLine, *, is_error: bool = False) -> None:
        """Print a line, or a warning that a log is unavailable."""
        if line.is_notice:
            self._cli.out.warn(f"no log of {line.service}: {line.text}")
        else:
            timestamp = f"{format_time(line.time_ms)} " if self._has_times else ""
            print_log_text(self._cli, self.prefix(line.vm) + timestamp, line.text, is_error=is_error)


@verb(
    "logs",
    examples=("formation compose logs -f", "formation compose logs --tail 50 -t web db", "formation compose logs --since 10m"),
    has_dry_run=True,
)
def show_logs(
    project: Project,
    services: Services = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Print new lines until the services have stopped.")] = False,
    tail: Annotated[str, typer.Option("--tail", "-n", metavar="COUNT", help="Past lines of each VM; all is 10,000.")] = "all",
    since: Annotated[str, typer.Option("--since", metavar="TIME", help="Such as 42m or 2026-01-31T12:00.")] = "",
    until: Annotated[str, typer.Option("--until", metavar="TIME", help="Only lines before this time.")] = "",
    timestamps: Annotated[bool, typer.Option("--timestamps", "-t", help="Show each line's time in UTC.")] = False,
    index: Index = 0,
    no_log_prefix: NoPrefix = False,
) -> int:
    """Show the services' logs."""
    from formation.apps.status.logs import app_logs

    if not re.fullmatch(r"all|-?[0-9]{1,18}", tail):
        raise UsageError(f"--tail {tail[:40]!r} is not a number of lines", hint="give a number, or all")
    if index and len(services or ()) != 1:
        raise UsageError("--index needs exactly one service", hint="formation compose logs --index 2 SERVICE")
    lines = min(int(tail), TAIL_COUNT_MAX) if tail.isdecimal() else TAIL_COUNT_MAX
    start, until_ms = format_time(_time_ms(since, "--since")) if since else "", _time_ms(until, "--until") if until else None
    vms = [project.vm(services[0], index)] if services and index else project.vms(services)
    if not (vms := [vm for vm in vms if services or not is_auxiliary(vm)]):
        return 0
    printer = LogPrinter(project, vms, has_prefix=not no_log_prefix, has_times=timestamps)
    names, status = sorted(set(map(service_of, vms))), 0
    is_past = until_ms is not None and until_ms <= time.time() * 1000
    for line in app_logs(
        project.cli.client,
        project.cli.signer(),
        project.name,
        names,
        lines=lines,
        since=start,
        follow=follow and not is_past,
        is_over=lambda now: all(map(has_ended, now)),
        omitted=ROUTINE,
    ):
        is_late = until_ms is not None and line.time_ms > until_ms and not line.is_notice
        if is_late and follow:
            break
        if not is_late and (not index or line.vm == vms[0]["spec"]["name"]):
            printer.show(line)
            status |= line.is_notice
    return status


def _time_ms(text: str, option: str) -> int:
    """Parse a time as Docker does: a duration before now, Unix seconds, or a date that is local unless it has a zone."""
    from formation.compose.load.model import InvalidValueError
    from formation.compose.load.values import parse_duration

    try:
        if _UNIX_TIME.fullmatch(text):
            return int(float(text) * 1000)
        if re.match(r"[0-9]{4}-", text):
            return max(0, int(datetime.fromisoformat(text).astimezone(UTC).timestamp() * 1000))
        return max(0, int((time.time() - parse_duration(text)) * 1000))
    except (InvalidValueError, ValueError, OverflowError) as exc:
        raise UsageError(f"{option} {text[:40]!r} is not a time", hint="write 42m, 1h30m or 2026-01-31T12:00:00Z") from exc
