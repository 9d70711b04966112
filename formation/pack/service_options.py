"""Options of an image's service that the manifest of version 0.1.0 has no field for.

A node of that version rejects a manifest with an unknown field, and nodes are upgraded one at a time. The options are therefore
stored as variables in a scope of their own. Such a node passes them to the guest with the service's environment, where the
supervisor reads them and hides them from all programs (`guest/begin.c`). A manifest without them keeps its digest.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

import msgspec

from formation.core.errors import UsageError
from formation.core.model.process import ProcessSpec
from formation.pack.manifest import EnvVar, ImageConfig

# No image can have this name, because a name has no dot.
OPTIONS_SCOPE = "service:formation.options"
_CMD_COUNT, _STOP_SIGNAL, _PID_1 = "FORMATION_CMD_COUNT", "FORMATION_STOP_SIGNAL", "FORMATION_PID_1"
# The guest gets no variable of this scope. `VOLUME` has a path on each line, and `LABEL` a JSON object.
IMAGE_SCOPE, _VOLUME, _LABEL = "image", "VOLUME", "LABEL"

# The guest's numbers (Linux on x86-64, with glibc's SIGRTMIN), whatever machine reads the Formfile.
_SIGNAL_NAMES = (
    *("HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM"),
    *("STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO"),
    *("PWR", "SYS"),
)
_REALTIME_MIN, _REALTIME_MAX = 34, 64
_SIGNALS = {
    **{name: number for number, name in enumerate(_SIGNAL_NAMES, 1)},
    **{str(number): number for number in range(1, _REALTIME_MAX + 1)},
    **{f"RTMIN+{number - _REALTIME_MIN}": number for number in range(_REALTIME_MIN, _REALTIME_MAX + 1)},
    **{f"RTMAX-{_REALTIME_MAX - number}": number for number in range(_REALTIME_MIN, _REALTIME_MAX + 1)},
    "IOT": 6,
    "CLD": 17,
    "POLL": 29,
    "RTMIN": _REALTIME_MIN,
    "RTMAX": _REALTIME_MAX,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceOptions:
    """The defaults describe an image that stores no options."""

    cmd_count: int = 0
    """How many arguments at the end of `ImageConfig.entrypoint` came from `CMD`."""
    stop_signal: int = 0
    """0: the image specifies none, and the service gets SIGTERM."""
    is_pid_1: bool = False
    """The image is or derives from a container image, so its service runs as PID 1 of its own namespace."""
    volumes: tuple[str, ...] = ()
    """The paths that a container image declares with `VOLUME`."""
    labels: tuple[tuple[str, str], ...] = ()
    """The names and values that a container image declares with `LABEL`."""


def options_of(config: ImageConfig) -> ServiceOptions:
    """The options that a config stores. A malformed value counts as missing."""
    stored = {v.key: int(v.value) for v in config.env if v.scope == OPTIONS_SCOPE and re.fullmatch("[0-9]{1,3}", v.value)}
    return ServiceOptions(
        cmd_count=min(stored.get(_CMD_COUNT, 0), len(config.entrypoint)),
        stop_signal=stored.get(_STOP_SIGNAL, 0),
        # Version 0.1.0 recorded a container image only as the base.
        is_pid_1=bool(stored.get(_PID_1)) or config.base.startswith("oci:"),
        volumes=tuple(path for v in config.env if (v.scope, v.key) == (IMAGE_SCOPE, _VOLUME) for path in v.value.split("\n")),
        labels=_stored_labels(config),
    )


def _stored_labels(config: ImageConfig) -> tuple[tuple[str, str], ...]:
    text = next((v.value for v in config.env if (v.scope, v.key) == (IMAGE_SCOPE, _LABEL)), "{}")
    try:
        return tuple(msgspec.json.decode(text, type=dict[str, str]).items())
    except msgspec.DecodeError:
        return ()


def with_options(config: ImageConfig, options: ServiceOptions) -> ImageConfig:
    """The config with exactly these options. They come first, so that a variable of the same name overrides them."""
    values = {_CMD_COUNT: options.cmd_count, _STOP_SIGNAL: options.stop_signal, _PID_1: int(options.is_pid_1)}
    stored = (EnvVar(OPTIONS_SCOPE, key, str(value)) for key, value in values.items() if value)
    volumes = (EnvVar(IMAGE_SCOPE, _VOLUME, "\n".join(options.volumes)),) if options.volumes else ()
    labels = (EnvVar(IMAGE_SCOPE, _LABEL, msgspec.json.encode(dict(options.labels)).decode()),) if options.labels else ()
    others = (v for v in config.env if v.scope not in (OPTIONS_SCOPE, IMAGE_SCOPE))
    return msgspec.structs.replace(config, env=(*stored, *volumes, *labels, *others))


def split_command(command: tuple[str, ...], cmd_count: int) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The `ENTRYPOINT` and the `CMD` of a whole command."""
    at = len(command) - cmd_count
    return command[:at], command[at:]


def apply_process(config: ImageConfig, process: ProcessSpec | None) -> ImageConfig:
    """The config that a VM runs, with its owner's overrides applied as `docker run` applies them."""
    process = process or ProcessSpec()
    options = options_of(config)
    entrypoint, cmd = split_command(config.entrypoint, options.cmd_count)
    if process.entrypoint is not None:
        # Docker's `--entrypoint ""` removes the entrypoint.
        entrypoint, cmd = (() if process.entrypoint == ("",) else process.entrypoint), ()
    if process.args is not None:
        cmd = process.args
    changed = msgspec.structs.replace(
        config, entrypoint=(*entrypoint, *cmd), user=process.user or config.user, workdir=process.workdir or config.workdir
    )
    return with_options(changed, ServiceOptions(cmd_count=len(cmd), stop_signal=options.stop_signal, is_pid_1=options.is_pid_1))


def parse_signal(text: str, *, what: str) -> int:
    """The number of a signal that is written as `SIGQUIT`, `QUIT`, `3` or `SIGRTMIN+3`.

    Raises:
      UsageError: there is no such signal; names `what`.
    """
    number = _SIGNALS.get(text.upper().removeprefix("SIG"))
    if number is None:
        raise UsageError(f"{what}: {text[:40]!r} is not a signal", hint="write a name or a number, such as SIGQUIT or 3")
    return number


def signal_name(number: int) -> str:
    """`SIGQUIT`, or the number of a signal without a name."""
    return f"SIG{_SIGNAL_NAMES[number - 1]}" if 1 <= number <= len(_SIGNAL_NAMES) else str(number)
