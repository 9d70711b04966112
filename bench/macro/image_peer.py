"""A `p2p_peer` process that also serves and pulls images.

Its images are synthetic: one blob generated from a seed. Additional options: `folder`, the image directory, which a later
process may reuse, and `rate`, the bandwidth limit for images in bytes per second (0: unlimited).
"""

from __future__ import annotations

import json
import random
import sys
from pathlib import Path
from typing import Any

import trio

from bench.macro.p2p_peer import Peer, main
from formation.core.ids import Digest, NodeId, digest_of
from formation.core.linux.heap import tune_allocator
from formation.p2p.service import P2pService
from formation.pack.manifest import (
    MEDIA_INITRAMFS,
    MEDIA_KERNEL,
    BlobRef,
    ImageConfig,
    ImageManifest,
    manifest_bytes,
)
from formation.pack.pull.resolver import PullProgress
from formation.pack.service import PackService

# Gives data that zstd compresses about fourfold, like a kernel.
_WORD_SIZE_BYTES, _WORD_COUNT = 24, 4096
_PATCH_SIZE_BYTES = 100_000


class ImagePeer(Peer):
    """Implements the image commands."""

    def __init__(self, service: P2pService, nursery: trio.Nursery, *, is_bulk: bool) -> None:
        super().__init__(service, nursery, is_bulk=is_bulk)
        options = json.loads(sys.argv[1])
        folder = Path(options["folder"])
        folder.mkdir(parents=True, exist_ok=True)
        self._nursery = nursery
        self._pack = PackService(
            data_dir=folder, cache_dir=folder / "cache", p2p=service, rate_bytes_per_s=options.get("rate", 0)
        )
        self._done_bytes = 0

    async def start(self) -> None:
        """Start the image service, which also serves images stored by earlier processes."""
        await self._nursery.start(self._pack.run)

    async def make(self, *, size: int, seed: int, changed: float, packs: bool) -> str:
        """Store an image with one blob and return its digest.

        Args:
          size: blob size in bytes.
          seed: seed of the content.
          changed: fraction of the content to alter, in scattered pieces.
          packs: whether the content is compressible.
        """
        return await hold_image(self._pack, make_content(size, seed, changed=changed, packs=packs))

    async def pull(self, *, digest: Digest, holders: list[NodeId]) -> dict[str, Any]:
        """Pull an image; return the elapsed seconds, the bytes transferred and the blob's path."""

        def note(progress: PullProgress) -> None:
            self._done_bytes = progress.done_bytes

        begun_s = trio.current_time()
        image = await self._pack.resolve_image(digest, holders=holders, progress=note)
        return {"seconds": trio.current_time() - begun_s, "bytes": image.pulled_bytes, "path": str(image.kernel_path)}

    async def done(self) -> int:
        """Return the bytes that the current pull has completed."""
        return self._done_bytes

    async def served(self) -> int:
        """Return the image bytes that this peer has served."""
        return self._pack.statistics().served_bytes


async def hold_image(pack: PackService, content: bytes) -> Digest:
    """Store an image whose kernel is `content`, and offer it to peers."""
    digest, manifest = await trio.to_thread.run_sync(_store_image, pack, content)
    pack._hold(digest, manifest)
    return digest


def _store_image(pack: PackService, content: bytes) -> tuple[Digest, ImageManifest]:
    store, images = pack._store, pack._images
    kernel = images.list_chunks(BlobRef(MEDIA_KERNEL, store.add_bytes(content), len(content)))
    base = BlobRef(MEDIA_INITRAMFS, store.add_bytes(b"base"), 4)
    config = ImageConfig(
        name="bench",
        description="",
        vcpus=1,
        memory_mib=256,
        disk_gib=1,
        gpus={},
        entrypoint=(),
        workdir="/",
        env=(),
        users=(),
        expose=(),
        disable_root=False,
        health=None,
        built_from=digest_of(b""),
    )
    manifest = ImageManifest(config=config, kernel=kernel, initramfs=(base,), layers=())
    digest = store.add_bytes(manifest_bytes(manifest))
    images.mark(digest)
    return digest, manifest


def make_content(size: int, seed: int, *, changed: float, packs: bool) -> bytes:
    """Generate a blob; `ImagePeer.make` describes the arguments."""
    rng = random.Random(seed)
    if packs:
        words = [rng.randbytes(_WORD_SIZE_BYTES) for _ in range(_WORD_COUNT)]
        content = b"".join(rng.choices(words, k=size // _WORD_SIZE_BYTES))
    else:
        content = rng.randbytes(size)
    patch_count = round(size * changed / _PATCH_SIZE_BYTES)
    if patch_count:
        step = len(content) // patch_count
        # Each patch is one byte longer than what it replaces, which shifts the following data.
        parts = (content[at + _PATCH_SIZE_BYTES - 1 : at + step] for at in range(0, patch_count * step, step))
        content = b"".join(rng.randbytes(_PATCH_SIZE_BYTES) + part for part in parts)
    return content


if __name__ == "__main__":
    tune_allocator()  # as a node does
    main(ImagePeer)
