"""Sends and receives single frames, for stream protocols that start with a request and continue with raw bytes."""

from __future__ import annotations

import trio

from formation.core.errors import DecodeError, UnavailableError
from formation.p2p.transport import ByteStream
from formation.p2p.wire.frames import LENGTH_SIZE_BYTES, encode_frame
from formation.p2p.wire.rpc import ERROR_SIZE_MAX_BYTES, STATUS_OK, decode_error


async def send_frame(stream: ByteStream, payload: bytes) -> None:
    """Send one length-prefixed frame.

    Raises:
      UnavailableError: the stream broke.
    """
    await stream.send_all(encode_frame(payload))


async def request_on(stream: ByteStream, question: bytes, *, timeout_s: float) -> bytes:
    """Send a request frame and return the response payload, leaving the stream open.

    Raises:
      FormationError: the remote node returned an error or did not respond in time.
    """
    try:
        with trio.fail_after(timeout_s):
            await send_frame(stream, question)
            status = (await receive_exactly(stream, 1))[0]
            answer = await receive_frame(stream, size_max_bytes=ERROR_SIZE_MAX_BYTES)
    except trio.TooSlowError as exc:
        raise UnavailableError(f"the remote node did not respond within {timeout_s:.0f} s", hint="formation status") from exc
    except UnavailableError as exc:
        raise UnavailableError("the remote node disconnected before it responded", hint="formation status") from exc
    if status != STATUS_OK:
        raise decode_error(answer)
    return answer


async def receive_frame(stream: ByteStream, *, size_max_bytes: int) -> bytes:
    """Return the next frame's payload without reading past it.

    Raises:
      DecodeError: the frame is too long.
      UnavailableError: the stream broke or ended within the frame.
    """
    size = int.from_bytes(await receive_exactly(stream, LENGTH_SIZE_BYTES), "big")
    if size > size_max_bytes:
        raise DecodeError(f"frame of {size} bytes exceeds the limit of {size_max_bytes}")
    return await receive_exactly(stream, size)


async def receive_exactly(stream: ByteStream, size_bytes: int) -> bytes:
    """Read exactly `size_bytes` bytes.

    Raises:
      UnavailableError: the stream broke or ended early.
    """
    data = await receive_up_to(stream, size_bytes)
    if len(data) < size_bytes:
        raise UnavailableError("the remote node closed the stream", hint="try again")
    return data


async def receive_up_to(stream: ByteStream | trio.SocketStream, size_bytes: int) -> bytes:
    """Read `size_bytes` bytes, or fewer if the stream ends."""
    data = bytearray()
    while len(data) < size_bytes and (chunk := await stream.receive_some(size_bytes - len(data))):
        data += chunk
    return bytes(data)
