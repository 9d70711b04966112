"""Parts of blobs over a peer-to-peer stream: many questions on one stream, answered in their order.

Protocol `/formation/blobs/2` (`schemas/image.cddl`): the asker sends frames, 4 bytes big-endian length and then CBOR `[digest,
offset, size]`; the holder answers each with a frame `[status, blob size, encoding, sent]` and `sent` bytes. The asker may be
some questions ahead, so that the line never idles, and ends the stream when it has all answers that it needs.

Rules:
1. Only blobs of images that we hold are served, and nothing tells a blob that we lack from one that we do not serve.
2. What arrives is checked chunk by chunk by whoever asked (`chunked_blob`), so the holder need not be trusted.
3. Both sides give up on a peer that stands still, or all but does.
4. Parts travel as zstd where that makes them smaller; a blob that does not get smaller (EROFS is compressed itself) is tried
   again only now and then. On disk blobs are as they are: hypervisors open them as disks.
5. Streams are bulk (`Transport.serve_stream`): others go first. `Line` keeps them below the operator's limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import structlog
import trio
import zstandard

from formation.core.clock import NS_PER_S
from formation.core.codec import decode, encode
from formation.core.errors import RemoteFault, UnavailableError
from formation.core.ids import Digest, NodeId
from formation.core.units import KIB
from formation.p2p.frames import FrameDecoder
from formation.p2p.framing import receive_frame, send_frame
from formation.p2p.service import P2pService
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream
from formation.pack.manifest import BLOB_SIZE_MAX_BYTES
from formation.pack.schedule import RUN_SIZE_MAX_BYTES
from formation.state.limits import Bucket

PROTOCOL = "/formation/blobs/2"
# A digest, two numbers, a status: under 100 bytes.
FRAME_SIZE_MAX_BYTES = 256
# Each stream holds three parts in memory and one thread now and then; a node of 100 peers still answers its links.
SERVED_COUNT_MAX = 8
SERVED_PER_PEER_MAX = 3
PIECE_SIZE_BYTES = 64 * KIB
# A peer on a bad line has answered by then.
STALL_TIMEOUT_S = 20.0
# What a holder must give at least: 100 kbit/s. Below that the others are quicker without it.
RATE_MIN_BYTES_PER_S = 12_500
# Level 1 makes kernels four times smaller at 300 MB/s, level 3 hardly more at half the speed.
_ZSTD_LEVEL = 1
# Smaller by less is not worth the other side's time.
_ZSTD_SHARE_MAX = 0.95
_ZSTD_PAUSE_COUNT = 15

log = structlog.get_logger(__name__)


class BlobRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What an asker wants; array of three."""

    digest: Annotated[str, msgspec.Meta(pattern="^sha256:[0-9a-f]{64}$")]
    offset: Annotated[int, msgspec.Meta(ge=0, le=BLOB_SIZE_MAX_BYTES)]
    size_bytes: Annotated[int, msgspec.Meta(ge=1, le=RUN_SIZE_MAX_BYTES)]
    """From there on; less comes where the blob ends."""


