"""The records between a node and a serial device in a guest. Pure.

Each has 64 bytes: its kind, the size of its payload, and the payload with padding. Both architectures have one layout.

| kind | from the guest | from the node |
|---|---|---|
| DATA | output | input |
| SETTINGS | a `struct termios2` | |
| LINES | DTR and RTS, as for TIOCMSET | the other modem lines |
| BREAK | 0: off, 1: on, 2: a pulse | |
| HELLO | | asks for the settings and the lines |
"""

from __future__ import annotations

import struct
from enum import IntEnum

from formation.core.errors import DecodeError

_PAYLOAD_SIZE_MAX_BYTES = 62
_RECORD = struct.Struct(f"BB{_PAYLOAD_SIZE_MAX_BYTES}s")
SETTINGS = struct.Struct("<4IB19s2I")
"""The flags for input, output, control and the line discipline; its number; the control characters; two speeds."""
LINES = struct.Struct("<I")


class Record(IntEnum):
    """The kinds, with their wire values."""

    DATA = 1
    SETTINGS = 2
    LINES = 3
    BREAK = 4
    HELLO = 5


_SIZES = {Record.SETTINGS: SETTINGS.size, Record.LINES: LINES.size, Record.BREAK: 1}


def encode_records(kind: Record, payload: bytes = b"") -> bytes:
    """Return as many records as the payload needs, and at least one."""
    pieces = [payload[at : at + _PAYLOAD_SIZE_MAX_BYTES] for at in range(0, len(payload), _PAYLOAD_SIZE_MAX_BYTES)]
    return b"".join(_RECORD.pack(kind, len(piece), piece) for piece in pieces or [b""])


def decode_records(data: bytes) -> tuple[list[tuple[Record, bytes]], bytes]:
    """Return a guest's complete records, and the remaining bytes. Raises `DecodeError`."""
    end = len(data) - len(data) % _RECORD.size
    records: list[tuple[Record, bytes]] = []
    for kind, size, payload in _RECORD.iter_unpack(data[:end]):
        if not (0 < size <= len(payload) if kind == Record.DATA else size == _SIZES.get(kind)):
            raise DecodeError(f"invalid record for a serial device: kind {kind}, {size} bytes")
        # A pause within one write would end a frame of Modbus.
        earlier = records.pop()[1] if records and kind == records[-1][0] == Record.DATA else b""
        records.append((Record(kind), earlier + payload[:size]))
    return records, data[end:]
