"""The objects that one node has stored for one app at a target.

Only that node writes or deletes these packs, so a target needs no locks. Its listing is the truth, and the local index follows
it. An interruption at any moment therefore costs only the packs in flight.
"""

from __future__ import annotations

import os
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from formation.backup import objects, tree
from formation.backup.parallel import THREAD_COUNT_MAX, map_in_threads
from formation.backup.target.pack import OBJECT_COUNT_MAX, PACK_SIZE_BYTES, Pack, decode_pack, encode_pack, parse_pack_name
from formation.backup.target.pack_index import PackIndex, Place
from formation.backup.target.storage import PARTIAL_SUFFIX, Storage, TargetFullError, read_marker, read_or_nothing
from formation.core.errors import HostError, UnavailableError
from formation.core.units import KIB, MIB

DAMAGED_SUFFIX = ".damaged"
"""Marks a pack whose table cannot be trusted, also for a reader without this node's index."""
UPLOAD_COUNT_MAX = 2
# Reading this much in vain takes about as long as another request.
GAP_MAX_BYTES = MIB
# A pack is rewritten once most of it is garbage, so packs take at most twice the size of their data.
LIVE_SHARE_MIN = 0.5
# At a full target, space is worth more than the time to rewrite a pack.
TIGHT_LIVE_SHARE_MIN = 0.9
# The trees of a typical backup. Each makes a traversal read more pages.
WHOLE_COUNT_MAX = 16
# A batch of heads takes at most 8 MiB, and usually 200 KiB.
HEAD_BATCH_COUNT, BATCHED_HEAD_MAX_BYTES = 32, 256 * KIB
# An interrupted refresh reads at most this many heads again.
TRANSACTION_PACK_COUNT = 1024
# A server copies this many packs within the time that a request may take.
COPY_BATCH_COUNT = 64


