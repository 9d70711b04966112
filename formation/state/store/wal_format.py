"""The journal's on-disk format, and classification of a segment's tail after a crash. No I/O.

    segment   header sector (512 bytes), frames, then zeros to the end of the preallocated file
    frame     mark, payload length, LSN, record count, payload CRC-32, header CRC-32 | records | 0xA5
    record    kind, lane length, mask, body length, seq, CRC-32 of the record | lane | body

One commit is one frame, written only after the previous one was synced. A crash thus leaves at most one incomplete frame, each
of whose sectors is either written or still zero. That distinguishes a torn write from corruption, provided that no written
sector is all zeros:

1. A frame starts with the segment's mark, has its header in one sector, and ends with 0xA5. A record starts with a non-zero
   kind. A body with a long run of zeros is XORed with a mask byte. (A body with long runs of all 256 byte values cannot be
   masked, and could hide a flipped bit in the last commit before a crash.)
2. A frame that fails its CRC is *torn* if one of its sectors is zero and no intact frame follows. Otherwise it is *damaged*:
   it may have been acknowledged, so the error is reported.

The mark and the CRC seed are random per segment, so neither crafted block contents nor stale data on disk can pass as a frame.
A disk that ignores syncs can lose the newest frames undetected. A lost or truncated frame before an intact one is detected.

Sources: Mohan et al. 1992, "ARIES" (LSNs); Pillai et al. 2014, "All File Systems Are Not Created Equal"; Alagappan et al. 2018,
"Protocol-Aware Recovery" (corruption must not pass for a torn tail).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from struct import Struct
from zlib import crc32

from formation.state.store.correction import corrected_header, corrections
from formation.state.store.interface import Record, check_record

# The unit that disks write atomically. Larger physical sectors tear at this granularity at worst.
SECTOR_SIZE_BYTES = 512
SEGMENT_VERSION = 1
_SEGMENT_MAGIC = b"FORMJRNL"
# magic, version, cluster id, generation, number, first LSN, file size, salt. Zeros and a CRC fill the sector.
_SEGMENT = Struct("<8sI32sQQQQ16s")
SALT_SIZE_BYTES = 16
MARK_SIZE_BYTES = 8

# mark, payload length, LSN, record count, CRC of the payload and end byte, CRC of the header.
_FRAME = Struct("<8sIQIII")
_FRAME_END = b"\xa5"
# kind, lane length, mask, padding, body length, seq, CRC.
_RECORD = Struct("<BBBxIQI")
_RECORD_CRC_OFFSET = 16
# A kind, no lane or a whole one, any mask, the padding, and a body below 2 MiB.
_RECORD_START = re.compile(rb"[^\0](?=[\0\x2a].\0..[\0-\x1f]\0)", re.DOTALL)
# Frames are built in memory and have 32-bit lengths. A voter commits only a few MiB at once.
FRAME_SIZE_MAX_BYTES = 1 << 30
# A sector, less more than the other bytes of a record that can be zero (18 header bytes and the lane).
_RUN_SIZE_BYTES = SECTOR_SIZE_BYTES - 72
_ZERO_RUN = bytes(_RUN_SIZE_BYTES)
# Read size when scanning a segment's tail.
_WINDOW_SIZE_BYTES = 1 << 20
_ZERO_WINDOW = bytes(_WINDOW_SIZE_BYTES)

Read = Callable[[int, int], bytes]
"""(offset, size) -> bytes of one segment file; may be short at the end."""


class FrameError(Exception):
    """Journal bytes are corrupt."""


@dataclass(frozen=True, slots=True)
class Mark:
    """The random values that identify one segment's frames."""

    start: bytes
    """The first 8 bytes of each frame."""
    seed: int
    """Initial value of the frame CRCs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentHeader:
    """First sector of a segment file."""

    network_id: bytes
    generation: int
    """The checkpoint generation to which the segment belongs."""
    number: int
    first_lsn: int
    size_bytes: int
    salt: bytes

    def encode(self) -> bytes:
        """Encode the header as one sector."""
        head = _SEGMENT.pack(
            _SEGMENT_MAGIC,
            SEGMENT_VERSION,
            self.network_id,
            self.generation,
            self.number,
            self.first_lsn,
            self.size_bytes,
            self.salt,
        ).ljust(SECTOR_SIZE_BYTES - 4, b"\0")
        return head + crc32(head).to_bytes(4, "little")

    @property
    def mark(self) -> Mark:
        """The mark of this segment's frames."""
        return Mark(self.salt[:MARK_SIZE_BYTES], crc32(self.salt[MARK_SIZE_BYTES:]))


