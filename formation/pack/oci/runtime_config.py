"""Converts a container image's config into the run defaults that a Formfile inherits."""

from __future__ import annotations

import math
import posixpath
from collections.abc import Iterator
from typing import Literal, cast

import msgspec

from formation.core.errors import UsageError
from formation.core.health import (
    DOCKER_TIMEOUT_S_DEFAULT,
    INTERVAL_S_DEFAULT,
    RETRIES_DEFAULT,
    RETRIES_MAX,
    SECONDS_MAX,
    HealthCheck,
    check_health,
)
from formation.core.units import KIB
from formation.pack.oci.schema import Health, RunConfig
from formation.pack.service_options import ServiceOptions, parse_signal

# Linux allows 2 MiB of arguments and variables, but ours must fit in an image manifest.
TEXT_SIZE_MAX_BYTES = 48 * KIB
_NS_PER_S = 1_000_000_000


class RunDefaults(msgspec.Struct, frozen=True, kw_only=True):
    """Run settings that a base image provides."""

    entrypoint: tuple[str, ...] = ()
    """ENTRYPOINT followed by CMD, as in Docker. No shell is involved."""
    env: tuple[tuple[str, str], ...] = ()
    """Variables for the service and for logins, usually including `PATH`."""
    workdir: str = "/"
    """Absolute."""
    user: str = ""
    """`NAME`, `ID` or `NAME:GROUP`, resolved in the image's /etc/passwd; empty: root."""
    expose: tuple[tuple[int, Literal["tcp", "udp"]], ...] = ()
    health: HealthCheck | None = None
    options: ServiceOptions = ServiceOptions()


def run_defaults(config: RunConfig | None, *, what: str) -> RunDefaults:
    """Convert the config of the image named `what`. Raises UsageError if it is invalid or too large."""
    config = config or RunConfig()
    words = (*(config.entrypoint or ()), *(config.cmd or ()))
    env = {key: value for key, equals, value in (item.partition("=") for item in config.env or ()) if key and equals}
    volumes = _volumes(config)
    texts = (*words, *env, *env.values(), *volumes, config.working_dir, config.user)
    if any("\0" in text for text in texts) or sum(len(text.encode("utf-8", "replace")) for text in texts) > TEXT_SIZE_MAX_BYTES:
        raise UsageError(
            f"{what}: the command and variables contain NUL or exceed {TEXT_SIZE_MAX_BYTES} bytes", hint="shorten them"
        )
    return RunDefaults(
        entrypoint=words,
        env=tuple(env.items()),
        workdir=posixpath.normpath("/" + config.working_dir.lstrip("/")),
        user="" if config.user in ("0", "root", "0:0", "root:root") else config.user,
        expose=tuple(sorted(set(_ports(config, what)))),
        health=_health(config.healthcheck, what),
        options=ServiceOptions(
            cmd_count=len(config.cmd or ()),
            stop_signal=parse_signal(config.stop_signal, what=f"{what}: STOPSIGNAL") if config.stop_signal else 0,
            is_pid_1=True,
            volumes=volumes,
        ),
    )


def _volumes(config: RunConfig) -> tuple[str, ...]:
    paths = {posixpath.normpath("/" + path.lstrip("/")) for path in config.volumes or {} if path.isprintable()}
    return tuple(sorted(paths - {"/"}))


def _ports(config: RunConfig, what: str) -> Iterator[tuple[int, Literal["tcp", "udp"]]]:
    for text in config.exposed_ports or {}:
        first, _, transport = text.partition("/")
        first, _, last = first.partition("-")
        # Guests do not support SCTP.
        if transport not in ("", "tcp", "udp"):
            continue
        if not (first.isdecimal() and (last or first).isdecimal()) or len(first) > 5 or len(last) > 5:
            raise UsageError(f"{what}: {text[:40]!r} is not a valid port", hint="build it with EXPOSE 80/tcp")
        # Keep only the first 64 ports of a range. A Formfile can EXPOSE others.
        for port in range(int(first), int(last or first) + 1)[:64]:
            if port in range(1, 65536):
                yield port, cast("Literal['tcp', 'udp']", transport or "tcp")


def _health(health: Health | None, what: str) -> HealthCheck | None:
    """Convert Docker's `["CMD", program, …]` or `["CMD-SHELL", line]`, with Docker's defaults and within our limits."""
    kind, *command = (health.test if health else None) or [""]
    if health is None or kind not in ("CMD", "CMD-SHELL") or not command:
        return None

    def seconds(time_ns: int, default_s: int) -> int:
        return math.ceil(min(time_ns, SECONDS_MAX * _NS_PER_S) / _NS_PER_S) if time_ns > 0 else default_s

    check = HealthCheck(
        command=tuple(command) if kind == "CMD" else ("sh", "-c", command[0]),
        interval_s=seconds(health.interval, INTERVAL_S_DEFAULT),
        timeout_s=seconds(health.timeout, DOCKER_TIMEOUT_S_DEFAULT),
        retries=min(health.retries, RETRIES_MAX) if health.retries > 0 else RETRIES_DEFAULT,
        start_period_s=seconds(health.start_period, 0),
    )
    return check_health(check, what=f"{what}: HEALTHCHECK")
