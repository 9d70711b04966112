from __future__ import annotations

import os
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Literal

import pytest
import trio
import zstandard

from bench.macro.image_peer import hold_image
from formation.core.errors import NotFoundError, UnavailableError, UsageError
from formation.core.ids import Digest
from formation.p2p.service import P2pService
from formation.p2p.transport import ByteStream
from formation.pack.fs.erofs_reader import read_erofs
from formation.pack.manifest import manifest_digest
from formation.pack.pull import resolver
from formation.pack.pull.protocol import (
    PROTOCOL,
    SERVED_PER_PEER_MAX,
    BlobRequest,
    BlobResponse,
    _requests,
    _send_frame,
    open_blobs,
)
from formation.pack.pull.resolver import LocalImage, PullProgress
from formation.pack.service import BuiltImage, PackService
from formation.pack.store.chunks import CHUNK_SIZE_MAX_BYTES
from tests.unit.pack.images import HELLO, OTHER, Node, build, make_node, network, running


async def resolve(node: Node, image: BuiltImage, *holders: Node, seen: list[PullProgress] | None = None) -> LocalImage:
    names = [holder.p2p.node_id for holder in holders]

    def progress(step: PullProgress) -> None:
        if seen is not None:
            seen.append(step)

    with trio.fail_after(30):
        return await node.pack.resolve_image(image.digest, holders=names, progress=progress)


async def test_the_same_inputs_give_the_same_image_anywhere(tmp_path: Path) -> None:
    """The node, the directory, file times and modes do not affect the digest."""
    nodes = [make_node(network(), tmp_path, seed) for seed in (1, 2)]
    async with running(nodes[:1]), running(nodes[1:]):
        first = await build(nodes[0].pack, tmp_path / "context one")
        page = tmp_path / "two" / "www" / "index.html"
        page.parent.mkdir(parents=True)
        page.touch(mode=0o600)
        second = await build(nodes[1].pack, tmp_path / "two")
        os.utime(page, (1, 1))
        third = await build(nodes[1].pack, tmp_path / "two", HELLO + "VCPU 2\n")
    assert first.digest == second.digest == manifest_digest(first.manifest)
    assert third.digest != second.digest
    assert (first.manifest.config.name, first.manifest.config.expose) == ("hello", ((80, "tcp"),))


async def test_the_ssh_server_is_included_only_if_a_user_has_a_key(tmp_path: Path) -> None:
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        without = await build(node.pack, tmp_path / "one")
        key = "USER username:root ssh_authorized_keys:'ssh-ed25519 AAAA me'\n"
        with_server = await build(node.pack, tmp_path / "two", HELLO + key)
    assert len(without.manifest.initramfs) == 1
    assert with_server.manifest.initramfs[0] == without.manifest.initramfs[0]
    assert len(with_server.manifest.initramfs) == 2


async def test_a_build_is_cached_across_restarts(tmp_path: Path) -> None:
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        built = await build(node.pack, tmp_path / "context")
        assert not built.cached
        assert (await build(node.pack, tmp_path / "context")).cached
    again = make_node(network(), tmp_path, 1)
    async with running([again]):
        assert again.pack.images() == (built.digest,)
        assert again.pack.has_image(built.digest)
        assert again.pack.manifest(built.digest) == built.manifest
        assert (await build(again.pack, tmp_path / "context")).cached
        with pytest.raises(NotFoundError):
            again.pack.manifest("sha256:" + "0" * 64)


async def test_the_name_argument_overrides_the_formfile(tmp_path: Path) -> None:
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        await build(node.pack, tmp_path / "context")
        built = await node.pack.build_image(tmp_path / "context", name="other", progress=lambda _: None)
        assert built.manifest.config.name == "other"
        with pytest.raises(UsageError):
            await node.pack.build_image(tmp_path / "context", name="No Label", progress=lambda _: None)


async def test_a_formfile_never_enters_an_image(tmp_path: Path) -> None:
    """It may contain a password. Errors name the Formfile by its relative path."""
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        built = await build(node.pack, tmp_path / "c", HELLO.replace("COPY www", "COPY ."))
        image = await resolve(node, built)
        names = [entry.path for entry in read_erofs(image.layer_paths[0])]
        assert "www/www/index.html" in names
        assert not any("Formfile" in name for name in names)
        with pytest.raises(UsageError, match=r"^Formfile:4:6: expected 'x' in the build context, found none$"):
            await build(node.pack, tmp_path / "c", "NAME a\nFROM busybox\n\nCOPY x /x\n")


@pytest.mark.slow
async def test_an_image_can_be_the_base_of_another(tmp_path: Path) -> None:
    """The new image reuses the base's layers and inherits its run configuration."""
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        text = "NAME below\nFROM scratch\nCOPY www /www\nEXPOSE 80\nENTRYPOINT /httpd\nUSER username:ada ssh_pwauth:yes\n"
        below = await build(node.pack, tmp_path / "below", text)
        (tmp_path / "above" / "www").mkdir(parents=True)
        (tmp_path / "above" / "www" / "new.html").write_text("new")
        (tmp_path / "above" / "Formfile").write_text("NAME above\nFROM image:below\nCOPY www /www\nWORKDIR /www\n")
        above = await node.pack.build_image(
            tmp_path / "above", find_image=lambda reference: (below.digest, [node.p2p.node_id]), progress=lambda _: None
        )
    assert above.manifest.layers[0] == below.manifest.layers[0]
    assert len(above.manifest.layers) == 2
    assert above.manifest.initramfs == below.manifest.initramfs
    config = above.manifest.config
    assert (config.entrypoint, config.expose, config.workdir, config.base) == (
        ("/httpd",),
        ((80, "tcp"),),
        "/www",
        "image:below",
    )


