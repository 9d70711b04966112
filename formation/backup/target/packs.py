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
from contextlib import suppress
from pathlib import Path

from formation.backup import objects, tree
from formation.backup.parallel import map_in_threads
from formation.backup.target.pack import OBJECT_COUNT_MAX, PACK_SIZE_BYTES, Pack, decode_pack, encode_pack, parse_pack_name
from formation.backup.target.pack_index import PackIndex, Place
from formation.backup.target.storage import PARTIAL_SUFFIX, Storage
from formation.core.errors import HostError
from formation.core.units import MIB

DAMAGED_SUFFIX = ".damaged"
"""Marks a pack whose table cannot be trusted, also for a reader without this node's index."""
UPLOAD_COUNT_MAX = 2
# Enough for another thread to update the index.
OFFER_WAIT_S = 0.05
# Reading this much in vain takes about as long as another request.
GAP_MAX_BYTES = MIB
# A pack is rewritten once most of it is garbage, so packs take at most twice the size of their data.
LIVE_SHARE_MIN = 0.5
# The trees of a typical backup. Each makes a traversal read more pages.
WHOLE_COUNT_MAX = 16


class Packs:
    """Implements `tree.ObjectSink`. Call `refresh` first and `close` last, and discard it after an error.

    Args:
      check: called between requests, in any thread. It may raise to cancel.
    """

    def __init__(self, storage: Storage, folder: str, cache: Path, check: Callable[[], None]) -> None:
        self.index = PackIndex(cache)
        self.sent_bytes = 0
        self._storage, self._folder, self._check = storage, folder, check
        self._lock = threading.Lock()
        self._is_closed = False
        self._pending: dict[bytes, bytes] = {}
        self._by_thread: defaultdict[int, list[bytes]] = defaultdict(list)
        """The pending ids. A thread writes one leaf page at a time, and a restore reads that page's blocks together."""
        self._pending_bytes = 0
        self._pool = ThreadPoolExecutor(UPLOAD_COUNT_MAX, thread_name_prefix="upload")
        self._uploads: deque[Future[None]] = deque()
        self._partial: list[str] = []
        self._whole: deque[bytes] = deque(maxlen=WHOLE_COUNT_MAX)
        """Trees that were found whole since the index last lost anything. What others share with them is not examined."""

    def close(self) -> None:
        """Wait for the uploads in progress."""
        with self._lock:
            self._is_closed = True
        self._pool.shutdown(cancel_futures=True)
        self.index.close()

    def refresh(self, *, reads_data: bool = False) -> None:
        """Update the index from the target. With `reads_data`, read everything, and forget the damaged objects."""
        listed, known = self._storage.list(self._folder), self.index.packs()
        leftovers = (name for name in listed if name.endswith((PARTIAL_SUFFIX, DAMAGED_SUFFIX)))
        self._partial = [name for name in leftovers if parse_pack_name(stem := name.partition(".")[0]) and stem not in listed]
        for name in known.keys() - listed.keys():
            self._whole.clear()
            self.index.drop_pack(name)

        def read(pack: Pack) -> None:
            self._check()
            self._whole.clear()
            stored_bytes, mark = listed[pack.name], pack.name + DAMAGED_SUFFIX
            # A server may have written the parts of an interrupted upload out of order.
            is_suspect = mark in listed or stored_bytes != pack.size_bytes
            size_bytes = min(stored_bytes, pack.size_bytes if reads_data or is_suspect else pack.head_bytes)
            data = self._storage.read(self._path(pack.name), 0, size_bytes) if size_bytes > 0 else b""
            self.index.put_pack(pack.name, stored_bytes, entries := list(decode_pack(pack, data, stored_bytes)))
            if reads_data and not is_suspect and len(entries) < pack.object_count:
                self._storage.write(self._path(mark), [b"\n"])

        names = [name for name in sorted(listed) if reads_data or known.get(name) != listed[name]]
        with map_in_threads(read, filter(None, map(parse_pack_name, names))) as results:
            deque(results, maxlen=0)

    def has(self, object_id: bytes) -> bool:
        """Whether the object is stored, or will be after `flush`."""
        return object_id in self._pending or self.index.has(object_id)

    def absent(self, ids: Collection[bytes]) -> set[bytes]:
        """Return those of the objects that `has` rejects."""
        return self.index.absent([key for key in ids if key not in self._pending])

    def get(self, object_id: bytes) -> bytes:
        """Return an index page, or raise `NotFoundError`."""
        return self._pending.get(object_id) or self.index.get(object_id)

    def is_whole(self, root: bytes) -> bool:
        """Whether all objects of a tree are present."""
        return not next(self.missing(root, 1), None)

    def missing(self, root: bytes, limit: int) -> Iterator[list[bytes]]:
        """Yield batches of a tree's absent objects until the caller has added them all."""
        cursor = tree.MissingCursor(self, root, set(self._whole), index_only=False)
        while ids := cursor.next(limit):
            yield ids
        if root not in self._whole:
            self._whole.append(root)

    def put(self, data: bytes) -> bytes:
        """Store an object unless it is present, and return its id."""
        if not self.has(object_id := objects.object_id(data)):
            self.add(object_id, data)
        return object_id

    def add(self, object_id: bytes, data: bytes) -> None:
        """Store an object that the caller has verified."""
        self._check()
        with self._lock:
            self._add(object_id, data)

    def offer(self, object_id: bytes, data: bytes) -> None:
        """Store a verified object if that needs no wait for the target. It never fails: `add` or `flush` meets any error."""
        if not self._lock.acquire(timeout=OFFER_WAIT_S):
            return
        try:
            with suppress(HostError):
                if not (self._is_closed or (self._is_full() and self._is_busy()) or self.has(object_id)):
                    self._add(object_id, data)
        finally:
            self._lock.release()

    def _add(self, object_id: bytes, data: bytes) -> None:
        if self._is_full():
            self._start_upload()
        self._pending[object_id] = data
        self._by_thread[threading.get_ident()].append(object_id)
        self._pending_bytes += len(data)
        self.sent_bytes += len(data)

    def _is_full(self) -> bool:
        return self._pending_bytes >= PACK_SIZE_BYTES or len(self._pending) >= OBJECT_COUNT_MAX

    def _is_busy(self) -> bool:
        """Whether another upload would wait, or meet the failure of an earlier one."""
        return len(self._uploads) >= UPLOAD_COUNT_MAX and not (self._uploads[0].done() and self._uploads[0].exception() is None)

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
        self._uploads.append(self._pool.submit(self._storage.write, self._path(pack.name), pieces))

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
            data = memoryview(self._storage.read(self._path(run[0].pack), start, end - start))
            yield from ((place.object_id, data[place.offset - start :][: place.size_bytes]) for place in run)

    def collect(self, roots: Iterable[bytes]) -> None:
        """Delete what these whole trees do not need. A pack goes only when the target has its live objects elsewhere."""
        self.index.clear_marks()
        tree.mark(self, roots, self.index.mark, index_only=False)
        marked = self.index.marked_bytes()
        live = {name: (marked.get(name, 0), size) for name, size in self.index.packs().items()}
        self._delete([*self._partial, *(name for name, (live_bytes, _) in live.items() if not live_bytes)])
        self._partial = []
        sparse = {name for name, (live_bytes, size_bytes) in live.items() if 0 < live_bytes < size_bytes * LIVE_SHARE_MIN}
        emptied = []
        for name in sorted(sparse):
            ids = self.index.marked_in(name).keys()
            # An interrupted collection has already moved some.
            needed = ids - self.read(ids, without=sparse).keys()
            moved = self.read(needed)
            for key, data in moved.items():
                self.add(key, data)
            emptied += [name] if moved.keys() == needed else []
            if self._uploads or self._pending_bytes >= PACK_SIZE_BYTES * LIVE_SHARE_MIN:
                self._delete(emptied)
                emptied = []
        self._delete(emptied)

    def _delete(self, names: Sequence[str]) -> None:
        self.flush()
        for name in names:
            self._check()
            self._whole.clear()
            self._storage.delete(self._path(name))
            self.index.drop_pack(name)

    def _path(self, name: str) -> str:
        # FAT limits the entries of a directory.
        return f"{self._folder}/{name[0]}/{name}"
