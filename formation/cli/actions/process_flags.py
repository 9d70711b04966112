"""The options of `vm create` and `vm update` that override the image's service. They have Docker's meaning."""

from __future__ import annotations

import math
import re
import shlex
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from formation.api.vms import ShownVm
from formation.core.errors import UsageError
from formation.core.units import parse_duration_s

if TYPE_CHECKING:
    from formation.core.model.process import ProcessSpec

Args = Annotated[list[str] | None, typer.Argument(metavar="[-- ARGS...]", help="Replace the image's default arguments (CMD).")]
Entrypoint = Annotated[
    str | None,
    typer.Option("--entrypoint", metavar="PROGRAM", help='Replace the image\'s entrypoint and drop its CMD; "" removes it.'),
]
User = Annotated[
    str | None, typer.Option("--user", "-u", metavar="USER[:GROUP]", help="Run the service as this user, by name or number.")
]
Workdir = Annotated[str | None, typer.Option("--workdir", "-w", metavar="PATH", help="Run the service in this directory.")]
StopTimeout = Annotated[
    str | None,
    typer.Option("--stop-timeout", metavar="SECONDS", help="Time between the stop signal and SIGKILL. Default: 10."),
]

_SECONDS = re.compile(r"-?[0-9]{1,9}")
_USER = re.compile(r"[^\s:]+(:[^\s:]+)?")


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessOptions:
    """The options as given. None means that an option is absent."""

    args: list[str] | None = None
    entrypoint: str | None = None
    user: str | None = None
    workdir: str | None = None
    stop_timeout: str | None = None
    resets_command: bool = False
    """Whether earlier overrides of the entrypoint and the arguments are dropped."""

    @property
    def is_empty(self) -> bool:
        """Whether no option is given."""
        return self == ProcessOptions()

    def apply(self, before: ProcessSpec | None = None) -> ProcessSpec:
        """Apply these options on top of the overrides in `before`. Raises a UsageError that names an invalid option."""
        import msgspec

        from formation.core.model.process import ProcessSpec, check_process

        changes: dict[str, Any] = {"entrypoint": None, "args": None} if self.resets_command else {}
        if self.entrypoint == "" and not self.args:
            raise UsageError('--entrypoint "": no command is left to run', hint="give the command after --, as in -- sleep 60")
        if self.entrypoint is not None:
            changes |= {"entrypoint": (self.entrypoint,) if self.entrypoint else (), "args": None}
        if self.args:
            changes["args"] = tuple(self.args)
        if self.user and not _USER.fullmatch(self.user):
            raise UsageError(f"--user: {self.user[:80]!r} is not USER[:GROUP]", hint="write postgres, 1000 or 1000:1000")
        if self.user is not None:
            changes["user"] = self.user
        if self.workdir is not None:
            changes["workdir"] = self.workdir
        if self.stop_timeout is not None:
            changes["stop_timeout_s"] = _stop_timeout_s(self.stop_timeout)
        process = msgspec.structs.replace(before or ProcessSpec(), **changes)
        check_process(process)
        return process


def _stop_timeout_s(text: str) -> int:
    """Parse `--stop-timeout`. Docker takes plain seconds and our other options take a unit, so both are accepted."""
    return int(text) if _SECONDS.fullmatch(text) else math.ceil(parse_duration_s(text, what="--stop-timeout"))


def process_text(vm: ShownVm, field: Literal["entrypoint", "args", "user", "workdir", "stop_timeout_s"]) -> str:
    """Format one override for `vm show`; empty if the image's value applies."""
    value = process[field] if (process := vm["spec"].get("process")) else None
    if isinstance(value, list):
        return shlex.join(value) or "none"
    return f"{value}s" if isinstance(value, int) else value or ""
