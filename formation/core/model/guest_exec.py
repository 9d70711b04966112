"""The frame protocol for running a command in a guest.

The same frames pass from the client to its node, to the VM's node, and to the guest agent. A frame is `kind (1), place (1),
size (2, big-endian), payload, 0x0a`. `place` is a channel number that separates commands on the agent's port, and is 0
elsewhere.

| kind | sender | payload | meaning |
|---|---|---|---|
| START | client | see `start_payload` | run a command |
| DATA | both | bytes | stdin; stdout, or all output of a terminal |
| ERROR_DATA | guest | bytes | stderr |
| END | client | | close stdin |
| SIZE | client | rows, columns (2 each) | resize the terminal |
| SIGNAL | client | number (1) | signal the command, or the terminal's foreground process |
| EXIT | guest | status (1) | the command exited and all output was sent; 128 + n for signal n |
| FAULT | node | CBOR [code, message, hint] | the session failed and the exit status is unknown |
| CREDIT | both | bytes (4) | flow control: bytes consumed; output is counted only on the agent's port |
| CLOSE | host | | kill the command; only on the agent's port |
| HELLO, AWAKE, WORD, SHUTDOWN | | | agent control; only on the agent's port |

Elsewhere a stream carries one command, and closing the stream kills it. Clients send input only as CREDIT allows, so a command
that does not read stdin cannot delay a signal or a disconnect.
"""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from enum import IntEnum

from formation.core.errors import DecodeError, UsageError

HEAD_SIZE_BYTES = 4
# One read of a stream between nodes, or a quarter of a pipe buffer. Larger frames measured no faster.
PAYLOAD_SIZE_MAX_BYTES = 16 * 1024
FRAME_SIZE_MAX_BYTES = HEAD_SIZE_BYTES + PAYLOAD_SIZE_MAX_BYTES + 1
FRAME_END = b"\n"
# Input that a node buffers per command. It allows 20 MB/s at a round-trip time of 50 ms.
SESSION_WINDOW_BYTES = 1024 * 1024
# Matches the guest agent's limit.
ARGUMENT_COUNT_MAX = 2048
BUSYBOX = "/run/formation/base/bin/busybox"
"""Every guest has these tools, whatever its image."""
GUEST_HOME = "/run/formation/formation"
AGENT = f"{GUEST_HOME}/agent"
NO_ONE_OFF_PROGRAM = (BUSYBOX, "sh", "-c", f'for run in {GUEST_HOME}/runs/*; do [ ! -e "$run" ] || exit 1; done')
"""Fails while a guest has a command of `agent run`."""
_HEAD = struct.Struct(">BBH")
_START = struct.Struct(">BHHH")
_IS_TERMINAL = 1
_HAS_SOCKET = 2
_VARIABLE = re.compile(r"^[^=]+=")


class Kind(IntEnum):
    """Frame types, with their wire values."""

    HELLO = 1
    AWAKE = 2
    WORD = 3
    SHUTDOWN = 4
    START = 5
    DATA = 6
    ERROR_DATA = 7
    END = 8
    SIZE = 9
    SIGNAL = 10
    CREDIT = 11
    CLOSE = 12
    EXIT = 13
    FAULT = 14


_KINDS = {int(kind): kind for kind in Kind}


@dataclass(frozen=True, slots=True)
class Frame:
    """One protocol frame."""

    kind: Kind
    data: bytes = b""
    place: int = 0

    def encode(self) -> bytes:
        """Encode the frame for the wire."""
        assert len(self.data) <= PAYLOAD_SIZE_MAX_BYTES
        return _HEAD.pack(self.kind, self.place, len(self.data)) + self.data + FRAME_END


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """A command to run in a guest. No shell is involved, so nothing is quoted or expanded."""

    arguments: tuple[str, ...]
    """The executable, looked up in the guest's PATH, and its arguments."""
    variables: tuple[str, ...] = ()
    """`NAME=value` entries that override the image's and the VM's environment."""
    folder: str = ""
    """The working directory; empty: the image's WORKDIR."""
    user: str = ""
    """A user name or id in the guest; empty: root."""
    terminal: tuple[int, int] | None = None
    """Rows and columns. None: no terminal, and stderr is a separate stream."""
    has_socket: bool = False
    """Whether stdin and stdout are one TCP socket, as inetd-style servers expect."""


