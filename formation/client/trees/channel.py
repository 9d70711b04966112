"""A connection to `agent volumes tree` in a guest.

Two threads do the blocking I/O, so that the caller's thread can report progress and be cancelled at any time.
"""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

from formation.client.intents import network_id_of, sign_permit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.session import GuestSession, open_session
from formation.client.trees.progress import REPORT_INTERVAL_S, Meter
from formation.core.errors import ConflictError, DecodeError, FormationError, HostError, UnavailableError
from formation.core.model.guest_exec import AGENT, Kind, Program
from formation.core.trees.entries import shown
from formation.core.trees.wire import Decoder, Message, Op, encode

_UNKNOWN_COMMAND_STATUS = 2
# Small requests are joined to about this size. When a queue is full, its writer waits.
CHUNK_SIZE_BYTES = 128 * 1024
OUTGOING_COUNT_MAX = 8
INCOMING_COUNT_MAX = 64
# The guest's error numbers, which need not be this machine's.
_EAGAIN, _ENOSPC, _EROFS, _EDQUOT, _ENOMEDIUM = 11, 28, 30, 122, 123

Connect = Callable[[bool], AbstractContextManager[GuestSession]]
"""Starts the guest's program. The argument says whether it may write."""


class OldRuntimeError(ConflictError):
    """The guest was booted by a node older than 0.3.0."""


class NotMountedError(ConflictError):
    """The guest does not have the volume at its path."""


def connector(api: Client, signer: Signer, vm_id: str, volume_path: str) -> Connect:
    """Return what connects to the volume that a running guest has at `volume_path`."""

    def connect(may_write: bool) -> AbstractContextManager[GuestSession]:
        program = Program(arguments=(AGENT, "volumes", "tree", volume_path, "write" if may_write else "read"), folder="/")
        return open_session(api, vm_id, program, permit=sign_permit(signer, network_id_of(api), "vm.exec", vm_id))

    return connect


@contextmanager
def open_channel(connect: Connect, meter: Meter, *, may_write: bool) -> Iterator[Channel]:
    """Start the guest's program. Leaving the block ends it. Only one at a time may write to a volume."""
    channel = Channel(meter)
    threading.Thread(target=channel.run, args=(lambda: connect(may_write),), daemon=True).start()
    try:
        yield channel
    except DecodeError as exc:
        raise HostError(
            f"the guest sent invalid data: {exc.message}", hint="formation logs VM shows the guest's state"
        ) from exc
    finally:
        channel.close()


class Channel:
    """Sends requests and receives responses; see `open_channel`."""

    def __init__(self, meter: Meter) -> None:
        self.meter = meter
        self._outgoing: queue.Queue[bytes] = queue.Queue(OUTGOING_COUNT_MAX)
        self._incoming: queue.Queue[bytes | Exception] = queue.Queue(INCOMING_COUNT_MAX)
        self._unsent, self._decoder, self._received = bytearray(), Decoder(), deque[Message]()
        self._session: GuestSession | None = None
        self._is_closed = self._has_ended = False

    def send(self, message: bytes) -> None:
        """Queue a request. It may raise the failure of an earlier one."""
        self._unsent += message
        if len(self._unsent) >= CHUNK_SIZE_BYTES:
            self._flush()

    def response(self) -> Iterator[Message]:
        """Yield the response to the oldest request that has one, without its END."""
        self._flush()
        while (message := self._receive()).op is not Op.END:
            yield message

    def wait(self) -> None:
        """Wait until all requests have succeeded."""
        self.send(encode(Op.END))
        if next(self.response(), None) is not None:
            raise DecodeError("a response has no request")

    def close(self) -> None:
        """End the guest's program and the threads."""
        self._is_closed = True
        if self._session is not None:
            self._session.abort()
        with suppress(queue.Full):
            self._outgoing.put_nowait(b"")

    def _flush(self) -> None:
        while self._unsent:
            self.meter.tick()
            if self._has_ended:
                self._receive()
                raise DecodeError("a response has no request")
            with suppress(queue.Full):
                self._outgoing.put(bytes(self._unsent), timeout=REPORT_INTERVAL_S)
                self._unsent.clear()

    def _receive(self) -> Message:
        while not self._received:
            self.meter.tick()
            with suppress(queue.Empty):
                item = self._incoming.get(timeout=REPORT_INTERVAL_S)
                if isinstance(item, Exception):
                    raise item
                self._received += self._decoder.feed(item)
        if (message := self._received.popleft()).op is Op.FAILURE:
            raise _error_of(message)
        return message

    def run(self, connect: Callable[[], AbstractContextManager[GuestSession]]) -> None:
        """Read the guest's output until it ends. This is the reading thread."""
        try:
            with connect() as session:
                self._session = session
                if self._is_closed:
                    return
                threading.Thread(target=self._write, args=(session,), daemon=True).start()
                for frame in session.frames():
                    if frame.kind is Kind.DATA:
                        self._deliver(frame.data)
                    elif frame.kind is Kind.EXIT:
                        self._deliver(_exit_error(frame.data))
        except Exception as exc:  # noqa: BLE001 - the caller's thread raises it
            self._deliver(exc)
        finally:
            self._has_ended = True

    def _deliver(self, item: bytes | Exception) -> None:
        while not self._is_closed:
            with suppress(queue.Full):
                return self._incoming.put(item, timeout=REPORT_INTERVAL_S)
        return None

    def _write(self, session: GuestSession) -> None:
        while not self._is_closed and session.write(self._outgoing.get()):
            pass


def _exit_error(status: bytes) -> FormationError:
    if status == bytes([_UNKNOWN_COMMAND_STATUS]):
        return OldRuntimeError(
            "cannot transfer files: the guest was started by a version before 0.3.0",
            hint="upgrade its node, then: formation vm restart VM",
        )
    return UnavailableError(
        f"the transfer's program in the guest ended with status {int.from_bytes(status[:1], 'big')}",
        hint="run the command again to continue",
    )


def _error_of(failure: Message) -> FormationError:
    number, name, reason = failure.entry.mode, shown(failure.name[-200:]), shown(failure.data[:100])
    if number in (_ENOSPC, _EDQUOT):
        return HostError(
            "cannot write to the volume: it is full, or its node has no more space",
            hint="make room (formation volume grow NAME auto), and run the command again to continue",
        )
    if number == _EAGAIN:
        return ConflictError("another command is writing files to the volume", hint="wait until it has finished")
    if number == _ENOMEDIUM:
        return NotMountedError(f"the guest has not mounted the volume at {name}", hint="formation vm show VM says why")
    if number == _EROFS:
        return ConflictError("cannot write to the volume: it is mounted read-only", hint="formation volume detach NAME")
    return HostError(f"cannot access {name} in the volume: {reason}", hint="formation logs VM shows the guest's state")
