"""Converts a container image's config into the run defaults that a Formfile inherits."""

from __future__ import annotations

import math
import posixpath
import re
import shlex
from collections.abc import Iterator
from typing import Literal

import msgspec

from formation.core.errors import UsageError
from formation.core.health import (
    COMMAND_COUNT_MAX,
    COMMAND_LENGTH_MAX,
    DOCKER_TIMEOUT_S_DEFAULT,
    INTERVAL_S_DEFAULT,
    PORT_MAX,
    RETRIES_DEFAULT,
    RETRIES_MAX,
    SECONDS_MAX,
    HealthCheck,
    check_health,
)
from formation.core.units import KIB, MIB
from formation.pack.manifest import EXPOSE_COUNT_MAX
from formation.pack.oci.schema import Health, RunConfig
from formation.pack.service_options import ServiceOptions, parse_signal

# Linux allows 2 MiB of arguments and variables, and a VM adds its own.
TEXT_SIZE_MAX_BYTES = 1 * MIB
# Every list of containers repeats an image's labels. Buildpacks store whole bills of materials in theirs.
LABELS_SIZE_MAX_BYTES = 64 * KIB
_NS_PER_S = 1_000_000_000
_PORTS = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(tcp|udp|))?")
# Holds a check that is too long for a VM's record.
_HEALTH_VARIABLE = "FORMATION_HEALTHCHECK"

Port = tuple[int, Literal["tcp", "udp"]]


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
    expose: tuple[Port, ...] = ()
    health: HealthCheck | None = None
    options: ServiceOptions = ServiceOptions()
    has_more_ports: bool = False
    """The image exposes more ports than `expose` has."""


def run_defaults(config: RunConfig | None, *, what: str) -> RunDefaults:
    """Convert the config of the image named `what`. Raises UsageError if it is invalid or too large."""
    config = config or RunConfig()
    entrypoint, cmd, user = _words(config.entrypoint), _words(config.cmd), config.user or ""
    # As in Docker, this is how an image removes its base's entrypoint.
    words = cmd if entrypoint == ("",) else (*entrypoint, *cmd)
    env = {key: value for key, equals, value in (item.partition("=") for item in config.env or ()) if key and equals}
    command = _health_command(config)
    if len(command) > COMMAND_COUNT_MAX or sum(map(len, command)) > COMMAND_LENGTH_MAX:
        env[_HEALTH_VARIABLE], command = f"exec {shlex.join(command)}", ("sh", "-c", f'eval "${_HEALTH_VARIABLE}"')
    volumes, workdir, ports = _volumes(config), _absolute(config.working_dir or ""), set(_ports(config))
    texts = (*words, *env, *env.values(), *volumes, workdir, user)
    if any("\0" in text for text in texts) or sum(len(text.encode("utf-8", "replace")) for text in texts) > TEXT_SIZE_MAX_BYTES:
        raise UsageError(
            f"{what}: the command and variables contain NUL or exceed {TEXT_SIZE_MAX_BYTES} bytes", hint="shorten them"
        )
    return RunDefaults(
        entrypoint=words,
        env=tuple(env.items()),
        workdir=workdir,
        user="" if user in ("0", "root", "0:0", "root:root") else user,
        expose=_chosen_ports(ports),
        health=_health(config.healthcheck, command, what) if config.healthcheck and command else None,
        options=ServiceOptions(
            cmd_count=len(cmd),
            stop_signal=parse_signal(config.stop_signal, what=f"{what}: STOPSIGNAL") if config.stop_signal else 0,
            is_pid_1=True,
            volumes=volumes,
            labels=_labels(config),
        ),
        has_more_ports=len(ports) > EXPOSE_COUNT_MAX,
    )


def _words(value: list[str] | str | None) -> tuple[str, ...]:
    return (value,) if isinstance(value, str) else tuple(value or ())


def _absolute(path: str) -> str:
    return posixpath.normpath("/" + path.lstrip("/"))


def _volumes(config: RunConfig) -> tuple[str, ...]:
    return tuple(sorted({_absolute(path) for path in config.volumes or {} if path.isprintable()} - {"/"}))


def _labels(config: RunConfig) -> tuple[tuple[str, str], ...]:
    """Return the labels without the longest ones, if they exceed their limit."""
    labels = ((name, value) for name, value in (config.labels or {}).items() if isinstance(value, str))
    kept, total_bytes = [], 0
    for size_bytes, label in sorted((len(msgspec.json.encode(label)), label) for label in labels):
        if (total_bytes := total_bytes + size_bytes) <= LABELS_SIZE_MAX_BYTES:
            kept.append(label)
    return tuple(sorted(kept))


def _ports(config: RunConfig) -> Iterator[Port]:
    """Yield the valid ports, except those of SCTP, which guests do not support."""
    for text in config.exposed_ports or {}:
        if found := _PORTS.fullmatch(text.lower()):
            # One more than can be kept shows that some are left out.
            for port in range(max(1, int(found[1])), min(PORT_MAX, int(found[2] or found[1])) + 1)[: EXPOSE_COUNT_MAX + 1]:
                yield port, "udp" if found[3] == "udp" else "tcp"


def _chosen_ports(ports: set[Port]) -> tuple[Port, ...]:
    """Return as many ports as an image can have. A range, as for FTP's or RTP's data, must not displace a single port."""
    rank: dict[Port, int] = {}
    for port, transport in sorted(ports):
        rank[port, transport] = rank.get((port - 1, transport), 0) + 1
    return tuple(sorted(sorted(rank, key=rank.__getitem__)[:EXPOSE_COUNT_MAX]))


def _health_command(config: RunConfig) -> tuple[str, ...]:
    """Convert Docker's `["CMD", program, …]` or `["CMD-SHELL", line]`. Empty: there is nothing to run."""
    kind, *command = (config.healthcheck.test if config.healthcheck else None) or [""]
    if kind == "CMD-SHELL" and command:
        command = [*(_words(config.shell) or ("sh", "-c")), *command]
    return tuple(command) if kind in ("CMD", "CMD-SHELL") and command and command[0] else ()


def _health(health: Health, command: tuple[str, ...], what: str) -> HealthCheck:
    """Return the check with Docker's defaults, and within our limits."""

    def seconds(time_ns: int | None, default_s: int) -> int:
        return math.ceil(min(time_ns, SECONDS_MAX * _NS_PER_S) / _NS_PER_S) if time_ns and time_ns > 0 else default_s

    check = HealthCheck(
        command=command,
        interval_s=seconds(health.interval, INTERVAL_S_DEFAULT),
        timeout_s=seconds(health.timeout, DOCKER_TIMEOUT_S_DEFAULT),
        retries=min(health.retries, RETRIES_MAX) if health.retries and health.retries > 0 else RETRIES_DEFAULT,
        start_period_s=seconds(health.start_period, 0),
    )
    return check_health(check, what=f"{what}: HEALTHCHECK")
