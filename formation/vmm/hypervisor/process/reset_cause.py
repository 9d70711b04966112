"""Explains a guest's reset for the node's log. Does no I/O.

A hypervisor reports a reboot, a panic and a triple fault alike, so only the console tells them apart.
"""

from __future__ import annotations

import re

from formation.vmm.guest.exit_reason import printable

# An oops with its registers and its call trace.
KERNEL_LINE_COUNT_MAX = 60
_KERNEL_LINE = re.compile(rb"^(?:\[ *\d+\.\d{6}\]|PANIC: early exception).*", re.MULTILINE)
_CAUSES = (
    (re.compile("Kernel panic|PANIC: "), "its kernel panicked"),
    (re.compile("reboot: Restarting system|sysrq: Resetting"), "a program in the guest requested a reboot"),
    (re.compile("Oops|BUG: |general protection fault"), "its kernel had reported a fault"),
)
_SILENT = "its kernel reported neither a panic nor a reboot, as after a triple fault; see the host's dmesg"


def kernel_lines(console_tail: bytes) -> list[str]:
    """Return the kernel's last messages. Other output is left out, because it may contain the VM's secrets."""
    return [printable(line) for line in _KERNEL_LINE.findall(console_tail)[-KERNEL_LINE_COUNT_MAX:]]


def reset_cause(console_tail: bytes) -> str:
    """Return why a guest has reset itself, as far as its kernel's messages say."""
    text = "\n".join(kernel_lines(console_tail))
    return next((cause for pattern, cause in _CAUSES if pattern.search(text)), _SILENT)
