from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from bench.macro.image_peer import hold_image
from formation.core.errors import UnavailableError
from formation.core.ids import Digest
from formation.pack.manifest import ImageManifest, manifest_bytes
from formation.pack.store.chunker import chunk_file
from formation.pack.store.chunks import ChunkList, chunk_list_bytes
from formation.pack.store.partial_blob import HASH_STEP_BYTES
from tests.unit.pack.images import Node, make_node, network, running

CONTENT = random.Random(1).randbytes(700_000)


async def hold_changed(node: Node, change: Callable[[ImageManifest], ImageManifest]) -> Digest:
    """Give a node an image with a manifest that the builder would never produce."""
    manifest = change(node.pack.manifest(await hold_image(node.pack, CONTENT)))
    digest = node.pack._store.add_bytes(manifest_bytes(manifest))
    node.pack._images.mark(digest)
    node.pack._hold(digest, manifest)
    return digest


async def refuse(puller: Node, holder: Node, digest: Digest, match: str) -> None:
    with pytest.raises(UnavailableError, match=match):
        await puller.pack.resolve_image(digest, holders=[holder.p2p.node_id], progress=lambda _: None)
    assert not puller.pack.has_image(digest)


async def test_a_chunk_list_that_does_not_match_its_blob_is_rejected(tmp_path: Path) -> None:
    """A node that already has the blob must check too, or peers that pull from it would penalise it."""
    wire = network()
    maker, has_blob, has_none = (make_node(wire, tmp_path, seed) for seed in (1, 2, 3))
    async with running([maker, has_blob, has_none]):

        def list_another(manifest: ImageManifest) -> ImageManifest:
            sizes = (200_000, 200_000, 200_000, 100_000)
            name = maker.pack._store.add_bytes(chunk_list_bytes(ChunkList(sizes, (b"h" * 32,) * 4)))  # type: ignore[arg-type]
            return msgspec.structs.replace(manifest, kernel=msgspec.structs.replace(manifest.kernel, chunks=name))

        digest = await hold_changed(maker, list_another)
        await refuse(has_none, maker, digest, "do not match their hashes")
        await hold_image(has_blob.pack, CONTENT)
        await refuse(has_blob, maker, digest, "the image is invalid")
        assert has_blob.p2p.score_of(maker.p2p.node_id).offence_count == 0


async def test_one_wrong_hash_in_a_chunk_list_is_enough_to_reject_it(tmp_path: Path) -> None:
    """The blob matches its digest, so only a check of every chunk keeps the puller from serving it and being penalised."""
    wire = network()
    maker, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([maker, puller]):

        def spoil_last(manifest: ImageManifest) -> ImageManifest:
            chunks = chunk_file(maker.pack._store.path_of(manifest.kernel.digest))
            name = maker.pack._store.add_bytes(chunk_list_bytes(ChunkList(chunks.sizes, (*chunks.hashes[:-1], b"h" * 32))))
            return msgspec.structs.replace(manifest, kernel=msgspec.structs.replace(manifest.kernel, chunks=name))

        await refuse(puller, maker, await hold_changed(maker, spoil_last), "do not match their hashes")


async def test_an_invalid_or_missing_chunk_list_is_not_the_providers_fault(tmp_path: Path) -> None:
    wire = network()
    maker, puller = make_node(wire, tmp_path, 1), make_node(wire, tmp_path, 2)
    async with running([maker, puller]):
        for chunks, match in (
            (maker.pack._store.add_bytes(b"no list"), "the image is invalid: chunk list"),
            ("", "no chunk list"),
        ):

            def name(manifest: ImageManifest, chunks: str = chunks) -> ImageManifest:
                return msgspec.structs.replace(manifest, kernel=msgspec.structs.replace(manifest.kernel, chunks=chunks))

            digest = await hold_changed(maker, name)
            await refuse(puller, maker, digest, match)
        assert puller.p2p.score_of(maker.p2p.node_id).offence_count == 0


async def test_a_blob_of_several_hashing_steps_arrives_intact(tmp_path: Path) -> None:
    """The digest is computed beside the writer, while two providers fill the file out of order."""
    content, loopback = random.Random(7).randbytes(3 * HASH_STEP_BYTES + 1), network()
    puller, *holders = nodes = [make_node(loopback, tmp_path, seed) for seed in (1, 2, 3)]
    async with running(nodes):
        (digest,) = {await hold_image(holder.pack, content) for holder in holders}
        image = await puller.pack.resolve_image(digest, holders=[each.p2p.node_id for each in holders], progress=lambda _: None)
        assert image.kernel_path.read_bytes() == content
