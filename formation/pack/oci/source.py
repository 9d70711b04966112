"""Sources of container images: a registry, an OCI layout (directory or tar), or a `docker save` archive.

Local sources are read in place, so a blob in a tar is a range of that file. Every blob is verified against its digest when
read, so a link that leads out of a layout exposes nothing.
Source: OCI image specification 1.1, image-layout.md; Docker image specification 1.2, "Combined Image JSON + Filesystem
Changeset".
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
import stat
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec
import trio

from formation.core.errors import UsageError
from formation.core.files.containment import stays_inside
from formation.core.ids import Digest, check_digest, digest_of
from formation.core.linux.architecture import Architecture
from formation.core.units import MIB, format_size
from formation.pack.oci.blob import BlobFile, ByteProgress, open_compressed, plain_tar
from formation.pack.oci.platforms import architecture_of, check_platform, offered_by, pick_platform
from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.oci.schema import (
    CONFIG_TYPES,
    DOCUMENT_SIZE_MAX_BYTES,
    INDEX_DEPTH_MAX,
    INDEX_TYPES,
    MANIFEST_TYPES,
    Descriptor,
    Document,
    Manifest,
    check_container,
    parse_config,
    parse_document,
    parse_saved,
    pick_tagged,
)
from formation.pack.oci.tar import TarReader
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore
from formation.pack.store.caches import mark_used

# Ample for 500 layers and a layout's other files.
_MEMBER_COUNT_MAX = 10_000
_READ_SIZE_BYTES = 1 * MIB
# How much of a compressed file is read to see whether it can be an image. It takes a fraction of a second.
_PREVIEW_SIZE_BYTES = 32 * MIB
_INDEX_FILES = ("index.json", "manifest.json")
_BLOB_NAME = re.compile(r"[0-9a-f]{64}")
# `docker load` accepts any name for a layer, and some build tools do not use the digest.
_LAYER_NAME = re.compile(r"\.(tar|tgz)\b|layer")
_HINT = "give an OCI layout, a tar of one, or the output of docker save"


Report = Callable[[str], None]
"""Receives progress messages in the caller's thread."""


class ImageSource(Protocol):
    """A source of manifests and blobs."""

    async def find(self, tag: str, digest: str) -> bytes:
        """Return the manifest or index for a tag or digest, or for the default image if both are empty."""

    async def available(self, entries: Sequence[Descriptor]) -> Sequence[Descriptor]:
        """Return the entries of an index that are worth choosing from."""

    async def read(self, descriptor: Descriptor) -> bytes:
        """Return a manifest, index or config, verified against its digest."""

    async def fetch(self, descriptor: Descriptor) -> BlobFile:
        """Return a blob's location on disk. The caller must verify its content."""


class RegistrySource:
    """An `ImageSource` for one repository of a registry. It downloads blobs into `store`."""

    def __init__(self, registry: RegistryWorker, store: BlobStore) -> None:
        self._registry, self._store = registry, store

    async def find(self, tag: str, digest: str) -> bytes:
        """Request the manifest or index for a digest or tag; the default is `latest`."""
        return await self._registry.fetch_document(digest or tag or "latest")

    async def available(self, entries: Sequence[Descriptor]) -> Sequence[Descriptor]:
        """Return all entries."""
        return entries

    async def read(self, descriptor: Descriptor) -> bytes:
        """Download a manifest, index or config, and verify it."""
        _check_small(descriptor)
        # Registries serve manifests and blobs at different endpoints.
        if descriptor.media_type in (*INDEX_TYPES, *MANIFEST_TYPES):
            return await self._registry.fetch_document(check_digest(descriptor.digest))
        return await self._registry.fetch_small(check_digest(descriptor.digest))

    async def fetch(self, descriptor: Descriptor) -> BlobFile:
        """Download a blob into the store, unless it is already there."""
        digest, size_bytes = check_digest(descriptor.digest), descriptor.size
        if not await trio.to_thread.run_sync(lambda: self._store.check_blob(digest, size_bytes=size_bytes)):
            await self._registry.fetch_blob(digest, self._store, size_bytes=size_bytes)
        mark_used(self._store.path_of(digest))
        return BlobFile(path=self._store.path_of(digest), size_bytes=size_bytes, is_verified=True)


