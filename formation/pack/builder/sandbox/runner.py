"""Runs a build job in a worker process and collects its output. Blocks; call it in a thread."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from formation.core.errors import HostError, UsageError
from formation.core.linux.syscalls import memfd_create
from formation.core.units import KIB
from formation.pack.builder.sandbox import worker as build_worker
from formation.pack.builder.sandbox.job import Job, Outcome
from formation.pack.host_tools import read_output

_READ_SIZE_BYTES = 64 * KIB
_OUTCOME_SIZE_MAX_BYTES = 64 * KIB


def run_job(
    folder: Path,
    job: Job,
    *,
    on_output: Callable[[bytes], None] = lambda _: None,
    keep_going: Callable[[], None] = lambda: None,
    feed: Iterable[bytes] = (),
) -> Outcome:
    """Run `job` in a worker whose working directory is `folder`.

    Args:
      on_output: called with the output of the worker and its children as it arrives.
      keep_going: called several times a second. If it raises, the worker is killed and the exception propagates.
      feed: the worker's standard input.

    Raises:
      UsageError, HostError: the worker failed. A failed command or exceeded limit is reported in the outcome instead.
    """
    job_fd = memfd_create("job")
    os.write(job_fd, msgspec.json.encode(job))
    os.lseek(job_fd, 0, os.SEEK_SET)
    outcome_fd, worker_outcome_fd = os.pipe()
    try:
        worker = subprocess.Popen(
            (sys.executable, "-I", "-X", "utf8", build_worker.__file__, str(job_fd), str(worker_outcome_fd)),
            cwd=folder,
            stdin=subprocess.PIPE if feed else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=(job_fd, worker_outcome_fd),
            env={"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8"},
            start_new_session=True,
        )
    except OSError as exc:
        os.close(outcome_fd)
        raise HostError(f"cannot start the build worker: {exc.strerror}", hint="check that the node has enough memory") from exc
    finally:
        os.close(job_fd)
        os.close(worker_outcome_fd)
    with os.fdopen(outcome_fd, "rb") as outcome_file, worker:
        assert worker.stdout is not None
        try:
            _feed(worker, feed, keep_going)
            for piece in read_output(worker.stdout.fileno(), keep_going):
                on_output(piece)
        except BaseException:
            _end(worker)
            raise
        reply = outcome_file.read(_OUTCOME_SIZE_MAX_BYTES)
    if not reply:
        raise HostError(f"the build worker exited with status {worker.returncode}", hint="see the build log")
    outcome = msgspec.json.decode(reply, type=Outcome)
    if outcome.error:
        raise (UsageError if outcome.code == "usage" else HostError)(outcome.error, hint=outcome.hint)
    return outcome


def _end(worker: subprocess.Popen[bytes]) -> None:
    """Kill the worker and its children, and wait until all of them have closed their output."""
    worker.kill()
    assert worker.stdout is not None
    while os.read(worker.stdout.fileno(), _READ_SIZE_BYTES):
        pass


def _feed(worker: subprocess.Popen[bytes], pieces: Iterable[bytes], keep_going: Callable[[], None]) -> None:
    if worker.stdin is None:
        return
    # A worker that stops reading gives the reason in its outcome.
    with contextlib.suppress(BrokenPipeError):
        for piece in pieces:
            keep_going()
            worker.stdin.write(piece)
    with contextlib.suppress(BrokenPipeError):
        worker.stdin.close()
