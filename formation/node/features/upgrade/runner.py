"""The process that runs one upgrade command, and keeps its output and result for whichever node runs afterwards.

Usage: DIRECTORY ID COMMAND… It exits once it has recorded the start, and continues in a child that the node need not wait for.
It has loaded all of its code by then, so the command may remove the version that it came from.
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from formation.api.upgrade import UpgradeFailure, UpgradeRun
from formation.core.errors import HostError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.formats import encode_file

FILE_NAME = "run.json"
THERE_HINT = "run formation upgrade --local on that machine"
# An upgrade prints a dozen lines.
LINE_COUNT_MAX = 100
LINE_LENGTH_MAX = 300
# An error may quote the end of a log.
ERROR_LENGTH_MAX = 4000
# The end of a longer line is dropped.
LINE_SIZE_MAX_BYTES = 64 * 1024
# The output is saved at most this often.
SAVE_INTERVAL_S = 0.25


class _ErrorLine(msgspec.Struct):
    """What `-o json` prints about a failure."""

    error: UpgradeFailure


def main(directory: str, run_id: str, *command: str) -> None:
    """Record the start, and run the command in the background."""
    path, run = Path(directory, FILE_NAME), UpgradeRun(id=run_id, state="running", lines=[], line_count=0)
    replace_durably(path, encode_file(run), mode=0o600)
    if os.fork():
        return
    # The node waits for the end of this stream.
    os.dup2(sys.stdout.fileno(), sys.stderr.fileno())
    try:
        status = _follow(command, run, path)
    except OSError as exc:
        status, run["error"] = 1, _failure(f"cannot run the upgrade: {exc}")
    if status == 0:
        run.pop("error", None)
    else:
        run.setdefault("error", _failure(f"the upgrade ended with status {status}: {' '.join(run['lines'][-1:])}"))
    run["state"] = "failed" if status else "succeeded"
    _save(run, path)


def _follow(command: Sequence[str], run: UpgradeRun, path: Path) -> int:
    with subprocess.Popen(command, stderr=subprocess.PIPE) as process:
        rest = b""
        for data in _output(process):
            *lines, rest = (rest + data).split(b"\n")
            rest = rest[:LINE_SIZE_MAX_BYTES]
            for line in lines:
                add_line(run, line)
            _save(run, path)
        if rest:
            add_line(run, rest)
        return process.wait()


def _output(process: subprocess.Popen[bytes]) -> Iterator[bytes]:
    """Yield the messages until the process has ended. A node that it has started may keep the pipe open for longer."""
    assert process.stderr is not None
    has_ended = False
    while not has_ended:
        time.sleep(SAVE_INTERVAL_S)
        has_ended = process.poll() is not None
        # One read empties a pipe.
        if select.select([process.stderr], [], [], 0)[0] and (data := os.read(process.stderr.fileno(), 1 << 20)):
            yield data


def add_line(run: UpgradeRun, line: bytes) -> None:
    """Note one line of the command's output, which may be its error."""
    try:
        error = msgspec.json.decode(line, type=_ErrorLine).error
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        run["lines"] = [*run["lines"], line.decode(errors="replace")[:LINE_LENGTH_MAX]][-LINE_COUNT_MAX:]
        run["line_count"] += 1
    else:
        run["error"] = _failure(error["message"], hint=error["hint"], code=error["code"])


def _failure(message: str, *, hint: str = THERE_HINT, code: str = HostError.code) -> UpgradeFailure:
    return {"code": code[:LINE_LENGTH_MAX], "message": message[:ERROR_LENGTH_MAX], "hint": hint[:ERROR_LENGTH_MAX]}


def _save(run: UpgradeRun, path: Path) -> None:
    # A full disk must not end the command, which may be switching back.
    with suppress(OSError, HostError):
        replace_durably(path, encode_file(run), mode=0o600)


if __name__ == "__main__":
    main(*sys.argv[1:])
