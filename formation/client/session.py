"""Client side of a command that runs in a guest: its input, output and exit status, as frames.

One thread reads with `frames`, and any others may write. Leaving the `open_session` block closes the connection, and the node
then terminates the command if it is still running.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from formation.client.facts import Finished
from formation.core.errors import DecodeError, FormationError, UnavailableError, error_from_code
from formation.core.model.guest_exec import (
    PAYLOAD_SIZE_MAX_BYTES,
    SESSION_WINDOW_BYTES,
    Frame,
    FrameDecoder,
    Kind,
    Program,
    start_payload,
)

if TYPE_CHECKING:
    from formation.client.node import Client, DuplexStream


class GuestSession:
    """A command that is running in a guest."""

    def __init__(self, stream: DuplexStream) -> None:
        self._stream = stream
        self._sending = threading.RLock()
        self._changed = threading.Condition()
        self._window_bytes = SESSION_WINDOW_BYTES
        self._has_ended = False

    def send(self, kind: Kind, data: bytes = b"") -> None:
        """Send one frame. It is dropped if the command has exited."""
        try:
            with self._sending:
                self._stream.send(Frame(kind, data).encode())
        except OSError:
            # The reading thread reports the error.
            self._end()

    def write(self, data: bytes) -> bool:
        """Write to the command's standard input, blocking while the window is full. Returns False if it has exited."""
        view = memoryview(data)
        while view:
            with self._changed:
                self._changed.wait_for(lambda: self._window_bytes or self._has_ended)
                if self._has_ended:
                    return False
                piece = bytes(view[: min(self._window_bytes, PAYLOAD_SIZE_MAX_BYTES)])
                self._window_bytes -= len(piece)
            view = view[len(piece) :]
            self.send(Kind.DATA, piece)
        return True

    def frames(self) -> Iterator[Frame]:
        """Yield the command's output frames, and finally its EXIT frame.

        Raises:
          FormationError: the command could not be started, or its exit status was lost.
        """
        decoder = FrameDecoder()
        try:
            while data := self._stream.receive():
                for frame in decoder.feed(data):
                    if frame.kind is Kind.FAULT:
                        raise _error_of(frame)
                    if frame.kind is Kind.CREDIT:
                        with self._changed:
                            self._window_bytes += int.from_bytes(frame.data, "big")
                            self._changed.notify_all()
                        continue
                    if frame.kind is Kind.EXIT:
                        self._end()
                    yield frame
                    if frame.kind is Kind.EXIT:
                        return
        except DecodeError as exc:
            raise UnavailableError(
                "the node sent a malformed session frame", hint="check that the node runs the same version of Formation"
            ) from exc
        finally:
            self._end()
        raise UnavailableError(
            "the connection to the command in the guest was lost", hint="check the VM's state: formation vm show VM"
        )

    def abort(self) -> None:
        """Break the connection, which ends the command and wakes the threads that read or write."""
        self._end()
        self._stream.abort()

    def _end(self) -> None:
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()


@contextmanager
def open_session(client: Client, vm_id: str, program: Program | None, *, permit: bytes) -> Iterator[GuestSession]:
    """Run a command in a guest on any node. If `program` is None, stream the guest's resource usage instead.

    Args:
      permit: the account's permit for `vm.exec`, or for `vm.attach` if `program` is None.

    Raises:
      FormationError: the request was rejected before the command ran.
    """
    payload = start_payload(program) if program else b""
    with client.duplex(f"/v1/vms/{vm_id}/{'exec' if program else 'use'}", permit=permit) as stream:
        session = GuestSession(stream)
        if program:
            session.send(Kind.START, payload)
        yield session


def _error_of(frame: Frame) -> FormationError:
    from formation.core.codec import decode

    code, message, hint = decode(frame.data, tuple[str, str, str], what="fault")
    return error_from_code(code, message, hint)


def run_program(client: Client, vm_id: str, program: Program, *, permit: bytes, data: bytes = b"") -> Finished:
    """Run a command in a guest with `data` as its standard input, and wait for it to exit.

    Raises:
      FormationError: the command could not be started, or its exit status was lost.
    """
    output = {Kind.DATA: bytearray(), Kind.ERROR_DATA: bytearray()}
    with open_session(client, vm_id, program, permit=permit) as session:

        def feed() -> None:
            if session.write(data):
                session.send(Kind.END)

        # Write from a separate thread, because the command may produce output before it has read all its input.
        threading.Thread(target=feed, daemon=True).start()
        for frame in session.frames():
            if frame.kind is Kind.EXIT:
                return Finished(status=frame.data[0], output=bytes(output[Kind.DATA]), errors=bytes(output[Kind.ERROR_DATA]))
            output[frame.kind] += frame.data
    raise AssertionError("frames() must end with EXIT")
