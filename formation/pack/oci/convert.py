"""Converts a container image into guest layers, for `FROM oci:…` and for imports.

Results are cached in a directory that the nodes of a host may share:

| `oci/` | content |
|---|---|
| `images/HEX-VERSION/` | a converted image: `N.erofs`, lowest first, and `run.json` |
| `images/HEX-VERSION/N.KEY` | empty; KEY identifies the source layers of `N.erofs`, which other images may reuse |
| `images/HEX-VERSION`, as a link | the converted image for an index's digest, or for a tag when it was last resolved |
| `blobs/`, `partial/` | recently downloaded layers, for other images that share them |
| `lock` | held while changing the directory |
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import trio

from formation.core.errors import HostError, UnavailableError
from formation.core.files.atomic_write import publish_directory
from formation.core.ids import Digest, digest_of
from formation.core.units import format_size
from formation.pack.manifest import BLOB_SIZE_MAX_BYTES
from formation.pack.oci.layer_worker import make_layers_in_worker
from formation.pack.oci.layers import VERSION, Conversion, SourceLayer
from formation.pack.oci.mirrors import Mirror
from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.oci.runtime_config import RunDefaults, run_defaults
from formation.pack.oci.schema import (
    check_container,
    parse_config,
)
from formation.pack.oci.source import Report, from_thread, open_source, pick_manifest
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore
from formation.pack.store.caches import MONTH_S, TEMPORARY, WEEK_S, Cache, mark_used

_LOCK_POLL_S = 0.2

MakeLayers = Callable[[Conversion, Report], None]
_IN_WORKER: MakeLayers = partial(make_layers_in_worker, keep_going=trio.from_thread.check_cancelled)


@dataclass(frozen=True, slots=True, kw_only=True)
class OciBase:
    """A converted container image."""

    digest: Digest
    """The digest of the image's linux/amd64 manifest."""
    layers: tuple[Path, ...]
    """EROFS files in the cache, lowest first. Copy or link them to keep them."""
    run: RunDefaults
    """The image's run settings."""


def oci_caches(cache_dir: Path) -> tuple[Cache, ...]:
    """Describe what `oci_base` leaves in the cache directory."""
    cache = partial(Cache, directory=cache_dir / "oci", lock_file=cache_dir / "oci" / "lock")
    return (
        cache(name="downloaded layers", pattern="blobs/*/*", idle_max_s=WEEK_S),
        cache(name="downloaded layers", pattern="partial/*", idle_max_s=WEEK_S),
        cache(name="converted images", pattern="images/*", idle_max_s=MONTH_S),
        cache(name=TEMPORARY, pattern="work", idle_max_s=0.0),
    )


