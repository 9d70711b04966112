"""Usage and eviction of everything that imports and builds leave on disk."""

from __future__ import annotations

import fcntl
import os
import random
import subprocess
import time
from pathlib import Path

import pytest
import trio

from formation.pack.base.rootfs import prepare_base
from formation.pack.oci.convert import oci_base
from formation.pack.oci.converted import oci_caches
from formation.pack.reference import parse_base
from formation.pack.service import PackService
from formation.pack.store.caches import MONTH_S, OTHER, Cache, Caches, Scope, mark_used
from formation.pack.store.gc import TRIM_DELAY_S
from formation.pack.store.gc_policy import ImageNeed, Protection
from tests.cache import CACHE
from tests.unit.pack.container_images import NEEDS_REGISTRY, Layout, make_tar, member, running_registry
from tests.unit.pack.images import NoPeers, build, small_base

MB = 1_000_000
# Directories, markers and lock files.
SLACK_BYTES = 300_000


def du(*paths: Path) -> int:
    return int(subprocess.check_output(["du", "-scB1", *paths]).split()[-2])


def write(path: Path, size_bytes: int = MB) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"x" * size_bytes)
    return path


def node(root: Path, name: str = "a", **options: object) -> PackService:
    """Return a node whose cache directory is shared with the others in `root`."""
    pack = PackService(data_dir=root / name / "images", cache_dir=root / "cache", p2p=NoPeers(), **options)
    pack._images.recover()
    return pack


async def checked_usage(pack: PackService, root: Path) -> dict[str, int]:
    """Return the size of each cache, after checking that every byte below `root` is counted and has a known purpose."""
    usage = await pack.usage()
    sizes = {cache.name: cache.size_bytes for cache in usage.caches}
    assert 0 <= du(root) - usage.size_bytes - sum(sizes.values()) < SLACK_BYTES, "some files are not counted"
    assert sizes[OTHER] < SLACK_BYTES, "some files belong to no cache"
    return sizes


async def import_image(pack: PackService, reference: str, context: Path) -> str:
    return (await pack.import_image(parse_base(reference), context_dir=context, progress=lambda _: None)).digest


def layout_with_noise(path: Path) -> Layout:
    layout = Layout(path)
    layout.add_image(*(make_tar(member(f"file{seed}", random.Random(seed).randbytes(MB))) for seed in (1, 2)))
    return layout


@pytest.mark.slow
@NEEDS_REGISTRY
async def test_usage_agrees_with_the_disk_and_prune_frees_what_it_says(tmp_path: Path) -> None:
    """A real import and a real build. A new cache fails this test until it is described by a `Cache`."""
    root = tmp_path / "root"
    base = await trio.to_thread.run_sync(lambda: prepare_base(CACHE, report=print))
    (root / "cache/base").mkdir(parents=True)
    await trio.run_process(["cp", "-r", CACHE / "packages", root / "cache"])
    await trio.run_process(["cp", "-r", base.kernel_path.parent, root / "cache/base"])
    pack = node(root)
    with running_registry(tmp_path / "registry") as registry:
        registry.push(f"oci:{layout_with_noise(tmp_path / 'layout').root}:latest", "app:1")
        imported = await import_image(pack, f"oci:{registry.host}/app:1", tmp_path)
    sizes = await checked_usage(pack, root)
    assert sizes["downloaded layers"] > 2 * MB
    assert sizes["converted images"] + sizes["build steps"] + sizes["unpacked layers"] < SLACK_BYTES

    text = "NAME a\nFROM busybox\nRUN head -c 1000000 /dev/urandom >/{}\n"
    await build(pack, tmp_path / "context", text.format("old"))
    built = await build(pack, tmp_path / "context", text.format("new"))
    assert (await checked_usage(pack, root))["unpacked layers"] > 2 * MB

    pack.set_needs(lambda _: {digest: [ImageNeed(Protection.NAMED, "its name")] for digest in (imported, built.digest)})
    before_bytes, would = du(root), await pack.prune_images(is_dry=True)
    assert await pack.prune_images() == would
    assert would.freed_bytes == before_bytes - du(root)
    sizes = await checked_usage(pack, root)
    assert sum(sizes.values()) - sizes["guest kernel"] < SLACK_BYTES
    # The steps of a stored image stay, or this build would write other random bytes.
    assert (await build(pack, tmp_path / "context", text.format("new"))).digest == built.digest
    assert (await pack.verify_image(imported)).is_whole

    before_bytes = du(root)
    assert (await pack.remove_image(imported)).freed_bytes == before_bytes - du(root) > 2 * MB


@pytest.mark.parametrize(("path", "message"), [("a/new-cache/x", "not counted"), ("cache/new-cache/x", "no cache")])
async def test_the_check_fails_for_an_unknown_cache(tmp_path: Path, path: str, message: str) -> None:
    pack = node(tmp_path)
    await checked_usage(pack, tmp_path)
    write(tmp_path / path)
    with pytest.raises(AssertionError, match=message):
        await checked_usage(pack, tmp_path)


