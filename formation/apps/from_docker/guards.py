"""Protects a move in either direction from a second command, and its undoing from interruptions."""

from __future__ import annotations

import fcntl
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from formation.apps.engine.progress import AppProgress, OnProgress
from formation.client.connections import CURRENT_TRACKER
from formation.core.errors import ConflictError


@contextmanager
def locked_project(directory: Path | None, rival: ConflictError) -> Iterator[None]:
    """Lock a project's directory, or raise `rival` if another command has done so."""
    with ExitStack() as stack:
        # Some network file systems cannot lock a directory.
        with suppress(OSError):
            fd = os.open(directory or ".", os.O_RDONLY)
            stack.callback(os.close, fd)
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise rival from None
        yield


def despite_errors(on_progress: OnProgress | None) -> OnProgress:
    """Return a callback that never fails. The terminal may be gone, or the callback may be what has failed."""

    def report(progress: AppProgress) -> None:
        with suppress(Exception):
            if on_progress is not None:
                on_progress(progress)

    return report


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignore a further Ctrl-C, a closed terminal and a cancel scope, which would leave the app stopped on both sides."""
    with ExitStack() as stack:
        stack.callback(CURRENT_TRACKER.reset, CURRENT_TRACKER.set(None))
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, signal.SIGHUP):
                stack.callback(signal.signal, number, signal.signal(number, signal.SIG_IGN))
        yield
