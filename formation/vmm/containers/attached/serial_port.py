"""A serial port of the host. A guest can set only its termios, its modem lines and a break; see ioctl_tty(2).

A USB adapter needs a transfer for most calls, so those run in threads.
"""

from __future__ import annotations

import errno
import fcntl
import os
import pwd
import stat
import termios
from collections.abc import AsyncIterator, Container
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from formation.core.errors import UnavailableError
from formation.core.linux.syscalls import OwnedFd
from formation.vmm.containers.attached.serial_wire import LINES, SETTINGS

READ_SIZE_BYTES = 4096
# Output that flow control has held up for this long is discarded if the service has changed a setting since.
STALL_S_MAX = 2.0
DRAIN_POLL_S = 0.005
# As tcsendbreak(3).
BREAK_S = 0.25

_TCGETS2, _TCSETS2, _TIOCSBRK, _TIOCCBRK = 0x802C542A, 0x402C542B, 0x5427, 0x5428
_PSEUDO_TERMINAL_MAJOR = 136
_OUTPUT_LINES = termios.TIOCM_DTR | termios.TIOCM_RTS
_BREAK_OFF, _BREAK_ON = 0, 1


class SerialPort:
    """An open port. Its methods raise `OSError` once it has been unplugged."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.number = os.fstat(fd).st_rdev

    async def read(self) -> bytes:
        """Return the next input."""
        while True:
            await trio.lowlevel.wait_readable(self._fd)
            with suppress(BlockingIOError):
                if data := os.read(self._fd, READ_SIZE_BYTES):
                    return data
                # This fails after a hangup. Otherwise the device has only sent the character for the end of a file.
                self._queued_bytes()

    async def write(self, data: bytes) -> None:
        """Queue output, and wait while the port's buffer is full."""
        while data:
            await trio.lowlevel.wait_writable(self._fd)
            with suppress(BlockingIOError):
                data = data[os.write(self._fd, data) :]

    async def set_settings(self, settings: bytes) -> None:
        """Apply a guest's `struct termios2`."""
        await self._change(_TCSETS2, _for_host(settings))

    async def set_lines(self, lines: bytes) -> None:
        """Set DTR and RTS at one moment."""
        others = LINES.unpack(await self.read_lines())[0]
        await self._change(termios.TIOCMSET, LINES.pack(others | LINES.unpack(lines)[0] & _OUTPUT_LINES))

    async def set_break(self, state: bytes) -> None:
        """Begin a break, end it, or both."""
        if state[0] != _BREAK_OFF:
            await self._change(_TIOCSBRK, b"")
        if state[0] != _BREAK_ON:
            await trio.sleep(0 if state[0] == _BREAK_OFF else BREAK_S)
            await self._change(_TIOCCBRK, b"")

    async def read_lines(self) -> bytes:
        """Return the modem lines other than DTR and RTS. A port that has none counts as ready."""
        ready = LINES.pack(termios.TIOCM_CTS | termios.TIOCM_DSR | termios.TIOCM_CD)
        return LINES.pack(LINES.unpack(await self._control(termios.TIOCMGET, ready))[0] & ~_OUTPUT_LINES)

    async def _change(self, request: int, argument: bytes) -> None:
        await self._drain()
        await self._control(request, argument)

    async def _control(self, request: int, argument: bytes) -> bytes:
        try:
            return await trio.to_thread.run_sync(lambda: fcntl.ioctl(self._fd, request, argument))
        except OSError:
            # Unless this fails too, the port only lacks the feature.
            self._queued_bytes()
            return argument

    async def _drain(self) -> None:
        """tcdrain(3) could not be cancelled."""
        while queued_bytes := self._queued_bytes():
            with trio.move_on_after(STALL_S_MAX) as stall:
                while self._queued_bytes() >= queued_bytes:  # noqa: ASYNC110 - no event tells this
                    await trio.sleep(DRAIN_POLL_S)
            if stall.cancelled_caught:
                fcntl.ioctl(self._fd, termios.TCFLSH, termios.TCOFLUSH)
                return

    def _queued_bytes(self) -> int:
        return int.from_bytes(fcntl.ioctl(self._fd, termios.TIOCOUTQ, bytes(4)), "little")


