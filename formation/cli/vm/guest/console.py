"""`formation vm console`: attach this terminal to a guest's console.

Keystrokes are posted sequentially, which preserves their order. A thread copies the guest's output from one streaming response.
The terminal settings are always restored.
"""

from __future__ import annotations

import os
import queue
import select
import sys
import termios
import threading
import tty
from collections.abc import Iterator
from contextlib import contextmanager

from formation.api.vms import ShownVm
from formation.cli.framework.context import Cli
from formation.client.vms.condition import label_of
from formation.core.errors import FormationError, UsageError

# Ctrl-], as in telnet and virsh. Shells and editors do not use it.
DETACH_KEY = b"\x1d"
# Matches the terminal's own buffer, so that a paste arrives in one read.
_READ_SIZE_BYTES = 4096
_POLL_S = 0.2


def run_console(cli: Cli, vm: ShownVm) -> None:
    """Stay attached until the user detaches, the guest stops or an error occurs.

    Raises:
      UsageError: stdin is not a terminal.
      FormationError: the node rejected the request, or the connection broke.
    """
    if not sys.stdin.isatty():
        raise UsageError("a console needs a terminal", hint="to read only the output: formation vm logs -f VM")
    name = label_of(vm)
    ended: queue.Queue[FormationError | None] = queue.Queue()
    opened = threading.Event()
    path, permit = f"/v1/vms/{vm['vm_id']}/console", cli.permit("vm.exec", vm["vm_id"])
    reader = threading.Thread(target=_copy_output, args=(cli, path, permit, opened, ended), daemon=True)
    reader.start()
    while not opened.wait(_POLL_S):
        if not ended.empty():
            raise ended.get() or FormationError(f"the console of {name} closed immediately", hint=f"formation vm show {name}")
    cli.out.remark(f"Connected to {name}. Press Enter for a prompt, or Ctrl-] to detach.")
    with raw_terminal(sys.stdin.fileno()):
        error = _copy_keys(cli, f"{path}/input", ended)
    sys.stderr.write("\r\n")
    if error is not None:
        raise error
    cli.out.remark(f"Detached from {name}.")


def split_at_detach(data: bytes) -> tuple[bytes, bool]:
    """Return the bytes typed before the detach key, and whether that key was pressed."""
    before, key, _ = data.partition(DETACH_KEY)
    return before, bool(key)


@contextmanager
def raw_terminal(fd: int) -> Iterator[None]:
    """Put the terminal in raw mode, and always restore it afterwards."""
    before = termios.tcgetattr(fd)
    try:
        tty.setraw(fd)
        yield
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)


def _copy_keys(cli: Cli, path: str, ended: queue.Queue[FormationError | None]) -> FormationError | None:
    fd = sys.stdin.fileno()
    while ended.empty():
        readable, _, _ = select.select([fd], [], [], _POLL_S)
        if not readable:
            continue
        typed, leaves = split_at_detach(os.read(fd, _READ_SIZE_BYTES))
        try:
            if typed:
                cli.client.post_bytes(path, typed)
        except FormationError as error:
            return error
        if leaves or not typed:
            return None
    return ended.get()


def _copy_output(
    cli: Cli, path: str, permit: bytes, opened: threading.Event, ended: queue.Queue[FormationError | None]
) -> None:
    try:
        # No timeout: a guest at a prompt can be idle indefinitely.
        for data in cli.client.stream(path, permit=permit, timeout_s=None):
            opened.set()
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()
    except FormationError as error:
        ended.put(error)
    else:
        ended.put(None)