class LocalSource:
    """An `ImageSource` for a local directory or tar; see `open_local`."""

    def __init__(self, find_file: Callable[[str], BlobFile | None], *, what: str, report: Report) -> None:
        self._find_file, self._what, self._progress = find_file, what, ByteProgress(report, "hashed")
        self._saved: dict[str, BlobFile] = {}
        """The blobs of a `docker save` archive, by digest."""

    async def find(self, tag: str, digest: str) -> bytes:
        """Read the manifest or index for a tag or digest, or for the only image."""
        if self._find_file("index.json") is None:
            return await trio.to_thread.run_sync(self._find_saved, tag)
        index = parse_document(await trio.to_thread.run_sync(self._read_file, "index.json"), what=f"index.json of {self._what}")
        if isinstance(index, Manifest):
            raise UsageError(f"index.json of {self._what} is a manifest, not an index", hint=_HINT)
        entries = pick_tagged(index, tag=tag, digest=digest, what=self._what)
        return await self.read(entries[0]) if len(entries) == 1 else msgspec.json.encode(Document(manifests=entries))

    async def available(self, entries: Sequence[Descriptor]) -> Sequence[Descriptor]:
        """Return the entries whose blobs are here. `docker save` keeps the whole index, but only the pulled platforms."""
        return await trio.to_thread.run_sync(lambda: [each for each in entries if self._locate(each.digest)]) or entries

    def _locate(self, digest: str) -> BlobFile | None:
        return self._saved.get(digest) or self._find_file(f"blobs/sha256/{digest.removeprefix('sha256:')}")

    async def read(self, descriptor: Descriptor) -> bytes:
        """Read a manifest, index or config, and verify it."""
        _check_small(descriptor)
        blob = await self.fetch(descriptor)
        data = await trio.to_thread.run_sync(_read_blob, blob)
        if digest_of(data) != descriptor.digest:
            raise UsageError(f"blob {descriptor.digest[:19]} in {self._what} does not match its digest", hint="copy it again")
        return data

    async def fetch(self, descriptor: Descriptor) -> BlobFile:
        """Locate a blob and check its size. The caller must verify its content."""
        digest = check_digest(descriptor.digest)
        blob = self._locate(digest)
        if blob is None or blob.size_bytes != descriptor.size:
            why = "lacks" if blob is None else "has the wrong size for"
            raise UsageError(f"{self._what} {why} blob {digest[:19]}", hint="copy it again, with all its blobs")
        return blob

    def _find_saved(self, tag: str) -> bytes:
        """Create a manifest for a `docker save` archive, which has none."""
        config_name, layer_names = parse_saved(self._read_file("manifest.json"), tag=tag, what=f"manifest.json of {self._what}")
        config = self._describe(config_name, CONFIG_TYPES[1])
        layers = [self._describe(name, "application/vnd.docker.image.rootfs.diff.tar") for name in layer_names]
        return msgspec.json.encode(Manifest(config=config, layers=layers), order="sorted")

    def _describe(self, name: str, media_type: str) -> Descriptor:
        blob = self._find_file(name)
        if blob is None:
            raise UsageError(f"{self._what} lacks {name[:200]!r}", hint=_HINT)
        digest = _digest_of_part(blob, self._progress)
        self._saved[digest] = blob
        return Descriptor(digest=digest, size=blob.size_bytes, media_type=media_type)

    def _read_file(self, name: str) -> bytes:
        blob = self._find_file(name)
        if blob is None:
            raise UsageError(f"{self._what} has neither index.json nor manifest.json", hint=_HINT)
        if blob.size_bytes > DOCUMENT_SIZE_MAX_BYTES:
            raise UsageError(f"{name} of {self._what} is too large ({format_size(blob.size_bytes)})", hint=_HINT)
        return _read_blob(blob)


