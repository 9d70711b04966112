"""Runs Python, pip and git for a build."""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from formation.core.errors import HostError
from formation.packaging.location import isolated

# A Raspberry Pi compiles the packages that have no wheel in a few minutes.
TIMEOUT_S = 30 * 60
# The cause is at the end of the output.
_SHOWN_LINE_COUNT = 8
_ROOT = Path("/")
SPACE_HINT = "free some space; if the temporary directory is too small, set TMPDIR to another"


def run(*command: str | Path, what: str, hint: str, cwd: Path | None = _ROOT, env: Mapping[str, str] | None = None) -> str:
    """Run a program and return its output. Raises HostError, whose message begins with `what`.

    Args:
      cwd: None keeps this process's directory, which under sudo or su the user may be unable to enter again.
    """
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            cwd=cwd,
            env=isolated(os.environ) | dict(env or {}),
            timeout=TIMEOUT_S,
            check=False,
        )
    except OSError as exc:
        raise HostError(f"{what}: cannot run {command[0]}: {exc.strerror}", hint=hint) from exc
    except subprocess.TimeoutExpired:
        raise HostError(f"{what}: {command[0]} took more than {TIMEOUT_S // 60} minutes", hint=hint) from None
    if done.returncode:
        lines = [line for line in (done.stderr.strip() or done.stdout).splitlines() if line.strip()][-_SHOWN_LINE_COUNT:]
        is_full = any(os.strerror(number) in done.stdout + done.stderr for number in (errno.ENOSPC, errno.EDQUOT))
        message = "\n".join((f"{what}:", *(lines or [f"exit status {done.returncode}"])))
        raise HostError(message, hint=SPACE_HINT if is_full else hint)
    return done.stdout