@pytest.mark.slow
@NEEDS_REGISTRY
async def test_the_downloads_of_a_stored_image_outlast_their_week(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache, stored = tmp_path / "cache", tmp_path / "images/blobs/00"
    with running_registry(tmp_path / "registry") as registry:
        registry.push(f"oci:{layout_with_noise(tmp_path / 'layout').root}:latest", "app:1")
        image = await oci_base(parse_base(f"oci:{registry.host}/app:1"), context_dir=tmp_path, cache_dir=cache, report=print)
    stored.mkdir(parents=True)
    for layer in image.layers:
        (stored / layer.name).hardlink_to(layer)
    caches = Caches(tmp_path / "images", cache, oci_caches(cache), build_dir=tmp_path / "build")
    later_s = time.time() + 2 * MONTH_S
    monkeypatch.setattr(time, "time", lambda: later_s)
    caches.evict(Scope.EXCESS)
    assert len(list(cache.rglob("oci/blobs/*/*"))) == 2
    caches.evict(Scope.REMOVED, removed=list(stored.iterdir()))
    caches.evict(Scope.EXCESS)
    assert not list(cache.rglob("oci/blobs/*/*"))


async def test_prune_removes_leftovers_and_keeps_what_builds_and_boots_need(tmp_path: Path) -> None:
    """The files of a Debian build, of older releases and of crashes."""
    pack = node(tmp_path)
    going = [
        *("a/build/trees/t.gone/x", "a/build/work/w/x", "a/build/layers/l.erofs", "a/build/logs/a.log"),
        *("cache/oci/work/files/1", "cache/oci/partial/p", "cache/oci/images/i-3/001.erofs", "cache/download-x/p.deb"),
        *(f"cache/debian/trixie/{name}" for name in ("archives/p.deb", "bases/b.erofs", "pkgcache.bin", "update-x/lists")),
        *("cache/base/building-x/tree", f"cache/base/{'f' * 16}/vmlinux", f"cache/base/{'e' * 16}.gone/vmlinux"),
    ]
    staying = [f"cache/base/{'0' * 16}/vmlinux", "cache/packages/p.deb", "cache/runtime/r.cpio", "cache/debian/trixie/lists/l"]
    for name in (*going, *staying):
        write(tmp_path / name)
    await trio.sleep(0.02)
    mark_used((tmp_path / staying[0]).parent)
    await checked_usage(pack, tmp_path)
    await pack.prune_images()
    assert [name for name in (*going, *staying) if (tmp_path / name).exists()] == staying


@pytest.mark.slow
async def test_a_shared_cache_keeps_what_another_node_uses(tmp_path: Path) -> None:
    root = tmp_path / "root"
    one, other = node(root, "a", prepare=small_base), node(root, "b", prepare=small_base)
    layout_with_noise(tmp_path / "layout")
    download = write(root / "cache/oci/blobs/ab/cd")
    async with other._collector.building():
        assert "downloaded layers" in (await one.prune_images()).busy_caches
    # An older node holds only this lock.
    with write(root / "cache/oci/lock", 0).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "downloaded layers" in (await one.prune_images()).busy_caches
    assert download.exists()

    digest = await import_image(one, "oci:./layout", tmp_path)
    assert await import_image(other, "oci:./layout", tmp_path) == digest
    assert (await one.remove_image(digest)).freed_bytes < SLACK_BYTES
    assert (await one.prune_images()).busy_caches == ()
    assert (download.exists(), len(list(root.glob("cache/oci/images/*/*.erofs")))) == (False, 3)
    assert (await other.remove_image(digest)).freed_bytes > 2 * MB
    assert not list(root.rglob("*.erofs"))


async def test_the_limits_apply_after_a_failed_build(
    tmp_path: Path, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("formation.pack.store.gc_policy.CACHE_SIZE_MAX_BYTES", 3 * MB)
    pack = node(tmp_path)
    small, large = write(tmp_path / "cache/oci/blobs/ab/small"), write(tmp_path / "a/build/trees/t/large", 4 * MB)
    async with trio.open_nursery() as nursery:
        await nursery.start(pack.run)
        with pytest.raises(KeyError):
            async with pack._collector.building():
                raise KeyError
        await trio.sleep(TRIM_DELAY_S + 1)
        assert (small.exists(), large.exists()) == (True, False)
        nursery.cancel_scope.cancel()


async def test_use_keeps_an_entry_without_changing_its_mtime(tmp_path: Path) -> None:
    caches = Caches(tmp_path / "images", tmp_path, [Cache(name="c", directory=tmp_path, idle_max_s=0.2)], build_dir=tmp_path)
    used, unused = write(tmp_path / "used"), write(tmp_path / "unused")
    os.utime(used, (5, 5))
    await trio.sleep(0.25)
    mark_used(used)
    caches.evict(Scope.EXCESS)
    assert (used.stat().st_mtime, unused.exists()) == (5, False)