async def oci_base(
    reference: BaseReference,
    *,
    context_dir: Path,
    cache_dir: Path,
    report: Report,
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
      UsageError: the image is missing, not for linux/amd64, corrupt or unsafe.
      NotFoundError, DeniedError, UnavailableError: the registry request failed.
      HostError: the disk is full, or erofs-utils is missing.
    """
    directory = cache_dir / "oci"
    try:
        async with registry or RegistryWorker(reference, mirrors) as client:
            cached = await _find_cached(reference, directory, client, report)
            return cached or await _convert(reference, context_dir, directory, client, report, make_layers)
    except UnavailableError as exc:
        if (last := await _find_last(reference, directory)) is None:
            raise
        report(f"warning: {exc.message}; using {last.digest[:19]} from the cache, which may be out of date")
        return last


async def _convert(
    reference: BaseReference,
    context_dir: Path,
    directory: Path,
    registry: RegistryWorker,
    report: Report,
    make_layers: MakeLayers,
) -> OciBase:
    what = str(reference)
    async with _locked(directory, report), _work_directory(directory) as work:
        store = BlobStore(directory)
        await trio.to_thread.run_sync(store.prepare)
        async with open_source(
            reference, context_dir=context_dir, store=store, work=work, report=report, registry=registry
        ) as source:
            document = await source.find(reference.tag, reference.digest)
            digest, manifest = await pick_manifest(source, document, what=what)
            aliases = (digest_of(document), *_tag_keys(reference))
            if known := await trio.to_thread.run_sync(_find_converted, directory, digest):
                await trio.to_thread.run_sync(_link, directory, aliases, digest)
                report(f"{what} is {digest[:19]} (cached)")
                return known
            check_container(manifest, what=what)
            config = parse_config(await source.read(manifest.config), manifest, what=what)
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
        made = await trio.to_thread.run_sync(_publish, work, directory, run, digest)
        await trio.to_thread.run_sync(_link, directory, aliases, digest)
    report(f"{what} is {digest[:19]}, {format_size(sum(path.stat().st_size for path in made.layers))}")
    return made


async def is_converted(reference: BaseReference, *, cache_dir: Path, registry: RegistryWorker) -> bool:
    """Whether `oci_base` would take a registry's image from the cache. Raises like `oci_base`."""
    directory = cache_dir / "oci"
    try:
        if reference.kind == "registry" and await _find_cached(reference, directory, registry, lambda _: None):
            return True
        if await _find_last(reference, directory):
            # The tag has moved. Only a GET shows whether the registry will serve the new image.
            registry.begin_session()
            await registry.fetch_document(reference.tag or "latest")
    except UnavailableError:
        return True
    return False


async def registry_digests(reference: BaseReference, *, cache_dir: Path) -> list[str]:
    """Return the digests that lead to the image which a tag last named: its manifest's, and those of its indexes."""
    directory = cache_dir / "oci"
    if (last := await _find_last(reference, directory)) is None:
        return []
    target = _converted_directory(directory, last.digest)

    def aliases() -> list[Path]:
        links = (path for path in target.parent.iterdir() if path.is_symlink() and path.readlink().name == target.name)
        return sorted(links, key=lambda path: -path.lstat().st_mtime)

    return [last.digest, *(f"sha256:{path.name.partition('-')[0]}" for path in await trio.to_thread.run_sync(aliases))]


async def _find_cached(reference: BaseReference, directory: Path, registry: RegistryWorker, report: Report) -> OciBase | None:
    """Find an image by its digest, or by the digest that its tag has now.

    Raises:
      UnavailableError: the tag cannot be resolved, and `_find_last` has an image for it.
    """
    digest = Digest(reference.digest) if reference.digest else None
    if _tag_keys(reference):
        try:
            # A failed credential helper is reported by the download, if there is one.
            registry.begin_session()
            digest = await registry.resolve_tag(reference.tag or "latest")
        except UnavailableError:
            # Without a fallback, the download retries.
            if await _find_last(reference, directory):
                raise
    known = await trio.to_thread.run_sync(_find_converted, directory, digest) if digest else None
    if known:
        await trio.to_thread.run_sync(_link, directory, _tag_keys(reference), known.digest)
        report(f"{reference} (cached)" if reference.digest else f"{reference} is {known.digest[:19]} (cached)")
    return known


async def _find_last(reference: BaseReference, directory: Path) -> OciBase | None:
    """Find the image that a registry's tag named when it was last resolved."""
    keys = _tag_keys(reference)
    return await trio.to_thread.run_sync(_find_converted, directory, keys[0]) if keys else None


def _tag_keys(reference: BaseReference) -> tuple[Digest, ...]:
    """Return the cache key of a reference to a registry's tag, and nothing for any other reference."""
    if reference.kind != "registry" or reference.digest:
        return ()
    return (digest_of(f"tag {reference.host}/{reference.name}:{reference.tag or 'latest'}".encode()),)


def _converted_directory(directory: Path, digest: Digest) -> Path:
    return directory / "images" / f"{digest.removeprefix('sha256:')}-{VERSION}"


def _find_converted(directory: Path, digest: Digest) -> OciBase | None:
    made = _converted_directory(directory, digest).resolve()
    try:
        run = msgspec.json.decode((made / "run.json").read_bytes(), type=RunDefaults)
    except (OSError, msgspec.MsgspecError):
        return None
    mark_used(made)
    own = Digest(f"sha256:{made.name.partition('-')[0]}")
    return OciBase(digest=own, layers=tuple(sorted(made.glob("*.erofs"))), run=run)


def _link(directory: Path, aliases: Iterable[Digest], digest: Digest) -> None:
    """Make each alias name a converted image. A failure only costs a later request, so it is ignored."""
    target = _converted_directory(directory, digest)
    for alias in set(aliases) - {digest}:
        with suppress(OSError):
            link = _converted_directory(directory, alias)
            if link.resolve() != target.resolve():
                link.unlink(missing_ok=True)
                link.symlink_to(target.name)


def _publish(work: Path, directory: Path, run: RunDefaults, digest: Digest) -> OciBase:
    """Move a converted image into the cache, and remove the aliases of evicted ones."""
    (work / "made" / "run.json").write_bytes(msgspec.json.encode(run))
    target = _converted_directory(directory, digest)
    target.parent.mkdir(exist_ok=True)
    # Remove an unreadable earlier entry.
    shutil.rmtree(target, ignore_errors=True)
    publish_directory(work / "made", target)
    for link in target.parent.iterdir():
        if not link.exists():
            link.unlink(missing_ok=True)
    made = _find_converted(directory, digest)
    assert made is not None
    return made


@asynccontextmanager
async def _locked(directory: Path, report: Report) -> AsyncIterator[None]:
    """Lock the cache directory against other nodes and builds on this host."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as exc:
        raise HostError(f"cannot use {directory}: {exc.strerror}", hint="check that the directory is writable") from exc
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
