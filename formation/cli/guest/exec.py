"""`formation vm exec`: connect this terminal or these pipes to a command in a guest."""

from __future__ import annotations

import errno
import fcntl
import itertools
import math
import os
import queue
import select
import signal
import stat
import sys
import termios
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial

from formation.cli.actions.lookup import find_guest
from formation.cli.framework.context import Cli
from formation.cli.framework.terminal_text import DataWriter
from formation.cli.guest.console import raw_terminal
from formation.client.session import GuestSession, open_session
from formation.core.errors import FormationError, NotRunError, UsageError
from formation.core.model.guest_exec import Kind, Program, size_payload

_READ_SIZE_BYTES = 64 * 1024
# The first Ctrl-C goes to the command, and the second ends the CLI.
_INTERRUPT_COUNT_MAX = 2


def run_in_guest(cli: Cli, vm_id: str, program: Program | None) -> AbstractContextManager[GuestSession]:
    """Open a session that runs `program` in a guest, or the usage reporter of `vm top` if `program` is None."""
    return open_session(cli.client, vm_id, program, permit=cli.permit("vm.exec" if program else "vm.attach", vm_id))


def run_program(cli: Cli, vm: str, program: Program, *, with_input: bool) -> int:
    """Run a command in a guest and return its exit status. `with_input` forwards stdin to it.

    Raises:
      NotRunError: the command did not start, or its result is unknown.
      UsageError: `program` requests a terminal, but stdin is not one.
    """
    if program.terminal is not None and not sys.stdin.isatty():
        raise UsageError("--tty needs a terminal", hint="omit -t, and use -i for piped input")
    try:
        with run_in_guest(cli, find_guest(cli, vm)["vm_id"], program) as session, ExitStack() as stack:
            if program.terminal is not None:
                stack.enter_context(raw_terminal(sys.stdin.fileno()))
                stack.enter_context(
                    _forwarded(signal.SIGWINCH, lambda: session.send(Kind.SIZE, size_payload(*terminal_size())))
                )
            else:
                interrupt = partial(session.send, Kind.SIGNAL, bytes([signal.SIGINT]))
                stack.enter_context(_forwarded(signal.SIGINT, interrupt, count_max=_INTERRUPT_COUNT_MAX))
            if with_input:
                stack.enter_context(_copying_input(session))
            elif program.terminal is None:
                session.send(Kind.END)
            result = _copy_output(session, is_raw=program.terminal is not None)
    except FormationError as error:
        raise NotRunError(error.message, hint=error.hint) from error
    if isinstance(result, OSError):
        raise result
    return result


@contextmanager
def warning_of_input(cli: Cli, example: str) -> Iterator[None]:
    """Warn if stdin has data that the block ignores. A slow producer's data may arrive only during the block."""
    message = f"the redirected input is not passed to the command; add -i for that: {example}"
    if is_warned := _has_redirected_input():
        cli.out.warn(message)
    yield
    if not is_warned and _has_redirected_input():
        cli.out.warn(message)


def _has_redirected_input() -> bool:
    try:
        number = sys.stdin.fileno()
        status = os.fstat(number)
        if stat.S_ISREG(status.st_mode):
            return status.st_size > os.lseek(number, 0, os.SEEK_CUR)
        is_pipe = stat.S_ISFIFO(status.st_mode) or stat.S_ISSOCK(status.st_mode)
        return is_pipe and any(fcntl.ioctl(number, termios.FIONREAD, bytes(4)))
    except (OSError, AttributeError, ValueError):
        # There is no stdin.
        return False


def terminal_size() -> tuple[int, int]:
    """Return this terminal's rows and columns."""
    try:
        columns, rows = os.get_terminal_size(sys.stdin.fileno())
    except OSError:
        return 24, 80
    return rows, columns


@contextmanager
def _copying_input(session: GuestSession) -> Iterator[None]:
    """Copy stdin in a thread. A read error ends the command, which must not take a part of its input for the whole."""
    failures: list[OSError] = []

    def copy() -> None:
        try:
            # Read unbuffered, so that each keystroke is sent immediately.
            while data := _read_input():
                if not session.write(data):
                    return
            session.send(Kind.END)
        except OSError as error:
            failures.append(error)
            session.abort()

    threading.Thread(target=copy, daemon=True).start()
    try:
        yield
    except Exception:
        if not failures:
            raise
        message = f"cannot read the standard input: {failures[0].strerror}"
        raise NotRunError(message, hint="the command was ended, and may have read a part of it") from None


def _read_input() -> bytes:
    """Return the next piece of stdin. One that is closed, or open only for writing as under nohup, is empty."""
    while sys.stdin is not None:
        try:
            return os.read(sys.stdin.fileno(), _READ_SIZE_BYTES)
        except BlockingIOError:
            select.select([sys.stdin], [], [])
        except OSError as error:
            if error.errno not in (errno.EBADF, errno.EISDIR):
                raise
            break
    return b""


def _copy_output(session: GuestSession, *, is_raw: bool) -> int | OSError:
    """Return the exit status, or the error of a failed write, which the session would report as a broken connection."""
    stdout, stderr = DataWriter(is_raw=is_raw), DataWriter(sys.stderr, is_raw=is_raw)
    for frame in session.frames():
        if frame.kind is Kind.EXIT:
            return frame.data[0]
        try:
            (stderr if frame.kind is Kind.ERROR_DATA else stdout).write(frame.data)
        except OSError as error:
            return error
    raise AssertionError("frames ends with EXIT")


@contextmanager
def _forwarded(number: signal.Signals, send: Callable[[], None], *, count_max: float = math.inf) -> Iterator[None]:
    """Call `send` after a signal. When `count_max` signals have arrived, raise KeyboardInterrupt instead.

    A thread calls it, because the handler can interrupt the main thread while that holds a lock of the connection.
    """
    pending, counter = queue.SimpleQueue[bool](), itertools.count(1)

    def handle(*_: object) -> None:
        if next(counter) >= count_max:
            raise KeyboardInterrupt
        if pending.empty():
            pending.put(True)

    def forward() -> None:
        while pending.get():
            send()

    threading.Thread(target=forward, daemon=True).start()
    before = signal.signal(number, handle)
    try:
        yield
    finally:
        signal.signal(number, before)
        pending.put(False)
