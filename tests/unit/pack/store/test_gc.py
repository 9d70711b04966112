from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import pytest
import trio

from formation.core.errors import ConflictError, HostError, NotFoundError
from formation.core.ids import Digest
from formation.pack.service import BuiltImage, PackService
from formation.pack.store.gc_policy import ImageNeed, Protection
from tests.unit.pack.images import HELLO, Node, build, make_node, network, running


async def build_some(node: Node, folder: Path, count: int) -> list[BuiltImage]:
    """Build images that differ only in their manifests, with increasing last-use times."""
    built = []
    for index in range(count):
        built.append(await build(node.pack, folder / "context", HELLO + f"VCPU {index + 1}\n"))
        os.utime(folder / "node1/images/images" / built[-1].digest[7:], (index + 1, index + 1))
    return built


def keep(pack: PackService, needs: Mapping[str, Sequence[ImageNeed]]) -> None:
    def find(digests: Collection[Digest]) -> Mapping[Digest, Sequence[ImageNeed]]:
        return {digest: needs.get(digest, ()) for digest in digests}

    pack.set_needs(find)


async def test_pruning_removes_unneeded_images(tmp_path: Path) -> None:
    """Named images go only with `is_all`, and used or pinned ones never. A blob goes with the last image that needs it."""
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        none, named, used, pinned = await build_some(node, tmp_path, 4)
        keep(
            node.pack,
            {named.digest: [ImageNeed(Protection.NAMED, "its name")], used.digest: [ImageNeed(Protection.USED, "VM web")]},
        )
        await node.pack.pin_image(pinned.digest)
        usage = await node.pack.usage()
        assert {image.digest: image.hold for image in usage.images} == {
            none.digest: Protection.NONE,
            named.digest: Protection.NAMED,
            used.digest: Protection.USED,
            pinned.digest: Protection.KEPT,
        }
        assert usage.size_bytes > 1_000_000
        assert usage.loose_bytes == 0

        would = await node.pack.prune_images(is_dry=True)
        assert node.pack.has_image(none.digest)
        removed = await node.pack.prune_images()
        assert would == removed
        assert [image.digest for image in removed.images] == [none.digest]
        # The kernel and base are shared with other images.
        assert 0 < removed.freed_bytes < 100_000
        assert [image.digest for image in (await node.pack.prune_images(is_all=True)).images] == [named.digest]
        assert set(node.pack.images()) == {used.digest, pinned.digest}
        await node.pack.pin_image(pinned.digest, is_pinned=False)
        keep(node.pack, {})
        await node.pack.prune_images()
        assert (await node.pack.usage()).size_bytes == 0
        assert not list((tmp_path / "node1/images/new").iterdir())


async def test_an_image_of_an_update_goes_with_its_last_need_even_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("formation.pack.store.gc.TRIM_INTERVAL_S", 0.01)
    monkeypatch.setattr("formation.pack.store.gc.TRIM_DELAY_S", 0)

    async def until(condition) -> None:
        with trio.fail_after(20):
            while not condition():  # noqa: ASYNC110
                await trio.sleep(0.01)

    node, notes = make_node(network(), tmp_path, 1), tmp_path / "node1/images/unattended"
    async with running([node]):
        own, outdated, backed_up = (each.digest for each in await build_some(node, tmp_path, 3))
        release = [ImageNeed(Protection.KEPT, "release 2", is_unattended=True)]
        keep(node.pack, {outdated: release, backed_up: release})
        await until(lambda: len(list(notes.glob("*"))) == 2)

    node = make_node(network(), tmp_path, 1)
    keep(node.pack, {backed_up: [ImageNeed(Protection.KEPT, "its backups")]})
    async with running([node]):
        await until(lambda: len(list(notes.glob("*"))) == 1)
        assert set(node.pack.images()) == {own, backed_up}
        keep(node.pack, {})
        await until(lambda: not list(notes.glob("*")))
        assert node.pack.images() == (own,)


async def test_pruning_removes_abandoned_partial_downloads(tmp_path: Path) -> None:
    """A download counts as abandoned after an hour without writes."""
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        old, new = (tmp_path / "node1/images/partial" / name for name in ("aa.chunks", "bb"))
        for path in (old, new):
            path.write_bytes(b"x" * 4096)
        os.utime(old, (1, 1))
        assert (await node.pack.usage()).loose_bytes == 8192
        assert (await node.pack.prune_images()).freed_bytes == 4096
        assert (old.exists(), new.exists()) == (False, True)


