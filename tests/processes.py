"""Lists the host's processes, any of which may exit meanwhile."""

import os
from contextlib import suppress
from pathlib import Path


def command_lines():
    """Return each process's NUL-separated arguments, by process id."""
    found = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            found[int(pid)] = Path("/proc", pid, "cmdline").read_bytes()
    return found
