"""Runs `make_layers` in a process of its own.

A conversion holds every file name of an image in memory, and Python cannot return most of that memory afterwards. It also
keeps a core busy, which in a thread would slow the node.

The worker runs this file as a script. It reads a `Conversion` from standard input, and writes one `_Message` per line.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

if __name__ == "__main__":
    # Import the same `formation` package as the parent process.
    sys.path.insert(0, str(Path(__file__).parents[3]))

import msgspec

from formation.core.errors import FormationError, HostError, error_from_code
from formation.core.linux.syscalls import die_with_parent
from formation.pack.host_tools import read_output
from formation.pack.oci.layers import VERSION, Conversion, make_layers


class _Message(msgspec.Struct, frozen=True):
    """A progress line, or the error that ended the conversion."""

    text: str
    code: str = ""
    hint: str = ""
    errno: int | None = None


def make_layers_in_worker(job: Conversion, report: Callable[[str], None], *, keep_going: Callable[[], None]) -> None:
    """Like `make_layers`. `keep_going` is called several times a second, and ends the worker by raising."""
    command = (sys.executable, "-I", "-X", "utf8", __file__)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, process_group=0) as worker:
        assert worker.stdin is not None
        assert worker.stdout is not None
        try:
            with suppress(BrokenPipeError), open(worker.stdin.fileno(), "wb", closefd=False) as job_file:
                job_file.write(msgspec.json.encode(job))
            worker.stdin.close()
            _follow(worker.stdout.fileno(), report, keep_going)
        except BaseException:
            # The group includes mkfs.erofs.
            os.killpg(worker.pid, signal.SIGKILL)
            raise
    if worker.returncode:
        raise HostError(
            f"the process that converts {job.what} exited with status {worker.returncode}",
            hint="check that the node has enough memory; formation node logs may show the cause",
        )


def _follow(fd: int, report: Callable[[str], None], keep_going: Callable[[], None]) -> None:
    rest = b""
    for piece in read_output(fd, keep_going):
        *lines, rest = (rest + piece).split(b"\n")
        for message in (msgspec.json.decode(line, type=_Message) for line in lines):
            if message.errno is not None:
                raise OSError(message.errno, message.text)
            if message.code:
                raise error_from_code(message.code, message.text, message.hint)
            report(message.text)


def _send(text: str, *, code: str = "", hint: str = "", errno: int | None = None) -> None:
    # An error may quote a file name that is not UTF-8.
    message = _Message(text.encode(errors="backslashreplace").decode(), code, hint, errno)
    sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
    sys.stdout.buffer.flush()


def main() -> None:
    """Run the conversion on standard input."""
    die_with_parent()
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Conversion)
    try:
        if job.version != VERSION:
            raise HostError("Formation was upgraded while this node was running", hint="restart the node")
        make_layers(job, _send)
    except FormationError as exc:
        _send(exc.message, code=exc.code, hint=exc.hint)
    except OSError as exc:
        _send(exc.strerror or str(exc), errno=exc.errno or 0)


if __name__ == "__main__":
    main()