def decode_segment_header(sector: bytes) -> SegmentHeader:
    """Decode a file's first sector.

    Raises:
      FrameError: the header is corrupt or has another version.
    """
    head, checksum = sector[:-4], sector[-4:]
    if len(sector) != SECTOR_SIZE_BYTES or crc32(head).to_bytes(4, "little") != checksum:
        raise FrameError("the segment header is damaged")
    magic, version, network_id, generation, number, first_lsn, size_bytes, salt = _SEGMENT.unpack_from(head)
    if magic != _SEGMENT_MAGIC or version != SEGMENT_VERSION:
        raise FrameError(f"not a segment of version {SEGMENT_VERSION}")
    return SegmentHeader(
        network_id=network_id, generation=generation, number=number, first_lsn=first_lsn, size_bytes=size_bytes, salt=salt
    )


# ── records ─────────────────────────────────────────────────────────────────────────────────────────────────────────


def encode_record(record: Record) -> bytes:
    """Encode a record, masking any run of zeros that could fill a sector."""
    lane, body = record.lane, record.body
    check_record(record)
    mask = _mask_of(body)
    if mask:
        body = body.translate(_XOR[mask])
    head = _RECORD.pack(record.kind, len(lane), mask, len(body), record.seq, 0)[:_RECORD_CRC_OFFSET]
    return b"".join((head, crc32(body, crc32(lane, crc32(head))).to_bytes(4, "little"), lane, body))


def decode_record(raw: bytes, offset: int = 0) -> tuple[Record, int]:
    """Return the record at an offset, and the offset of the next.

    Raises:
      FrameError: the record is truncated or corrupt.
    """
    start = offset + _RECORD.size
    if start > len(raw):
        raise FrameError("a record is truncated")
    kind, lane_size_bytes, mask, size_bytes, seq, checksum = _RECORD.unpack_from(raw, offset)
    at = start + lane_size_bytes
    lane, body = raw[start:at], raw[at : at + size_bytes]
    if checksum != crc32(body, crc32(lane, crc32(raw[offset : offset + _RECORD_CRC_OFFSET]))) or len(body) != size_bytes:
        raise FrameError("a record fails its checksum")
    if mask:
        body = body.translate(_XOR[mask])
    return Record(kind, body, lane, seq), at + size_bytes


def find_records(raw: bytes) -> Iterator[Record]:
    """Yield whatever has the form and the checksum of a record, at any offset."""
    end = 0
    for match in _RECORD_START.finditer(raw, 0, len(raw.rstrip(b"\0"))):
        if match.start() >= end:
            with suppress(FrameError):
                record, end = decode_record(raw, match.start())
                yield record


def _mask_of(body: bytes) -> int:
    """Return 0 if the body has no long run of zeros, else a byte value of which it has no long run."""
    if _ZERO_RUN not in body:
        return 0
    return next((mask for mask in range(1, 256) if bytes([mask]) * _RUN_SIZE_BYTES not in body), 0)


_XOR = tuple(bytes(value ^ mask for value in range(256)) for mask in range(256))


# ── frames ──────────────────────────────────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True, slots=True)
class Frame:
    """An intact frame."""

    offset: int
    lsn: int
    count: int
    payload: bytes
    """Encoded records."""

    @property
    def next_offset(self) -> int:
        """Offset of the next frame."""
        return next_offset(self.offset, len(self.payload))

    def records(self) -> Iterator[tuple[int, int, Record]]:
        """Yield (file offset, size, record).

        Raises:
          FrameError: a record is corrupt.
        """
        at, start = 0, records_offset(self.offset)
        for _ in range(self.count):
            record, end = decode_record(self.payload, at)
            yield start + at, end - at, record
            at = end


def records_offset(offset: int) -> int:
    """Return the offset of the first record in the frame at `offset`."""
    return offset + _FRAME.size


def next_offset(offset: int, payload_size_bytes: int) -> int:
    """Return the next frame's offset, skipping to a sector boundary if its header would span two sectors."""
    end = offset + _FRAME.size + payload_size_bytes + len(_FRAME_END)
    left = -end % SECTOR_SIZE_BYTES
    return end + left if left < _FRAME.size else end


def frame_size_bytes(records: Sequence[bytes]) -> int:
    """Return the size of a frame that holds these encoded records."""
    return _FRAME.size + sum(map(len, records)) + len(_FRAME_END)


def encode_frame(records: Sequence[bytes], *, lsn: int, mark: Mark) -> bytes:
    """Build a frame from encoded records."""
    size_bytes = sum(map(len, records))
    assert size_bytes <= FRAME_SIZE_MAX_BYTES
    checksum = mark.seed
    for record in (*records, _FRAME_END):
        checksum = crc32(record, checksum)
    head = _FRAME.pack(mark.start, size_bytes, lsn, len(records), checksum, 0)[:-4]
    return b"".join((head, crc32(head, mark.seed).to_bytes(4, "little"), *records, _FRAME_END))


