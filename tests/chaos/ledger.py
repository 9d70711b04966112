"""Checks what each boot found on its disks against what earlier boots wrote.

A guest appends numbered entries to a ledger. It writes and syncs each one first on its volume and then on its root disk, and
its beats say how many are on both. At boot it reports the length and digest of both files. An entry depends only on its number
and its boot, so the history tells what each file may contain.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence

from tests.chaos.history import Beat, Fault, Found, Ledger, Point, Record, only

ENTRY_SIZE_BYTES = 1024
DIGEST_LENGTH = 16
# A runner's clock that is ahead makes its points look newer than they are.
_CLOCK_AHEAD_S_MAX = 20


def ledger_of(writers: Sequence[str]) -> Ledger:
    """Describe the ledger whose entries these boots wrote, in this order."""
    digest = hashlib.sha256()
    for number, boot in enumerate(writers, 1):
        digest.update(f"{number} {boot}".ljust(ENTRY_SIZE_BYTES - 1).encode() + b"\n")
    return Ledger(len(writers), digest.hexdigest()[:DIGEST_LENGTH])


def disks_restored(history: list[Record]) -> Iterator[str]:
    """Each boot finds on both disks what an earlier boot had there at one moment, not before the newest point."""
    for vm in sorted({found.vm for found in only(Found, history)}):
        beats = sorted((beat for beat in only(Beat, history) if beat.vm == vm), key=lambda beat: beat.at_s)
        copied = _copied_beats(beats, history)
        inherited: dict[str, list[str]] = {}
        for found in sorted((found for found in only(Found, history) if found.vm == vm), key=lambda found: found.at_s):
            writers = _writers(found.volume, inherited)
            if writers is None or _writers(found.root, inherited) is None:
                yield f"no earlier boot wrote what was {found}"
                break
            if found.volume.length - found.root.length not in (0, 1) or found.root != ledger_of(writers[: found.root.length]):
                yield f"the disks are of different moments: {found}"
            newest = next((beat for beat in reversed(copied) if beat.boot in inherited), None)
            if newest and writers[: newest.written] != _extended(inherited[newest.boot], newest.boot, newest.written):
                yield f"a point was taken after {newest}, but less was {found}"
            inherited[found.boot] = writers


def _writers(ledger: Ledger, inherited: dict[str, list[str]]) -> list[str] | None:
    """Return the boot that wrote each entry of a ledger; None if no boot can have left it."""
    candidates = [[], *(_extended(before, boot, ledger.length) for boot, before in reversed(inherited.items()))]
    return next((writers for writers in candidates if ledger_of(writers) == ledger), None)


def _extended(inherited: list[str], boot: str, length: int) -> list[str]:
    return (inherited + [boot] * length)[:length]


def _copied_beats(beats: Sequence[Beat], history: list[Record]) -> list[Beat]:
    """Return the last beat before each point that was taken between two beats of one boot, oldest first."""
    ahead = [fault for fault in only(Fault, history) if fault.kind == "clock_ahead"]
    copied = []
    for point in sorted((point for point in only(Point, history) if point.vm == beats[0].vm), key=lambda point: point.taken_s):
        if any(fault.begin_s <= point.taken_s <= fault.end_s + _CLOCK_AHEAD_S_MAX for fault in ahead):
            continue
        before = next((beat for beat in reversed(beats) if beat.at_s < point.taken_s), None)
        after = next((beat for beat in beats if beat.at_s >= point.taken_s), None)
        if before and after and before.boot == after.boot:
            copied.append(before)
    return copied
