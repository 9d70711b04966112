"""What a year records, as JSON lines. All times are the host's, in seconds since the epoch."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from pathlib import Path
from typing import TypeVar

import msgspec

T = TypeVar("T", bound="Record")


class Record(msgspec.Struct, frozen=True, kw_only=True, tag=str.lower, forbid_unknown_fields=True):
    at_s: float


class Write(Record, frozen=True, kw_only=True):
    """An app has acknowledged an entry."""

    app: str
    name: str


class Reading(Record, frozen=True, kw_only=True):
    """The entries of an app or of its backup. `at_s` is when they, or the backup, were asked for."""

    app: str
    source: str
    names: frozenset[str]


class Happening(Record, frozen=True, kw_only=True):
    """An event of the plan. A fault is in force from `at_s` to `until_s`, and the home worked again at `settled_s`."""

    kind: str
    app: str = ""
    until_s: float
    settled_s: float
    outcome: str = "ok"
    is_alone: bool = True


class Claim(Record, frozen=True, kw_only=True):
    """What a command has reported, and what an independent look has found."""

    subject: str
    said: str
    found: str


class Message(Record, frozen=True, kw_only=True):
    """A notification has reached the owner."""

    body: str


class Heartbeat(Record, frozen=True, kw_only=True):
    """A node has called the outside monitor."""


class Chore(Record, frozen=True, kw_only=True):
    """The owner had to do something."""

    what: str
    topics: tuple[str, ...]
    """Those of the notices that would have asked for it."""


class Sample(Record, frozen=True, kw_only=True):
    """The state of the server."""

    process: str
    """Identifies the node's process."""
    problems: tuple[str, ...]
    """The kinds in `formation status`."""
    usage: dict[str, int]
    """By resource."""


class Failure(Record, frozen=True, kw_only=True):
    """Something that had to work has not."""

    text: str


class End(Record, frozen=True, kw_only=True):
    """The whole plan was played."""


_DECODER = msgspec.json.Decoder(Write | Reading | Happening | Claim | Message | Heartbeat | Chore | Sample | Failure | End)


class Recorder:
    """Appends to a history, from any thread."""

    def __init__(self, path: Path) -> None:
        self._path, self._lock = path, threading.Lock()
        self.records: list[Record] = []

    def add(self, record: Record) -> None:
        with self._lock, self._path.open("ab") as file:
            file.write(msgspec.json.encode(record) + b"\n")
            self.records.append(record)


def read_history(path: Path) -> list[Record]:
    return _DECODER.decode_lines(path.read_bytes())


def only(kind: type[T], history: Iterable[Record]) -> list[T]:
    """Return the records of one kind, in the order of their times."""
    return sorted((each for each in history if isinstance(each, kind)), key=lambda each: each.at_s)
