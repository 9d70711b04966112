"""Stores the lost parts of a repository's files again, from another repository that has the same files.

Two repositories cut a file at different places, so they share neither packs nor parts. The whole file therefore passes through
a backup, which stores the parts that the index lacks. Those are named by their hashes, so a wrong file cannot repair anything.
No file is written on this machine.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from io import BufferedWriter
from typing import NamedTuple, TypeVar

import msgspec

from formation.backup.folders.restic import ROOT, Restic
from formation.backup.folders.snapshot import path_pattern
from formation.core.errors import DecodeError, RemoteFault
from formation.core.units import MIB

T = TypeVar("T")

# Each takes two runs of restic. The next repair continues with the others.
PART_COUNT_MAX = 200
# A file has about 400 bytes for each snapshot.
OUTPUT_SIZE_MAX_BYTES = 32 * MIB
PIECE_SIZE_MAX_BYTES = MIB
_LOST_PART = re.compile(r'" blob ([0-9a-f]{64}) not found in index$')


class Version(NamedTuple):
    """What tells the versions of a file apart."""

    path: str
    size: int
    mtime: str


class _Use(msgspec.Struct):
    path: str
    snapshot: str


class _Match(msgspec.Struct):
    path: str
    mtime: str
    type: str
    size: int = 0


class _Matches(msgspec.Struct):
    snapshot: str
    matches: tuple[_Match, ...]


def damaged_files(restic: Restic, snapshots: Collection[str]) -> list[Version]:
    """Return files of these snapshots that have a part which the index lacks. Raises `FormationError`."""
    errors = restic.run("check", "--with-cache").errors
    if not (parts := sorted({found[1] for found in map(_LOST_PART.search, errors) if found})[:PART_COUNT_MAX]):
        return []
    uses = {(each.snapshot, each.path) for each in _find(restic, _Use, "--blob", *parts) if each.snapshot in snapshots}
    versions = _versions(restic, {path for _, path in uses})
    return sorted({version for version, snapshot in versions if (snapshot, version.path) in uses})[:PART_COUNT_MAX]


def read_files(donor: Restic, files: Collection[Version], take: Callable[[bytes], None]) -> None:
    """Pass on those of the files that the donor has, each as pieces that end with an empty one."""
    sources = {version: snapshot for version, snapshot in _versions(donor, {each.path for each in files}) if version in files}
    for version, snapshot in sorted(sources.items()):
        _read_file(donor, snapshot, version.path, take)
        take(b"")


def _read_file(donor: Restic, snapshot: str, path: str, take: Callable[[bytes], None]) -> None:
    """If the donor's file is damaged too, only its start arrives, which may be what is needed."""
    reading, writing = os.pipe()

    def dump() -> None:
        with open(writing, "wb"):
            donor.run("dump", snapshot, path, stdout=writing)

    with ThreadPoolExecutor(1, thread_name_prefix="restic") as pool, open(reading, "rb") as output:
        dumped = pool.submit(dump)
        while piece := output.read(PIECE_SIZE_MAX_BYTES):
            take(piece)
    dumped.result()


class Refill:
    """Stores the pieces from `read_files`. This adds snapshots, which no record names. The caller must close it."""

    def __init__(self, restic: Restic, files: Collection[Version]) -> None:
        self._restic = restic
        self._left_count, self._left_bytes = len(files), sum(each.size for each in files)
        # restic ends with the thread that has started it.
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="restic")
        self._current: tuple[BufferedWriter, Future[None]] | None = None

    def take(self, piece: bytes) -> None:
        """Store a piece, or end the file. Raises `RemoteFault` if the donor sends more than was requested."""
        self._left_bytes -= len(piece)
        if self._left_bytes < 0 or not self._left_count:
            raise RemoteFault("the other target's node sent more than the damaged files")
        if not piece:
            self._left_count -= 1
            self._end_file()
            return
        if self._current is None:
            reading, writing = os.pipe()
            self._current = open(writing, "wb"), self._pool.submit(self._store, reading)  # noqa: SIM115 - see _end_file
        # The file's end reports why restic has stopped reading.
        with suppress(BrokenPipeError):
            self._current[0].write(piece)

    def close(self) -> None:
        """Store what has arrived of the last file."""
        with self._pool:
            self._end_file()

    def _store(self, reading: int) -> None:
        with open(reading, "rb"):
            # Its status is not needed: whether the snapshots are whole is examined afterwards.
            self._restic.run("backup", "--stdin", "--host=repair", stdin=reading)

    def _end_file(self) -> None:
        if self._current is not None:
            (pipe, stored), self._current = self._current, None
            with suppress(BrokenPipeError):
                pipe.close()
            stored.result()


def _versions(restic: Restic, paths: Iterable[str]) -> list[tuple[Version, str]]:
    """Return each version of these files with each snapshot that has it."""
    patterns = sorted(path_pattern(path[len(ROOT) + 1 :]) for path in paths if path.startswith(f"{ROOT}/") and "\0" not in path)
    found = _find(restic, _Matches, *patterns[:PART_COUNT_MAX]) if patterns else ()
    return [
        (Version(match.path, match.size, match.mtime), each.snapshot)
        for each in found
        for match in each.matches
        if match.type == "file"
    ]


def _find(restic: Restic, kind: type[T], *arguments: str) -> Sequence[T]:
    output = bytearray()

    def collect(data: bytes) -> None:
        output.extend(data)
        if len(output) > OUTPUT_SIZE_MAX_BYTES:
            raise DecodeError("too many files are damaged for a repair")

    restic.run("find", "--json", *arguments, on_line=collect).check()
    try:
        return msgspec.json.decode(output, type=list[kind])  # type: ignore[valid-type]
    except msgspec.DecodeError as exc:
        raise DecodeError(f"restic has listed the damaged files in an unknown form: {exc}") from exc
