"""The on-disk journal: preallocated segment files, with a new generation of them at each checkpoint.

    journal/0000000007.log      64 MiB, or larger if a single commit needs it

A commit is one write and one fdatasync into allocated space, so syncs never change a file's size, and a full disk is detected
before a commit starts. The first write to an allocated block also makes the sync wait for the file system's own journal, so
small commits write zeros ahead of themselves. Zero-filling whole segments would write the bytes of large commits twice.

A segment is allocated, given its header and synced under a temporary name. It is then renamed, and its directory synced, before
any frame is written. A checkpoint writes the records that it keeps to the next *generation*. The database names the current
generation, and opening removes all others, so a checkpoint is atomic.

After a failed sync the kernel may drop the data and mark the pages clean (Rebello et al. 2020, "Can Applications Recover from
fsync Failures?"). So a sync is never retried, and the journal stays failed until it is reopened.

Reading and recovering raise HostError if the journal is damaged or unreadable.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from formation.core.errors import HostError
from formation.state.store.disk_files import Files, host_error
from formation.state.store.interface import DamagedStoreError, Record
from formation.state.store.wal_format import (
    SALT_SIZE_BYTES,
    SECTOR_SIZE_BYTES,
    End,
    Frame,
    FrameError,
    Mark,
    SegmentHeader,
    classify_tail,
    decode_record,
    decode_segment_header,
    encode_frame,
    encode_record,
    ends_in_unused_space,
    frame_size_bytes,
    next_offset,
    read_frame,
    records_offset,
)
from formation.state.store.wal_index import LaneIndex

# The same as etcd: a few minutes of a busy voter, and a small node can afford two during a checkpoint.
SEGMENT_SIZE_BYTES = 64 * 1024 * 1024
# A checkpoint's records are written in frames of about this size, to avoid a second full copy in memory.
CHECKPOINT_FRAME_SIZE_BYTES = 1024 * 1024
# ext4 writes 12 KiB to its journal for a commit that reaches a new block, which costs more than zeros for a frame of this size.
SMALL_FRAME_SIZE_MAX_BYTES = 8 * 1024
# An idle node uses this in 15 minutes, and a checkpoint abandons the rest.
ZEROS_AHEAD_SIZE_BYTES = 64 * 1024
FIRST_GENERATION = 1


@dataclass(slots=True)
class _Segment:
    path: Path
    fd: int
    header: SegmentHeader
    mark: Mark
    end: int = SECTOR_SIZE_BYTES
    """Offset of the next frame."""
    zeros_end: int = 0
    """How far this process has written zeros ahead of the frames."""

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, or fewer at the end of the file."""
        data = os.pread(self.fd, size, offset)
        while 0 < len(data) < size and (more := os.pread(self.fd, size - len(data), offset + len(data))):
            data += more
        return data

    def has_room(self, size_bytes: int) -> bool:
        """Whether a frame of this size fits."""
        return self.end + size_bytes <= self.header.size_bytes

    def pad(self, frame: bytes) -> bytes:
        """Return what to write for the next frame. Any zeros after it replace only zeros, so a torn write changes nothing."""
        frame_end = self.end + len(frame)
        if len(frame) > SMALL_FRAME_SIZE_MAX_BYTES or frame_end <= self.zeros_end:
            return frame
        self.zeros_end = min(frame_end + -frame_end % ZEROS_AHEAD_SIZE_BYTES, self.header.size_bytes)
        return frame + bytes(self.zeros_end - frame_end)


RecordLocation = tuple[bytes, int, int, int, int]
"""A record's (lane, seq, segment number, offset, size)."""


