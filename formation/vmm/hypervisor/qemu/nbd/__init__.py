"""Constants of the Network Block Device protocol, which QEMU speaks for captures, migrations and live restores.

Source: https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md
"""

from __future__ import annotations

import struct
from enum import IntEnum

GREETING = b"NBDMAGICIHAVEOPT"
"""The server's first bytes, followed by 16 bits of flags."""
FIXED_NEWSTYLE = 1

OPTION = struct.Struct(">8sII")
"""Magic, option, length of the data."""
OPTION_MAGIC = b"IHAVEOPT"
OPTION_REPLY = struct.Struct(">QIII")
"""Magic, option, reply type, length of the data."""
OPTION_REPLY_MAGIC = 0x3E889045565A9
# An export's name, a context's name, or an error message.
OPTION_SIZE_MAX_BYTES = 8192

REQUEST = struct.Struct(">IHHQQI")
"""Magic, flags, command, cookie, offset, length."""
REQUEST_MAGIC = 0x25609513
SIMPLE_REPLY = struct.Struct(">IIQ")
"""Magic, error number, cookie."""
SIMPLE_REPLY_MAGIC = 0x67446698
CHUNK = struct.Struct(">IHHQI")
"""The header of a structured reply: magic, flags, type, cookie, length."""
CHUNK_MAGIC = 0x668E33EF


class Option(IntEnum):
    """What a client asks for during the handshake."""

    GO = 7
    STRUCTURED_REPLY = 8
    SET_META_CONTEXT = 10


class OptionReply(IntEnum):
    """How a server answers an option."""

    ACK = 1
    INFO = 3
    META_CONTEXT = 4
    UNSUPPORTED = (1 << 31) + 1


class Command(IntEnum):
    """A request after the handshake."""

    READ = 0
    WRITE = 1
    DISCONNECT = 2
    FLUSH = 3
    TRIM = 4
    WRITE_ZEROES = 6
    BLOCK_STATUS = 7


class ChunkType(IntEnum):
    """The content of a structured reply."""

    NONE = 0
    OFFSET_DATA = 1
    BLOCK_STATUS = 5