class BlobAnswer(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What a holder says before the bytes; array of four."""

    status: Literal["ok", "absent", "busy"]
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=BLOB_SIZE_MAX_BYTES)] = 0
    """Of the whole blob."""
    encoding: Literal["raw", "zstd"] = "raw"
    sent_bytes: Annotated[int, msgspec.Meta(ge=0, le=RUN_SIZE_MAX_BYTES)] = 0
    """That follow."""


@dataclass(frozen=True, slots=True)
class Part:
    """A part of a blob as it came: nothing in it is checked yet."""

    answer: BlobAnswer
    sent: bytes

    def content(self, size_bytes: int) -> bytes:
        """The bytes, which must be so many. Blocks for milliseconds: call it in a thread.

        Raises:
          RemoteFault: they are not.
        """
        if self.answer.encoding == "raw":
            data = self.sent
        else:
            try:
                # The library would make room for whatever the frame says.
                if zstandard.frame_content_size(self.sent) != size_bytes:
                    raise RemoteFault("a part of a blob with another size than was asked for")
                data = zstandard.ZstdDecompressor().decompress(self.sent)
            except zstandard.ZstdError as exc:
                raise RemoteFault(f"a part of a blob is no zstd: {exc}") from exc
        if len(data) != size_bytes:
            raise RemoteFault("a part of a blob with another size than was asked for")
        return data


class Line:
    """What images may take of the node's line in one direction.

    Args:
      rate_bytes_per_s: 0: all that there is.
    """

    def __init__(self, rate_bytes_per_s: int) -> None:
        self._bucket: Bucket | None = None
        if rate_bytes_per_s:
            # One part at least must fit in.
            burst = max(RUN_SIZE_MAX_BYTES, rate_bytes_per_s / 10)
            self._bucket = Bucket(rate_per_s=rate_bytes_per_s, burst=burst, now_ns=_now_ns())

    @property
    def is_limited(self) -> bool:
        """Whether anybody may have to wait."""
        return self._bucket is not None

    async def wait(self, size_bytes: int) -> None:
        """Return when so many bytes may pass."""
        while self._bucket is not None and not self._bucket.take(size_bytes, now_ns=_now_ns()):  # noqa: ASYNC110 - nobody tells of time
            await trio.sleep(self._bucket.wait_ns(size_bytes) / NS_PER_S)


class BlobServer:
    """Answers the requests of peers.

    Args:
      find: the file of a blob that may be served, or None.
      line: what may be sent.
    """

    def __init__(self, find: Callable[[Digest], Path | None], line: Line) -> None:
        self._find, self._line = find, line
        self._serving: Counter[NodeId] = Counter()
        self.served_bytes = 0

    async def serve(self, node_id: NodeId, stream: ByteStream) -> None:
        """Answer one stream; a handler for `P2pService.serve_stream`."""
        try:
            if self._serving.total() >= SERVED_COUNT_MAX or self._serving[node_id] >= SERVED_PER_PEER_MAX:
                with trio.fail_after(STALL_TIMEOUT_S):
                    await receive_frame(stream, size_max_bytes=FRAME_SIZE_MAX_BYTES)
                    await _send_frame(stream, BlobAnswer("busy"))
                    await stream.send_eof()
                    # Closing before it has read that could lose it.
                    while await stream.receive_some(FRAME_SIZE_MAX_BYTES):
                        pass
                return
            self._serving[node_id] += 1
            try:
                await self._answer_all(stream)
            finally:
                self._serving[node_id] -= 1
                self._serving += Counter()  # forgets those at zero
        # Broken: the channel between the two tasks, when the one that sends has failed.
        except* (UnavailableError, RemoteFault, trio.TooSlowError, trio.BrokenResourceError) as exc:
            log.debug("blob.serve_failed", peer=node_id, error=str(exc.exceptions[0]))

    async def _answer_all(self, stream: ByteStream) -> None:
        """Read and pack the next part while one is sent."""
        async with trio.open_nursery() as nursery:
            packed, parts = trio.open_memory_channel[Part](1)
            nursery.start_soon(self._send_parts, stream, parts)
            pause_count = 0
            async with packed:
                async for request in _requests(stream):
                    part = await trio.to_thread.run_sync(
                        _read_part, self._find(Digest(request.digest)), request, pause_count == 0
                    )
                    is_raw = part.answer.encoding == "raw"
                    pause_count = max(0, pause_count - 1) if pause_count or not is_raw else _ZSTD_PAUSE_COUNT
                    await packed.send(part)

    async def _send_parts(self, stream: ByteStream, parts: trio.MemoryReceiveChannel[Part]) -> None:
        async with parts:
            while True:
                # From the last answer on: who has asked ahead need say nothing while a slow line carries that.
                with trio.fail_after(STALL_TIMEOUT_S):
                    part = await anext(parts, None)
                if part is None:
                    return
                with trio.fail_after(STALL_TIMEOUT_S):
                    await _send_frame(stream, part.answer)
                # Small pieces where the line is limited: whoever waits sees that something comes.
                step = PIECE_SIZE_BYTES if self._line.is_limited else RUN_SIZE_MAX_BYTES
                for offset in range(0, len(part.sent), step):
                    piece = part.sent[offset : offset + step]
                    await self._line.wait(len(piece))
                    with trio.fail_after(STALL_TIMEOUT_S + len(piece) / RATE_MIN_BYTES_PER_S):
                        await stream.send_all(piece)
                    self.served_bytes += len(piece)


def _read_part(path: Path | None, request: BlobRequest, may_pack: bool) -> Part:
    """What a request asks for, packed where that pays."""
    try:
        if path is None:
            return Part(BlobAnswer("absent"), b"")
        with path.open("rb", buffering=0) as file:
            file.seek(request.offset)
            data = file.read(request.size_bytes)
            size_bytes = path.stat().st_size
    except OSError:
        # It went away a moment ago, or the disk fails: others have it.
        return Part(BlobAnswer("absent"), b"")
    if may_pack and len(data) > KIB:
        packed = zstandard.ZstdCompressor(level=_ZSTD_LEVEL).compress(data)
        if len(packed) < len(data) * _ZSTD_SHARE_MAX:
            return Part(BlobAnswer("ok", size_bytes, "zstd", len(packed)), packed)
    return Part(BlobAnswer("ok", size_bytes, "raw", len(data)), data)


class BlobStream:
    """Questions to one holder; made by `open_blobs`."""

    def __init__(self, holder: NodeId, stream: ByteStream) -> None:
        self._holder, self._stream = holder, stream

    async def ask(self, digest: Digest, *, offset: int, size_bytes: int) -> None:
        """Ask for a part; its answer comes after those to earlier questions.

        Raises:
          UnavailableError: the holder went away, or stands still.
        """
        with _patience(self._holder):
            await _send_frame(self._stream, BlobRequest(digest, offset, size_bytes))

    async def answer(self) -> Part:
        """The next answer.

        Raises:
          UnavailableError: the holder went away, is busy, has no such blob, or stands still.
          RemoteFault: it breaks the protocol.
        """
        with _patience(self._holder):
            answer = decode(await receive_frame(self._stream, size_max_bytes=FRAME_SIZE_MAX_BYTES), BlobAnswer)
        if answer.status != "ok":
            raise UnavailableError(f"node {self._holder} answers {answer.status}")
        pieces: list[bytes] = []
        missing_bytes = answer.sent_bytes
        with _patience(self._holder, size_bytes=missing_bytes):
            while missing_bytes:
                piece = await self._stream.receive_some(min(READ_SIZE_MAX_BYTES, missing_bytes))
                if not piece:
                    raise UnavailableError(f"node {self._holder} ended a blob early")
                pieces.append(piece)
                missing_bytes -= len(piece)
        return Part(answer, b"".join(pieces))


@asynccontextmanager
async def open_blobs(p2p: P2pService, holder: NodeId) -> AsyncIterator[BlobStream]:
    """A stream for questions to a holder.

    Raises:
      UnavailableError: it is away, or stands still.
    """
    with _patience(holder):
        stream = await p2p.open_stream(holder, PROTOCOL)
    try:
        yield BlobStream(holder, stream)
        with _patience(holder):
            await stream.send_eof()
    finally:
        with trio.CancelScope(shield=True, deadline=trio.current_time() + 1.0):
            await stream.aclose()


@contextmanager
def _patience(holder: NodeId, *, size_bytes: int = 0) -> Iterator[None]:
    timeout_s = STALL_TIMEOUT_S + size_bytes / RATE_MIN_BYTES_PER_S
    try:
        with trio.fail_after(timeout_s):
            yield
    except trio.TooSlowError as exc:
        raise UnavailableError(f"node {holder} stood still for {timeout_s:.0f} s") from exc


async def _requests(stream: ByteStream) -> AsyncIterator[BlobRequest]:
    """What a peer asks on a stream, until it ends it."""
    decoder = FrameDecoder(size_max_bytes=FRAME_SIZE_MAX_BYTES)
    while data := await stream.receive_some(READ_SIZE_MAX_BYTES):
        for frame in decoder.feed(data):
            yield decode(frame, BlobRequest)


async def _send_frame(stream: ByteStream, value: BlobRequest | BlobAnswer) -> None:
    await send_frame(stream, encode(value))


def _now_ns() -> int:
    return int(trio.current_time() * NS_PER_S)