class Generation:
    """The journal since one checkpoint: the records that it kept, then every later commit."""

    def __init__(self, folder: Path, files: Files, number: int, network_id: bytes, segment_size_bytes: int) -> None:
        self.number = number
        self.segments: dict[int, _Segment] = {}
        self.index = LaneIndex()
        self.lsn = 1
        self._folder = folder
        self._files = files
        self._network_id = network_id
        self._segment_size_bytes = segment_size_bytes
        self._broken = False

    @property
    def frame_count(self) -> int:
        """Number of frames in this generation."""
        return self.lsn - 1

    # ── writing ─────────────────────────────────────────────────────────────────────────────────────────────────────

    def write(self, records: Sequence[Record]) -> list[RecordLocation]:
        """Write one frame without syncing, and return the index entries to add after the sync.

        Raises:
          HostError: the write failed and was undone, or the journal has failed.
        """
        self.refuse_if_broken()
        encoded = [encode_record(record) for record in records]
        segment = self._segment_for(frame_size_bytes(encoded))
        frame = encode_frame(encoded, lsn=self.lsn, mark=segment.mark)
        try:
            self._files.write(segment.fd, segment.pad(frame), segment.end)
        except OSError as exc:
            self._undo(segment, len(frame))
            raise host_error(segment.path, exc) from exc
        placed: list[RecordLocation] = []
        at = records_offset(segment.end)
        for record, raw in zip(records, encoded, strict=True):
            if record.lane:
                placed.append((record.lane, record.seq, segment.header.number, at, len(raw)))
            at += len(raw)
        segment.end, self.lsn = next_offset(segment.end, at - records_offset(segment.end)), self.lsn + 1
        return placed

    def sync(self) -> None:
        """Flush the newest segment to disk.

        Raises:
          HostError: the sync failed, and the journal is now marked as failed.
        """
        self.refuse_if_broken()
        segment = self._newest()
        try:
            self._files.sync(segment.fd)
        except OSError as exc:
            self.break_off()
            raise HostError(
                f"state store {segment.path} cannot be synced: {exc.strerror}; its contents on disk are unknown",
                hint="check the disk for errors (dmesg), then restart the node",
            ) from exc

    def add_to_index(self, placed: Iterable[RecordLocation]) -> None:
        """Add records to the block index."""
        for lane, seq, segment, offset, size_bytes in placed:
            self.index.put(lane, seq, segment=segment, offset=offset, size_bytes=size_bytes)

    def break_off(self) -> None:
        """Mark the journal as failed, because its contents on disk are unknown. All later writes raise."""
        self._broken = True

    def add_segment(self, first_number: int, size_bytes: int = 0) -> _Segment:
        """Create an empty segment, which is durable before it gets its final name.

        Args:
          first_number: the number to use if this is the generation's first segment.
          size_bytes: size of the frame that must fit.

        Raises:
          HostError: the segment could not be created.
        """
        number = max(self.segments) + 1 if self.segments else first_number
        path = self._folder / f"{number:010}.log"
        size_bytes = max(self._segment_size_bytes, SECTOR_SIZE_BYTES + size_bytes)
        header = SegmentHeader(
            network_id=self._network_id,
            generation=self.number,
            number=number,
            first_lsn=self.lsn,
            size_bytes=size_bytes,
            salt=os.urandom(SALT_SIZE_BYTES),
        )
        unfinished = path.with_suffix(".new")
        fd = -1
        try:
            fd = self._files.create(unfinished, size_bytes)
            self._files.write(fd, header.encode(), 0)
            self._files.sync(fd)
            self._files.rename(unfinished, path)
        except OSError as exc:
            self._forget(unfinished, fd)
            raise host_error(path, exc) from exc
        try:
            self._files.sync_folder(self._folder)
        except OSError as exc:
            # The segment may survive a crash, and its first LSN must then still be the next one.
            self.break_off()
            os.close(fd)
            raise host_error(path, exc) from exc
        segment = self.segments[number] = _Segment(path, fd, header, header.mark)
        return segment

    def _forget(self, unfinished: Path, fd: int) -> None:
        if fd >= 0:
            os.close(fd)
        try:
            self._files.remove(unfinished)
        except OSError:
            # The next attempt overwrites the file, or the next open removes it.
            return

    def _segment_for(self, size_bytes: int) -> _Segment:
        segment = self._newest()
        if segment.has_room(size_bytes):
            return segment
        # The old segment must be durable before any later frame is. Commits already are, but checkpoint frames are not.
        self.sync()
        return self.add_segment(0, size_bytes)

    def _newest(self) -> _Segment:
        return self.segments[max(self.segments)]

    def _in_order(self) -> list[_Segment]:
        return [self.segments[number] for number in sorted(self.segments)]

    def _undo(self, segment: _Segment, size_bytes: int) -> None:
        """Zero what a failed write may have left, so that it cannot mix with the next write."""
        try:
            self._files.write(segment.fd, bytes(size_bytes), segment.end)
            self._files.sync(segment.fd)
        except OSError:
            self._broken = True

    def refuse_if_broken(self) -> None:
        """Raise HostError if an earlier failure left the contents on disk unknown."""
        if self._broken:
            raise HostError(
                f"state store {self._folder} failed earlier, and its contents on disk are unknown",
                hint="check the disk for errors (dmesg), then restart the node",
            )

    # ── reading ─────────────────────────────────────────────────────────────────────────────────────────────────────

    def _frames(self, segment: _Segment, lsn: int) -> Iterator[Frame]:
        """Yield a segment's intact frames, checking that their LSNs count up from `lsn`."""
        offset = SECTOR_SIZE_BYTES
        if segment.header.first_lsn != lsn:
            raise self._damage(segment, offset, f"the segment begins with commit {segment.header.first_lsn}, not {lsn}")
        while (frame := self._read_frame(segment, offset)) is not None:
            if frame.lsn != lsn:
                raise self._damage(segment, offset, f"found commit {frame.lsn}, not {lsn}")
            yield frame
            offset, lsn = frame.next_offset, lsn + 1

    def _read_frame(self, segment: _Segment, offset: int) -> Frame | None:
        with _as_host_error(segment.path):
            return read_frame(segment.read, offset, mark=segment.mark)

    def records(self) -> Iterator[Record]:
        """Yield every record in order."""
        count = 0
        for segment in self._in_order():
            for frame in self._frames(segment, count + 1):
                count += 1
                for _, _, record in self._records_of(segment, frame):
                    yield record
        if count != self.frame_count:
            raise self._damage(self._newest(), 0, f"{self.frame_count - count} commits are gone since the store was opened")

    def _records_of(self, segment: _Segment, frame: Frame) -> Iterator[tuple[int, int, Record]]:
        """Like `Frame.records`, but raises HostError on damage."""
        try:
            yield from frame.records()
        except FrameError as exc:
            raise self._damage(segment, frame.offset, str(exc)) from exc

    def read_record(self, number: int, offset: int, size_bytes: int) -> Record:
        """Read the record at a location from the index."""
        segment = self.segments[number]
        try:
            return decode_record(segment.read(offset, size_bytes))[0]
        except FrameError as exc:
            raise self._damage(segment, offset, str(exc)) from exc
        except OSError as exc:
            raise host_error(segment.path, exc) from exc

    def recover(self) -> list[str]:
        """Check every frame, build the index, wipe a torn tail and sync. Return log messages about repairs.

        The sync is needed because a killed process may have left its last frame only in the page cache.

        Raises:
          HostError: the journal is damaged.
        """
        notes: list[str] = []
        for segment in self._in_order():
            number = segment.header.number
            for frame in self._frames(segment, self.lsn):
                for offset, size_bytes, record in self._records_of(segment, frame):
                    if record.lane:
                        self.index.put(record.lane, record.seq, segment=number, offset=offset, size_bytes=size_bytes)
                segment.end, self.lsn = frame.next_offset, frame.lsn + 1
            notes += self._recover_size(segment)
            notes += self._recover_tail(segment, is_newest=segment is self._newest())
        self.sync()
        return notes

    def is_unused(self, segment: _Segment) -> bool:
        """Whether no frame was ever written to the segment."""
        with _as_host_error(segment.path):
            tail = classify_tail(segment.read, SECTOR_SIZE_BYTES, segment.header.size_bytes, mark=segment.mark)
        return tail.end is End.CLEAN and os.fstat(segment.fd).st_size == segment.header.size_bytes

    def _recover_size(self, segment: _Segment) -> list[str]:
        """Allocate the end of a segment again, if the file has lost only unused space."""
        wanted_bytes = segment.header.size_bytes
        with _as_host_error(segment.path):
            size_bytes = os.fstat(segment.fd).st_size
            if size_bytes >= wanted_bytes:
                return []
            if not ends_in_unused_space(segment.read, segment.end, size_bytes):
                raise self._damage(segment, segment.end, f"the file has {size_bytes} bytes, not {wanted_bytes}")
            os.posix_fallocate(segment.fd, 0, wanted_bytes)
        return [f"{segment.path}: restored {wanted_bytes - size_bytes} unused bytes that were missing at its end"]

    def _recover_tail(self, segment: _Segment, *, is_newest: bool) -> list[str]:
        with _as_host_error(segment.path):
            tail = classify_tail(segment.read, segment.end, segment.header.size_bytes, mark=segment.mark)
            if tail.end is End.CLEAN:
                return []
            if tail.end is End.DAMAGED or not is_newest:
                raise self._damage(segment, segment.end, tail.why or "commits follow in the next segment")
            for at in range(segment.end, tail.dirty_end, CHECKPOINT_FRAME_SIZE_BYTES):
                self._files.write(segment.fd, bytes(min(CHECKPOINT_FRAME_SIZE_BYTES, tail.dirty_end - at)), at)
        size_bytes = tail.dirty_end - segment.end
        return [f"{segment.path}: wiped {size_bytes} bytes at offset {segment.end} that were cut off by a crash"]

    def _damage(self, segment: _Segment, offset: int, why: str) -> HostError:
        return damage(segment.path, f"at offset {offset}: {why}")

    def close(self) -> None:
        """Close the files."""
        for segment in self.segments.values():
            os.close(segment.fd)
        self.segments = {}


