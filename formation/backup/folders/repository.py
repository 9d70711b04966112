"""Creates, verifies, repairs and prunes one restic repository, on the node of its target.

A ledger on the node lists the files that the target should have. Any difference, whether from damage or from an interrupted
command, makes the index suspect. It is then rebuilt before the next backup, which therefore stores again what is lost and
keeps what an interrupted one has sent. Losing the ledger costs only time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from formation.backup.folders.files import (
    CONFIG,
    Draft,
    StoredFiles,
    UsableFiles,
    has_own_name,
    is_essential,
)
from formation.backup.folders.refill import Refill, Version, damaged_files, read_files
from formation.backup.folders.restic import Restic
from formation.backup.store import storage_errors
from formation.backup.target.record import FolderRepository, WriterKey, folder_password
from formation.backup.target.storage import Storage, TargetFullError
from formation.core.errors import DecodeError, UnavailableError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_file

# restic reads all directories and rewrites the index to find unused data.
COLLECT_EVERY_MS = 86_400_000
# Each record repeats their names.
RECORDED_DAMAGE_COUNT_MAX = 1000
# restic's take less than 500 bytes.
ESSENTIAL_SIZE_MAX_BYTES = 4096
# The ids must fit a command line.
SNAPSHOT_BATCH_COUNT = 1000


class _Ledger(msgspec.Struct, kw_only=True):
    essentials: dict[str, bytes] = {}
    sizes: dict[str, int] = {}
    damaged: set[str] = set()
    is_suspect: bool = False
    is_whole: dict[str, bool] = {}
    """Whether each snapshot is intact, by snapshot id. Snapshots whose state is unknown are absent."""
    saved_again: set[str] = set()
    """The folders that were backed up since the last damage."""
    verified_until: str = ""
    """Files are read in the order of their paths."""
    credit_bytes: float = 0.0
    """Negative if the last verification has read more than its share."""
    has_garbage: bool = False
    collected_ms: int = 0


def known_repositories(cache: Path) -> set[str]:
    """Return the names of the repositories that have a ledger in a directory."""
    return {path.name.partition("@")[0] for path in cache.glob("*@*.json")}


class ResticRepository:
    """All methods block. The caller has the target's lock.

    Args:
      known: the repository as a record names it, or only its name.
      cache: the directory for the ledger and for restic's cache.
    """

    def __init__(self, storage: Storage, known: FolderRepository, key: WriterKey, cache: Path) -> None:
        self.name, self.password = known.name, folder_password(key.keyring, known.name)
        self._storage, self._stored, self._cache = storage, StoredFiles(storage, known.name), cache
        with storage_errors("create", cache):
            cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Disks that take turns have different markers.
        self._path = cache / f"{known.name}@{self._stored.marker}.json"
        self._ledger = _Ledger(damaged=set(known.damaged))
        with suppress(UnreadableFileError):
            self._ledger = read_file(self._path, _Ledger, fix="") or self._ledger
        self._ledger.essentials = known.essentials or self._ledger.essentials or self._stored_essentials()
        self._compare()

    @property
    def size_bytes(self) -> int:
        """The space that it takes."""
        return sum(self._stored.sizes.values())

    def files(self) -> UsableFiles:
        """Return what restic should see."""
        return UsableFiles(self._stored, self._ledger.essentials, self._ledger.damaged | self._stored.obsolete)

    def recorded(self) -> FolderRepository:
        """Describe it for a backup's record."""
        hidden = tuple(sorted(self._ledger.damaged))
        return FolderRepository(name=self.name, essentials=self._ledger.essentials, damaged=hidden[:RECORDED_DAMAGE_COUNT_MAX])

    def prepare(self) -> None:
        """Create or repair it, so that a backup relies on nothing that is known to be lost."""
        ledger = self._ledger
        if not ledger.essentials:
            ledger.essentials = self._restic().draft("init", "--repository-version=2").written
            self._save()
        for path, data in sorted(ledger.essentials.items(), reverse=True):
            if path in ledger.damaged or path not in self._stored.sizes:
                self._stored.write(path, data)
                ledger.damaged.discard(path)
        if ledger.is_suspect:
            self._replace_index(self._restic().reindexed())
            ledger.is_suspect = False
        self._save()

    def confirm(self, share: str, snapshot_id: str) -> None:
        """Note a folder's new snapshot, once the target lists all that it was sent."""
        ledger, listed = self._ledger, StoredFiles(self._storage, self.name).sizes
        if not (self._stored.sizes.items() <= listed.items() and f"snapshots/{snapshot_id}" in listed):
            raise UnavailableError(f"{self._storage.location} has not kept all that it was sent", hint="check its disk")
        if share not in ledger.saved_again:
            # The backup may have brought back what earlier snapshots lacked.
            ledger.is_whole = {each: True for each, is_whole in ledger.is_whole.items() if is_whole}
            ledger.saved_again.add(share)
        ledger.is_whole[snapshot_id] = True
        self._save()

    def discard(self) -> None:
        """Delete what was sent since `prepare` or `confirm`."""
        for path in sorted(self._stored.sizes.keys() - self._ledger.sizes, reverse=True):
            self._stored.delete(path)

    def verify(self, share: float) -> int:
        """Read the next share of the files, and return their size. Nothing is written to the target."""
        ledger, read_bytes = self._ledger, 0
        ledger.credit_bytes = min(ledger.credit_bytes, 0) + share * self.size_bytes
        for path in sorted(self._stored.sizes, key=lambda each: (each <= ledger.verified_until, each)):
            if ledger.credit_bytes <= 0 and share < 1:
                break
            self._verify_file(path)
            ledger.verified_until = path
            ledger.credit_bytes -= self._stored.sizes[path]
            read_bytes += self._stored.sizes[path]
        self._save()
        return read_bytes

    def damaged(self, snapshots: Collection[str]) -> set[str]:
        """Return those of the snapshots that need a lost or damaged file. Nothing is written to the target."""
        ledger, files = self._ledger, self.files()
        present = {each for each in snapshots if f"snapshots/{each}" in files.sizes}
        if unknown := sorted(present - ledger.is_whole.keys()):
            restic = self._restic()
            restic = replace(restic, files=restic.reindexed()) if ledger.is_suspect else restic
            ledger.is_whole |= _assess(restic, unknown)
            self._save()
        return {each for each in snapshots if each not in present or not ledger.is_whole[each]}

    def lost_files(self, snapshots: Collection[str]) -> list[Version]:
        """Return files of these snapshots that another target's repository could complete."""
        self.prepare()
        return damaged_files(self._restic(), snapshots)

    def lend(self, files: Collection[Version], take: Callable[[bytes], None]) -> None:
        """See `read_files`. It changes nothing, and so needs no lock."""
        if self._ledger.essentials:
            read_files(self._restic(), files, take)

    def begin_refill(self, files: Collection[Version]) -> Refill:
        """Prepare for the result of another repository's `lend`. The caller must call `end_refill`."""
        ledger = self._ledger
        ledger.is_whole = {each: True for each, is_whole in ledger.is_whole.items() if is_whole}
        ledger.has_garbage = True
        self._save()
        return Refill(self._restic(), files)

    def end_refill(self, refill: Refill) -> None:
        """Note what has been stored."""
        refill.close()
        self._save()

    def prune(self, kept: Collection[str], *, now_ms: int, is_urgent: bool) -> None:
        """Forget all other snapshots. Delete their data if that is due, unless a kept one is damaged."""
        ledger = self._ledger
        forgotten = _of_kind(self._stored.sizes, "snapshots") - {f"snapshots/{each}" for each in kept}
        for path in (*sorted(forgotten), *self._stored.partial):
            self._stored.delete(path)
            ledger.has_garbage = True
        ledger.is_whole = {each: is_whole for each, is_whole in ledger.is_whole.items() if each in kept}
        self._save()
        # The next backup goes on from the packs of an interrupted one.
        is_due = not ledger.is_suspect and abs(now_ms - ledger.collected_ms) >= COLLECT_EVERY_MS
        if ledger.has_garbage and ledger.essentials and (is_urgent or is_due) and not self.damaged(kept):
            ledger.collected_ms = now_ms
            self._save()
            self._collect(is_urgent=is_urgent)
            ledger.has_garbage = False
            self._save()

    def _collect(self, *, is_urgent: bool) -> None:
        ledger, restic = self._ledger, self._restic()
        if is_urgent:
            # restic would write the new index first, for which a full target has no space.
            restic = replace(restic, files=restic.reindexed()) if ledger.is_suspect else restic
            draft = restic.draft("prune", "--max-repack-size=0")
            for path in sorted(_of_kind(self._stored.sizes, "data") - draft.sizes.keys()):
                self._stored.delete(path)
            self._replace_index(draft)
            ledger.is_suspect = False
            self._save()
        try:
            self._restic().run("prune").check()
        except TargetFullError:
            # There is no space to rewrite the packs that are partly in use.
            self.discard()
            self._suspect()
        for path in sorted((ledger.damaged | self._stored.obsolete) & self._stored.sizes.keys()):
            self._stored.delete(path)

    def _replace_index(self, draft: Draft) -> None:
        for path in sorted(_of_kind(draft.sizes, "index") - self._stored.sizes.keys()):
            self._stored.write(path, draft.read(path, 0, draft.sizes[path]))
        for path in sorted(_of_kind(self._stored.sizes, "index") - draft.sizes.keys() - self._stored.obsolete):
            self._stored.retire(path)

    def _compare(self) -> None:
        known, listed = self._ledger.sizes, self._stored.sizes
        if known != listed:
            self._suspect()
        for path, size_bytes in listed.items():
            # restic skips a pack whose upload was cut short, but fails on any other such file.
            if known.get(path) != size_bytes and (path in known or not path.startswith("data/")):
                self._verify_file(path)

    def _verify_file(self, path: str) -> None:
        ledger, data = self._ledger, self._stored.read_whole(path)
        is_damaged = not has_own_name(path, data) or ledger.essentials.get(path, data) != data
        if is_damaged != (path in ledger.damaged):
            ledger.damaged ^= {path}
            self._suspect()

    def _suspect(self) -> None:
        ledger = self._ledger
        ledger.is_suspect, ledger.has_garbage, ledger.is_whole, ledger.saved_again = True, True, {}, set()

    def _stored_essentials(self) -> dict[str, bytes]:
        """Return none for a repository without data, whose creation may have been interrupted."""
        if CONFIG not in self._stored.sizes or all(map(is_essential, self._stored.sizes)):
            return {}
        return {path: self._stored.read(path, 0, ESSENTIAL_SIZE_MAX_BYTES) for path in filter(is_essential, self._stored.sizes)}

    def _restic(self) -> Restic:
        return Restic(files=self.files(), password=self.password, cache=self._cache)

    def _save(self) -> None:
        ledger = self._ledger
        ledger.sizes = dict(self._stored.sizes)
        ledger.damaged.intersection_update(ledger.sizes)
        with storage_errors("write to", self._cache):
            replace_durably(self._path, encode_file(ledger), mode=0o600)


def _assess(restic: Restic, snapshots: Sequence[str]) -> dict[str, bool]:
    """Return for each snapshot whether the index has all that it needs. `restic check` would not name the snapshots."""
    with suppress(DecodeError):
        if len(snapshots) <= SNAPSHOT_BATCH_COUNT:
            restic.run("stats", "--mode=raw-data", *snapshots).check()
            return dict.fromkeys(snapshots, True)
    if len(snapshots) == 1:
        return {snapshots[0]: False}
    middle = len(snapshots) // 2
    return _assess(restic, snapshots[:middle]) | _assess(restic, snapshots[middle:])


def _of_kind(paths: Iterable[str], kind: str) -> set[str]:
    return {path for path in paths if path.startswith(f"{kind}/")}
