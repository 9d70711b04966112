"""How a VM's service is started and stopped, where its owner overrides the image. The fields have Docker's meaning."""

from __future__ import annotations

import re
from typing import Annotated

import msgspec

from formation.core.errors import UsageError

# Every node stores these in the VM's record. The limits leave room for an inline shell script.
ARGUMENT_COUNT_MAX = 256
PROCESS_SIZE_MAX_BYTES = 16 * 1024
# Docker's default.
STOP_TIMEOUT_S_DEFAULT = 10
# An hour is enough for the final checkpoint of a large database.
STOP_TIMEOUT_S_MAX = 3600

# Elasticsearch and Spring read names such as `discovery.type` and `server.max-threads`.
ENV_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")
ENV_NAME_RULE = "a name has letters, digits, _, . and -, and starts with a letter or _"
SHELL_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
"""The names that a POSIX shell can export and expand."""


class ProcessSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Overrides of the image's service. A field that has its default value overrides nothing."""

    entrypoint: tuple[str, ...] | None = None
    """Replaces the image's entrypoint and clears its default arguments."""
    args: tuple[str, ...] | None = None
    """Replaces the image's default arguments (`CMD`)."""
    user: str = ""
    """`USER[:GROUP]`, by name or number."""
    workdir: str = ""
    """An absolute path. The guest creates the directory if it is missing."""
    stop_timeout_s: Annotated[int, msgspec.Meta(ge=0, le=STOP_TIMEOUT_S_MAX)] | None = None
    """Seconds between the stop signal and SIGKILL."""


def check_process(process: ProcessSpec) -> None:
    """Reject overrides that no guest could apply.

    Raises:
      UsageError: names the field.
    """
    arguments = (*(process.entrypoint or ()), *(process.args or ()))
    texts = (*arguments, process.user, process.workdir)
    try:
        size_bytes = sum(len(text.encode()) for text in texts)
    except UnicodeEncodeError as exc:
        raise UsageError("command: an argument is not valid UTF-8", hint="check the terminal's encoding") from exc
    if len(arguments) > ARGUMENT_COUNT_MAX or size_bytes > PROCESS_SIZE_MAX_BYTES:
        raise UsageError(
            f"command: more than {ARGUMENT_COUNT_MAX} arguments or {PROCESS_SIZE_MAX_BYTES} bytes",
            hint="copy a long script into the image and run it from there",
        )
    if any("\0" in text for text in texts):
        raise UsageError("command: an argument contains a NUL character", hint="remove it")
    if process.workdir and not process.workdir.startswith("/"):
        raise UsageError(f"workdir: {process.workdir[:80]!r} is not an absolute path", hint="start it with /, as in /srv/app")
    if process.stop_timeout_s is not None and not 0 <= process.stop_timeout_s <= STOP_TIMEOUT_S_MAX:
        raise UsageError(
            f"stop timeout: {process.stop_timeout_s} s is out of range", hint=f"give 0 to {STOP_TIMEOUT_S_MAX} seconds"
        )


def stop_timeout_s(process: ProcessSpec | None) -> int:
    """Seconds that the service gets between its stop signal and SIGKILL."""
    return STOP_TIMEOUT_S_DEFAULT if process is None or process.stop_timeout_s is None else process.stop_timeout_s
