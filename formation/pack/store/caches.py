"""Measures and evicts everything that pulls, imports and builds leave on disk besides the images themselves.

1. A cache holds only what can be downloaded or made again. No VM, snapshot or backup reads an evictable entry.
2. Users of the caches hold shared locks on the node's image directory and on the cache directory, which other nodes may use
too. Eviction needs the exclusive lock, and skips the caches of a directory that is in use.
3. An entry is renamed before it is deleted, so a crash leaves no incomplete entry.
4. An entry whose layers are hard links to those of a stored image takes no space of its own, and stays as long as the image.
5. An entry's ctime is its last use. Its mtime may be part of an image, or prove that a blob is unchanged.
"""

from __future__ import annotations

import fcntl
import math
import os
import shutil
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.linux.architecture import AMD64, Architecture
from formation.pack.store.disk_usage import Footprint, measure
from formation.pack.store.gc_policy import CacheEntry, plan_eviction

DAY_S = 24 * 3600.0
WEEK_S, MONTH_S = 7 * DAY_S, 30 * DAY_S
TEMPORARY, OTHER = "temporary files", "other files"
GONE = ".gone"
_LOCK_POLL_S = 0.1

log = structlog.get_logger(__name__)


def cache_of(cache_dir: Path, architecture: Architecture) -> Path:
    """Return the part of the cache directory for one architecture. That of amd64 is the directory itself."""
    return cache_dir if architecture is AMD64 else cache_dir / architecture.name


def remove_path(path: Path) -> None:
    """Remove a file or a tree. Raises OSError."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def mark_used(path: Path) -> None:
    """Record that an entry was just used (rule 5). This has no effect if another user's node owns it."""
    with suppress(OSError):
        status = path.stat()
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@dataclass(frozen=True, slots=True, kw_only=True)
class Cache:
    """Files of one kind. Caches do not overlap, and those with the same name are reported together."""

    name: str
    directory: Path
    pattern: str = "*"
    """Matches the entries, which are files or trees below `directory`."""
    idle_max_s: float | None
    """How long an unused entry stays; None: the entries are only counted."""
    is_needed: Callable[[Path], bool] = lambda _: False
    """Whether an entry must stay. It is called in a thread, under the exclusive lock."""
    is_reusable: Callable[[Path], bool] = lambda _: False
    """Whether an entry stays beyond `idle_max_s`. It still yields to the limit on size, and to a prune."""
    remove: Callable[[Path], None] = remove_path
    lock_file: Path | None = None
    """Held by whoever writes to the cache. That includes older nodes, which do not follow rule 2."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheUsage:
    """The disk usage of the caches with one name."""

    name: str
    size_bytes: int
    """The size excludes files that an image or an earlier cache also has."""


class Scope(Enum):
    """Which entries to evict."""

    REMOVED = "those that belonged to the blobs that are being removed"
    EXCESS = "those beyond the limits on age and size"
    ALL = "all that no stored image shares"


@dataclass(frozen=True, slots=True, kw_only=True)
class Eviction:
    """The result of an eviction or its dry run."""

    freed_bytes: int
    busy: tuple[str, ...]
    """The names of the caches that were skipped because they are in use."""


@dataclass(frozen=True, slots=True)
class _Entry:
    cache: Cache
    path: Path
    status: os.stat_result
    files: Footprint
    layers: Footprint


class Caches:
    """The caches of the node whose images are in `image_dir`. Methods that are not async block."""

    def __init__(self, image_dir: Path, cache_dir: Path, caches: Iterable[Cache], *, build_dir: Path) -> None:
        self._image_dir, self._cache_dir, self._build_dir = image_dir, cache_dir, build_dir
        self._caches = list(caches)
        self._used = trio.Event()

    def add(self, caches: Iterable[Cache]) -> None:
        """Manage more caches. Their users must be within `using`."""
        self._caches += caches

    @asynccontextmanager
    async def using(self) -> AsyncIterator[None]:
        """Wait for a running eviction to end, and prevent others within the block."""
        with ExitStack() as locks:
            for directory in (self._image_dir, self._cache_dir):
                with suppress(OSError):  # The build reports a directory that it cannot use.
                    directory.mkdir(parents=True, exist_ok=True)
                while not locks.enter_context(_try_lock(directory, fcntl.LOCK_SH)):  # noqa: ASYNC110 - flock has no event
                    await trio.sleep(_LOCK_POLL_S)
            try:
                yield
            finally:
                self._used.set()

    async def wait_used(self) -> None:
        """Wait until a `using` block has ended since the last call."""
        await self._used.wait()
        self._used = trio.Event()

    def usage(self) -> tuple[CacheUsage, ...]:
        """Return the size of each cache. Together with the store's blobs and partial downloads, that is every byte."""
        stored = (*self._image_dir.glob("blobs/*/*"), *self._image_dir.glob("partial/*"))
        skipped, counted = set(map(str, stored)), measure(stored)
        sizes: dict[str, int] = {}

        def count(name: str, files: Footprint) -> None:
            before_bytes = counted.size_bytes
            counted.add(files)
            sizes[name] = sizes.get(name, 0) + counted.size_bytes - before_bytes

        for cache in self._caches:
            paths = _entries_of(cache)
            count(cache.name, measure(paths))
            skipped.update(map(str, paths))
        roots = (self._image_dir, self._build_dir, self._cache_dir)
        count(OTHER, measure((path for root in roots for path in root.glob("*")), skipped=frozenset(skipped)))
        return tuple(CacheUsage(name=name, size_bytes=size_bytes) for name, size_bytes in sizes.items())

    def evict(self, scope: Scope, *, removed: Sequence[Path] = (), is_dry: bool = False) -> Eviction:
        """Evict entries. One that cannot be removed is logged and not counted.

        Args:
          removed: files of the store that the caller is about to delete. The result includes the space that this frees.
        """
        going = measure(removed)
        with ExitStack() as locks:
            free, busy = self._lock(locks)
            for entry in self._choose(scope, free, removed):
                if is_dry or _remove(entry):
                    going.add(entry.files)
        return Eviction(freed_bytes=going.exclusive_bytes, busy=tuple(dict.fromkeys(cache.name for cache in busy)))

    def _lock(self, locks: ExitStack) -> tuple[list[Cache], list[Cache]]:
        """Lock the evictable caches that are not in use. Return those, and the others."""
        is_locked: dict[Path, bool] = {}
        free: list[Cache] = []
        busy: list[Cache] = []
        for cache in self._caches:
            if cache.idle_max_s is None:
                continue
            paths = [self._cache_dir if self._is_shared(cache) else self._image_dir, *filter(None, [cache.lock_file])]
            for path in paths:
                if path not in is_locked:
                    is_locked[path] = locks.enter_context(_try_lock(path, fcntl.LOCK_EX))
            (free if all(is_locked[path] for path in paths) else busy).append(cache)
        return free, busy

    def _is_shared(self, cache: Cache) -> bool:
        return cache.directory.is_relative_to(self._cache_dir)

    def _choose(self, scope: Scope, caches: Sequence[Cache], removed: Sequence[Path]) -> list[_Entry]:
        entries = [entry for cache in caches for entry in _list(cache, has_layers=scope is Scope.REMOVED)]
        stored = measure([self._image_dir / "blobs"], skipped=frozenset(map(str, removed)))
        going, known = measure(removed), measure(removed)
        for entry in entries:
            known.add(entry.layers)

        def belongs_to_image(entry: _Entry) -> bool:
            """Rule 4. In the cache directory, a link that is unknown here is another node's."""
            return not entry.layers.single_bytes and all(
                inode in stored.linked or (self._is_shared(entry.cache) and status.st_nlink > known.links[inode])
                for inode, status in entry.layers.linked.items()
            )

        entries = [entry for entry in entries if not (entry.layers.linked and belongs_to_image(entry))]
        if scope is Scope.REMOVED:
            return [entry for entry in entries if not going.linked.keys().isdisjoint(entry.layers.linked)]
        return entries if scope is Scope.ALL else list(_excess(entries))