class Packs:
    """Implements `tree.ObjectSink`. Call `refresh` first and `close` last, and discard it after an error.

    Args:
      check: called between requests, in any thread. It may raise to cancel.
    """

    def __init__(self, storage: Storage, folder: str, cache: Path, check: Callable[[], None]) -> None:
        self.index = PackIndex(cache)
        self.sent_bytes = 0
        self.has_stored = False
        self.used: set[str] = set()
        """The packs that were written, or in which an object was found. Another attempt at a failed backup needs them."""
        self._storage, self._folder, self._check = storage, folder, check
        self._lock = threading.Lock()
        self._pending: dict[bytes, bytes] = {}
        self._by_thread: defaultdict[int, list[bytes]] = defaultdict(list)
        """The pending ids. A thread writes one leaf page at a time, and a restore reads that page's blocks together."""
        self._pending_bytes = 0
        self._pool = ThreadPoolExecutor(UPLOAD_COUNT_MAX, thread_name_prefix="upload")
        self._uploads: deque[Future[None]] = deque()
        self._other_files: set[str] = set()

    def close(self) -> None:
        """Wait for the uploads in progress."""
        self._pool.shutdown(cancel_futures=True)
        self.index.close()

    def refresh(self) -> None:
        """Update the index from the target's listing. It does not write to the target."""
        listed, known = self._storage.list(self._folder), self.index.packs()
        others = (name for name in listed if name.endswith((PARTIAL_SUFFIX, DAMAGED_SUFFIX)))
        self._other_files = {name for name in others if parse_pack_name(name.partition(".")[0])}
        for name in known.keys() - listed.keys():
            self.index.rescue_pages(name)
            self.index.drop_pack(name)

        def needed_bytes(pack: Pack) -> int:
            # A server may have written the parts of an interrupted upload out of order.
            is_suspect = pack.name + DAMAGED_SUFFIX in listed or listed[pack.name] != pack.size_bytes
            return pack.size_bytes if is_suspect else pack.head_bytes

        new = [pack for name in sorted(listed) if known.get(name) != listed[name] and (pack := parse_pack_name(name))]
        ordinary = [pack for pack in new if needed_bytes(pack) < min(pack.size_bytes, BATCHED_HEAD_MAX_BYTES)]
        for start in range(0, len(ordinary), TRANSACTION_PACK_COUNT):
            self._add_intact(ordinary[start : start + TRANSACTION_PACK_COUNT])
        known = self.index.packs() if ordinary else known
        rest = [pack for pack in new if known.get(pack.name) != listed[pack.name]]
        with map_in_threads(lambda pack: self._read_pack(pack, listed[pack.name], needed_bytes(pack)), rest) as results:
            deque(results, maxlen=0)

    def _add_intact(self, packs: Sequence[Pack]) -> None:
        """Add those of the packs whose heads can be read in batches without any fault."""

        def read(batch: Sequence[Pack]) -> Iterable[tuple[Pack, bytes]]:
            self._check()
            try:
                heads = self._storage.read_starts({self._path(pack.name): pack.head_bytes for pack in batch})
            except (HostError, UnavailableError):
                read_marker(self._storage)
                return ()
            return zip(batch, heads, strict=True)

        count = max(THREAD_COUNT_MAX, -(-len(packs) // HEAD_BATCH_COUNT))
        batches = filter(None, (packs[first::count] for first in range(count)))
        with map_in_threads(read, batches, ahead_count=THREAD_COUNT_MAX) as results:
            heads = ((pack, head) for batch in results for pack, head in batch if len(head) == pack.head_bytes)
            tables = ((pack, list(decode_pack(pack, head, pack.size_bytes))) for pack, head in heads)
            self.index.put_intact_packs((pack, table) for pack, table in tables if len(table) == pack.object_count)

    def copy_trees(self, folder: str, roots: Collection[bytes], cache: Path) -> None:
        """Have the target copy the packs of another writer's trees, as far as it can. `cache` is a file for their index."""
        # Reading the heads would be in vain at a target that copies nothing.
        if not self._storage.copy(folder, self._folder, ()):
            return
        with closing(Packs(self._storage, folder, cache, self._check)) as source:
            source.refresh()
            names = sorted(source.live_bytes(roots).keys() - source.index.damaged_packs() - self.index.packs().keys())
        for start in range(0, len(names), COPY_BATCH_COUNT):
            self._check()
            if not self._storage.copy(folder, self._folder, [_place(name) for name in names[start : start + COPY_BATCH_COUNT]]):
                break
        self.refresh()

    def verify(self, name: str, stored_bytes: int) -> None:
        """Read a whole pack, and forget its damaged objects."""
        pack = parse_pack_name(name)
        assert pack is not None
        self._read_pack(pack, stored_bytes, pack.size_bytes)

    def _read_pack(self, pack: Pack, stored_bytes: int, size_bytes: int) -> None:
        self._check()
        data = read_or_nothing(self._storage, self._path(pack.name), wanted_bytes := min(stored_bytes, size_bytes))
        entries = list(decode_pack(pack, data, stored_bytes if len(data) == wanted_bytes else len(data)))
        if is_damaged := len(entries) < pack.object_count:
            self.index.rescue_pages(pack.name)
        self.index.put_pack(pack.name, stored_bytes, entries, is_damaged=is_damaged)

    def mark_damaged(self) -> None:
        """Tell other readers which packs are damaged, if the target takes a write."""
        with suppress(HostError, UnavailableError):
            for mark in sorted({name + DAMAGED_SUFFIX for name in self.index.damaged_packs()} - self._other_files):
                self._storage.write(self._path(mark), [b"\n"])
                self._other_files.add(mark)

    def has(self, object_id: bytes) -> bool:
        """Whether the object is stored, or will be after `flush`."""
        return not self.absent([object_id])

    def absent(self, ids: Collection[bytes]) -> set[bytes]:
        """Return those of the objects that `has` rejects."""
        wanted = {key for key in ids if key not in self._pending}
        found = self.index.find(wanted)
        self.used.update(found.values())
        return wanted - found.keys()

    def get(self, object_id: bytes) -> bytes:
        """Return an index page, or raise `NotFoundError`."""
        return self._pending.get(object_id) or self.index.get(object_id)

    def is_whole(self, root: bytes) -> bool:
        """Whether all objects of a tree are present."""
        return not next(self.missing(root, 1), None)

    def missing(self, root: bytes, limit: int) -> Iterator[list[bytes]]:
        """Yield batches of a tree's absent objects until the caller has added them all."""
        whole = self.index.whole_trees()
        if root not in whole:
            # What the tree shares with those that were found whole last is not examined.
            cursor = tree.MissingCursor(self, root, set(whole[-WHOLE_COUNT_MAX:]), index_only=False)
            while ids := cursor.next(limit):
                yield ids
        if root in whole or not self._pending:
            self.index.note_whole(root)

    def put(self, data: bytes) -> bytes:
        """Store an object unless it is present, and return its id."""
        if not self.has(object_id := objects.object_id(data)):
            self.add(object_id, data)
        return object_id

    def add(self, object_id: bytes, data: bytes) -> None:
        """Store an object that the caller has verified."""
        self._check()
        with self._lock:
            if self._pending_bytes >= PACK_SIZE_BYTES or len(self._pending) >= OBJECT_COUNT_MAX:
                self._start_upload()
            self._pending[object_id] = data
            self._by_thread[threading.get_ident()].append(object_id)
            self._pending_bytes += len(data)
            self.sent_bytes += len(data)

    def sync(self) -> None:
        """Do nothing, so that small trees share a pack. Only `flush` makes objects durable."""

    def flush(self) -> None:
        """Wait until the target has all objects."""
        with self._lock:
            if self._pending:
                self._start_upload()
            while self._uploads:
                self._uploads.popleft().result()

    def _start_upload(self) -> None:
        if len(self._uploads) >= UPLOAD_COUNT_MAX:
            self._uploads.popleft().result()
        pack, pieces = encode_pack({key: self._pending[key] for ids in self._by_thread.values() for key in ids}, os.urandom(12))
        self.index.put_pack(pack.name, pack.size_bytes, decode_pack(pack, pieces[0], pack.size_bytes))
        self._pending, self._pending_bytes = {}, 0
        self._by_thread.clear()
        self.used.add(pack.name)
        self._uploads.append(self._pool.submit(self._upload, pack.name, pieces))

    def _upload(self, name: str, pieces: Sequence[bytes]) -> None:
        self._storage.write(self._path(name), pieces)
        self.has_stored = True

    def read(self, ids: Iterable[bytes], *, without: Collection[str] = ()) -> dict[bytes, bytes]:
        """Return those of the objects that have an intact copy outside the packs `without`."""
        places = {key: [place for place in self.index.places(key) if place.pack not in without] for key in ids}
        found: dict[bytes, bytes] = {}
        while untried := [rest.pop() for key, rest in places.items() if rest and key not in found]:
            found |= {key: data for key, view in self.read_places(untried) if objects.object_id(data := bytes(view)) == key}
        return found

    def read_places(self, places: Iterable[Place]) -> Iterator[tuple[bytes, memoryview]]:
        """Yield unverified objects, with one request for those that lie close together."""
        runs: list[list[Place]] = []
        for place in sorted(places):
            last = runs[-1][-1] if runs else None
            if last is None or last.pack != place.pack or place.offset > last.offset + last.size_bytes + GAP_MAX_BYTES:
                runs.append([])
            runs[-1].append(place)
        for run in runs:
            self._check()
            start, end = run[0].offset, max(place.offset + place.size_bytes for place in run)
            data = memoryview(read_or_nothing(self._storage, self._path(run[0].pack), end - start, offset=start))
            yield from ((place.object_id, data[place.offset - start :][: place.size_bytes]) for place in run)

    def live_bytes(self, roots: Iterable[bytes]) -> dict[str, int]:
        """Mark the objects of these trees, and return the space that they take in each pack that has any."""
        self.index.clear_marks()
        tree.mark(self, roots, self.index.mark, index_only=False)
        return self.index.marked_bytes()

    def collect(self, roots: Iterable[bytes], *, held: Collection[str], spared: Collection[str], live_share_min: float) -> None:
        """Delete what these trees do not need. A pack goes only when the target has its live objects elsewhere.

        Args:
          held: packs to leave as they are.
          spared: packs to keep even if the trees need nothing in them.
          live_share_min: a pack with less live data is rewritten, as is a damaged one. 0: none is.
        """
        self.flush()
        live, damaged = self.live_bytes(roots), self.index.damaged_packs()
        sizes = {name: size_bytes for name, size_bytes in self.index.packs().items() if name not in held}
        self._delete([name for name in sizes if name not in live and name not in spared])
        if live_share_min:
            sparse = [name for name in live if name in sizes and (name in damaged or live[name] < sizes[name] * live_share_min)]
            sparse.sort(key=lambda name: (live[name], name))
            try:
                self._repack(sparse, batch_bytes=PACK_SIZE_BYTES)
            except TargetFullError:
                # Each pack that is rewritten alone makes room for the next, larger one.
                remaining = self.index.packs()
                with suppress(TargetFullError):
                    self._repack([name for name in sparse if name in remaining], batch_bytes=0)

    def _repack(self, sparse: Sequence[str], *, batch_bytes: int) -> None:
        batch, emptied, without = dict[bytes, bytes](), list[str](), set(sparse)
        for name in sparse:
            ids = self.index.marked_in(name).keys()
            # An interrupted collection has already moved some.
            needed = ids - self.read(ids, without=without).keys()
            moved = self.read(needed)
            size_bytes = sum(map(len, (*batch.values(), *moved.values())))
            if size_bytes > batch_bytes or len(batch) + len(moved) > OBJECT_COUNT_MAX:
                self._write_moved(batch)
                self._delete(emptied)
                batch, emptied = {}, []
            if moved.keys() == needed:
                batch |= moved
                emptied.append(name)
            else:
                self.verify(name, self.index.packs()[name])
        self._write_moved(batch)
        self._delete(emptied)

    def _write_moved(self, batch: dict[bytes, bytes]) -> None:
        """Store objects at once, so that a failure leaves the index true."""
        if batch:
            pack, pieces = encode_pack(batch, os.urandom(12))
            self._storage.write(self._path(pack.name), pieces)
            self.index.put_pack(pack.name, pack.size_bytes, decode_pack(pack, pieces[0], pack.size_bytes))

    def _delete(self, names: Sequence[str]) -> None:
        """Delete packs, and the marks and partial files that belong to no pack."""
        for name in names:
            self._check()
            self._storage.delete(self._path(name))
            self.index.drop_pack(name)
        for name in sorted(self._other_files - {name + DAMAGED_SUFFIX for name in self.index.packs()}):
            self._storage.delete(self._path(name))
            self._other_files.remove(name)

    def _path(self, name: str) -> str:
        return f"{self._folder}/{_place(name)}"


def _place(name: str) -> str:
    # FAT limits the entries of a directory.
    return f"{name[0]}/{name}"
