"""Converts a container image into guest layers, for `FROM oci:…` and for imports. `converted` caches the results.

A worker converts the layers from the lowest up, while the higher ones download. Several images may be converted at once. Each
download, guest layer and image has a lock, so what they share is made once.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.files.os_errors import host_errors
from formation.core.ids import Digest, check_digest
from formation.core.linux.architecture import NATIVE, Architecture
from formation.core.units import format_size
from formation.pack.manifest import BLOB_SIZE_MAX_BYTES
from formation.pack.oci.blob import BlobFile
from formation.pack.oci.converted import ConvertedImages, OciBase, tag_keys
from formation.pack.oci.layer_worker import make_layers_in_worker
from formation.pack.oci.layers import VERSION, Conversion, FetchLayer, SourceLayer, parts_of
from formation.pack.oci.mirrors import Mirror
from formation.pack.oci.platforms import check_platform
from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.oci.runtime_config import RunDefaults, run_defaults
from formation.pack.oci.schema import (
    Descriptor,
    Manifest,
    check_container,
    parse_config,
)
from formation.pack.oci.source import ImageSource, Report, find_manifest, from_thread, open_source
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore
from formation.pack.store.key_locks import key_lock
from formation.pack.store.reservations import SpaceReservations

# For each image; Docker's default.
DOWNLOAD_COUNT_MAX = 3
_LOCK_POLL_S = 0.1

MakeLayers = Callable[[Conversion, Report, FetchLayer], None]
_IN_WORKER: MakeLayers = partial(make_layers_in_worker, keep_going=trio.from_thread.check_cancelled)


async def oci_base(
    reference: BaseReference,
    *,
    context_dir: Path,
    cache_dir: Path,
    report: Report,
    architecture: Architecture = NATIVE,
    mirrors: Sequence[Mirror] = (),
    registry: RegistryWorker | None = None,
    space: SpaceReservations | None = None,
    make_layers: MakeLayers = _IN_WORKER,
) -> OciBase:
    """Convert a container image from a registry or a layout in `context_dir`, or find it in the cache.

    A cached image named by digest needs no request to the registry. A tag is resolved every time; if the registry is
    unreachable or busy, the image that the tag last named is used, with a warning.

    Args:
      registry: the client to use, instead of a new one with `mirrors`. It is closed on return.
      space: shared by the conversions that may run at once.

    Raises:
      PlatformError: the image is not for `architecture`.
      UsageError: the image is missing, corrupt or unsafe.
      NotFoundError, DeniedError, UnavailableError: the registry request failed.
      HostError: the disk is too full.
    """
    images, space = ConvertedImages(cache_dir, architecture), space or SpaceReservations()
    try:
        async with registry or RegistryWorker(reference, mirrors) as client:
            cached = await _find_cached(reference, images, client, report)
            return cached or await _convert(
                reference, context_dir, images, client, report, space=space, make_layers=make_layers
            )
    except UnavailableError as exc:
        if client.pinned or (last := await trio.to_thread.run_sync(images.find_last, reference)) is None:
            raise
        report(f"warning: {exc.message}; using {last.digest[:19]} from the cache, which may be out of date")
        return last


async def _convert(
    reference: BaseReference,
    context_dir: Path,
    images: ConvertedImages,
    registry: RegistryWorker,
    report: Report,
    *,
    space: SpaceReservations,
    make_layers: MakeLayers,
) -> OciBase:
    what, directory, wanted = str(reference), images.directory, (images.architecture,)
    async with _locked(directory, report), _work_directory(directory) as work:
        store = BlobStore(directory)
        await trio.to_thread.run_sync(store.make_directories)
        async with open_source(
            reference, context_dir=context_dir, store=store, work=work, report=report, registry=registry
        ) as source:
            found = await find_manifest(source, reference, wanted)
            async with _key_locked(directory, f"image {found.digest}"):
                if image := await trio.to_thread.run_sync(images.find, found.digest):
                    report(f"{what} is {found.digest[:19]} (cached)")
                else:
                    job, run = await _plan(source, found.manifest, images, work, what=what)
                    blobs = _LayerBlobs(source, found.manifest.layers, store, report)
                    needs = partial(blobs.needs, job, is_remote=reference.kind == "registry")
                    async with space.reserved(needs, directory, what=what):
                        await blobs.convert(job, make_layers)
                    digests = [layer.digest for layer in job.layers]
                    image = await trio.to_thread.run_sync(images.publish, work / "made", run, found.digest, digests)
                    report(f"{what} is {found.digest[:19]}, {format_size(sum(path.stat().st_size for path in image.layers))}")
        image = replace(image, source=found.source, offered=found.offered or wanted)
        await trio.to_thread.run_sync(images.link, (found.source, *tag_keys(reference)), image)
    return image


async def _plan(
    source: ImageSource, manifest: Manifest, images: ConvertedImages, work: Path, *, what: str
) -> tuple[Conversion, RunDefaults]:
    check_container(manifest, what=what)
    config = parse_config(await source.read(manifest.config), manifest, what=what)
    check_platform(config, (images.architecture,), what=what)
    run, layers = run_defaults(config.config, what=what), zip(manifest.layers, config.rootfs.diff_ids, strict=True)
    job = Conversion(
        cache=str(images.directory),
        work=str(work),
        what=what,
        layers=tuple(SourceLayer(digest=check_digest(layer.digest), diff_id=diff_id) for layer, diff_id in layers),
        workdir=run.workdir,
        env=run.env,
        layer_size_max_bytes=BLOB_SIZE_MAX_BYTES,
        version=VERSION,
    )
    return job, run


class _LayerBlobs:
    """Fetches the layers of one image for its conversion."""

    def __init__(self, source: ImageSource, layers: Sequence[Descriptor], store: BlobStore, report: Report) -> None:
        self._source, self._layers, self._store, self._report = source, layers, store, report
        self._locks = [trio.Lock() for _ in layers]
        self._fetched: dict[int, BlobFile] = {}

    def needs(self, job: Conversion, *, is_remote: bool) -> dict[str, int]:
        """Return the least space that each layer still needs. Blocks.

        A manifest has no unpacked sizes, but a guest layer is rarely smaller than its compressed source.
        """
        sizes = {}
        for layer in (self._layers[index] for index in _unconverted(job)):
            download_bytes = layer.size - self._store.received_bytes(Digest(layer.digest)) if is_remote else 0
            sizes[layer.digest] = download_bytes + (layer.size if layer.media_type.endswith(("gzip", "zstd")) else 0)
        return sizes

    async def convert(self, job: Conversion, make_layers: MakeLayers) -> None:
        """Run the conversion, and download ahead of it. The first failure ends both."""
        waiting, failures = iter(_unconverted(job)), list[Exception]()

        async def download() -> None:
            for index in waiting:
                await self._fetch(index, is_needed=False)

        async def convert() -> None:
            await trio.to_thread.run_sync(make_layers, job, from_thread(self._report), partial(trio.from_thread.run, self._get))
            nursery.cancel_scope.cancel()

        async def attempt(work: Callable[[], Awaitable[None]]) -> None:
            try:
                await work()
            except (FormationError, OSError) as exc:
                failures.append(exc)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for work in (*[download] * DOWNLOAD_COUNT_MAX, convert):
                nursery.start_soon(attempt, work)
        if failures:
            raise failures[0]

    async def _get(self, index: int) -> BlobFile:
        await self._fetch(index, is_needed=True)
        return self._fetched[index]

    async def _fetch(self, index: int, *, is_needed: bool) -> None:
        """A blob that is already there is verified only when it is needed, because another image may be converting it."""
        layer = self._layers[index]
        async with self._locks[index]:
            if index in self._fetched:
                return
            async with _key_locked(self._store.root, f"blob {layer.digest}"):
                if is_needed or not self._store.has_blob(Digest(layer.digest)):
                    self._report(f"layer {index + 1} of {len(self._layers)}, {format_size(layer.size)}")
                    self._fetched[index] = await self._source.fetch(layer)


def _unconverted(job: Conversion) -> list[int]:
    return [index for part in parts_of(job) if not part.entry.exists() for index in part.indices]


async def find_converted(
    reference: BaseReference, wanted: Sequence[Architecture], *, cache_dir: Path, registry: RegistryWorker
) -> Architecture | None:
    """Return the architecture for which `oci_base` would take a registry's image from the cache. Raises like `oci_base`.

    That is the first of `wanted`, unless the cache shows that the image lacks it.
    """
    if reference.kind != "registry":
        return None
    key = Digest(reference.digest) if reference.digest else tag_keys(reference)[0]
    images = ConvertedImages(cache_dir, wanted[0])
    for other in (ConvertedImages(cache_dir, each) for each in wanted[1:]):
        known = await trio.to_thread.run_sync(other.find, key)
        if known and wanted[0] not in known.offered:
            images = other
    try:
        if await _find_cached(reference, images, registry, lambda _: None):
            return images.architecture
        if await trio.to_thread.run_sync(images.find_last, reference):
            # The tag has moved. Only a GET shows whether the registry will serve the new image.
            registry.begin_session()
            await registry.fetch_document(reference.tag or "latest")
    except UnavailableError:
        if registry.pinned:
            raise
        return images.architecture
    return None


async def registry_digests(reference: BaseReference, *, cache_dir: Path, architecture: Architecture = NATIVE) -> list[str]:
    """Return the digests that lead to the image which a reference last named: its manifest's, and those of its indexes."""
    images = ConvertedImages(cache_dir, architecture)
    find = partial(images.find, Digest(reference.digest)) if reference.digest else partial(images.find_last, reference)
    if (last := await trio.to_thread.run_sync(find)) is None:
        return []
    return [last.digest, *await trio.to_thread.run_sync(images.aliases, last.digest)]