def read_frame(read: Read, offset: int, *, mark: Mark) -> Frame | None:
    """Return the frame at an offset; None unless it is intact."""
    header = _read_frame_header(read, offset, mark=mark)
    if header is None:
        return None
    size_bytes, lsn, count, checksum = header
    raw = read(offset + _FRAME.size, size_bytes + len(_FRAME_END))
    if len(raw) != size_bytes + len(_FRAME_END) or crc32(raw, mark.seed) != checksum:
        return None
    return Frame(offset, lsn, count, raw[:size_bytes])


def correct_frame(read: Read, offset: int, *, mark: Mark) -> Frame | None:
    """Return the frame at an offset if at most one byte of its header and one of the rest are wrong."""
    head = corrected_header(read(offset, _FRAME.size), seed=mark.seed)
    header = _read_frame_header(lambda _at, _size: head, offset, mark=mark)
    if header is None:
        return None
    size_bytes, lsn, count, checksum = header
    for raw in corrections(read(offset + _FRAME.size, size_bytes + len(_FRAME_END)), checksum, seed=mark.seed):
        frame = Frame(offset, lsn, count, raw[:size_bytes])
        with suppress(FrameError):
            if raw[size_bytes:] == _FRAME_END and list(frame.records()):
                return frame
    return None


def _read_frame_header(read: Read, offset: int, *, mark: Mark) -> tuple[int, int, int, int] | None:
    """Return (payload length, LSN, record count, payload CRC); None unless the header is intact."""
    head = read(offset, _FRAME.size)
    if len(head) != _FRAME.size or not head.startswith(mark.start):
        return None
    _, size_bytes, lsn, count, checksum, head_checksum = _FRAME.unpack(head)
    return (size_bytes, lsn, count, checksum) if crc32(head[:-4], mark.seed) == head_checksum else None


# ── the end of a segment ────────────────────────────────────────────────────────────────────────────────────────────


class End(Enum):
    """What follows the last intact frame."""

    CLEAN = "zeros"
    TORN = "a write that a crash cut off"
    DAMAGED = "something that was written whole and is not any more"


@dataclass(frozen=True, slots=True)
class Tail:
    """The classification of a segment's tail."""

    end: End
    dirty_end: int
    """Offset after the last non-zero byte."""
    why: str = ""


def classify_tail(read: Read, offset: int, size_bytes: int, *, mark: Mark) -> Tail:
    """Classify the rest of a segment, given that there is no intact frame at `offset`."""
    dirty_end = _dirty_end(read, offset, size_bytes)
    if dirty_end == offset:
        return Tail(End.CLEAN, offset)
    behind = frame_behind(read, offset, dirty_end, mark=mark)
    if behind is not None:
        return Tail(End.DAMAGED, dirty_end, f"an intact later commit follows at offset {behind}")
    sector_end = offset + (-offset % SECTOR_SIZE_BYTES or SECTOR_SIZE_BYTES)
    if not any(read(offset, sector_end - offset)):
        return Tail(End.TORN, dirty_end)
    header = _read_frame_header(read, offset, mark=mark)
    if header is None:
        return Tail(End.DAMAGED, dirty_end, "the frame header is corrupt")
    frame_end = offset + _FRAME.size + header[0] + len(_FRAME_END)
    if frame_end > size_bytes or dirty_end > frame_end:
        return Tail(End.DAMAGED, dirty_end, "the frame is not followed by unused space")
    for at in range(sector_end, frame_end, SECTOR_SIZE_BYTES):
        if not any(read(at, min(SECTOR_SIZE_BYTES, frame_end - at))):
            return Tail(End.TORN, dirty_end)
    return Tail(End.DAMAGED, dirty_end, "the frame was written completely but fails its checksum")


def ends_in_unused_space(read: Read, offset: int, size_bytes: int) -> bool:
    """Whether a truncated segment shows that no frame follows `offset`: frames leave no gaps, and no header is all zeros."""
    return size_bytes - offset >= _FRAME.size and _dirty_end(read, offset, size_bytes) == offset


def _dirty_end(read: Read, offset: int, size_bytes: int) -> int:
    end = offset
    for at in range(offset, size_bytes, _WINDOW_SIZE_BYTES):
        window = read(at, min(_WINDOW_SIZE_BYTES, size_bytes - at))
        if window != _ZERO_WINDOW[: len(window)]:
            end = at + len(window.rstrip(b"\0"))
    return end


def frame_behind(read: Read, offset: int, dirty_end: int, *, mark: Mark) -> int | None:
    """Return the offset of the first intact frame after `offset`."""
    for start in range(offset, dirty_end, _WINDOW_SIZE_BYTES):
        # Windows overlap so that a mark that spans two is found.
        window = read(start, _WINDOW_SIZE_BYTES + MARK_SIZE_BYTES - 1)
        at = window.find(mark.start)
        while at >= 0:
            if start + at > offset and read_frame(read, start + at, mark=mark) is not None:
                return start + at
            at = window.find(mark.start, at + 1)
    return None
