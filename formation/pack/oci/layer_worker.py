"""Runs `make_layers` in a process of its own.

A conversion holds every file name of an image in memory, and Python cannot return most of that memory afterwards. It also
keeps a core busy, which in a thread would slow the node.

The worker runs this file as a script. It reads a `Conversion` from standard input, and writes one `_Message` per line. If that
asks for a layer, it reads a `_Blob` once the layer is there.
"""

from __future__ import annotations

import gc
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

if __name__ == "__main__":
    # Import the same `formation` package as the parent process.
    sys.path.insert(0, str(Path(__file__).parents[3]))
    # Collecting during the imports frees almost nothing.
    gc.disable()

import msgspec

from formation.core.errors import FormationError, HostError, error_from_code
from formation.core.linux.syscalls import die_with_parent
from formation.pack.host_tools import PARALLEL_WORKER_NICE, read_output, yield_to_guests
from formation.pack.oci.blob import BlobFile
from formation.pack.oci.layers import VERSION, Conversion, FetchLayer, make_layers


class _Message(msgspec.Struct, frozen=True):
    """A progress line, a request for a layer, or the error that ended the conversion."""

    text: str
    code: str = ""
    hint: str = ""
    errno: int | None = None
    layer_index: int | None = None


class _Blob(msgspec.Struct, frozen=True):
    path: bytes
    offset: int
    size_bytes: int
    is_verified: bool


def make_layers_in_worker(
    job: Conversion, report: Callable[[str], None], fetch: FetchLayer, *, keep_going: Callable[[], None]
) -> None:
    """Like `make_layers`. `keep_going` is called several times a second, and ends the worker by raising."""
    command = (sys.executable, "-I", "-X", "utf8", __file__)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, start_new_session=True) as worker:
        assert worker.stdin is not None
        assert worker.stdout is not None
        try:
            _write_line(worker.stdin.fileno(), job)
            for message in _messages(worker.stdout.fileno(), keep_going):
                if message.layer_index is None:
                    report(message.text)
                else:
                    blob = fetch(message.layer_index)
                    found = _Blob(os.fsencode(blob.path), blob.offset, blob.size_bytes, blob.is_verified)
                    _write_line(worker.stdin.fileno(), found)
        except BaseException:
            worker.kill()
            raise
    if worker.returncode:
        raise HostError(
            f"the process that converts {job.what} exited with status {worker.returncode}",
            hint="check that the node has enough memory; formation node logs may show the cause",
        )


def _write_line(fd: int, value: msgspec.Struct) -> None:
    with suppress(BrokenPipeError), open(fd, "wb", closefd=False) as file:
        file.write(msgspec.json.encode(value) + b"\n")


def _messages(fd: int, keep_going: Callable[[], None]) -> Iterator[_Message]:
    rest = b""
    for piece in read_output(fd, keep_going):
        *lines, rest = (rest + piece).split(b"\n")
        for message in (msgspec.json.decode(line, type=_Message) for line in lines):
            if message.errno is not None:
                raise OSError(message.errno, message.text)
            if message.code:
                raise error_from_code(message.code, message.text, message.hint)
            yield message


def _send(text: str, *, code: str = "", hint: str = "", errno: int | None = None) -> None:
    # An error may quote a file name that is not UTF-8.
    _write_line(sys.stdout.fileno(), _Message(text.encode(errors="backslashreplace").decode(), code, hint, errno))


def _fetch(index: int) -> BlobFile:
    _write_line(sys.stdout.fileno(), _Message("", layer_index=index))
    blob = msgspec.json.decode(sys.stdin.buffer.readline(), type=_Blob)
    return BlobFile(
        path=Path(os.fsdecode(blob.path)), offset=blob.offset, size_bytes=blob.size_bytes, is_verified=blob.is_verified
    )


def main() -> None:
    """Run the conversion on standard input."""
    die_with_parent()
    yield_to_guests(PARALLEL_WORKER_NICE)
    with suppress(OSError):
        # Each file of an image takes over 1 KiB. If memory runs out, the kernel should end the import and not a guest.
        Path("/proc/self/oom_score_adj").write_text("1000")
    line = sys.stdin.buffer.readline()
    try:
        if msgspec.json.decode(line)["version"] != VERSION:
            raise HostError("Formation was upgraded while this node was running", hint="restart the node")
        make_layers(msgspec.json.decode(line, type=Conversion), _send, _fetch)
    except FormationError as exc:
        _send(exc.message, code=exc.code, hint=exc.hint)
    except OSError as exc:
        _send(exc.strerror or str(exc), errno=exc.errno or 0)


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    main()
    # All output is unbuffered, and freeing every object would only delay the import.
    os._exit(0)
