"""Disk usage accounting and garbage collection for a node's images.

Every removal also deletes loose blobs, which no image needs, and partial downloads idle for `PARTIAL_IDLE_S`, and
the cache entries that are hard links to them.

1. There is no await between deciding to remove files and renaming them aside, so no task can start to use them. Only the slow
deletion runs in a thread.
2. Image markers are removed before blobs, so a crash leaves loose blobs and never an incomplete image.
3. A pull protects its blobs with `working_on`. A build does not know its blobs in advance, so `adding` protects everything
added since the build or import started.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog
import trio

from formation.core.clock import NS_PER_MS, NS_PER_S
from formation.core.errors import ConflictError, HostError, NotFoundError
from formation.core.ids import Digest
from formation.core.units import format_size
from formation.pack.store.blobs import BlobStore, StoreScan
from formation.pack.store.caches import Caches, CacheUsage, Eviction, Scope
from formation.pack.store.gc_policy import FindNeeds, ImageNeed, ImageUse, Protection, plan_removal
from formation.pack.store.index import ImageIndex
from formation.pack.store.unattended import note_unattended

# An active download writes every few seconds.
PARTIAL_IDLE_S = 3600.0
# File timestamps are rounded to the kernel tick (4 ms), and network filesystems use another host's clock.
CLOCK_SLACK_NS = 1_000_000_000
# How often the limits of the caches are applied, besides after each build.
TRIM_INTERVAL_S = 3600.0
# Measuring the caches takes up to a second, so the builds of one app share one pass.
TRIM_DELAY_S = 30.0

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreUsage:
    """The disk usage of a node's images."""

    images: tuple[ImageUse, ...]
    """Sorted by digest."""
    size_bytes: int
    """The total, counting shared blobs once."""
    loose_bytes: int
    """The part that belongs to no image: interrupted pulls, and leftovers of removals and killed builds."""
    quota_bytes: int
    """0: no quota."""
    free_bytes: int
    """Free space on the filesystem."""
    caches: tuple[CacheUsage, ...]
    """The space that is used in addition to `size_bytes`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RemovalResult:
    """The result of a removal or its dry run."""

    images: tuple[ImageUse, ...]
    freed_bytes: int
    """The space that became free. A file that another node has also linked frees none."""
    busy_caches: tuple[str, ...]
    """The caches that were skipped, because a build or import is using them."""


class ImageCollector:
    """The garbage collector for images.

    Args:
      quota_bytes: the disk quota for images; 0: none.
      drop: called to stop listing and serving a removed image.
    """

    def __init__(
        self, images: ImageIndex, store: BlobStore, caches: Caches, *, quota_bytes: int, drop: Callable[[Digest], None]
    ) -> None:
        self._images, self._store, self._caches, self._quota_bytes, self._drop = images, store, caches, quota_bytes, drop
        self._evicting = trio.Lock()
        """Keeps one eviction from taking another for a build."""
        self.find_needs: FindNeeds = lambda _: {}
        """Returns the node's reasons to keep images, such as VMs and names."""
        self._in_work: Counter[Digest] = Counter()
        self._building = trio.Lock()
        self._began_ns: list[int] = []
        """When each running build or import began."""

    async def run(self) -> None:
        """Apply the limits of the caches, and remove what updates have left behind, regularly until cancelled."""
        while True:
            with trio.move_on_after(TRIM_INTERVAL_S):
                await self._caches.wait_used()
            await trio.sleep(TRIM_DELAY_S)
            async with self._building:
                await self._evict(Scope.EXCESS)
                await self._remove_outdated()

    async def _remove_outdated(self) -> None:
        images = self.uses()
        unattended = await trio.to_thread.run_sync(note_unattended, self._images.root, images)
        if _unneeded(images, unattended):
            found = await trio.to_thread.run_sync(self._store.scan)
            # An image may have come into use during the scan.
            await self._remove(_unneeded(self.uses(), unattended), found, Scope.REMOVED)

    async def _evict(self, scope: Scope, *, removed: Sequence[Path] = (), is_dry: bool = False) -> Eviction:
        async with self._evicting:
            return await trio.to_thread.run_sync(partial(self._caches.evict, scope, removed=removed, is_dry=is_dry))

    # ---- work in progress

    @asynccontextmanager
    async def building(self) -> AsyncIterator[None]:
        """Like `adding`, for one build at a time."""
        async with self._building, self.adding():
            yield

    @asynccontextmanager
    async def adding(self) -> AsyncIterator[None]:
        """Protect the caches, and every blob that is added within the block."""
        self._began_ns.append(began_ns := time.time_ns() - CLOCK_SLACK_NS)
        try:
            async with self._caches.using():
                yield
        finally:
            self._began_ns.remove(began_ns)

    @contextmanager
    def working_on(self, names: Collection[Digest]) -> Iterator[None]:
        """Protect these images and blobs from removal within the block."""
        self._in_work.update(names)
        try:
            yield
        finally:
            self._in_work.subtract(names)
            self._in_work += Counter()  # drops zero counts

    # ---- usage

    async def usage(self) -> StoreUsage:
        """Return disk usage and the reasons to keep each image. Raises HostError on a disk error."""
        caches = await trio.to_thread.run_sync(self._caches.usage)
        found = await trio.to_thread.run_sync(self._store.scan)
        images = self.uses()
        held = {name for image in images for name in image.blobs}
        loose_bytes = sum(size for name, size in found.blobs.items() if name not in held) + sum(found.partial.values())
        return StoreUsage(
            images=images,
            size_bytes=found.size_bytes,
            loose_bytes=loose_bytes,
            quota_bytes=self._quota_bytes,
            free_bytes=found.free_bytes,
            caches=caches,
        )

    def uses(self) -> tuple[ImageUse, ...]:
        """Return the local images, sorted by digest, with the reasons to keep each."""
        needs = self.find_needs(self._images.held.keys())
        return tuple(
            ImageUse(
                digest=digest,
                name=manifest.config.name,
                blobs=self._images.marks[digest].blobs,
                used_ms=self._images.marks[digest].used_ms,
                needs=(*needs.get(digest, ()), *self._own_needs(digest)),
            )
            for digest, manifest in sorted(self._images.held.items())
        )

    def _own_needs(self, digest: Digest) -> Iterable[ImageNeed]:
        mark = self._images.marks[digest]
        # An image used since the current build started may be its base.
        is_base = any(mark.used_ms * NS_PER_MS >= began_ns for began_ns in self._began_ns)
        if self._in_work[digest] or is_base:
            yield ImageNeed(Protection.USED, "a pull or build in progress")
        if mark.is_pinned:
            yield ImageNeed(Protection.KEPT, "its pin")

    # ---- removing

    async def prune(self, *, is_all: bool, is_dry: bool) -> RemovalResult:
        """Remove unreferenced images and empty the caches; see `PackService.prune_images`."""
        hold_max = Protection.NAMED if is_all else Protection.NONE
        found = await trio.to_thread.run_sync(self._store.scan)
        images = self.uses()
        going = plan_removal(images, hold_max=hold_max, wanted_bytes=None)
        return await self._remove(going, found, Scope.ALL, is_dry=is_dry)

    async def remove(self, digest: Digest, *, is_forced: bool) -> RemovalResult:
        """Remove one image; see `PackService.remove_image`."""
        found = await trio.to_thread.run_sync(self._store.scan)
        image = next((image for image in self.uses() if image.digest == digest), None)
        if image is None:
            raise NotFoundError(f"image {digest[:19]} is not on this node", hint="formation image list")
        if image.hold > (Protection.KEPT if is_forced else Protection.NAMED):
            firmest = next(need for need in image.needs if need.hold == image.hold)
            hint = "delete the VM first" if image.hold is Protection.USED else "use --force to remove it anyway"
            raise ConflictError(f"image {image.name} ({digest[:19]}) is kept by {firmest.reason}", hint=hint)
        return await self._remove((image,), found, Scope.REMOVED)

    async def make_room(self, size_bytes: int) -> None:
        """Ensure that `size_bytes` more fit, by removing unused images that other nodes have, least recently used first.

        If the disk is too full, the caches are emptied first.

        Raises:
          HostError: not enough space can be freed. No image is removed in that case.
        """
        found = await trio.to_thread.run_sync(self._store.scan)
        if size_bytes > found.spare_bytes:
            await self._evict(Scope.ALL)
            found = await trio.to_thread.run_sync(self._store.scan)
        room_bytes = found.spare_bytes
        if self._quota_bytes:
            room_bytes = min(room_bytes, self._quota_bytes - found.size_bytes)
        if (lacking_bytes := size_bytes - room_bytes) <= 0:
            return
        loose = self._loose(found, self._images.held)
        loose_bytes = sum(found.blobs[name] for name in loose)
        images = self.uses()
        going = plan_removal(images, hold_max=Protection.NAMED, wanted_bytes=max(0, lacking_bytes - loose_bytes))
        names = {image.digest for image in going}
        free_bytes = sum(found.blobs[name] for name in self._loose(found, self._images.held.keys() - names))
        if free_bytes < lacking_bytes:
            raise self._full(size_bytes, found.size_bytes, room_bytes + free_bytes)
        await self._remove(going, found, Scope.REMOVED)

    def _full(self, size_bytes: int, used_bytes: int, room_bytes: int) -> HostError:
        limit = f"node.image_gib allows {format_size(self._quota_bytes)}" if self._quota_bytes else "the disk is nearly full"
        return HostError(
            f"not enough space for {format_size(size_bytes)} of image data: images use "
            f"{format_size(used_bytes)}, {limit}, and at most {format_size(max(0, room_bytes))} can be made "
            "available",
            hint=(
                "formation image prune --all shows why the other images are kept; or raise node.image_gib or free disk space"
            ),
        )

    def _loose(self, found: StoreScan, held: Iterable[Digest]) -> list[Digest]:
        """Return the blobs that neither these images nor work in progress need."""
        needed = {name for digest in held for name in self._images.marks[digest].blobs}
        before_ns = self._before_ns()
        return [
            name
            for name, named_ns in found.named_ns.items()
            if name not in needed and not self._in_work[name] and named_ns < before_ns
        ]

    def _idle(self, found: StoreScan) -> list[str]:
        """Return the abandoned partial downloads."""
        before_ns = time.time_ns() - int(PARTIAL_IDLE_S * NS_PER_S)
        in_work = {name.removeprefix("sha256:") for name in self._in_work}
        return [
            name
            for name, written_ns in found.partial_ns.items()
            if written_ns < before_ns and name.partition(".")[0] not in in_work
        ]

    def _before_ns(self) -> int:
        """Return the time after which added blobs are protected."""
        return min(self._began_ns, default=time.time_ns() + CLOCK_SLACK_NS)

    async def _remove(
        self, images: tuple[ImageUse, ...], found: StoreScan, scope: Scope, *, is_dry: bool = False
    ) -> RemovalResult:
        """Remove these images, all blobs that no remaining image needs, and the cache entries in `scope`."""
        going = {image.digest for image in images}
        loose = self._loose(found, self._images.held.keys() - going)
        idle = self._idle(found)
        if is_dry:
            paths = [*map(self._store.path_of, loose), *map(self._store.partial_path_of, idle)]
            evicted = await self._evict(scope, removed=paths, is_dry=True)
        else:
            for image in images:
                self._images.unmark(image.digest)
                self._drop(image.digest)
            evicted = await self._evict(scope, removed=self._store.set_aside(loose, idle, before_ns=self._before_ns()))
            await trio.to_thread.run_sync(self._store.empty_aside)
            if images or evicted.freed_bytes:
                log.info("images.removed", images=[image.digest for image in images], freed_bytes=evicted.freed_bytes)
        return RemovalResult(images=images, freed_bytes=evicted.freed_bytes, busy_caches=evicted.busy)


def _unneeded(images: Sequence[ImageUse], among: Collection[Digest]) -> tuple[ImageUse, ...]:
    return tuple(each for each in plan_removal(images, hold_max=Protection.NONE, wanted_bytes=None) if each.digest in among)