@contextmanager
def _as_host_error(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as exc:
        raise host_error(path, exc) from exc


def damage(path: Path, why: str) -> HostError:
    """Return the error for a damaged file in the store's directory or its journal."""
    return DamagedStoreError(f"state store {path} is damaged: {why}")


class SegmentLog:
    """The journal: the current generation and, during a checkpoint, the next one.

    Args:
      folder: an existing directory.
      files: performs the file operations.
      segment_size_bytes: size of new segments, below 4 GiB.
    """

    def __init__(self, folder: Path, files: Files, *, segment_size_bytes: int = SEGMENT_SIZE_BYTES) -> None:
        assert SECTOR_SIZE_BYTES < segment_size_bytes < 1 << 32
        self._folder = folder
        self._files = files
        self._segment_size_bytes = segment_size_bytes
        self._network_id = b""
        self._current: Generation | None = None
        self._next_number = 1

    @property
    def current(self) -> Generation:
        """The current generation."""
        assert self._current is not None
        return self._current

    @property
    def size_bytes(self) -> int:
        """Disk space used."""
        with os.scandir(self._folder) as entries:
            return sum(entry.stat().st_blocks * 512 for entry in entries)

    def create(self, network_id: bytes) -> Generation:
        """Create an empty first generation, replacing one that was never used.

        Raises:
          HostError: a used journal already exists, or a disk operation failed.
        """
        self._network_id = network_id
        unused = self._new_generation(FIRST_GENERATION)
        unused.segments = self._opened()
        try:
            for segment in unused.segments.values():
                if segment.header.generation != FIRST_GENERATION or not unused.is_unused(segment):
                    raise damage(
                        segment.path,
                        "the segment holds commits, but the database that records where the journal begins is new or lost",
                    )
                self._remove(segment.path)
        finally:
            unused.close()
        self._current = self._new_generation(FIRST_GENERATION)
        self._current.add_segment(self._next_number)
        return self._current

    def open(self, network_id: bytes, generation: int, frame_count: int) -> list[str]:
        """Open the current generation, remove all others and repair a torn tail. Return log messages about repairs.

        Args:
          network_id: the 32-byte cluster id.
          generation: the current generation, according to the database.
          frame_count: number of frames that the generation started with.

        Raises:
          HostError: the journal is damaged, or a disk operation failed.
        """
        self._network_id = network_id
        notes: list[str] = []
        current = self._current = self._new_generation(generation)
        others = []
        for number, segment in sorted(self._opened().items()):
            self._next_number = number + 1
            if segment.header.generation == generation:
                current.segments[number] = segment
            else:
                os.close(segment.fd)
                others.append(segment)
        numbers = list(current.segments)
        if not numbers:
            raise damage(self._folder / "*.log", f"no segment of generation {generation} exists, but the database refers to it")
        if numbers != list(range(numbers[0], numbers[0] + len(numbers))):
            raise damage(self._folder / "*.log", f"a segment between {numbers[0]} and {numbers[-1]} is missing")
        for segment in others:
            self._remove(segment.path)
            if segment.header.generation > generation:
                notes.append(f"{segment.path}: removed, it belonged to a checkpoint that a crash cut off")
        # A segment's directory entry may not have been synced either.
        self._sync_folder()
        notes += current.recover()
        if current.frame_count < frame_count:
            lost = frame_count - current.frame_count
            raise damage(
                self._folder / "*.log", f"{lost} frames of the checkpoint are gone: the disk lost data that it had synced"
            )
        return notes

    def begin(self, records: Iterable[Record]) -> Generation:
        """Write and sync the next generation, starting with these records, without making it current.

        Raises:
          HostError: the write failed. The current generation is unchanged.
        """
        following = self._new_generation(self.current.number + 1)
        try:
            following.add_segment(self._next_number_after(self.current))
            chunk: list[Record] = []
            size_bytes = 0
            for record in records:
                chunk.append(record)
                size_bytes += len(record.body)
                if size_bytes >= CHECKPOINT_FRAME_SIZE_BYTES:
                    following.add_to_index(following.write(chunk))
                    chunk, size_bytes = [], 0
            if chunk:
                following.add_to_index(following.write(chunk))
            following.sync()
        except HostError:
            self.abandon(following)
            raise
        return following

    def switch(self, following: Generation) -> None:
        """Make the next generation current and remove the previous one.

        The removal must be durable before the next commit. Otherwise, if the database lost the switch, the old generation would
        pass as current and acknowledged commits would be lost silently.

        Raises:
          HostError: a disk operation failed, and the journal is now marked as failed.
        """
        old, self._current = self.current, following
        paths = [segment.path for segment in old.segments.values()]
        old.close()
        try:
            for path in paths:
                self._remove(path)
            self._sync_folder()
        except HostError:
            following.break_off()
            raise

    def abandon(self, following: Generation) -> None:
        """Remove a generation that never became current. The next open removes any leftovers."""
        paths = [segment.path for segment in following.segments.values()]
        following.close()
        for path in paths:
            try:
                self._files.remove(path)
            except OSError:
                return

    def close(self) -> None:
        """Close the files."""
        if self._current is not None:
            self._current.close()
            self._current = None

    def _new_generation(self, number: int) -> Generation:
        return Generation(self._folder, self._files, number, self._network_id, self._segment_size_bytes)

    def _next_number_after(self, generation: Generation) -> int:
        self._next_number = max(self._next_number, max(generation.segments) + 1)
        return self._next_number

    def _opened(self) -> dict[int, _Segment]:
        """Open every segment in the directory, by number, and remove temporary files."""
        found: dict[int, _Segment] = {}
        try:
            for path in sorted(self._folder.glob("*.new")):
                self._files.remove(path)
            for path in sorted(self._folder.glob("*.log")):
                segment = self._open_segment(path)
                found[segment.header.number] = segment
        except BaseException as exc:
            for segment in found.values():
                os.close(segment.fd)
            if isinstance(exc, OSError):
                raise host_error(self._folder, exc) from exc
            raise
        return found

    def _open_segment(self, path: Path) -> _Segment:
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            header = decode_segment_header(os.pread(fd, SECTOR_SIZE_BYTES, 0))
            if header.network_id != self._network_id:
                raise FrameError("the segment belongs to another cluster")
            if path.name != f"{header.number:010}.log":
                raise FrameError(f"the header says it is segment {header.number}")
        except FrameError as exc:
            os.close(fd)
            raise damage(path, f"at offset 0: {exc}") from exc
        except BaseException:
            os.close(fd)
            raise
        return _Segment(path, fd, header, header.mark)

    def _remove(self, path: Path) -> None:
        with _as_host_error(path):
            self._files.remove(path)

    def _sync_folder(self) -> None:
        with _as_host_error(self._folder):
            self._files.sync_folder(self._folder)
