"""Wire format of the request protocol: one request and one response per stream.

| message | bytes |
|---|---|
| request | a length-prefixed frame, then end of stream |
| response | one status byte, then a frame: 0 = the payload; 1 = CBOR array of strings [code, message, hint] |

A FormationError from the remote handler is raised in the caller as the same class. Any other exception is reported without its
text, which could leak internal details.
"""

from __future__ import annotations

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, FormationError, RemoteFault, error_from_code
from formation.p2p.wire.frames import FrameDecoder, encode_frame

STATUS_OK = 0
STATUS_ERROR = 1
# Longer texts are truncated, so that a peer cannot flood a terminal or a log.
ERROR_TEXT_LENGTH_MAX = 1000
# Three texts of 1000 characters of up to 4 bytes each, and their headers.
ERROR_SIZE_MAX_BYTES = 3 * (4 * ERROR_TEXT_LENGTH_MAX + 5) + 1


def encode_response(payload: bytes) -> bytes:
    """Encode a successful response."""
    return bytes((STATUS_OK,)) + encode_frame(payload)


def encode_error(error: FormationError) -> bytes:
    """Encode an error response."""
    texts = [printable(text) for text in (error.code, error.message, error.hint)]
    return bytes((STATUS_ERROR,)) + encode_frame(encode(texts))


class AnswerDecoder:
    """Decodes a response incrementally."""

    __slots__ = ("_frames", "_is_error", "_size_max_bytes")

    def __init__(self, *, size_max_bytes: int) -> None:
        self._size_max_bytes = size_max_bytes
        self._frames: FrameDecoder | None = None
        self._is_error = False

    def feed(self, data: bytes) -> bytes | None:
        """Consume bytes, and return the payload once it is complete.

        Raises:
          FormationError: the remote handler's error, as the class for its code.
          DecodeError: the response is malformed or too long.
        """
        if not data:
            return None
        if self._frames is None:
            if data[0] not in (STATUS_OK, STATUS_ERROR):
                raise DecodeError(f"response has unknown status {data[0]}")
            self._is_error = data[0] == STATUS_ERROR
            self._frames = FrameDecoder(size_max_bytes=ERROR_SIZE_MAX_BYTES if self._is_error else self._size_max_bytes)
            data = data[1:]
        frames = self._frames.feed(data)
        if not frames:
            return None
        if self._is_error:
            raise decode_error(frames[0])
        return frames[0]


def decode_error(payload: bytes) -> FormationError:
    """Decode a remote handler's error. A malformed error yields a RemoteFault."""
    try:
        texts = decode(payload, list[str], what="error response")
    except DecodeError as exc:
        return exc
    if len(texts) != 3:
        return RemoteFault(f"error response has {len(texts)} fields, expected 3")
    code, message, hint = (printable(text) for text in texts)
    return error_from_code(code, message or "the peer gave no reason", hint)


def printable(text: str, length_max: int = ERROR_TEXT_LENGTH_MAX) -> str:
    """Truncate untrusted text and replace control characters, because it reaches terminals and logs."""
    return "".join(c if c.isprintable() else " " for c in text[:length_max])
