"""Turns untrusted guest and hypervisor output into short, printable messages. Does no I/O."""

from __future__ import annotations

import re
import signal
from typing import NamedTuple

from formation.core.model.workload.reasons import POWERED_OFF as POWERED_OFF

REASON_LENGTH_MAX = 300
TIMED_OUT = "timed out"
_SERVICE_EXIT = re.compile(rb"([0-9]{1,3})(?: ([a-z]+))?")
_EXIT_CAUSES = {b"oom": "out of memory", b"timeout": TIMED_OUT}


class ServiceExit(NamedTuple):
    """The end of a service that its guest does not restart."""

    status: int
    reason: str = ""


def parse_service_exit(text: bytes) -> ServiceExit | None:
    """Parse the rest of a guest's `exited` message; None if it is invalid."""
    found = _SERVICE_EXIT.fullmatch(text)
    return ServiceExit(int(found[1]), _EXIT_CAUSES.get(found[2], "")) if found and int(found[1]) < 256 else None


def describe_exit(*, shutdown_reason: str, status: int | None, stderr: bytes, console_tail: bytes) -> str:
    """Explain why a VM's process exited. The status alone proves nothing, so events and console output take precedence."""
    panic = [line for line in console_tail.split(b"\n") if b"Kernel panic" in line]
    match shutdown_reason:
        case "guest-shutdown":
            return POWERED_OFF
        case "guest-reset" | "guest-panic" if panic:
            return f"the guest's kernel panicked: {printable(panic[-1])}"
        case "guest-reset":
            return "the guest reset itself"
        case "guest-panic":
            return "the guest's kernel panicked"
    if status is not None and status < 0:
        name = signal.Signals(-status).name if -status in {s.value for s in signal.Signals} else "?"
        note = ": it violated its seccomp filter" if -status == signal.SIGSYS else ""
        return f"the hypervisor was killed by signal {-status} ({name}){note}"
    text = last_line(stderr.decode(errors="replace"))
    if status:
        return f"the hypervisor exited with status {status}" + (f": {text}" if text else "")
    return "the hypervisor exited unexpectedly" + (f": {text}" if text else "")


def printable(data: bytes) -> str:
    """Decode untrusted bytes, replacing control characters and limiting the length."""
    text = data.decode(errors="replace").strip()
    return "".join(c if c.isprintable() else " " for c in text)[:REASON_LENGTH_MAX].strip()


def last_line(text: str) -> str:
    """Return the last non-empty line, made printable."""
    lines = [line for line in text.strip().splitlines() if line.strip()]
    return printable(lines[-1].encode()) if lines else ""