READ_NOTES = Program(arguments=(BUSYBOX, "head", "-c", "32768", f"{GUEST_HOME}/notes"))
"""Prints the guest's warnings about copied files."""


def confined(arguments: tuple[str, ...]) -> tuple[str, ...]:
    """Return a command that runs inside its container. The agent runs one outside if its path begins with `/run/formation/`."""
    return (f"/{arguments[0]}", *arguments[1:]) if arguments[0].startswith("/run/formation/") else arguments


def start_payload(program: Program) -> bytes:
    """Encode a START payload: flags (1), rows, columns and argument count (2 each), then NUL-terminated strings.

    Flag 1 requests a terminal and flag 2 a socket. The strings are the user, directory, arguments and variables.

    Raises:
      UsageError: the command is empty, invalid or too large.
    """
    strings = (program.user, program.folder, *program.arguments, *program.variables)
    if not program.arguments or not program.arguments[0]:
        raise UsageError("no command given", hint="formation vm exec VM -- ls -l")
    if any("\0" in text for text in strings):
        raise UsageError("a command argument contains a NUL character", hint="pass binary data on standard input")
    for variable in program.variables:
        if not _VARIABLE.match(variable):
            raise UsageError(f"{variable[:40]!r} is not a valid environment variable", hint="write NAME=value")
    rows, columns = program.terminal or (0, 0)
    flags = _IS_TERMINAL if program.terminal else _HAS_SOCKET if program.has_socket else 0
    head = _START.pack(flags, *(min(number, 0xFFFF) for number in (rows, columns, len(program.arguments))))
    payload = head + b"".join(text.encode("utf-8", "surrogateescape") + b"\0" for text in strings)
    if len(payload) > PAYLOAD_SIZE_MAX_BYTES or len(strings) > ARGUMENT_COUNT_MAX:
        raise UsageError(
            f"arguments and variables take {len(payload)} bytes; the limit is {PAYLOAD_SIZE_MAX_BYTES}",
            hint="pass large data on standard input, or copy it with formation vm cp",
        )
    return payload


def parse_start(payload: bytes) -> Program:
    """Decode a START payload, or raise DecodeError."""
    if len(payload) < _START.size or payload[-1:] != b"\0":
        raise DecodeError("invalid START frame")
    flags, rows, columns, count = _START.unpack_from(payload)
    strings = [text.decode("utf-8", "surrogateescape") for text in payload[_START.size : -1].split(b"\0")]
    if not count or len(strings) < 2 + count or not strings[2]:
        raise DecodeError("invalid START frame: no arguments")
    return Program(
        user=strings[0],
        folder=strings[1],
        arguments=tuple(strings[2 : 2 + count]),
        variables=tuple(strings[2 + count :]),
        terminal=(rows, columns) if flags & _IS_TERMINAL else None,
        has_socket=bool(flags & _HAS_SOCKET),
    )


def size_payload(rows: int, columns: int) -> bytes:
    """Encode a SIZE payload."""
    return struct.pack(">HH", min(rows, 0xFFFF), min(columns, 0xFFFF))


class FrameDecoder:
    """Splits a byte stream into frames. It buffers at most one incomplete frame and the last chunk."""

    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Frame]:
        """Return the frames that `data` completes. After a DecodeError the stream is unusable."""
        buffer = self._buffer
        buffer += data
        frames: list[Frame] = []
        at = 0
        while len(buffer) - at >= HEAD_SIZE_BYTES:
            number, place, size = _HEAD.unpack_from(buffer, at)
            kind = _KINDS.get(number)
            if kind is None or size > PAYLOAD_SIZE_MAX_BYTES:
                raise DecodeError(f"invalid frame: kind {number}, {size} bytes")
            end = at + HEAD_SIZE_BYTES + size
            if len(buffer) <= end:
                break
            if buffer[end] != FRAME_END[0]:
                raise DecodeError(f"frame of kind {number} and {size} bytes has no terminator")
            frames.append(Frame(kind, bytes(buffer[at + HEAD_SIZE_BYTES : end]), place))
            at = end + 1
        del buffer[:at]
        return frames
