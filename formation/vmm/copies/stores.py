"""This node's object stores, one per set, with their catalogs (`holding.json`), their sizes and their garbage collection.

Whoever writes to a store or relies on its objects holds a pin. A collection runs only while nobody pins the whole store, and a
new pin waits for it, so a writer never counts on an object that is being deleted.
"""

from __future__ import annotations

import math
import os
import shutil
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from formation.backup.store import ObjectStore
from formation.core.errors import DecodeError, HostError, NotFoundError, UsageError
from formation.core.files.formats import DamagedFileError, encode_file, read_file
from formation.core.files.os_errors import CHECK_SPACE, host_errors
from formation.core.files.space import describe_disk
from formation.core.ids import is_vm_id
from formation.core.model.copies import BackupSet
from formation.core.model.sharing import UnusedDisk
from formation.core.units import GIB, MIB, format_size
from formation.state.change_feed import Level
from formation.vmm.copies.context import StoreContext
from formation.vmm.copies.keeping import Catalog, is_abandoned, updated
from formation.vmm.hypervisor.process.vm_directory import write_durably

log = structlog.get_logger(__name__)

CATALOG_FILE = "holding.json"
# Copies leave this share of the file system to the guests' sparse disks and to the replicated state.
RESERVE_SHARE = 0.05
RESERVE_MIN_BYTES = GIB
RESERVE_MAX_BYTES = 8 * GIB
# A collection reads every index page. Unless space is needed, it gets at most this share of the time.
COLLECT_DUTY = 0.02
# Each change of a charge is published, so charges are rounded up to this many significant bits (3 %).
CHARGE_BIT_COUNT = 6
# All stores are scanned at start and every hour. That must not take the threads with which the node writes its state.
SCAN_COUNT_MAX = 4
# Repaired damage is still a sign of a failing disk. It is shown until the next daily scrub has had its turn.
DAMAGE_SHOWN_S = 86_400.0


class WatchedStore(ObjectStore):
    """Notes failed reads, so that the points are checked whichever reader has met the damage."""

    has_failed_read = False
    _traversal = threading.local()

    def get(self, object_id: bytes) -> bytes:
        """See `ObjectStore`."""
        # A traversal expects absent pages, but not damaged ones.
        is_expected = getattr(self._traversal, "is_active", False) and not self.has(object_id)
        try:
            return super().get(object_id)
        except (NotFoundError, HostError):
            if not is_expected:
                self.has_failed_read = True
            raise

    def missing(self, root: bytes, *, complete: Iterable[bytes] = (), limit: int, index_only: bool = False) -> list[bytes]:
        """See `ObjectStore`."""
        with self._traversing():
            return super().missing(root, complete=complete, limit=limit, index_only=index_only)

    def collect(self, keep_roots: Iterable[bytes], *, index_only_roots: Iterable[bytes] = ()) -> int:
        """See `ObjectStore`."""
        with self._traversing():
            return super().collect(keep_roots, index_only_roots=index_only_roots)

    @contextmanager
    def _traversing(self) -> Iterator[None]:
        self._traversal.is_active = True
        try:
            yield
        finally:
            self._traversal.is_active = False


@dataclass(slots=True, kw_only=True)
class Holding:
    """One set's store, and what this process knows about it."""

    store: WatchedStore
    catalog: Catalog
    saved: Catalog | None
    """The catalog as it is on disk; None: the file was never written or read."""
    size_bytes: int = 0
    """The allocated size, as last measured."""
    reserved_bytes: int = 0
    """The size of an import in progress."""
    whole: dict[bytes, None] = field(default_factory=dict)
    """The roots whose objects are all present and synced, in the order in which that was found."""
    doubt_count: int = 0
    """How often `whole` was cleared. A check that overlaps a change of this count proves nothing."""
    collected: tuple[frozenset[bytes], frozenset[bytes]] | None = None
    """The roots and index roots that the last collection kept; None: there may be other garbage."""
    collect_at_s: float = 0.0
    repair_until_s: float = 0.0
    """Objects below a damaged index page look like garbage, so until then only a need for space starts a collection."""
    damaged_s: float = -math.inf
    """When a point that this node had signed for was last found incomplete."""
    scrubbed_s: float = -math.inf
    """When this process last finished a scrub."""
    pins: Counter[bytes | None] = field(default_factory=Counter)
    index_root: bytes | None = None
    lock: trio.Lock = field(default_factory=trio.Lock)
    """Held to collect, to write the catalog, and to add a pin."""

    def doubt(self) -> None:
        """Forget which trees are whole, because an object was missing or damaged."""
        self.whole.clear()
        self.doubt_count += 1

    def note_damage(self) -> None:
        """Have the points checked, the other objects read, and the operator warned."""
        self.doubt()
        self.damaged_s = trio.current_time()

    @property
    def charged_bytes(self) -> int:
        """The size that counts against the owner's limit and this node's capacity."""
        return max(self.size_bytes if self.catalog.is_charged else 0, self.reserved_bytes)

    async def measure(self, limiter: trio.CapacityLimiter | None = None) -> None:
        """Update `size_bytes`."""
        self.size_bytes = await trio.to_thread.run_sync(self.store.allocated_bytes, limiter=limiter)


