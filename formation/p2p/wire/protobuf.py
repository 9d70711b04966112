"""Minimal protobuf codec for libp2p's small messages: varint and length-delimited fields. No I/O.

It is stricter than protobuf, because the input is untrusted: a varint has at most 10 bytes and 64 bits, a length must stay
within the message, and a message has at most FIELD_COUNT_MAX fields. Unknown and fixed-width fields are skipped for forward
compatibility, and groups are rejected. Source: protobuf.dev, "Encoding".

The functions that read a field raise DecodeError if it has a different wire type.
"""

from __future__ import annotations

from collections.abc import Iterable

from formation.core.errors import DecodeError

VARINT, FIXED64, BYTES, FIXED32 = 0, 1, 2, 5
VARINT_SIZE_MAX_BYTES = 10
# Formation sends up to a dozen. Identify has one per protocol and address, up to a hundred in other implementations.
FIELD_COUNT_MAX = 256
_UINT64_END = 1 << 64

Fields = dict[int, list[int | bytes]]
"""Values by field number, in order: int for varints, bytes for length-delimited fields."""


def encode_varint(value: int) -> bytes:
    """Encode an integer in base 128, least significant group first."""
    assert 0 <= value < _UINT64_END
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def decode_varint(data: bytes, start: int = 0) -> tuple[int, int]:
    """Return a varint's value and the index after it.

    Raises:
      DecodeError: the varint is truncated or exceeds 64 bits.
    """
    value = 0
    for index in range(start, min(len(data), start + VARINT_SIZE_MAX_BYTES)):
        byte = data[index]
        value |= (byte & 0x7F) << 7 * (index - start)
        if byte < 0x80:
            if value >= _UINT64_END:
                break
            return value, index + 1
    raise DecodeError("protobuf: varint is truncated or exceeds 64 bits")


def encode_fields(fields: Iterable[tuple[int, int | bytes | None]]) -> bytes:
    """Encode (field number, value) pairs, omitting None values."""
    out = bytearray()
    for number, value in fields:
        if value is None:
            continue
        if isinstance(value, int):
            out += encode_varint(number << 3 | VARINT) + encode_varint(value)
        else:
            out += encode_varint(number << 3 | BYTES) + encode_varint(len(value)) + value
    return bytes(out)


def decode_fields(data: bytes) -> Fields:
    """Decode the fields of a message.

    Raises:
      DecodeError: the message is malformed or has more than FIELD_COUNT_MAX fields.
    """
    fields: Fields = {}
    index, count = 0, 0
    while index < len(data):
        count += 1
        if count > FIELD_COUNT_MAX:
            raise DecodeError(f"protobuf: more than {FIELD_COUNT_MAX} fields")
        tag, index = decode_varint(data, index)
        number, kind = tag >> 3, tag & 7
        if number == 0:
            raise DecodeError("protobuf: invalid field number 0")
        if kind == VARINT:
            value, index = decode_varint(data, index)
            fields.setdefault(number, []).append(value)
            continue
        if kind == BYTES:
            size, index = decode_varint(data, index)
        elif kind in (FIXED64, FIXED32):
            size = 8 if kind == FIXED64 else 4
        else:
            raise DecodeError(f"protobuf: unsupported wire type {kind}")
        if size > len(data) - index:
            raise DecodeError("protobuf: field extends past the end of the message")
        if kind == BYTES:
            fields.setdefault(number, []).append(data[index : index + size])
        index += size
    return fields


def varint_of(fields: Fields, number: int) -> int | None:
    """Return a field's last value, or None if it is absent."""
    if number not in fields:
        return None
    value = fields[number][-1]
    if not isinstance(value, int):
        raise DecodeError(f"protobuf: field {number} is not a varint")
    return value


def bytes_of(fields: Fields, number: int) -> bytes | None:
    """Return a field's last value, or None if it is absent."""
    several = all_bytes_of(fields, number)
    return several[-1] if several else None


def all_bytes_of(fields: Fields, number: int) -> tuple[bytes, ...]:
    """Return all values of a length-delimited field."""
    values = fields.get(number, [])
    if not all(isinstance(value, bytes) for value in values):
        raise DecodeError(f"protobuf: field {number} is not length-delimited")
    return tuple(value for value in values if isinstance(value, bytes))
