"""A disk store that keeps working on a full disk.

Commits go into a segment that is already allocated, so only checkpoints need space. They are put off until half of that segment
is used. The next segment then comes from the node's reserve, and the previous one takes its place there.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from formation.core.files.reserve import FILE_COUNT, Reserve, is_out_of_space
from formation.core.units import MIB
from formation.state.store.disk import DiskStore
from formation.state.store.disk_files import Files, disk_full
from formation.state.store.interface import DiskFullError, Record
from formation.state.store.wal import SEGMENT_SIZE_BYTES

# A checkpoint can wait, so it leaves this many of the reserve's files to deletions.
KEPT_FILE_COUNT = FILE_COUNT // 2


class ReservedStore(DiskStore):
    """See `DiskStore`."""

    def __init__(self, folder: Path, reserve: Reserve, *, segment_size_bytes: int = SEGMENT_SIZE_BYTES) -> None:
        super().__init__(folder, files=_RecyclingFiles(reserve.segment), segment_size_bytes=segment_size_bytes, has_spare=True)
        self._reserve = reserve
        self._spare_size_bytes = segment_size_bytes

    def open(self, network_id: bytes) -> None:
        """See Store."""
        self._retry(partial(super().open, network_id))

    def commit(self, records: Sequence[Record]) -> None:
        """See Store."""
        self._retry(partial(super().commit, records), kept_count=KEPT_FILE_COUNT)

    def stage(self, height: int, buckets: Mapping[int, bytes]) -> None:
        """See Store. This is the last moment at which a checkpoint can be put off without holding up commits."""
        if self._is_short_of_space():
            used_bytes = sum(segment.end for segment in self._log.current.segments.values())
            if used_bytes < self._spare_size_bytes // 2 or not self._reserve.segment.exists():
                raise disk_full(self._folder)
        self._retry(partial(super().stage, height, buckets), kept_count=KEPT_FILE_COUNT)

    def checkpoint(
        self, meta: bytes, buckets: Mapping[int, bytes], records: Sequence[Record], *, staged: int | None = None
    ) -> None:
        """See Store."""
        self._retry(partial(super().checkpoint, meta, buckets, records, staged=staged))

    def _is_short_of_space(self) -> bool:
        try:
            return shutil.disk_usage(self._folder).free < 2 * self._spare_size_bytes
        except OSError:
            # The write reports the cause.
            return False

    def _retry(self, write: Callable[[], None], *, kept_count: int = 0) -> None:
        self._reserve.retry(write, is_full=lambda error: isinstance(error, DiskFullError), kept_count=kept_count)


class _RecyclingFiles(Files):
    def __init__(self, spare: Path) -> None:
        self._spare = spare

    def create(self, path: Path, size_bytes: int) -> int:
        try:
            return super().create(path, size_bytes)
        except OSError as exc:
            if not (is_out_of_space(exc) and self._take_spare(path, size_bytes)):
                raise
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            os.ftruncate(fd, size_bytes)
            for offset in range(0, size_bytes, MIB):
                if (old := os.pread(fd, MIB, offset)) != (zeros := bytes(len(old))):
                    self.write(fd, zeros, offset)
        except OSError:
            # A copy-on-write file system cannot overwrite the file, but can reuse its space.
            os.close(fd)
            return super().create(path, size_bytes)
        return fd

    def _take_spare(self, path: Path, size_bytes: int) -> bool:
        with suppress(OSError):
            if self._spare.stat().st_size >= size_bytes:
                self._spare.rename(path)
                return True
        return False

    def remove(self, path: Path) -> None:
        with suppress(OSError):
            # A segment with another link may be part of a backup, and an unfinished one may be short.
            if not self._spare.exists() and path.suffix == ".log" and path.stat().st_nlink == 1:
                path.rename(self._spare)
        super().remove(path)
