from __future__ import annotations

from formation.core.ids import Digest, digest_of
from formation.core.units import GIB
from formation.pack.store.gc_policy import CacheEntry, ImageNeed, ImageUse, Protection, plan_eviction, plan_removal

KERNEL = digest_of(b"kernel")


def image(name: str, used_ms: int, *needs: Protection, size_bytes: int = 10) -> ImageUse:
    own = digest_of(name.encode())
    return ImageUse(
        digest=own,
        name=name,
        blobs={KERNEL: 100, own: size_bytes},
        used_ms=used_ms,
        needs=tuple(ImageNeed(hold, "a test") for hold in needs),
    )


def names(images: tuple[ImageUse, ...]) -> list[str]:
    return [each.name for each in images]


def test_the_least_needed_and_least_recently_used_images_are_removed_first() -> None:
    """Removal stops once enough space is free."""
    images = [image("a", 1, Protection.NAMED), image("b", 3), image("c", 2), image("d", 0, Protection.NAMED, Protection.KEPT)]
    assert names(plan_removal(images, hold_max=Protection.NAMED, wanted_bytes=None)) == ["c", "b", "a"]
    assert names(plan_removal(images, hold_max=Protection.NONE, wanted_bytes=None)) == ["c", "b"]
    assert names(plan_removal(images, hold_max=Protection.NAMED, wanted_bytes=10)) == ["c"]
    assert names(plan_removal(images, hold_max=Protection.NAMED, wanted_bytes=11)) == ["c", "b"]
    assert names(plan_removal(images, hold_max=Protection.NAMED, wanted_bytes=0)) == []


def test_shared_blobs_count_as_freed_with_their_last_image() -> None:
    images = [image("a", 1), image("b", 2), image("c", 3)]
    assert names(plan_removal(images, hold_max=Protection.NONE, wanted_bytes=21)) == ["a", "b", "c"]
    assert names(plan_removal(images[:2], hold_max=Protection.NONE, wanted_bytes=120)) == ["a", "b"]
    assert images[0].size_bytes == 110


def test_an_image_used_by_a_vm_is_never_removed() -> None:
    used = image("a", 0, Protection.USED)
    assert plan_removal([used], hold_max=Protection.KEPT, wanted_bytes=1 << 40) == ()
    assert used.hold is Protection.USED
    assert Digest(used.digest) == digest_of(b"a")


def test_cache_entries_go_by_age_and_then_least_recently_used_first() -> None:
    entries = [CacheEntry(size_bytes=4 * GIB, idle_s=idle_s, idle_max_s=100) for idle_s in (30, 100, 10, 20)]
    assert plan_eviction(entries[1:], free_bytes=1000 * GIB) == [0]
    assert plan_eviction(entries, free_bytes=1000 * GIB) == [0, 1]
    # The caches may use a quarter of what they use and what is free.
    assert plan_eviction(entries, free_bytes=0) == [3, 0, 1]