async def test_an_image_is_pulled_once_from_a_provider(tmp_path: Path) -> None:
    wire = network()
    holder, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([holder, puller]):
        built = await build(holder.pack, tmp_path / "context")
        seen: list[PullProgress] = []
        image = await resolve(puller, built, puller, holder, seen=seen)
        assert image.manifest == built.manifest
        assert not image.cached
        assert image.pulled_from == holder.p2p.node_id
        # The kernel and base are random data here; the other blobs are compressed in transit.
        assert 1_000_000 < image.pulled_bytes < built.size_bytes
        assert seen[-1].done_bytes >= seen[-1].total_bytes
        theirs = await resolve(holder, built)
        assert image.kernel_path.read_bytes() == theirs.kernel_path.read_bytes()
        assert [p.read_bytes() for p in image.layer_paths] == [p.read_bytes() for p in theirs.layer_paths]
        assert puller.pack.images() == (built.digest,)
        again = await resolve(puller, built)
        assert (again.cached, again.pulled_bytes, again.pulled_from) == (True, 0, "")


async def test_blobs_that_exist_locally_are_not_pulled(tmp_path: Path) -> None:
    wire = network()
    holder, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([holder, puller]):
        built = await build(holder.pack, tmp_path / "context")
        await build(puller.pack, tmp_path / "other", HELLO + "VCPU 2\n")
        assert (await resolve(puller, built, holder)).pulled_bytes < 10_000


async def test_concurrent_pulls_download_an_image_once(tmp_path: Path) -> None:
    wire = network()
    holder, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([holder, puller]):
        built = await build(holder.pack, tmp_path / "context")
        images: list[LocalImage] = []

        async def one() -> None:
            images.append(await resolve(puller, built, holder))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(one)
            nursery.start_soon(one)
        assert sorted(image.cached for image in images) == [False, True]


async def test_only_the_corrupt_chunk_of_a_blob_is_pulled_again(tmp_path: Path) -> None:
    """Covers a changed byte, a truncated file and trailing data."""
    wire = network()
    holder, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([holder, puller]):
        built = await build(holder.pack, tmp_path / "context")
        path = (await resolve(puller, built, holder)).kernel_path
        data = path.read_bytes()
        for damaged in (data[:-1] + bytes([data[-1] ^ 1]), data[:-1], data + b"!"):
            path.chmod(0o600)
            path.write_bytes(damaged)
            image = await resolve(puller, built, holder)
            assert path.read_bytes() == data
            assert image.pulled_bytes <= CHUNK_SIZE_MAX_BYTES
            assert not list((tmp_path / "node2/images/partial").iterdir())


async def test_only_the_changed_chunks_of_a_new_version_are_pulled(tmp_path: Path) -> None:
    """Chunks of local images are reused, even at a different offset."""
    wire = network()
    holder, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([holder, puller]):
        data = random.Random(4).randbytes(3_000_000)
        digests = [await hold_image(holder.pack, data[:1_000_000] + more + data[1_000_000:]) for more in (b"", b"more")]
        pulled: list[int] = []
        for digest in digests:
            seen: list[PullProgress] = []
            image = await puller.pack.resolve_image(digest, holders=[holder.p2p.node_id], progress=seen.append)
            pulled.append(image.pulled_bytes)
            assert seen[-1].done_bytes == seen[-1].total_bytes
        assert pulled[0] > 3_000_000
        assert 0 < pulled[1] < 600_000
        assert image.kernel_path.read_bytes() == data[:1_000_000] + b"more" + data[1_000_000:]


async def test_building_again_repairs_a_damaged_image(tmp_path: Path) -> None:
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        built = await build(node.pack, tmp_path / "context")
        for path in (
            (await resolve(node, built)).layer_paths[0],
            tmp_path / "node1/images/blobs" / built.digest[7:9] / built.digest[9:],
        ):
            data = path.read_bytes()
            path.chmod(0o644)
            path.write_bytes(data[:-1] + b"!")
            again = await build(node.pack, tmp_path / "context")
            assert (again.digest, again.cached) == (built.digest, False)
            assert path.read_bytes() == data
            assert node.pack.has_image(built.digest)
        assert (await build(node.pack, tmp_path / "context")).cached