@asynccontextmanager
async def open_source(
    reference: BaseReference, *, context_dir: Path, store: BlobStore, work: Path, report: Report, registry: RegistryWorker
) -> AsyncIterator[ImageSource]:
    """Open the source for a `registry` or `layout` reference.

    Args:
      context_dir: the directory that a layout's path is relative to.
      store: receives blobs from a registry.
      work: scratch space for decompressing a tar.

    Raises:
      UsageError: the path is not an image source.
      OSError: a disk error.
    """
    if reference.kind == "layout":
        path = context_dir / reference.name
        if not stays_inside(path, context_dir):
            raise UsageError(f"{reference} is outside the build context", hint="copy the image into the build context")
        yield await trio.to_thread.run_sync(
            partial(open_local, path, what=str(reference), work=work, report=from_thread(report))
        )
        return
    assert reference.kind == "registry", reference.kind
    registry.begin_session(report)
    yield RegistrySource(registry, store)


def from_thread(report: Report) -> Report:
    """Wrap `report` for a trio worker thread. Each report also ends the work if its task was cancelled."""

    def wrapped(text: str) -> None:
        trio.from_thread.check_cancelled()
        trio.from_thread.run_sync(report, text)

    return wrapped


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundManifest:
    """The manifest that a reference leads to."""

    digest: Digest
    manifest: Manifest
    source: Digest
    """What the reference names: the outermost index, or the manifest if there is none."""
    architecture: Architecture | None
    """The architecture that an index gives; None if only the image's config states it."""
    offered: tuple[Architecture, ...]
    """The supported architectures that the index lists."""


async def find_manifest(source: ImageSource, reference: BaseReference, wanted: Sequence[Architecture]) -> FoundManifest:
    """Find an image's manifest. From an index, choose the first architecture of `wanted` that it has.

    Raises:
      PlatformError: the index has none of them.
      FormationError: the source failed, or a document is invalid.
    """
    what, data = str(reference), await source.find(reference.tag, reference.digest)
    outermost, architecture = digest_of(data), None
    offered: tuple[Architecture, ...] = ()
    for _ in range(INDEX_DEPTH_MAX + 1):
        document = parse_document(data, what=what)
        if isinstance(document, Manifest):
            return FoundManifest(
                digest=digest_of(data), manifest=document, source=outermost, architecture=architecture, offered=offered
            )
        entries = await source.available(document)
        entry = pick_platform(entries, wanted, what=what)
        architecture, offered = architecture_of(entry.platform) or architecture, offered or offered_by(entries)
        data = await source.read(entry)
    raise UsageError(f"{what} has too many nested indexes", hint="name its manifest by digest")


async def read_architecture(
    source: ImageSource, manifest: Manifest, wanted: Sequence[Architecture], *, what: str
) -> Architecture:
    """Return the architecture in a container image's config. Raises like `find_manifest`."""
    check_container(manifest, what=what)
    return check_platform(parse_config(await source.read(manifest.config), manifest, what=what), wanted, what=what)


def open_local(path: Path, *, what: str, work: Path, report: Report = lambda _: None) -> LocalSource:
    """Open a directory or tar, which must not change while in use. Blocks. A compressed tar is unpacked into `work`.

    Raises:
      UsageError: the path is neither, or is corrupt.
      OSError: a disk error.
    """
    check_local(path, what=what)
    if path.is_dir():
        return LocalSource(lambda name: _file_in(path, name), what=what, report=report)
    members = _index_tar(plain_tar(path, work / "plain.tar", what=what, report=report), what=what)
    return LocalSource(members.get, what=what, report=report)


