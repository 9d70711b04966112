"""A fake exec session: the guest's program runs on this machine, and its I/O uses the node's frames."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import BufferedIOBase
from typing import IO

from formation.core.codec import encode
from formation.core.model.guest_exec import Frame, FrameDecoder, Kind, parse_start

# This prefix is dropped, so the host's tools stand in for the guest's busybox applets.
GUEST_TOOL = "/run/formation/base/bin/busybox"


def read_chunks(body: BufferedIOBase) -> Iterator[bytes]:
    """Yield the chunks of a request body until the client or the handler closes the connection."""
    try:
        while line := body.readline():
            yield body.read(int(line, 16))
            body.readline()
    except (OSError, ValueError):
        return


def run_program(body: BufferedIOBase, write: Callable[[bytes], object]) -> None:
    """Serve one session."""
    decoder = FrameDecoder()
    frames = (frame for data in read_chunks(body) for frame in decoder.feed(data))
    sending = threading.Lock()

    def say(kind: Kind, data: bytes = b"") -> None:
        with sending:
            write(Frame(kind, data).encode())

    program = parse_start(next(frames).data)
    if program.arguments[0] == "lost":
        say(Kind.FAULT, encode(["unavailable", "node n2 is unreachable", "formation status"]))
        return
    arguments = program.arguments[program.arguments[0] == GUEST_TOOL :]
    variables = dict(variable.split("=", 1) for variable in program.variables)
    process = subprocess.Popen(
        arguments, env={**os.environ, **variables}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert process.stdout is not None
    assert process.stderr is not None

    def copy(source: IO[bytes], kind: Kind) -> None:
        while data := source.read1(16_000):  # type: ignore[attr-defined]
            say(kind, data)

    outputs = [
        threading.Thread(target=copy, args=(process.stdout, Kind.DATA)),
        threading.Thread(target=copy, args=(process.stderr, Kind.ERROR_DATA)),
    ]
    for output in outputs:
        output.start()

    def take_input() -> None:
        assert process.stdin is not None
        for frame in frames:
            if frame.kind is Kind.SIGNAL:
                process.send_signal(frame.data[0])
            elif frame.kind is Kind.END:
                process.stdin.close()
            else:
                try:
                    process.stdin.write(frame.data)
                    process.stdin.flush()
                except OSError:
                    # The process closed its stdin.
                    pass
                # The process may have ended, and the connection with it.
                with suppress(OSError):
                    say(Kind.CREDIT, len(frame.data).to_bytes(4, "big"))

    threading.Thread(target=take_input, daemon=True).start()
    for output in outputs:
        output.join()
    status = process.wait()
    say(Kind.EXIT, bytes([status if status >= 0 else 128 - status]))