@asynccontextmanager
async def open_port(path: str, *, uid: int, busy: set[int]) -> AsyncIterator[SerialPort]:
    """Open and lock a port that the user `uid` could open. Raises `UnavailableError`, whose message continues the path.

    Args:
      busy: the numbers of the open ports, which this keeps current. Opening one again would already change its modem lines.
    """
    try:
        fd = await trio.to_thread.run_sync(_open, path, uid, busy)
    except OSError as exc:
        raise UnavailableError(_describe(exc)) from exc
    port = SerialPort(fd)
    busy.add(port.number)
    try:
        yield port
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(_close, fd)
        busy.discard(port.number)


def _open(path: str, uid: int, busy: Container[int]) -> int:
    # Opening another kind of device, such as a watchdog, can have effects.
    with OwnedFd(os.open(path, os.O_PATH | os.O_CLOEXEC)) as place:
        status = os.fstat(place)
        if not _is_serial(status):
            raise UnavailableError("is not a serial port")
        if not _may_use(status, uid):
            raise UnavailableError("is closed to the user who allowed it; add that user to its group, usually dialout")
        if status.st_rdev in busy:
            raise UnavailableError("is in use by another service")
        fd = os.open(f"/proc/self/fd/{place}", os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # A new port would echo to the device.
        fcntl.ioctl(fd, _TCSETS2, _for_host(fcntl.ioctl(fd, _TCGETS2, bytes(SETTINGS.size)), cleared=termios.ECHO))
    except OSError:
        os.close(fd)
        raise
    return fd


def _close(fd: int) -> None:
    # The kernel would wait half a minute for output that flow control holds up.
    with suppress(OSError):
        if any(fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4))):
            fcntl.ioctl(fd, termios.TCFLSH, termios.TCOFLUSH)
    os.close(fd)


def _is_serial(status: os.stat_result) -> bool:
    """The terminals without hardware are the host's consoles, /dev/tty and /dev/ptmx."""
    major, minor = os.major(status.st_rdev), os.minor(status.st_rdev)
    device = Path(f"/sys/dev/char/{major}:{minor}").resolve()
    has_hardware = (device / "device").exists() or device.name.startswith("rfcomm")
    is_port = has_hardware and (device / "subsystem").resolve().name == "tty"
    return stat.S_ISCHR(status.st_mode) and (is_port or major == _PSEUDO_TERMINAL_MAJOR)


def _may_use(status: os.stat_result, uid: int) -> bool:
    if uid in (0, status.st_uid, os.geteuid()):
        return True
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        return False
    is_member = status.st_gid in os.getgrouplist(user.pw_name, user.pw_gid)
    needed = stat.S_IRGRP | stat.S_IWGRP if is_member else stat.S_IROTH | stat.S_IWOTH
    return status.st_mode & needed == needed


def _for_host(settings: bytes, *, cleared: int = 0) -> bytes:
    """The guest times reads and drops DTR by itself. With HUPCL, a restart of the node would reset many devices."""
    inputs, outputs, control, local, _, given, *speeds = SETTINGS.unpack(settings)
    characters = bytearray(given)
    characters[termios.VMIN], characters[termios.VTIME] = 1, 0
    control = control & ~termios.HUPCL | termios.CLOCAL
    return SETTINGS.pack(inputs, outputs, control, local & ~cleared, 0, bytes(characters), *speeds)


def _describe(exc: OSError) -> str:
    if exc.errno in (errno.ENOENT, errno.ENODEV, errno.ENXIO, errno.EIO):
        return "is not plugged in"
    if exc.errno in (errno.EBUSY, errno.EWOULDBLOCK):
        return "is in use by another program on its node"
    if exc.errno == errno.EACCES:
        return "is closed to the node's user; add that user to its group, usually dialout, and reboot"
    return f"cannot be opened: {exc.strerror}"