async def _find_cached(
    reference: BaseReference, images: ConvertedImages, registry: RegistryWorker, report: Report
) -> OciBase | None:
    """Find an image by its digest, or by the digest that its tag has now.

    Raises:
      UnavailableError: the tag cannot be resolved, and the cache has an image for it.
    """
    digest = Digest(reference.digest) if reference.digest else None
    if tag_keys(reference):
        try:
            # A failed credential helper is reported by the download, if there is one.
            registry.begin_session()
            digest = await registry.resolve_tag(reference.tag or "latest")
        except UnavailableError:
            # Without a fallback, the download retries.
            if await trio.to_thread.run_sync(images.find_last, reference):
                raise
    known = await trio.to_thread.run_sync(images.find, digest) if digest else None
    if known:
        await trio.to_thread.run_sync(images.link, tag_keys(reference), known)
        report(f"{reference} (cached)" if reference.digest else f"{reference} is {known.digest[:19]} (cached)")
    return known


@asynccontextmanager
async def _key_locked(directory: Path, key: str) -> AsyncIterator[None]:
    while True:
        with key_lock(directory, key, waits=False) as is_locked:
            if is_locked:
                yield
                return
        await trio.sleep(_LOCK_POLL_S)


@asynccontextmanager
async def _locked(directory: Path, report: Report) -> AsyncIterator[None]:
    """Lock the cache directory against eviction and older nodes. Its only user removes what a crash has left."""
    with host_errors(f"cannot use {directory}", hint="check that the directory is writable"):
        directory.mkdir(parents=True, exist_ok=True)
        fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if any(directory.glob("work/*")) and _try_lock(fd, fcntl.LOCK_EX):
            await trio.to_thread.run_sync(partial(shutil.rmtree, directory / "work", ignore_errors=True))
        has_reported = False
        while not _try_lock(fd, fcntl.LOCK_SH):
            if not has_reported:
                report("waiting for another build to finish fetching an image")
                has_reported = True
            await trio.sleep(_LOCK_POLL_S)
        yield
    finally:
        os.close(fd)


def _try_lock(fd: int, kind: int) -> bool:
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@asynccontextmanager
async def _work_directory(directory: Path) -> AsyncIterator[Path]:
    """Create a scratch directory. Converts OSError to HostError."""
    with host_errors(f"cannot unpack an image in {directory}", hint="check that the disk is not full"):
        (directory / "work").mkdir(exist_ok=True)
        work = Path(tempfile.mkdtemp(dir=directory / "work"))
        try:
            yield work
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(partial(shutil.rmtree, work, ignore_errors=True))