def check_local(path: Path, *, what: str) -> None:
    """Reject a path that is evidently not an image, without reading much of it. Blocks, and raises like `open_local`."""
    if path.is_dir():
        may_be_image = any(_file_in(path, name) for name in _INDEX_FILES)
    elif _regular_file(path) is None:
        raise UsageError(f"{what} does not exist or is not a regular file", hint=_HINT)
    else:
        with open_compressed(path, what=what) as tar:
            if tar is None:
                may_be_image = not _index_tar(path, what=what).keys().isdisjoint(_INDEX_FILES)
            else:
                may_be_image = _starts_like_an_image(TarReader(tar, what=what))
    if not may_be_image:
        raise UsageError(f"{what} is not an image: it has neither index.json nor manifest.json", hint=_HINT)


def _starts_like_an_image(reader: TarReader) -> bool:
    """Whether an archive has an index, or a blob named by its digest, near its start. The index often comes last."""
    size_bytes = 0
    for count, member in enumerate(reader):
        if posixpath.normpath(member.name) in _INDEX_FILES or _BLOB_NAME.search(member.name):
            return True
        size_bytes += member.size_bytes
        if size_bytes > _PREVIEW_SIZE_BYTES:
            return _LAYER_NAME.search(member.name) is not None
        if count > _MEMBER_COUNT_MAX:
            break
    return False


def _file_in(directory: Path, name: str) -> BlobFile | None:
    """Return a regular file of a layout. A link that leaves the directory could name any file of the node."""
    if name.startswith("/") or ".." in name.split("/") or "\0" in name:
        return None
    return _regular_file(directory / name) if stays_inside(directory / name, directory) else None


def _regular_file(path: Path) -> BlobFile | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return BlobFile(path=path, size_bytes=status.st_size) if stat.S_ISREG(status.st_mode) else None


def _index_tar(path: Path, *, what: str) -> Mapping[str, BlobFile]:
    """Map each file's name to its range in the tar."""
    members: dict[str, BlobFile] = {}
    links: dict[str, str] = {}
    with path.open("rb") as file:
        reader = TarReader(file, what=what)
        for count, member in enumerate(reader):
            name = posixpath.normpath(member.name)
            if member.kind == "file":
                members[name] = BlobFile(path=path, offset=file.tell(), size_bytes=member.size_bytes)
            elif member.kind in ("link", "hardlink"):
                start = posixpath.dirname(name) if member.kind == "link" else ""
                links[name] = posixpath.normpath(posixpath.join(start, member.target))
            reader.seek_past(file, file_size_bytes=os.fstat(file.fileno()).st_size)
            if count >= _MEMBER_COUNT_MAX:
                raise UsageError(f"{what} has more than {_MEMBER_COUNT_MAX} files", hint=_HINT)
    # Docker stores a shared layer once, and may write a link to it first.
    return {name: members[target] for name, target in links.items() if target in members} | members


def _read_blob(blob: BlobFile) -> bytes:
    with blob.path.open("rb") as file:
        return os.pread(file.fileno(), min(blob.size_bytes, DOCUMENT_SIZE_MAX_BYTES), blob.offset)


def _digest_of_part(blob: BlobFile, progress: ByteProgress) -> Digest:
    digest = hashlib.sha256()
    left = blob.size_bytes
    with blob.path.open("rb") as file:
        file.seek(blob.offset)
        while left and (piece := file.read(min(left, _READ_SIZE_BYTES))):
            digest.update(piece)
            left -= len(piece)
            progress.add(len(piece))
    return Digest(f"sha256:{digest.hexdigest()}")


def _check_small(descriptor: Descriptor) -> None:
    if descriptor.size > DOCUMENT_SIZE_MAX_BYTES:
        raise UsageError(
            f"{descriptor.digest[:19]} is too large for a manifest or config ({format_size(descriptor.size)})", hint=_HINT
        )