async def test_a_pull_without_a_provider_fails_and_stores_nothing(tmp_path: Path) -> None:
    wire = network()
    holder, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([holder, puller]):
        built = await build(puller.pack, tmp_path / "context")
        with pytest.raises(UnavailableError, match="responded with status absent"):
            await puller.pack.resolve_image("sha256:" + "1" * 64, holders=[holder.p2p.node_id], progress=lambda _: None)
        with pytest.raises(UnavailableError, match="no node is known to have it"):
            await holder.pack.resolve_image("sha256:" + "2" * 64, holders=[], progress=lambda _: None)
        assert not holder.pack.images()
        # No provider is passed; the other node is found through its DHT record.
        await resolve(holder, built)
        assert holder.pack.has_image(built.digest)
        assert puller.pack.statistics().served_bytes > 0


def misbehave(p2p: P2pService, pack: PackService, how: str, log: list[BlobRequest]) -> None:
    """Replace the node's blob server with a misbehaving one.

    `short` stops halfway, `wrong` flips a bit, `bomb` sends a decompression bomb, and `long` sends too much.
    Manifests and chunk lists are served correctly, so that the pull reaches the large blobs.
    """

    async def serve(_: object, stream: ByteStream) -> None:
        async for request in _requests(stream):
            path = pack._images.find_blob(Digest(request.digest))
            assert path is not None
            whole = path.read_bytes()
            data = whole[request.offset : request.offset + request.size_bytes]
            encoding: Literal["raw", "zstd"] = "raw"
            sent_bytes = len(data)
            if len(whole) > 100_000:
                log.append(request)
                if how == "short":
                    data = data[: len(data) // 2]
                elif how == "wrong":
                    data = data[:-1] + bytes([data[-1] ^ 1])
                elif how == "bomb":
                    data, encoding = zstandard.ZstdCompressor().compress(bytes(100_000_000)), "zstd"
                    sent_bytes = len(data)
                elif how == "long":
                    data += b"!"
                    sent_bytes = len(data)
            await _send_frame(stream, BlobResponse("ok", len(whole), encoding, sent_bytes))
            await stream.send_all(data)
            if sent_bytes != len(data):
                return

    p2p.serve_stream(PROTOCOL, serve)


@pytest.mark.parametrize(("how", "is_liar"), [("short", False), ("wrong", True), ("bomb", True), ("long", True)])
async def test_a_pull_falls_back_when_a_provider_misbehaves(tmp_path: Path, how: str, is_liar: bool) -> None:
    """Sending wrong data is an offence, but stopping halfway is not."""
    wire = network()
    good, bad, puller = (make_node(wire, tmp_path, seed) for seed in (1, 2, 3))
    async with running([good, bad, puller]):
        built = await build(good.pack, tmp_path / "context")
        await build(bad.pack, tmp_path / "context")
        requests: list[BlobRequest] = []
        misbehave(bad.p2p, bad.pack, how, requests)
        image = await resolve(puller, built, bad, good)
        assert image.kernel_path.read_bytes() == (await resolve(good, built)).kernel_path.read_bytes()
        assert 0 < len(requests) <= 2 * len(built.manifest.blobs)
        assert (puller.p2p.score_of(bad.p2p.node_id).offence_count > 0) == is_liar
        assert puller.p2p.score_of(good.p2p.node_id).offence_count == 0


async def test_only_blobs_of_stored_images_are_served(tmp_path: Path) -> None:
    wire = network()
    holder, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([holder, puller]):
        secret = holder.pack._store.add_bytes(b"not an image")

        for digest in (secret, Digest("sha256:" + "0" * 64)):
            async with open_blobs(puller.p2p, holder.p2p.node_id) as stream:
                await stream.request(digest, offset=0, size_bytes=100)
                with pytest.raises(UnavailableError, match="absent"):
                    await stream.response()


async def test_blob_streams_are_limited_per_peer(tmp_path: Path) -> None:
    wire = network()
    holder, puller, other = (make_node(wire, tmp_path, seed) for seed in (1, 2, 3))
    async with running([holder, puller, other]):
        built = await build(holder.pack, tmp_path / "context")
        idle = [await puller.p2p.open_stream(holder.p2p.node_id, PROTOCOL) for _ in range(SERVED_PER_PEER_MAX)]
        await trio.sleep(0.05)
        with pytest.raises(UnavailableError, match="busy"):
            await resolve(puller, built, holder)
        assert (await resolve(other, built, holder)).pulled_bytes
        for stream in idle:
            await stream.aclose()
        await trio.sleep(0.05)
        assert (await resolve(puller, built, holder)).pulled_bytes


async def test_a_node_that_cannot_boot_an_image_compiles_no_runtime_for_it(tmp_path: Path, monkeypatch) -> None:
    upgraded, programs = [], set()
    monkeypatch.setattr(resolver, "runtime_upgrade", lambda _initramfs, _cache, which, mirror: upgraded.append(which) or ())
    monkeypatch.setattr(resolver, "shutil", SimpleNamespace(which=programs.__contains__))
    node = make_node(network(), tmp_path, 1)
    (tmp_path / "Formfile").write_text("NAME other\nFROM busybox\n")
    async with running([node]):
        image = await node.pack.build_image(tmp_path, architecture=OTHER, progress=lambda _: None)
        await resolve(node, image)
        assert not upgraded
        programs.add(OTHER.qemu_program)
        await resolve(node, image)
        assert upgraded == [OTHER]
