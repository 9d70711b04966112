"""Converts a container image into guest layers, for `FROM oci:…` and for imports. `converted` caches the results."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from formation.core.errors import HostError, UnavailableError
from formation.core.files.os_errors import host_errors
from formation.core.ids import Digest
from formation.core.linux.architecture import NATIVE, Architecture
from formation.core.units import format_size
from formation.pack.manifest import BLOB_SIZE_MAX_BYTES
from formation.pack.oci.converted import ConvertedImages, OciBase, tag_keys
from formation.pack.oci.layer_worker import make_layers_in_worker
from formation.pack.oci.layers import VERSION, Conversion, SourceLayer
from formation.pack.oci.mirrors import Mirror
from formation.pack.oci.platforms import check_platform
from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.oci.runtime_config import run_defaults
from formation.pack.oci.schema import (
    check_container,
    parse_config,
)
from formation.pack.oci.source import Report, find_manifest, from_thread, open_source
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore

_LOCK_POLL_S = 0.2

MakeLayers = Callable[[Conversion, Report], None]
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
    make_layers: MakeLayers = _IN_WORKER,
) -> OciBase:
    """Convert a container image from a registry or a layout in `context_dir`, or find it in the cache.

    A cached image named by digest needs no request to the registry. A tag is resolved every time; if the registry is
    unreachable or busy, the image that the tag last named is used, with a warning.

    Args:
      registry: the client to use, instead of a new one with `mirrors`. Its process has ended on return.

    Raises:
      PlatformError: the image is not for `architecture`.
      UsageError: the image is missing, corrupt or unsafe.
      NotFoundError, DeniedError, UnavailableError: the registry request failed.
      HostError: the disk is full, or erofs-utils is missing.
    """
    images = ConvertedImages(cache_dir, architecture)
    try:
        async with registry or RegistryWorker(reference, mirrors) as client:
            cached = await _find_cached(reference, images, client, report)
            return cached or await _convert(reference, context_dir, images, client, report, make_layers)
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
    make_layers: MakeLayers,
) -> OciBase:
    what, directory, wanted = str(reference), images.directory, (images.architecture,)
    async with _locked(directory, report), _work_directory(directory) as work:
        store = BlobStore(directory)
        await trio.to_thread.run_sync(store.prepare)
        async with open_source(
            reference, context_dir=context_dir, store=store, work=work, report=report, registry=registry
        ) as source:
            found = await find_manifest(source, reference, wanted)
            digest, manifest = found.digest, found.manifest

            async def link(image: OciBase) -> OciBase:
                image = replace(image, source=found.source, offered=found.offered or wanted)
                await trio.to_thread.run_sync(images.link, (found.source, *tag_keys(reference)), image)
                return image

            if known := await trio.to_thread.run_sync(images.find, digest):
                report(f"{what} is {digest[:19]} (cached)")
                return await link(known)
            check_container(manifest, what=what)
            config = parse_config(await source.read(manifest.config), manifest, what=what)
            check_platform(config, wanted, what=what)
            run = run_defaults(config.config, what=what)
            layers: list[SourceLayer] = []
            for number, (layer, diff_id) in enumerate(zip(manifest.layers, config.rootfs.diff_ids, strict=True), start=1):
                report(f"layer {number} of {len(manifest.layers)}, {format_size(layer.size)}")
                blob = await source.fetch(layer)
                layers.append(
                    SourceLayer(
                        digest=layer.digest,
                        diff_id=diff_id,
                        path=str(blob.path),
                        offset=blob.offset,
                        size_bytes=blob.size_bytes,
                    )
                )
            job = Conversion(
                work=str(work), what=what, layers=tuple(layers), layer_size_max_bytes=BLOB_SIZE_MAX_BYTES, version=VERSION
            )
            await trio.to_thread.run_sync(make_layers, job, from_thread(report))
        layer_digests = [layer.digest for layer in layers]
        made = await link(await trio.to_thread.run_sync(images.publish, work / "made", run, digest, layer_digests))
    report(f"{what} is {digest[:19]}, {format_size(sum(path.stat().st_size for path in made.layers))}")
    return made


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
    """Return the digests that lead to the image which a tag last named: its manifest's, and those of its indexes."""
    images = ConvertedImages(cache_dir, architecture)
    if (last := await trio.to_thread.run_sync(images.find_last, reference)) is None:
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
async def _locked(directory: Path, report: Report) -> AsyncIterator[None]:
    """Lock the cache directory against other nodes and builds on this host."""
    with host_errors(f"cannot use {directory}", hint="check that the directory is writable"):
        directory.mkdir(parents=True, exist_ok=True)
        fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        has_reported = False
        while not _try_lock(fd):
            if not has_reported:
                report("waiting for another build to finish fetching an image")
                has_reported = True
            await trio.sleep(_LOCK_POLL_S)
        yield
    finally:
        os.close(fd)


def _try_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@asynccontextmanager
async def _work_directory(directory: Path) -> AsyncIterator[Path]:
    """Create a scratch directory, removing any left by a crash. Converts OSError to HostError."""
    work = directory / "work"
    try:
        await trio.to_thread.run_sync(partial(shutil.rmtree, work, ignore_errors=True))
        work.mkdir(mode=0o700)
        yield work
    except OSError as exc:
        raise HostError(
            f"cannot unpack an image in {directory}: {exc.strerror}", hint="check that the disk is not full"
        ) from exc
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(partial(shutil.rmtree, work, ignore_errors=True))
