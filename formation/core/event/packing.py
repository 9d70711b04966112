"""Encodes the requests, journals and results of workflows."""

from __future__ import annotations

import zlib
from typing import TypeVar

import msgspec

from formation.core.errors import DecodeError
from formation.core.event.apps import CONTENT_SIZE_MAX_BYTES

# A request may hold a release's services twice.
UNPACKED_SIZE_MAX_BYTES = 4 * CONTENT_SIZE_MAX_BYTES
_VERSION_HINT = "check that the client and the nodes run the same version"

T = TypeVar("T")


def pack(value: object) -> bytes:
    """Encode a request, a journal or a result."""
    return zlib.compress(msgspec.json.encode(value, order="deterministic"), level=zlib.Z_BEST_COMPRESSION)


def unpack(data: bytes, kind: type[T]) -> T:
    """Decode untrusted bytes from `pack`. Raises `DecodeError`."""
    try:
        return msgspec.json.decode(zlib.decompressobj().decompress(data, UNPACKED_SIZE_MAX_BYTES), type=kind)
    except (zlib.error, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError(f"cannot decode the workflow: {str(exc)[:120]}", hint=_VERSION_HINT) from exc
