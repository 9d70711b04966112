"""The history that a chaos run records, as JSON lines. docs/internals/chaos.md describes the format.

Times that end in `_s` are seconds on the recorder's clock, which no fault affects.
"""

from __future__ import annotations

import threading
import time
from pathlib import Path
from typing import Literal, TypeVar

import msgspec

Verb = Literal["claim", "release", "put", "create", "move", "delete"]
FAILOVER_OFF = "failover=off"
"""The `value` of a `create` call for a VM with failover off."""
Outcome = Literal["ok", "refused", "unknown"]


class _Record(msgspec.Struct, frozen=True, tag=str.lower, forbid_unknown_fields=True):
    """A record. Its `type` is the lower-case class name."""


class Call(_Record, frozen=True, kw_only=True):
    """A user's request to a node."""

    user: str
    node: str
    verb: Verb
    key: str
    value: str = ""
    begin_s: float
    end_s: float
    outcome: Outcome
    """`unknown` means that the call may take effect at any time after it began, or never."""
    why: str = ""


class Lease(_Record, frozen=True, kw_only=True):
    """A node's report of who holds a key. Times that end in `_ms` are cluster time."""

    at_s: float
    node: str
    life: int
    """Which start of the node's process made the report."""
    key: str
    holder: str
    fence: tuple[int, int]
    granted_ms: int
    expires_ms: int
    may_yield: bool
    """Whether the holder may give the lease up before it expires."""


class Beat(_Record, frozen=True, kw_only=True):
    """A numbered heartbeat from a guest."""

    at_s: float
    node: str
    vm: str
    boot: str
    number: int
    written: int = 0
    """The number of ledger entries that the guest has synced on both disks."""


class Ledger(msgspec.Struct, frozen=True, array_like=True):
    """The number of entries in a ledger file, and the start of its SHA-256 in hex."""

    length: int
    digest: str


class Found(_Record, frozen=True, kw_only=True):
    """The ledgers that a guest found on its disks when it booted."""

    at_s: float
    node: str
    vm: str
    boot: str
    volume: Ledger
    root: Ledger


class Point(_Record, frozen=True, kw_only=True):
    """A point of a VM's disks that another correct node holds."""

    vm: str
    number: int
    taken_s: float
    """By the clock of the VM's node."""


class Booted(_Record, frozen=True, kw_only=True):
    """The hypervisor processes that booted a VM and were alive at the same moment."""

    at_s: float
    vm: str
    pids: tuple[int, ...]


class Disks(_Record, frozen=True, kw_only=True):
    """The boot markers found in the disk files of all correct machines. A guest syncs its marker before its first beat."""

    at_s: float
    boots: tuple[str, ...]


class Fault(_Record, frozen=True, kw_only=True):
    """An injected fault."""

    begin_s: float
    end_s: float
    kind: str
    node: str
    how: str = ""


class Failure(_Record, frozen=True, kw_only=True):
    """A node exited by itself, or the cluster did not complete a step while no fault was active."""

    at_s: float
    what: str


class Rest(_Record, frozen=True, kw_only=True):
    """The final state of one correct node."""

    node: str
    names: dict[str, str]
    """Key -> user."""
    values: dict[str, str]
    vms: dict[str, str]
    """VM -> the node that holds it."""
    running: tuple[str, ...]
    """The VM of each hypervisor process on this node."""


Record = Call | Lease | Beat | Found | Point | Booted | Disks | Fault | Failure | Rest
R = TypeVar("R", bound=Record)


class Recorder:
    """Appends to a history from any thread. Records survive a crash of the recorder."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._began_s = time.monotonic()
        self._lock = threading.Lock()

    def now_s(self) -> float:
        return time.monotonic() - self._began_s

    def note(self, record: Record) -> None:
        with self._lock, self._path.open("ab") as file:
            file.write(msgspec.json.encode(record) + b"\n")


def read_history(path: Path) -> list[Record]:
    """Read a history. Raises ValueError with the line number if a record is invalid."""
    decoder = msgspec.json.Decoder(Record)
    history = []
    for number, line in enumerate(path.read_bytes().splitlines(), 1):
        try:
            history.append(decoder.decode(line))
        except msgspec.DecodeError as exc:
            raise ValueError(f"{path}:{number}: {exc}") from exc
    return history


def only(kind: type[R], history: list[Record]) -> list[R]:
    return [record for record in history if isinstance(record, kind)]
