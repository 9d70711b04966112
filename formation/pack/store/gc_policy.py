"""The garbage collection policy for images and caches.

1. An image is removed only if its strongest `Protection` is within the requested level. An image in use is never removed.
2. Holds are derived from the records at decision time. A reference count that missed one event would stay wrong forever.
3. Images with the weakest hold go first, and among those the least recently used.
4. Images share blobs, so removing one frees only the blobs that no other image uses.
5. A cache entry goes when it has been unused for too long, or when more recently used ones fill the size limit.
6. An image that an unattended update has brought goes as soon as nothing needs it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum

from formation.core.ids import Digest
from formation.core.units import GIB

# For all caches on one filesystem. It is enough for a few large images, or two Debian bases with a dozen steps each.
CACHE_SIZE_MAX_BYTES = 10 * GIB
# On a small disk, the caches use at most this share of the space that would be free without them.
CACHE_SHARE_MAX = 0.25


class Protection(IntEnum):
    """How strongly an image is protected from removal."""

    NONE = 0
    """Unreferenced, such as a build that a newer one with the same name replaced."""
    NAMED = 1
    """Referenced by name, and available from other nodes. It is removed when space is needed."""
    KEPT = 2
    """Pinned, or the only copy. It is removed only on request."""
    USED = 3
    """Used by a local VM, or being built or pulled. It is never removed."""


@dataclass(frozen=True, slots=True)
class ImageNeed:
    """One reason to keep an image."""

    hold: Protection
    reason: str
    """Completes the phrase "kept by …", such as `VM web` or `its name hello`."""
    is_unattended: bool = False
    """Whether the image has come without a command of its user, and so goes without one."""


FindNeeds = Callable[[Collection[Digest]], Mapping[Digest, Sequence[ImageNeed]]]
"""Returns the reasons to keep each image. It must be fast, because every decision calls it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageUse:
    """A local image as the garbage collector sees it."""

    digest: Digest
    name: str
    blobs: Mapping[Digest, int]
    """The size in bytes of each blob that it needs."""
    used_ms: int
    """When it was last built, pulled or booted, in milliseconds since the Unix epoch."""
    needs: tuple[ImageNeed, ...]

    @property
    def hold(self) -> Protection:
        """The strongest hold on the image."""
        return max((need.hold for need in self.needs), default=Protection.NONE)

    @property
    def size_bytes(self) -> int:
        """The total size of its blobs."""
        return sum(self.blobs.values())


def plan_removal(images: Iterable[ImageUse], *, hold_max: Protection, wanted_bytes: int | None) -> tuple[ImageUse, ...]:
    """Choose the images to remove, in order. They may free less than `wanted_bytes`.

    Args:
      images: all local images.
      hold_max: images with a stronger hold are kept.
      wanted_bytes: stop after freeing this much; None: remove all eligible images.
    """
    assert hold_max < Protection.USED
    all_images = tuple(images)
    users = Counter(name for image in all_images for name in image.blobs)
    removed: list[ImageUse] = []
    freed_bytes = 0
    for image in sorted(all_images, key=lambda image: (image.hold, image.used_ms, image.digest)):
        if image.hold > hold_max or (wanted_bytes is not None and freed_bytes >= wanted_bytes):
            break
        users.subtract(image.blobs.keys())
        freed_bytes += sum(size for name, size in image.blobs.items() if not users[name])
        removed.append(image)
    return tuple(removed)


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheEntry:
    """A file or tree that can be downloaded or made again."""

    size_bytes: int
    idle_s: float
    idle_max_s: float


def plan_eviction(entries: Sequence[CacheEntry], *, free_bytes: int) -> list[int]:
    """Return the indices of the entries to evict from a filesystem that has `free_bytes` free."""
    room_bytes = min(CACHE_SIZE_MAX_BYTES, (free_bytes + sum(entry.size_bytes for entry in entries)) * CACHE_SHARE_MAX)
    evicted = []
    for index, entry in sorted(enumerate(entries), key=lambda pair: pair[1].idle_s):
        if entry.idle_s >= entry.idle_max_s or entry.size_bytes > room_bytes:
            evicted.append(index)
        else:
            room_bytes -= entry.size_bytes
    return evicted
