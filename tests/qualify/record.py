"""The record of a qualification: a file of JSON lines that only grows, and that is synced after each line.

A stage consists of pieces, each of which is one command. A *unit* is what runs again after an interruption: a test file if
the piece is a run of pytest, and otherwise the piece. An attempt at a piece is known by the name of its log.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

RECORD_FILE = "record.jsonl"


class Entry(msgspec.Struct, frozen=True, kw_only=True, tag=str.lower):
    pass


class Begun(Entry, frozen=True, kw_only=True):
    commit: str


class Planned(Entry, frozen=True, kw_only=True):
    stages: dict[str, dict[str, float]]
    """Stage -> piece -> its expected duration in seconds."""


class Spent(Entry, frozen=True, kw_only=True):
    stage: str
    piece: str
    log: str
    duration_s: float


class Failed(Entry, frozen=True, kw_only=True):
    stage: str
    piece: str
    unit: str
    log: str
    name: str
    reason: str


class Finished(Entry, frozen=True, kw_only=True):
    stage: str
    piece: str
    unit: str
    log: str
    passed_count: int = 0
    skipped: dict[str, str] = {}
    expected_failures: dict[str, str] = {}


class Reopened(Entry, frozen=True, kw_only=True):
    stage: str
    unit: str


class Excused(Entry, frozen=True, kw_only=True):
    stage: str
    name: str
    log: str
    """That of a failure, so that the excuse covers no later one. It is empty for a skip."""
    reason: str


_DECODER = msgspec.json.Decoder(Begun | Planned | Spent | Failed | Finished | Reopened | Excused)


class Record:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.commit = ""
        self.stages: dict[str, dict[str, float]] = {}
        self.spent: list[Spent] = []
        self.failures: list[Failed] = []
        self.finished: dict[tuple[str, str], Finished] = {}
        self.excuses: dict[tuple[str, str, str], str] = {}
        self._path = directory / RECORD_FILE
        data = self._path.read_bytes() if self._path.exists() else b""
        # A power cut can leave a part of the last line.
        self._size_bytes = data.rfind(b"\n") + 1
        for line in data[: self._size_bytes].splitlines():
            self._apply(_DECODER.decode(line))

    def append(self, entry: Entry) -> None:
        """Only the holder of the workspace's lock may call this."""
        self.directory.mkdir(parents=True, exist_ok=True)
        with self._path.open("ab") as file:
            file.truncate(self._size_bytes)
            self._size_bytes += file.write(msgspec.json.encode(entry) + b"\n")
            file.flush()
            os.fsync(file.fileno())
        self._apply(entry)

    def _apply(self, entry: Entry) -> None:
        match entry:
            case Begun():
                self.commit = entry.commit
            case Planned():
                self.stages = entry.stages
            case Spent():
                self.spent.append(entry)
            case Failed():
                self.failures.append(entry)
            case Finished():
                self.finished[entry.stage, entry.unit] = entry
            case Reopened():
                self.finished.pop((entry.stage, entry.unit), None)
            case Excused():
                self.excuses[entry.stage, entry.name, entry.log] = entry.reason

    def units_of(self, stage: str) -> list[Finished]:
        return [unit for unit in self.finished.values() if unit.stage == stage]

    def has_passed_since(self, failure: Failed) -> bool:
        """Whether a later attempt has run the whole unit, without any failure and without skipping this test."""
        # A file that could not be collected may turn out to have no test in this stage.
        last = self.finished.get((failure.stage, failure.unit)) or self.finished.get((failure.stage, failure.piece))
        if last is None or {failure.name, failure.unit} & last.skipped.keys():
            return False
        return not any((other.unit, other.log) == (failure.unit, last.log) for other in self.failures)