async def test_pruning_keeps_what_a_running_build_may_use(tmp_path: Path) -> None:
    """An image resolved since the build began may be its base, and a blob added since then may be its layer."""
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        base, other = await build_some(node, tmp_path, 2)
    # After this restart, last-use times come from disk and are old.
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        async with node.pack._collector.building():
            await node.pack.resolve_image(base.digest, holders=(), progress=lambda _: None)
            layer = node.pack._store.add_bytes(b"a layer")
            assert [image.digest for image in (await node.pack.prune_images()).images] == [other.digest]
            assert node.pack._store.has_blob(layer)
        assert [image.digest for image in (await node.pack.prune_images()).images] == [base.digest]
        assert not node.pack._store.has_blob(layer)


async def test_removing_a_needed_image_reports_what_needs_it(tmp_path: Path) -> None:
    """Force overrides a pin but not a VM. A pin survives a restart."""
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        (built,) = await build_some(node, tmp_path, 1)
        await node.pack.pin_image(built.digest)
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        with pytest.raises(ConflictError, match=r"image hello \(sha256:.{12}\) is kept by its pin"):
            await node.pack.remove_image(built.digest)
        keep(node.pack, {built.digest: [ImageNeed(Protection.USED, "VM web")]})
        with pytest.raises(ConflictError, match="kept by VM web"):
            await node.pack.remove_image(built.digest, is_forced=True)
        keep(node.pack, {})
        # The kernel stays in the cache.
        assert 0 < (await node.pack.remove_image(built.digest, is_forced=True)).freed_bytes < 100_000
        assert not node.pack.has_image(built.digest)
        with pytest.raises(NotFoundError):
            await node.pack.remove_image(built.digest)
        with pytest.raises(NotFoundError):
            await node.pack.pin_image(built.digest)


async def test_a_pull_that_cannot_fit_the_quota_fails_and_evicts_nothing(tmp_path: Path) -> None:
    wire = network()
    holder, puller = make_node(wire, tmp_path, 2), make_node(wire, tmp_path, 1, quota_bytes=1_500_000)
    async with running([holder, puller]):
        old, kept = await build_some(puller, tmp_path, 2)
        theirs = await build(
            holder.pack, tmp_path / "theirs", HELLO + "USER username:root ssh_authorized_keys:'ssh-rsa AAAA'\n"
        )
        keep(puller.pack, {kept.digest: [ImageNeed(Protection.USED, "VM web")]})

        async def pull() -> None:
            with trio.fail_after(30):
                await puller.pack.resolve_image(theirs.digest, holders=[holder.p2p.node_id], progress=lambda _: None)

        await pull()
        assert puller.pack.has_image(theirs.digest)
        # The only new blob, the SSH server, fits in the quota.
        assert puller.pack.has_image(old.digest)
        puller.pack._collector._quota_bytes = 1_000_000
        await puller.pack.remove_image(theirs.digest)
        with pytest.raises(
            HostError, match=r"not enough space for .*KiB of image data: images use .*, node\.image_gib allows 976\.6KiB"
        ):
            await pull()
        assert puller.pack.has_image(old.digest)


async def test_verify_finds_and_repairs_a_flipped_bit(tmp_path: Path) -> None:
    """Size and times are unchanged. Without providers, the damage is only reported."""
    wire = network()
    holder, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([holder, puller]):
        built = await build(holder.pack, tmp_path / "context")
        names = [holder.p2p.node_id]
        image = await puller.pack.resolve_image(built.digest, holders=names, progress=lambda _: None)
        whole = await puller.pack.verify_image(built.digest, holders=names)
        assert (whole.damaged, whole.is_whole, whole.pulled_bytes) == ((), True, 0)

        def flip() -> None:
            image.kernel_path.chmod(0o644)
            status = image.kernel_path.stat()
            with image.kernel_path.open("r+b") as file:
                file.seek(12_345)
                byte = file.read(1)[0]
                file.seek(12_345)
                file.write(bytes([byte ^ 1]))
            os.utime(image.kernel_path, ns=(status.st_atime_ns, status.st_mtime_ns))

        flip()
        found = await puller.pack.verify_image(built.digest)
        assert (found.damaged, found.is_whole) == ((built.manifest.kernel.digest,), False)
        image = await puller.pack.resolve_image(built.digest, holders=names, progress=lambda _: None)
        flip()
        repaired = await puller.pack.verify_image(built.digest, holders=names)
        assert repaired.is_whole
        assert repaired.pulled_bytes > 0
        assert (await puller.pack.verify_image(built.digest)).damaged == ()
