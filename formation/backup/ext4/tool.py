"""Runs a confined e2fsprogs program on an untrusted image. Everything here blocks."""

from __future__ import annotations

import os
import selectors
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO

from formation.backup.ext4.paging import Fill, accept_listener, serve_request
from formation.core.errors import HostError
from formation.core.linux.packages import find_program, install_hint

# e2fsck is silent during a pass, which takes minutes for millions of files on a spinning disk.
SILENCE_S_MAX = 1800.0
ERRORS_SIZE_MAX_BYTES = 4096
_POLL_S = 0.2
_READ_SIZE_BYTES = 1024 * 1024
# The id before those of VMs, which no account has.
_USER = 0x6FFF_FFFF
_START = "import sys; sys.path.append(sys.argv[1]); from formation.backup.ext4.confine import execute; execute(*sys.argv[2:])"

Poll = Callable[[], object]
"""Is called while a program runs, and raises to end it."""


def keep_running() -> None:
    """Never end a program."""


class Tool:
    """A running program."""

    def __init__(
        self, name: str, process: subprocess.Popen[bytes], poll: Poll, listener: int | None, fill: Fill | None
    ) -> None:
        self.errors = b""
        """The start of its standard error."""
        self.status: int | None = None
        """Set when `output` has ended."""
        self._name, self._process, self._poll = name, process, poll
        self._listener, self._fill = listener, fill

    def output(self) -> Iterator[bytes]:
        """Yield the standard output until the program exits. Raises `HostError` if it hangs or did not start."""
        deadline_s = time.monotonic() + SILENCE_S_MAX
        with selectors.DefaultSelector() as selector:
            pipes = {pipe.fileno() for pipe in (self._process.stdout, self._process.stderr) if pipe}
            for fd in pipes if self._listener is None else (*pipes, self._listener):
                selector.register(fd, selectors.EVENT_READ)
            while self.status is None:
                self._poll()
                if time.monotonic() > deadline_s:
                    raise HostError(f"{self._name} made no progress for {SILENCE_S_MAX:.0f} s", hint="see dmesg")
                for key, _ in selector.select(_POLL_S):
                    if self._fill and key.fd == self._listener:
                        if not serve_request(key.fd, self._fill):
                            selector.unregister(key.fd)
                    elif not (data := os.read(key.fd, _READ_SIZE_BYTES)):
                        selector.unregister(key.fd)
                        pipes.remove(key.fd)
                    elif self._process.stderr and key.fd == self._process.stderr.fileno():
                        self.errors = (self.errors + data)[:ERRORS_SIZE_MAX_BYTES]
                    else:
                        yield data
                        deadline_s = time.monotonic() + SILENCE_S_MAX
                if not pipes:
                    with suppress(subprocess.TimeoutExpired):
                        self.status = self._process.wait(_POLL_S)
        if self.errors.startswith(b"Traceback") or self.status not in range(127):
            cause = self.errors.decode("ascii", "replace").strip().rpartition("\n")[2][:200]
            raise HostError(f"{self._name} failed in its sandbox with status {self.status}: {cause!r}", hint="see dmesg")


def check_sandbox() -> None:
    """Raise `HostError` on a system where the programs cannot be confined."""
    if not os.path.isdir("/proc/self/fd"):
        raise HostError(
            "reading a file system in a backup needs Linux, for its sandbox",
            hint="run the command on a node's machine: ssh HOST formation backup …",
        )


@contextmanager
def run_tool(
    command: Sequence[str],
    fd: int,
    *,
    may_write: bool = False,
    stdin: IO[bytes] | None = None,
    poll: Poll = keep_running,
    fill: Fill | None = None,
) -> Iterator[Tool]:
    """Run a program, with the open image as its last argument, until the block ends. Raises `HostError` or `OSError`."""
    name, *arguments = command
    check_sandbox()
    if (program := find_program(name)) is None:
        raise HostError(f"{name} is not installed", hint=install_hint("e2fsprogs"))
    start = (sys.executable, "-I", "-S", "-c", _START, str(Path(__file__).parents[3]))
    with ExitStack() as stack:
        if os.geteuid() == os.fstat(fd).st_uid == 0:
            # Some file systems and containers have no other users.
            with suppress(OSError):
                os.fchown(fd, _USER, -1)
                stack.callback(os.fchown, fd, 0, -1)
        ours, theirs = map(stack.enter_context, socket.socketpair())
        channel = str(theirs.fileno()) if fill else ""
        process = subprocess.Popen(
            (*start, f"/proc/self/fd/{fd}", "rw" if may_write else "r", channel, os.path.abspath(program), *arguments),
            stdin=stdin or subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=(fd, theirs.fileno()) if fill else (fd,),
            cwd="/",
            env={"LC_ALL": "C", "E2FSCK_CONFIG": "/dev/null", "DEBUGFS_PAGER": "__none__"},
            start_new_session=True,
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        theirs.close()
        listener = accept_listener(ours, fill, os.fstat(fd).st_size) if fill else None
        if listener is not None:
            stack.callback(os.close, listener)
        yield Tool(name, process, poll, listener, fill)
