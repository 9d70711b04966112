"""Health checks, which run inside the guest.

Formfiles and flags use the same syntax: `tcp:5432`, `http:80/healthz`, or a shell command that exits with 0 when healthy.
"""

from __future__ import annotations

import re
from typing import Annotated

import msgspec

from formation.core.errors import UsageError

PORT_MAX = 65_535
INTERVAL_S_DEFAULT = 30
TIMEOUT_S_DEFAULT = 5
DOCKER_TIMEOUT_S_DEFAULT = 30
RETRIES_DEFAULT = 3
START_PERIOD_S_DEFAULT = 60
SECONDS_MAX = 3600
RETRIES_MAX = 100
# Longer scripts belong in the image.
COMMAND_COUNT_MAX = 64
COMMAND_LENGTH_MAX = 2048

_TCP = re.compile(r"tcp:([0-9]{1,5})")
_HTTP = re.compile(r"http:([0-9]{1,5})(/[!-~]*)?")


class HealthCheck(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A health check and its timing. Exactly one of `command` and `port` is set."""

    command: Annotated[tuple[str, ...], msgspec.Meta(max_length=COMMAND_COUNT_MAX)] = ()
    """Command and arguments. Exit status 0 means healthy."""
    port: Annotated[int, msgspec.Meta(ge=0, le=PORT_MAX)] = 0
    """TCP port to connect to on the guest's loopback address."""
    path: str = ""
    """If set, an HTTP GET of this path must return a status below 400."""
    interval_s: Annotated[int, msgspec.Meta(ge=1, le=SECONDS_MAX)] = INTERVAL_S_DEFAULT
    timeout_s: Annotated[int, msgspec.Meta(ge=1, le=SECONDS_MAX)] = TIMEOUT_S_DEFAULT
    """A check that takes longer fails."""
    retries: Annotated[int, msgspec.Meta(ge=1, le=RETRIES_MAX)] = RETRIES_DEFAULT
    """Consecutive failures after which the service is unhealthy."""
    start_period_s: Annotated[int, msgspec.Meta(ge=0, le=SECONDS_MAX)] = START_PERIOD_S_DEFAULT
    """Grace period after start in which failures do not count, until the first success."""


def parse_health(text: str, *, what: str) -> HealthCheck:
    """Parse `tcp:PORT`, `http:PORT/PATH` or a shell command into a check with default timing, or raise UsageError."""
    tcp, http = _TCP.fullmatch(text), _HTTP.fullmatch(text)
    if match := tcp or http:
        return check_health(HealthCheck(port=int(match[1]), path="" if tcp else match[2] or "/"), what=what)
    if text.startswith(("tcp:", "http:")) or not text.strip():
        raise UsageError(
            f"{what}: {text[:80]!r} is not a valid health check", hint="write tcp:5432, http:80/healthz, or a shell command"
        )
    return check_health(HealthCheck(command=("sh", "-c", text)), what=what)


def check_health(check: HealthCheck, *, what: str) -> HealthCheck:
    """Return `check`, or raise UsageError if it is invalid."""
    if bool(check.command) == bool(check.port) or check.port not in range(PORT_MAX + 1):
        raise UsageError(
            f"{what}: expected either a command or a port from 1 to {PORT_MAX}", hint="write tcp:5432 or http:80/healthz"
        )
    if check.path and (not check.port or _HTTP.fullmatch(f"http:{check.port}{check.path}") is None):
        raise UsageError(f"{what}: {check.path[:80]!r} is not a valid URL path", hint="write http:80/healthz")
    if (
        sum(map(len, check.command)) > COMMAND_LENGTH_MAX
        or any("\0" in word for word in check.command)
        or check.command[:1] == ("",)
    ):
        raise UsageError(
            f"{what}: the command is empty, contains NUL, or is longer than {COMMAND_LENGTH_MAX} characters",
            hint="put a script into the image",
        )
    times = (("interval", check.interval_s, 1), ("timeout", check.timeout_s, 1), ("start period", check.start_period_s, 0))
    for name, seconds, low in times:
        if seconds not in range(low, SECONDS_MAX + 1):
            raise UsageError(f"{what}: {name} of {seconds} s is out of range", hint=f"give {low}s to 1h")
    if check.retries not in range(1, RETRIES_MAX + 1):
        raise UsageError(f"{what}: retry count {check.retries} is out of range", hint=f"give 1 to {RETRIES_MAX}")
    return check
