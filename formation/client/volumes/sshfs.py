"""An adapter for sshfs, which mounts a directory of an SFTP server that it reaches through its standard input and output."""

from __future__ import annotations

import errno
import os
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

from formation.client.session import GuestSession
from formation.client.volumes.sftp import CAUSE_LENGTH_MAX
from formation.core.errors import FormationError, HostError, UnavailableError, UsageError
from formation.core.linux.packages import find_program, install_hint
from formation.core.model.guest_exec import PAYLOAD_SIZE_MAX_BYTES, Kind

_POLL_INTERVAL_S = 0.1
# sshfs finishes the requests that are under way before it unmounts.
_EXIT_TIMEOUT_S = 10.0
# A flush to a slow disk is the longest request.
SILENCE_S_MAX = 120.0
_LENGTH_SIZE_BYTES = 4
# Without its directory cache, the kernel's own lasts a second. `auto_unmount` also covers SIGKILL.
_OPTIONS = "passive,dir_cache=no,auto_unmount,nosuid,nodev,fsname=formation"


class _PacketCounter:
    """Counts the complete packets in one direction of SFTP. Each begins with its length, which the guest may have forged."""

    def __init__(self) -> None:
        self.count = 0
        self.size_bytes = 0
        self._length = b""
        """As much of the present packet's length as has arrived."""
        self._content_bytes = 0

    @property
    def is_in_packet(self) -> bool:
        return bool(self._length)

    def feed(self, data: bytes) -> None:
        self.size_bytes += len(data)
        at = 0
        while at < len(data):
            if missing_bytes := _LENGTH_SIZE_BYTES - len(self._length):
                self._length += data[at : at + missing_bytes]
                at += missing_bytes
                if len(self._length) < _LENGTH_SIZE_BYTES:
                    return
                self._content_bytes = int.from_bytes(self._length, "big")
            taken_bytes = min(self._content_bytes, len(data) - at)
            at += taken_bytes
            self._content_bytes -= taken_bytes
            if not self._content_bytes:
                self._length = b""
                self.count += 1


class _Watchdog:
    """Notices a server that has stopped responding. sshfs would wait for ever, and with it each process that uses the mount."""

    def __init__(self) -> None:
        self.requests, self.responses = _PacketCounter(), _PacketCounter()
        self.has_ended = threading.Event()

    def run(self, session: GuestSession, lost: list[str]) -> None:
        """Break the session once a request has waited too long, and add the cause to `lost`."""
        # Intervals are added up, so that the time for which this process was suspended does not count.
        silent_s, received_bytes = 0.0, 0
        while not self.has_ended.wait(_POLL_INTERVAL_S):
            # Each request gets one response. A large request may be stuck before its end.
            is_waiting = self.requests.count > self.responses.count or self.requests.is_in_packet
            if not is_waiting or self.responses.size_bytes != received_bytes:
                silent_s, received_bytes = 0.0, self.responses.size_bytes
            elif (silent_s := silent_s + _POLL_INTERVAL_S) >= SILENCE_S_MAX:
                lost.append(f"it has not responded for {SILENCE_S_MAX:.0f} s")
                session.abort()
                return


def check_mountable(directory: Path) -> str:
    """Return the path of sshfs, or raise if it is missing or a mount would hide a directory's files."""
    if not (program := find_program("sshfs")):
        raise HostError("cannot mount the volume: sshfs is not installed", hint=install_hint("sshfs"))
    try:
        is_free = not (os.path.ismount(os.path.realpath(directory)) or any(directory.iterdir()))
    except OSError as exc:
        # A mount whose program was killed stays until someone unmounts it.
        fix = "fusermount3 -u" if exc.errno == errno.ENOTCONN else "mkdir"
        raise UsageError(f"cannot mount at {directory}: {exc.strerror}", hint=f"{fix} {directory}") from exc
    if not is_free:
        raise UsageError(f"cannot mount at {directory}: it is not an empty directory", hint="create one with mkdir")
    return program


def serve_mount(
    session: GuestSession, source: str, directory: Path, *, may_write: bool, on_mounted: Callable[[], None]
) -> None:
    """Mount a directory of an SFTP server, and return after an unmount or a `KeyboardInterrupt`.

    Raises:
      HostError: sshfs has failed.
      UnavailableError: the server has ended, or has stopped responding.
    """
    options = _OPTIONS + ("" if may_write else ",ro")
    # A link to a mount point is not one itself.
    point = os.path.realpath(directory)
    command = (check_mountable(directory), "-f", "-o", options, f":{source}", point)
    lost: list[str] = []
    watchdog = _Watchdog()
    with TemporaryFile() as errors:
        # Ctrl-C must not reach it, so that it ends while its server still responds.
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, start_new_session=True
        )
        responding = threading.Thread(target=_pass_responses, args=(session, process, watchdog.responses, lost), daemon=True)
        try:
            threading.Thread(target=_send_requests, args=(process, session, watchdog.requests), daemon=True).start()
            threading.Thread(target=watchdog.run, args=(session, lost), daemon=True).start()
            responding.start()
            while process.poll() is None and not (lost or os.path.ismount(point)):
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_POLL_INTERVAL_S)
            if process.returncode is None and not lost:
                try:
                    on_mounted()
                    process.wait()
                except KeyboardInterrupt:
                    # This is the usual end, after which a detached volume is still backed up.
                    return
        finally:
            watchdog.has_ended.set()
            _end(process)
            causes = list(lost)
            session.abort()
            if responding.is_alive():
                responding.join(_EXIT_TIMEOUT_S)
        if causes:
            hint = "if its VM has stopped or restarted, run the command again"
            raise UnavailableError(f"the guest no longer serves the volume: {causes[0]}", hint=hint)
        if process.returncode:
            errors.seek(0)
            cause = " ".join(errors.read(CAUSE_LENGTH_MAX).decode(errors="replace").split())
            raise HostError(f"sshfs failed: {cause}", hint=f"check that you can write to {directory} and to /dev/fuse")


def _send_requests(process: subprocess.Popen[bytes], session: GuestSession, counter: _PacketCounter) -> None:
    assert process.stdout is not None
    with process.stdout as requests:
        while data := os.read(requests.fileno(), PAYLOAD_SIZE_MAX_BYTES):
            counter.feed(data)
            if not session.write(data):
                return


def _pass_responses(session: GuestSession, process: subprocess.Popen[bytes], counter: _PacketCounter, lost: list[str]) -> None:
    """Add to `lost` why the server has ended. The end of its input then makes sshfs unmount."""
    assert process.stdin is not None
    messages = b""
    with suppress(BrokenPipeError), process.stdin as responses:
        try:
            for frame in session.frames():
                if frame.kind is Kind.DATA:
                    counter.feed(frame.data)
                    responses.write(frame.data)
                    responses.flush()
                elif frame.kind is Kind.ERROR_DATA:
                    messages = (messages + frame.data)[-CAUSE_LENGTH_MAX:]
            lost.append(messages.decode(errors="replace").strip() or "its SFTP server has ended")
        except BrokenPipeError:
            # sshfs has ended, and its status says why.
            return
        except Exception as exc:  # noqa: BLE001 - the caller's thread reports it
            lost.append(exc.message if isinstance(exc, FormationError) else "the connection to the node was lost")


def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(_EXIT_TIMEOUT_S)
    process.kill()
    process.wait()
