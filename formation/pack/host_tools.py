"""Runs the host tools that builds need."""

from __future__ import annotations

import os
import re
import select
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from formation.core.errors import HostError

# The last line from apt or a compiler only says that something failed. The first warnings and errors say what and why.
_CAUSE = re.compile(r"^[EW]: |\berror: ")
_CAUSE_COUNT_MAX = 2
# How often to check whether the work was cancelled.
_CHECK_EVERY_S = 0.25
_READ_SIZE_BYTES = 64 * 1024
# A worker of which a node has one weighs as much as a guest. Those of which it has several weigh a third each.
SINGLE_WORKER_NICE, PARALLEL_WORKER_NICE = 5, 10
# The kernel accepts one change of an autogroup in this time from all unprivileged processes together.
_AUTOGROUP_INTERVAL_S = 0.1
_AUTOGROUP_ATTEMPT_COUNT_MAX = 10


def yield_to_guests(nice: int) -> None:
    """Lower the priority of this worker, which has its own session and no threads yet, and that of its later children."""
    os.nice(nice)
    for _ in range(_AUTOGROUP_ATTEMPT_COUNT_MAX if os.getsid(0) == os.getpid() else 0):
        try:
            # With autogroups, the kernel divides CPU time between sessions first.
            Path("/proc/self/autogroup").write_text(str(nice))
            return
        except BlockingIOError:
            time.sleep(_AUTOGROUP_INTERVAL_S)
        except OSError:
            return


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
