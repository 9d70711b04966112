"""The arguments and options that several commands share, and their parsers."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.framework.completion import complete_vms
from formation.core.errors import UsageError
from formation.core.model.workload.sleep import SLEEP_AFTER_S_MAX
from formation.core.units import GIB, parse_duration_s, parse_size_bytes

if TYPE_CHECKING:
    from formation.core.spec import PortMap

PORT_MAX = 65535
_PUBLISH = re.compile(r"^(?:(\d{1,5}):)?(\d{1,5})(?:/(tcp|udp))?$")

LOG_TAIL_DEFAULT = 200
_LOG_TAIL_MAX = 10_000

Name = Annotated[str, typer.Argument(metavar="VM", help="VM name, id, or unique id prefix.", autocompletion=complete_vms)]
Names = Annotated[
    list[str], typer.Argument(metavar="VM...", help="VM names, ids, or unique id prefixes.", autocompletion=complete_vms)
]
NoWait = Annotated[bool, typer.Option("--no-wait/--wait", help="Return once the cluster accepts the request (exit 8).")]
Timeout = Annotated[str, typer.Option("--timeout", metavar="DURATION", help="How long to wait.")]
Follow = Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines.")]
Lines = Annotated[
    int | None,
    typer.Option(
        "--lines", "-n", "--tail", metavar="COUNT", help=f"Last lines to show. Default: {LOG_TAIL_DEFAULT} unless --since."
    ),
]
Since = Annotated[str | None, typer.Option("--since", metavar="TIME", help="Start time: 10m, or 2026-01-31T12:00:00Z.")]
Env = Annotated[list[str] | None, typer.Option("--env", "-e", metavar="NAME=VALUE", help="Set an environment variable.")]
SecretEnv = Annotated[
    list[str] | None,
    typer.Option("--secret-env", metavar="NAME=@FILE", help="Like --secret, and also set it as an environment variable."),
]
SleepAfter = Annotated[
    str | None,
    typer.Option(
        "--sleep-after",
        metavar="DURATION",
        help="Save it to disk after this long without traffic, until the next connection; or off. Default: off.",
    ),
]


def parse_sleep_after_s(text: str) -> int:
    """Parse `--sleep-after` as seconds, or 0 for `off`. Raises UsageError if it is invalid or out of range."""
    seconds = 0.0 if text in ("off", "0") else parse_duration_s(text, what="--sleep-after")
    if seconds and not 1 <= seconds <= SLEEP_AFTER_S_MAX:
        raise UsageError(f"--sleep-after: {text} is out of range", hint="give 1s to 7d, or off")
    return math.ceil(seconds)


def parse_ports(texts: Iterable[str]) -> tuple[tuple[PortMap, ...], tuple[PortMap, ...]]:
    """Parse `--publish` flags into the public ports and those that begin with `127.0.0.1:`. Raises UsageError."""
    public, local = [], []
    for text in texts:
        address, _, rest = text.partition(":")
        if address in ("127.0.0.1", "localhost"):
            local.append(parse_publish(rest.removeprefix(":")))
        elif "." in address or text.startswith("["):
            raise UsageError(
                f"--publish: {text!r}: the only address that can be given is 127.0.0.1",
                hint="leave it out to publish the port on the node's public address",
            )
        else:
            public.append(parse_publish(text))
    return tuple(public), tuple(local)


def parse_publish(text: str) -> PortMap:
    """Parse `[HOST:]GUEST[/tcp|udp]`; without HOST, any free host port is used. Raises UsageError if it is invalid."""
    from formation.core.spec import PortMap

    match = _PUBLISH.match(text)
    if match is None:
        raise UsageError(
            f"--publish: {text!r} is not a port mapping", hint="write 8080:80, 5353:53/udp, or 80 for any free host port"
        )
    host_port, guest_port = int(match[1] or 0), int(match[2])
    if guest_port not in range(1, PORT_MAX + 1) or host_port > PORT_MAX:
        raise UsageError(f"--publish: {text!r}: ports range from 1 to {PORT_MAX}", hint="write 8080:80 (HOST:GUEST)")
    return PortMap(guest_port, "udp" if match[3] == "udp" else "tcp", host_port)


def log_query(*, follow: bool, lines: int | None, since: str | None) -> dict[str, str]:
    """Build the query of a log request from the flags. Raises UsageError if `lines` is out of range."""
    if lines is None:
        lines = _LOG_TAIL_MAX if since else LOG_TAIL_DEFAULT
    if lines not in range(_LOG_TAIL_MAX + 1):
        raise UsageError(f"--lines: {lines} is not between 0 and {_LOG_TAIL_MAX}", hint="formation logs -n 200 VM")
    return {"tail": str(lines)} | ({"follow": "1"} if follow else {}) | ({"since": since} if since else {})


def _in_range(value: int, flag: str, low: int, high: int, unit: str) -> int:
    if value not in range(low, high + 1):
        raise UsageError(
            f"{flag}: {value}{unit} is not between {low}{unit} and {high}{unit}", hint=f"give {low} to {high}{unit}"
        )
    return value


def whole_units(text: str, flag: str, unit_bytes: int, unit: str) -> int:
    """Parse a size as a count of `unit`. Raises UsageError if it has no unit or is not a whole number of units."""
    size_bytes = parse_size_bytes(text, what=flag)
    if size_bytes % unit_bytes:
        raise UsageError(f"{flag}: {text} is not a whole number of {unit}", hint=f"write {size_bytes // unit_bytes + 1}{unit}")
    return size_bytes // unit_bytes


def vcpu_count(count: int) -> int:
    """Validate `--cpus`. Raises UsageError if it is out of range."""
    from formation.core.spec import VCPUS_MAX

    return _in_range(count, "--cpus", 1, VCPUS_MAX, "")


def disk_size_gib(text: str, what: str) -> int | None:
    """Parse the size of a root disk or a volume. Returns None for `auto`, with which it grows as it fills."""
    from formation.core.spec import DISK_GIB_MAX

    return None if text == "auto" else size_in_units(text, what, GIB, "GiB", 1, DISK_GIB_MAX)


def size_in_units(text: str, flag: str, unit_bytes: int, unit: str, low: int, high: int) -> int:
    """Parse a size as a count of `unit` between `low` and `high`. Raises UsageError otherwise."""
    return _in_range(whole_units(text, flag, unit_bytes, unit), flag, low, high, unit)