def _entries_of(cache: Cache) -> list[Path]:
    """List a cache's entries, including those that a crash left half removed."""
    try:
        found = {*cache.directory.glob(cache.pattern), *cache.directory.glob(cache.pattern + GONE)}
        return sorted(path for path in found if not path.is_symlink())
    except OSError:
        return []


def _list(cache: Cache, *, has_layers: bool) -> Iterator[_Entry]:
    """Yield the entries that are not needed; with `has_layers`, only those with layers."""
    for path in _entries_of(cache):
        with suppress(OSError):
            layers = [path] if path.suffix == ".erofs" else list(path.glob("[0-9][0-9][0-9].erofs"))
            if (layers or not has_layers) and (path.suffix == GONE or not cache.is_needed(path)):
                yield _Entry(cache, path, path.lstat(), measure([path]), measure(layers))


def _excess(entries: Sequence[_Entry]) -> Iterator[_Entry]:
    """Yield the entries beyond the limits, which apply to each filesystem separately."""
    now_s = time.time()
    for device in {entry.status.st_dev for entry in entries}:
        here = [entry for entry in entries if entry.status.st_dev == device]
        described = [
            CacheEntry(
                size_bytes=entry.files.size_bytes,
                idle_s=now_s - entry.status.st_ctime,
                idle_max_s=_idle_max_s(entry),
            )
            for entry in here
        ]
        with suppress(OSError):
            free_bytes = shutil.disk_usage(here[0].path.parent).free
            yield from (here[index] for index in plan_eviction(described, free_bytes=free_bytes))


def _idle_max_s(entry: _Entry) -> float:
    if entry.path.suffix == GONE:
        return 0.0
    return math.inf if entry.cache.is_reusable(entry.path) else entry.cache.idle_max_s or 0.0


def _remove(entry: _Entry) -> bool:
    path = entry.path
    try:
        if path.suffix != GONE and path.is_dir():
            gone = path.with_name(path.name + GONE)
            entry.cache.remove(gone)
            path = path.rename(gone)
        entry.cache.remove(path)
    except (OSError, FormationError) as exc:
        log.warning("cache.not_evicted", path=str(path), error=str(exc))
        return False
    return True


@contextmanager
def _try_lock(path: Path, kind: int) -> Iterator[bool]:
    """Yield False if a conflicting lock is held. A path that is missing or cannot be locked has no other user."""
    with ExitStack() as stack:
        is_free = True
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, fd)
            fcntl.flock(fd, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            is_free = False
            stack.close()
        except OSError:
            pass
        yield is_free
