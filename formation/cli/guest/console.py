"""`formation vm console` and `compose attach`: attach this terminal to a guest's console.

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
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

from formation.api.vms import ShownVm
from formation.cli.framework.context import Cli
from formation.client.vms.condition import label_of
from formation.core.errors import FormationError, UsageError
from formation.core.own_names import own_name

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
    send = partial(cli.client.post_bytes, f"/v1/vms/{vm['vm_id']}/console/input")
    _attach(cli, vm, send, advice="Press Enter for a prompt, or Ctrl-] to detach.", is_raw=True)


def attach_to_service(cli: Cli, vm: ShownVm, *, has_terminal: bool) -> None:
    """Like `run_console`, but the input goes to the service of a container with `stdin_open`, and may come from a pipe."""
    from formation.client.session import open_session
    from formation.core.model.guest_exec import BUSYBOX, Kind, Program

    is_raw = has_terminal and sys.stdin.isatty()
    program = Program(arguments=(BUSYBOX, "sh", "-c", "exec $0 cat >/run/formation/formation/input", BUSYBOX))
    with open_session(cli.client, vm["vm_id"], program, permit=cli.permit("vm.exec", vm["vm_id"])) as session:
        if _attach(cli, vm, session.write, advice=f"Press Ctrl-{']' if is_raw else 'D'} to detach.", is_raw=is_raw):
            session.send(Kind.END)
            if any(frame.kind is Kind.EXIT and frame.data[0] for frame in session.frames()):
                raise FormationError(f"{own_name(label_of(vm))} did not get all of the input", hint="formation compose ps")


def _attach(cli: Cli, vm: ShownVm, send: Callable[[bytes], object], *, advice: str, is_raw: bool) -> bool:
    """Show the console while `send` takes the input. Returns whether the user has detached, so that the guest still runs."""
    name = label_of(vm)
    ended: queue.Queue[FormationError | None] = queue.Queue()
    opened = threading.Event()
    path, permit = f"/v1/vms/{vm['vm_id']}/console", cli.permit("vm.exec", vm["vm_id"])
    reader = threading.Thread(target=_copy_output, args=(cli, path, permit, opened, ended), daemon=True)
    reader.start()
    while not opened.wait(_POLL_S):
        if not ended.empty():
            raise ended.get() or FormationError(
                f"the console of {own_name(name)} closed immediately", hint=f"formation vm show {name}"
            )
    cli.out.remark(f"Connected to {own_name(name)}. {advice}")
    try:
        with raw_terminal(sys.stdin.fileno()) if is_raw else nullcontext():
            has_detached = _copy_keys(send, ended, is_raw=is_raw)
    finally:
        sys.stderr.write("\r\n")
    if not has_detached and (error := ended.get()) is not None:
        raise error
    cli.out.remark(f"Detached from {own_name(name)}.")
    return has_detached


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


def _copy_keys(send: Callable[[bytes], object], ended: queue.Queue[FormationError | None], *, is_raw: bool) -> bool:
    fd = sys.stdin.fileno()
    while ended.empty():
        readable, _, _ = select.select([fd], [], [], _POLL_S)
        if not readable:
            continue
        data = os.read(fd, _READ_SIZE_BYTES)
        typed, leaves = split_at_detach(data) if is_raw else (data, False)
        if typed:
            send(typed)
        if leaves or not typed:
            return True
    return False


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