class Stores:
    """The object stores in `vms/copies`. `needed_roots` returns the trees of a set that stay without a pin."""

    def __init__(self, context: StoreContext, needed_roots: Callable[[str], set[bytes]] = lambda _: set()) -> None:
        self._context = context
        self._needed_roots = needed_roots
        self._holdings: dict[str, Holding] = {}
        self.shortfall_bytes = 0
        """The space that a refused write has lacked. `Standby` frees it if it can, and resets this."""
        self._scans = trio.CapacityLimiter(SCAN_COUNT_MAX)

    def set_ids(self) -> list[str]:
        """Return the sets that have a store. Raises `HostError`."""
        try:
            names = os.listdir(self._context.folder)
        except FileNotFoundError:
            names = []
        except OSError as exc:
            raise HostError(f"cannot list {self._context.folder}: {exc.strerror}", hint="check the disk with dmesg") from exc
        return sorted({*filter(is_vm_id, names), *self._holdings})

    def has(self, set_id: str) -> bool:
        """Whether a set has a store."""
        return set_id in self._holdings or os.path.isdir(self._folder(set_id))

    def open(self, set_id: str) -> ObjectStore:
        """Return a set's store. Use it only while holding a pin."""
        return self.holding(set_id).store

    def holding(self, set_id: str) -> Holding:
        """Return a set's store with its catalog. Raises `HostError`."""
        if (holding := self._holdings.get(set_id)) is None:
            holding = self._holdings[set_id] = self._load(set_id)
        elif holding.saved is not None and not os.path.exists(self._folder(set_id) / CATALOG_FILE):
            log.warning("copy.store_vanished", set_id=set_id)
            holding.doubt()
            holding.saved, holding.collected, holding.size_bytes = None, None, 0
            holding.store = WatchedStore(self._folder(set_id))
        elif holding.store.has_failed_read:
            holding.store.has_failed_read = False
            holding.doubt()
        return holding

    @asynccontextmanager
    async def pin(self, set_id: str, root: bytes | None) -> AsyncIterator[Holding]:
        """Keep a tree, or with None all objects, from garbage collection. Only a pin of all objects permits writing."""
        async with self._locked(set_id) as holding:
            if holding.saved is None:
                await self._save(set_id, holding)
            holding.pins[root] += 1
        try:
            yield holding
        finally:
            holding.pins -= Counter([root])
            if root is None:
                holding.collected = None

    async def is_whole(self, set_id: str, root: bytes) -> bool:
        """Whether all objects of a synced tree are present. The answer is remembered until `Holding.doubt`."""
        holding = self.holding(set_id)
        if root in holding.whole:
            return True
        doubt_count = holding.doubt_count
        check = partial(_is_whole, holding.store, root, list(holding.whole)[-1:], False)
        is_whole = await trio.to_thread.run_sync(check, limiter=self._scans)
        if is_whole and doubt_count == holding.doubt_count:
            holding.whole[root] = None
        return is_whole

    def keep_index(self, set_id: str, root: bytes) -> None:
        """Keep a tree's index for as long as this node is the set's runner, instead of the one given before."""
        self.holding(set_id).index_root = root

    async def change(self, set_id: str, change: Callable[[Catalog], Catalog]) -> None:
        """Change a catalog durably. On `HostError` this process uses the new catalog, and a later call writes it."""
        async with self._locked(set_id) as holding:
            holding.catalog = change(holding.catalog)
            await self._save(set_id, holding)

    async def collect(self, set_id: str, *, released: Collection[int] = (), is_urgent: bool = True) -> None:
        """Update a catalog from the final state, and delete the objects that nothing keeps. Raises `HostError`.

        Args:
          released: the numbers of the points that other holders have taken over.
          is_urgent: False lets frequent collections of a large store wait.
        """
        if not self.has(set_id):
            return
        async with self._locked(set_id) as holding:
            view, status = self._context.state.view, self._context.state.status()
            final = view.backup_set(set_id, Level.FINAL)
            if final is None:
                # The operator may have removed the directory of an unknown set.
                is_over = view.backup_set_is_removed(set_id, Level.FINAL) or not os.path.exists(self._folder(set_id))
                is_used = holding.pins or self._needed_roots(set_id)
                if not is_used and (is_over or is_abandoned(holding.catalog, final_ms=status.spine_time_ms)):
                    await self._destroy(set_id, holding)
                    return
            else:
                node_id, now_ms = self._context.node_id, self._context.now_ms()
                catalog = updated(
                    holding.catalog,
                    final,
                    node_id,
                    now_ms=now_ms,
                    final_ms=status.spine_time_ms,
                    released=released,
                    is_time_doubtful=status.is_time_doubtful,
                )
                holding.catalog = replace(catalog, is_rebuilt=False) if status.is_level else catalog
                is_due = is_urgent or trio.current_time() >= max(holding.collect_at_s, holding.repair_until_s)
                if is_due and None not in holding.pins and not holding.catalog.is_rebuilt:
                    await self._delete_garbage(final, holding)
            if not holding.size_bytes:
                await holding.measure(self._scans)
            # After the deletion, which a full disk needs first. An outdated catalog only keeps more.
            await self._save(set_id, holding)

    async def discard(self, set_id: str) -> None:
        """Delete the store of a failed import, unless it is pinned or the state has shown its set."""
        async with self._locked(set_id) as holding:
            is_recorded = holding.catalog.was_recorded or self._context.state.view.backup_set(set_id) is not None
            if not holding.pins and not is_recorded:
                await self._destroy(set_id, holding)

    def spare_bytes(self) -> int:
        """Return the free space above the reserve, which may be negative. Raises `HostError`."""
        folder = self._context.folder
        with host_errors("cannot measure the free space", hint="check the disk with dmesg"):
            usage = shutil.disk_usage(next(path for path in (folder, *folder.parents) if path.exists()))
        reserve_bytes = min(max(int(usage.total * RESERVE_SHARE), RESERVE_MIN_BYTES), RESERVE_MAX_BYTES, usage.total // 4)
        return usage.free - reserve_bytes

    def check_spare(self, growth_bytes: int) -> None:
        """Raise `HostError` unless this many bytes fit above the reserve."""
        if growth_bytes > (spare_bytes := self.spare_bytes()):
            self.shortfall_bytes = growth_bytes - spare_bytes
            raise HostError(
                f"no space: {format_size(growth_bytes)} more are needed, and {format_size(max(0, spare_bytes))} are free "
                "above the reserve",
                hint=f"on that node, free space on {describe_disk(self._context.folder)}",
            )

    @property
    def charged_bytes(self) -> int:
        """The size of the stores that count against this node's capacity."""
        return sum(holding.charged_bytes for holding in self._holdings.values())

    def charges(self) -> dict[str, UnusedDisk]:
        """Return the account and size of each store that counts against an account, by set id."""
        return {
            set_id: UnusedDisk(holding.catalog.owner, _rounded_up(-(-holding.charged_bytes // MIB)))
            for set_id, holding in self._holdings.items()
            if holding.charged_bytes
        }

    def unknown(self) -> dict[str, int]:
        """Return the sizes of the stores that are kept although the state lacks their sets, as after `state import`."""
        state = self._context.state
        return {
            set_id: holding.size_bytes
            for set_id, holding in sorted(self._holdings.items())
            if holding.catalog.was_recorded
            and state.is_settled
            and state.view.backup_set(set_id) is None
            and not state.view.backup_set_is_removed(set_id, Level.FINAL)
        }

    def damaged(self) -> list[str]:
        """Return the names of the sets in which damage was found recently."""
        since_s, view = trio.current_time() - DAMAGE_SHOWN_S, self._context.state.view
        sets = (view.backup_set(set_id) for set_id, holding in self._holdings.items() if holding.damaged_s > since_s)
        return [one.name for one in sets if one is not None]

    def runner_of(self, set_id: str) -> str:
        """Return the node that has the placement of a set's VM; empty if none has."""
        record = self._context.state.view.vm(set_id)
        return "" if record is None or record.placement is None else record.placement.node_id

    async def _delete_garbage(self, final: BackupSet, holding: Holding) -> None:
        pinned = {root for root in holding.pins if root is not None}
        roots = frozenset(holding.catalog.roots | pinned | self._needed_roots(final.set_id))
        index_roots = frozenset(self._index_roots(final, holding))
        if holding.collected is not None and holding.collected[0] <= roots and holding.collected[1] <= roots | index_roots:
            holding.collected = (roots, index_roots)
            return
        started_s = trio.current_time()
        held = [point.root for point in final.points if self._context.node_id in point.holders]
        if not await trio.to_thread.run_sync(_has_indexes, holding.store, held, limiter=self._scans):
            holding.doubt()
            return
        holding.whole = {root: None for root in holding.whole if root in roots}
        await trio.to_thread.run_sync(partial(holding.store.collect, roots, index_only_roots=index_roots), limiter=self._scans)
        await holding.measure()
        holding.collected = (roots, index_roots)
        holding.collect_at_s = started_s + (trio.current_time() - started_s) / COLLECT_DUTY

    def _index_roots(self, final: BackupSet, holding: Holding) -> set[bytes]:
        """Return the bases that the runner may use. After a restart, it has not named its base yet."""
        if self.runner_of(final.set_id) != self._context.node_id:
            return set()
        roots = {point.root for point in final.points[-1:]}
        return roots if holding.index_root is None else roots | {holding.index_root}

    async def _destroy(self, set_id: str, holding: Holding) -> None:
        holding.doubt()
        holding.saved = None
        await trio.to_thread.run_sync(holding.store.destroy)
        del self._holdings[set_id]
        log.info("copy.store_removed", set_id=set_id)

    @asynccontextmanager
    async def _locked(self, set_id: str) -> AsyncIterator[Holding]:
        while True:
            holding = self.holding(set_id)
            async with holding.lock:
                # The store may have been destroyed during the wait.
                if self._holdings.get(set_id) is holding:
                    yield holding
                    return

    async def _save(self, set_id: str, holding: Holding) -> None:
        catalog = holding.catalog
        if catalog != holding.saved:
            await trio.to_thread.run_sync(_write_catalog, self._folder(set_id), catalog)
            holding.saved = catalog

    def _load(self, set_id: str) -> Holding:
        folder, now_ms = self._folder(set_id), self._context.now_ms()
        try:
            saved = read_file(folder / CATALOG_FILE, Catalog, fix="")
        except DamagedFileError as exc:
            log.warning("copy.catalog_damaged", set_id=set_id, error=exc.message)
            saved = None
        is_lost = os.path.exists(folder)
        catalog = saved or Catalog(created_ms=now_ms, scrubbed_ms=now_ms, was_recorded=is_lost, is_rebuilt=is_lost)
        return Holding(store=WatchedStore(folder), catalog=catalog, saved=saved)

    def _folder(self, set_id: str) -> Path:
        if not is_vm_id(set_id):
            raise UsageError(f"{set_id!r} is not the id of a backup set", hint="formation backup list")
        return self._context.folder / set_id


def _has_indexes(store: ObjectStore, roots: list[bytes]) -> bool:
    return all(_is_whole(store, root, roots[max(0, index - 1) : index], True) for index, root in enumerate(roots))


def _is_whole(store: ObjectStore, root: bytes, complete: list[bytes], index_only: bool) -> bool:
    try:
        return not store.missing(root, complete=complete, limit=1, index_only=index_only)
    except DecodeError:
        return False


def _write_catalog(folder: Path, catalog: Catalog) -> None:
    with host_errors(f"cannot create {folder}", hint=CHECK_SPACE):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_durably(folder / CATALOG_FILE, encode_file(catalog))


def _rounded_up(amount: int) -> int:
    step = 1 << max(0, amount.bit_length() - CHARGE_BIT_COUNT)
    return -(-amount // step) * step
