"""Runs the host tools that builds need."""

from __future__ import annotations

import os
import re
import select
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from formation.core.errors import HostError

# The last line from apt or a compiler only says that something failed. The first warnings and errors say what and why.
_CAUSE = re.compile(r"^[EW]: |\berror: ")
_CAUSE_COUNT_MAX = 2
# How often to check whether the work was cancelled.
_CHECK_EVERY_S = 0.25
_READ_SIZE_BYTES = 64 * 1024


def run_tool(
    command: list[str], *, timeout_s: float, hint: str, cwd: Path | None = None, env: Mapping[str, str] | None = None
) -> str:
    """Run a command in the C locale, with `env` added to a minimal environment, and return its standard output.

    Raises:
      HostError: the command could not start, timed out or failed. The error has the cause and `hint`.
    """
    environment = {"PATH": os.environ.get("PATH", "/usr/bin:/bin"), "LC_ALL": "C", "HOME": os.environ.get("HOME", "/")}
    environment |= {k: v for k, v in os.environ.items() if k.lower().endswith("_proxy") or k == "APT_CONFIG"}
    environment |= env or {}
    try:
        done = subprocess.run(
            command, cwd=cwd, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout_s, check=False
        )
    except OSError as exc:
        raise HostError(f"{command[0]} could not run: {exc.strerror}", hint=hint) from exc
    except subprocess.TimeoutExpired as exc:
        raise HostError(f"{' '.join(command[:2])} did not finish in {timeout_s:g} s", hint=hint) from exc
    if done.returncode != 0:
        lines = done.stderr.decode("utf-8", "replace").strip().splitlines()
        causes = [line for line in lines if _CAUSE.search(line)][:_CAUSE_COUNT_MAX] or lines[-1:]
        raise HostError(f"{' '.join(command[:2])} failed: {' '.join(causes) or f'status {done.returncode}'}", hint=hint)
    return done.stdout.decode("utf-8", "replace")


def read_output(fd: int, keep_going: Callable[[], None]) -> Iterator[bytes]:
    """Yield a process's output as it arrives. `keep_going` is called several times a second, and may raise to cancel."""
    readable = select.poll()
    readable.register(fd, select.POLLIN)
    while True:
        keep_going()
        if readable.poll(_CHECK_EVERY_S * 1000):
            if not (piece := os.read(fd, _READ_SIZE_BYTES)):
                return
            yield piece
