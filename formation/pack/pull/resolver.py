"""Makes an image usable on this node by verifying its local blobs and pulling the rest.

1. Only one task works on an image or blob at a time, because images share blobs such as the kernel.
2. An image is listed, served and booted only while it is complete and verified.
3. A kernel or initramfs that this host built from the same packages is not downloaded.
4. An image with wrong chunk lists is rejected, because peers would penalise honest nodes that serve it.
"""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from formation.core.errors import HostError, UnavailableError
from formation.core.ids import Digest, NodeId
from formation.core.linux.architecture import NATIVE, Architecture
from formation.p2p.kad.wire import image_key
from formation.p2p.service import P2pService
from formation.pack.base.guest_runtime import runtime_upgrade
from formation.pack.base.rootfs import find_base_file
from formation.pack.manifest import BlobRef, ImageManifest
from formation.pack.pull.image import Pull
from formation.pack.pull.protocol import BandwidthLimit
from formation.pack.store.blobs import BlobStore, digest_of_file
from formation.pack.store.gc import ImageCollector
from formation.pack.store.index import ImageIndex, names_of

# The number of providers to look up when the known ones fail; enough to find a reachable one.
HOLDER_COUNT_MAX = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class PullProgress:
    """The progress of a pull."""

    done_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalImage:
    """A complete, verified local image."""

    digest: Digest
    manifest: ImageManifest
    kernel_path: Path
    initrd_paths: tuple[Path, ...]
    """Concatenate these in order, followed by the VM's own `vm_config_cpio` archive."""
    layer_paths: tuple[Path, ...]
    """The root filesystem layers, lowest first, to attach as read-only disks."""
    pulled_bytes: int
    pulled_from: str
    """The NodeId of the first provider that sent data; empty if nothing was pulled."""
    cached: bool
    """Whether the image was already local."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyResult:
    """The result of verifying an image."""

    checked_bytes: int
    """The total size of its blobs."""
    damaged: tuple[Digest, ...]
    """The blobs that were corrupt or missing."""
    is_whole: bool
    """Whether the image is now intact, possibly after a repair."""
    pulled_bytes: int
    """Bytes downloaded for the repair."""


@dataclass(eq=False, repr=False, kw_only=True)
class Resolver:
    """Resolves and verifies images."""

    p2p: P2pService
    store: BlobStore
    images: ImageIndex
    collector: ImageCollector
    cache_dir: Path
    """Holds the kernel and initramfs that this host built."""
    debian_mirror: Sequence[str]
    bandwidth: BandwidthLimit
    """The limit on download bandwidth."""
    hold: Callable[[Digest, ImageManifest], None]
    """Called when an image becomes complete."""
    forget: Callable[[Digest], None]
    """Called when an image turns out to be incomplete."""

    def __post_init__(self) -> None:
        self._locks: dict[Digest, trio.Lock] = {}
        self._watchers: list[tuple[Digest, Callable[[PullProgress], None]]] = []
        """One for each call of `resolve`. A caller that waits for another's pull gets the progress of that one."""
        self.pulled_bytes = 0
        """Bytes received since startup."""

    async def resolve(
        self, digest: Digest, *, holders: Sequence[NodeId], progress: Callable[[PullProgress], None]
    ) -> LocalImage:
        """See `PackService.resolve_image`."""
        self._watchers.append((digest, progress))
        try:
            async with self.lock_digest(digest):
                return await self._resolve(digest, holders)
        finally:
            self._watchers.remove((digest, progress))

    async def verify(self, digest: Digest, *, holders: Sequence[NodeId] | None) -> VerifyResult:
        """See `PackService.verify_image`. The image must be local."""
        async with self.lock_digest(digest):
            checked_bytes, blobs = self.images.held[digest].size_bytes, self.images.marks[digest].blobs
            damaged = await trio.to_thread.run_sync(self._find_damaged, blobs)
            if damaged:
                self.forget(digest)
        pulled_bytes = 0
        if damaged and holders is not None:
            pulled_bytes = (await self.resolve(digest, holders=holders, progress=lambda _: None)).pulled_bytes
        return VerifyResult(
            checked_bytes=checked_bytes,
            damaged=damaged,
            is_whole=digest in self.images.held,
            pulled_bytes=pulled_bytes,
        )

    def _find_damaged(self, blobs: Mapping[Digest, int]) -> tuple[Digest, ...]:
        """Read every blob again, evict the corrupt ones, and return those that are corrupt or missing."""
        self.store.distrust()
        return tuple(name for name, size_bytes in blobs.items() if not self.store.check_blob(name, size_bytes=size_bytes))

    @asynccontextmanager
    async def lock_digest(self, digest: Digest) -> AsyncIterator[None]:
        """Lock an image or blob."""
        lock = self._locks.setdefault(digest, trio.Lock())
        try:
            async with lock:
                yield
        finally:
            if not lock.locked() and not lock.statistics().tasks_waiting:
                self._locks.pop(digest, None)

    async def _resolve(self, digest: Digest, holders: Sequence[NodeId]) -> LocalImage:
        total_bytes = done_bytes = 0

        def on_bytes(count: int) -> None:
            nonlocal done_bytes
            done_bytes += count
            for watched, progress in self._watchers:
                if watched == digest:
                    progress(PullProgress(done_bytes=done_bytes, total_bytes=max(total_bytes, done_bytes)))

        async def find_holders() -> tuple[NodeId, ...]:
            return await self.p2p.find_providers(image_key(digest), count_max=HOLDER_COUNT_MAX)

        pull = Pull(self.p2p, self.store, self.bandwidth, holders, on_bytes, find_holders, self.images.find_chunks)
        try:
            manifest = self.images.held.get(digest) or await trio.to_thread.run_sync(self.images.read_manifest, digest)
            if manifest is None:
                manifest = await pull.fetch_manifest(digest)
            total_bytes = manifest.size_bytes
            with self.collector.working_on(names_of(digest, manifest)):
                await self._get_blobs(digest, manifest, pull, on_bytes)
                await trio.to_thread.run_sync(self.images.mark, digest)
                if digest not in self.images.held:
                    self.hold(digest, manifest)
        finally:
            self.pulled_bytes += pull.received_bytes
        initrd_paths = self._paths_of(manifest.initramfs)
        upgrade = await trio.to_thread.run_sync(self._runtime_upgrade, initrd_paths[0], manifest.architecture)
        return LocalImage(
            digest=digest,
            manifest=manifest,
            kernel_path=self.store.path_of(Digest(manifest.kernel.digest)),
            initrd_paths=(*initrd_paths, *upgrade),
            layer_paths=self._paths_of(manifest.layers),
            pulled_bytes=pull.received_bytes,
            pulled_from=pull.used[0] if pull.used else "",
            cached=not pull.used,
        )

    def _runtime_upgrade(self, initramfs: Path, architecture: Architecture) -> tuple[Path, ...]:
        """A node that only stores the images of another architecture must not download a compiler for them."""
        if architecture is not NATIVE and not shutil.which(architecture.qemu_program):
            return ()
        return runtime_upgrade(initramfs, self.cache_dir, architecture, mirror=self.debian_mirror)

    async def _get_blobs(self, digest: Digest, manifest: ImageManifest, pull: Pull, on_bytes: Callable[[int], None]) -> None:
        missing_bytes = sum(blob.size_bytes for blob in manifest.blobs if not self.store.has_blob(Digest(blob.digest)))
        if missing_bytes:
            await self.collector.make_room(missing_bytes)
        for blob in manifest.blobs:
            async with self.lock_digest(Digest(blob.digest)):
                if await trio.to_thread.run_sync(self._have, blob):
                    on_bytes(blob.size_bytes)
                else:
                    self.forget(digest)
                    await pull.fetch(blob)

    def _have(self, blob: BlobRef) -> bool:
        """Whether a blob is present and intact, after taking it from the base cache if possible."""
        digest = Digest(blob.digest)
        if not self.store.check_blob(digest, size_bytes=blob.size_bytes):
            candidates = find_base_file(self.cache_dir, size_bytes=blob.size_bytes)
            if not any(self._take(path, digest) for path in candidates):
                return False
        if blob.chunks and self.images.list_chunks(blob).chunks != blob.chunks:
            # Peers that pulled this blob from us would report us for sending corrupt chunks.
            raise UnavailableError(
                f"the image is invalid: the chunk list of blob {digest[:19]} does not match its content", hint="build it again"
            )
        return True

    def _take(self, path: Path, digest: Digest) -> bool:
        """Store a cached file if it has this digest. It may be evicted meanwhile, and the pull reports a real disk error."""
        try:
            return digest_of_file(path) == digest and self.store.add_file(path, digest=digest)
        except (OSError, HostError):
            return False

    def _paths_of(self, blobs: Sequence[BlobRef]) -> tuple[Path, ...]:
        return tuple(self.store.path_of(Digest(blob.digest)) for blob in blobs)
