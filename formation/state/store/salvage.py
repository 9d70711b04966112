"""Reads all that is readable from a damaged store, and changes none of its files."""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from formation.core.errors import HostError
from formation.state.store.correction import corrected_header
from formation.state.store.interface import DiskFullError, NewerStoreError, Record
from formation.state.store.spare import Checkpoint, read_spare, spare_of
from formation.state.store.sqlite import SqliteView
from formation.state.store.wal import FIRST_GENERATION
from formation.state.store.wal_format import (
    SECTOR_SIZE_BYTES,
    End,
    FrameError,
    SegmentHeader,
    classify_tail,
    correct_frame,
    decode_segment_header,
    ends_in_unused_space,
    find_records,
    frame_behind,
    read_frame,
)

# The unit in which the kernel reports a bad sector.
_PAGE_SIZE_BYTES = 4096


@dataclass(slots=True, kw_only=True)
class Salvage:
    """The remains of a store."""

    checkpoint: Checkpoint | None = None
    """The newest one that is complete."""
    records: list[Record] = field(default_factory=list)
    """The journal that continues the checkpoint, up to its first gap."""
    later: list[Record] = field(default_factory=list)
    """The records of the intact commits after that gap."""
    doubtful: list[Record] = field(default_factory=list)
    """What looks like a record in the damaged parts. A user's data can imitate one, so only its signature counts."""
    is_complete: bool = True
    """Whether the checkpoint and `records` are all that the store ever acknowledged."""
    has_end: bool = True
    """Whether the newest commit is among the records."""
    findings: list[str] = field(default_factory=list)
    """The damage, for the operator."""

    def note_gap(self, finding: str) -> None:
        """Record damage that may have lost something."""
        self.is_complete = self.has_end = False
        self.findings.append(finding)


def salvage(folder: Path, network_id: bytes) -> Salvage:
    """Read a store that no process has open.

    Raises:
      OSError: a file is inaccessible.
      HostError: the disk is full, or a newer version wrote the store.
      UsageError: the store belongs to another cluster.
    """
    found = Salvage()
    checkpoint = found.checkpoint = _read_checkpoint(folder, network_id, found)
    paths = sorted((folder / "journal").glob("*.log"))
    headers = {path: _read_header(path, network_id, found) for path in paths}
    generations = {header.generation for header in headers.values() if header is not None}
    # A generation is removed before the next one takes a commit. So if this one exists, a newer one adds nothing.
    generation = FIRST_GENERATION if checkpoint is None else checkpoint.generation
    if generation not in generations:
        found.note_gap("journal: the part that follows the last readable checkpoint is missing")
        generation = max(generations, default=0)
    lsn = 1
    for path, header in headers.items():
        if header is None:
            found.note_gap(f"{path.name}: the header is unreadable")
            found.doubtful += find_records(_read(path))
        elif header.generation == generation:
            lsn = read_segment(_read(path), header, found, lsn=lsn)
    if found.is_complete and checkpoint is not None and lsn <= checkpoint.frame_count:
        found.note_gap("journal: its first commits are missing")
    return found


def _read_checkpoint(folder: Path, network_id: bytes, found: Salvage) -> Checkpoint | None:
    spare, stored = read_spare(folder, network_id), None
    # SQLite changes a database when it opens it.
    with TemporaryDirectory(prefix=f"{folder.name}.reading-", dir=folder.parent) as scratch:
        for name in ("state.db", "state.db-wal"):
            if (folder / name).exists():
                Path(scratch, name).write_bytes(_read(folder / name))
        view = SqliteView(Path(scratch, "state.db"))
        try:
            view.open(network_id)
            stored = view.contents(spare) if view.generation else None
            view.verify()
            if stored is None:
                found.findings.append("state.db is missing or empty")
        except (DiskFullError, NewerStoreError):
            raise
        except HostError as exc:
            found.findings.append(exc.message.removeprefix(f"state store {scratch}/"))
        finally:
            view.close()
    if spare is None or (stored is not None and stored.generation >= spare.generation):
        return stored
    found.findings.append(f"the newest readable checkpoint is the one in {spare_of(folder).name}")
    return spare


def _read_header(path: Path, network_id: bytes, found: Salvage) -> SegmentHeader | None:
    sector = _read(path, SECTOR_SIZE_BYTES)
    try:
        header = decode_segment_header(corrected_header(sector))
    except FrameError:
        return None
    if header.encode() != sector:
        found.findings.append(f"{path.name}: one byte of the header was wrong, and its checksum restored it")
    return header if header.network_id == network_id else None


def read_segment(data: bytes, header: SegmentHeader, found: Salvage, *, lsn: int) -> int:
    """Add a segment's records to `found`. `lsn` is the commit that it should begin with; return the one that should follow."""
    name, mark, offset = f"{header.number:010}.log", header.mark, SECTOR_SIZE_BYTES

    def read(at: int, size_bytes: int) -> bytes:
        return data[at : at + size_bytes]

    if header.first_lsn != lsn:
        found.note_gap(f"{name}: it begins with commit {header.first_lsn}, not {lsn}")
        lsn = header.first_lsn
    while True:
        frame = read_frame(read, offset, mark=mark)
        if frame is None and (frame := correct_frame(read, offset, mark=mark)) is not None:
            found.findings.append(f"{name}: one byte of commit {frame.lsn} was wrong, and its checksum restored it")
        if frame is not None:
            if frame.lsn != lsn:
                found.note_gap(f"{name}: unreadable from commit {lsn}, until commit {frame.lsn} at offset {offset}")
            (found.records if found.is_complete else found.later).extend(record for _, _, record in frame.records())
            offset, lsn = frame.next_offset, frame.lsn + 1
            found.has_end = found.checkpoint is None or found.checkpoint.generation <= header.generation
        elif (following := frame_behind(read, offset, len(data), mark=mark)) is not None:
            found.doubtful += find_records(data[offset:following])
            offset = following
        else:
            break
    tail = classify_tail(read, offset, len(data), mark=mark)
    rest = data[offset : tail.dirty_end]
    is_cut = len(data) < header.size_bytes and not ends_in_unused_space(read, offset, len(data))
    # Every commit has more than one byte that is not zero.
    if is_cut or (tail.end is End.DAMAGED and len(rest.lstrip(b"\0")) > 1):
        found.note_gap(f"{name}: {'cut off' if is_cut else 'unreadable'} from commit {lsn} at offset {offset} to its end")
        found.doubtful += find_records(data[offset:])
    return lsn


def _read(path: Path, size_max_bytes: int | None = None) -> bytes:
    """Read a file. A bad sector reads as 0xFF, so that it cannot pass for unused space."""
    pages = []
    with path.open("rb", buffering=0) as file:
        size_bytes = size_max_bytes or os.fstat(file.fileno()).st_size
        for offset in range(0, size_bytes, _PAGE_SIZE_BYTES):
            try:
                pages.append(os.pread(file.fileno(), _PAGE_SIZE_BYTES, offset))
            except OSError as exc:
                if exc.errno not in (errno.EIO, errno.EBADMSG):
                    raise
                pages.append(b"\xff" * _PAGE_SIZE_BYTES)
    return b"".join(pages)[:size_bytes]
