"""The index of complete local images: one marker file each, `images/<hex of the manifest's digest>`.

A marker is empty or contains `pinned`, and its mtime is the image's last use. It is created after the image's last blob. At
startup, the marker of an image with missing blobs is removed. Only blobs of indexed images are served to peers.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import structlog

from formation.core.clock import NS_PER_MS
from formation.core.codec import Hash
from formation.core.errors import DecodeError, HostError
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.ids import Digest, is_digest
from formation.pack.manifest import MANIFEST_SIZE_MAX_BYTES, BlobRef, ImageManifest, manifest_bytes, parse_manifest
from formation.pack.store.blobs import BlobStore, digest_of_file
from formation.pack.store.chunker import chunk_file
from formation.pack.store.chunks import CHUNK_SIZE_MAX_BYTES, chunk_list_bytes, parse_chunk_list

PINNED = b"pinned"

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageMarker:
    """An image's local metadata."""

    blobs: Mapping[Digest, int]
    """The size in bytes of each blob that it needs, including its manifest."""
    used_ms: int
    """When it was last built, pulled or booted, in milliseconds since the Unix epoch."""
    is_pinned: bool


class ImageIndex:
    """The complete images of one node, whose image directory is `root`."""

    def __init__(self, root: Path, store: BlobStore) -> None:
        self.root, self._directory, self._store = root, root / "images", store
        self.held: dict[Digest, ImageManifest] = {}
        self.marks: dict[Digest, ImageMarker] = {}
        self._served: set[Digest] = set()

    def recover(self) -> None:
        """Load the index at startup. Blocks.

        Raises:
          HostError: a marker or manifest is unreadable or has an unknown format. Skipping it would let the garbage collector
            delete the image's blobs.
        """
        self._store.prepare()
        with host_errors(f"cannot use {self._directory}", hint="check that the directory is writable"):
            self._directory.mkdir(exist_ok=True)
            for mark in sorted(self._directory.iterdir()):
                digest = Digest("sha256:" + mark.name)
                manifest = self._read_marked(mark, digest) if is_digest(digest) else None
                if manifest is not None and all(self._store.has_blob(Digest(blob.digest)) for blob in manifest.blobs):
                    self.add(digest, manifest)
                else:
                    log.warning("image.incomplete", digest=digest)
                    mark.unlink()

    def _read_marked(self, mark: Path, digest: Digest) -> ImageManifest | None:
        """Return a marked image's manifest, or None if the manifest is missing or its digest proves it corrupt."""
        path, forget = self._store.path_of(digest), f"or remove {mark} to give up this node's copy of the image"
        upgrade = f"run the newer version of Formation that wrote it, {forget}"
        try:
            if mark.read_bytes() not in (b"", PINNED):
                raise HostError(f"image marker {mark} has an unknown format", hint=upgrade)
            return parse_manifest(path.read_bytes()) if digest_of_file(path) == digest else None
        except FileNotFoundError:
            return None
        except OSError as exc:
            hint = f"check the file's owner and mode and the disk, {forget}"
            raise HostError(f"cannot read {exc.filename or path}: {exc.strerror}", hint=hint) from exc
        except DecodeError as exc:
            raise HostError(f"{path} has an unknown format: {exc.message}", hint=upgrade) from exc

    def mark(self, digest: Digest, *, is_pinned: bool | None = None) -> None:
        """Record that an image is complete and was just used, and optionally set its pin. Blocks; raises HostError
        on failure.
        """
        path = self._path_of(digest)
        with disk_errors(self._directory):
            if is_pinned is not None or not path.exists():
                replace_durably(path, PINNED if is_pinned else b"")
            else:
                os.utime(path)
            if digest in self.marks:
                status = path.stat()
                used_ms, is_pinned = status.st_mtime_ns // NS_PER_MS, status.st_size > 0
                self.marks[digest] = replace(self.marks[digest], used_ms=used_ms, is_pinned=is_pinned)

    def unmark(self, digest: Digest) -> None:
        """Remove an image's marker. Raises HostError on a disk error."""
        with host_errors(f"disk error at {self._directory}", hint="check that the directory is writable"):
            self._path_of(digest).unlink(missing_ok=True)

    def add(self, digest: Digest, manifest: ImageManifest) -> None:
        """Add a marked image to the in-memory index, and start serving it."""
        sizes = {digest: len(manifest_bytes(manifest))} | {Digest(blob.digest): blob.size_bytes for blob in manifest.blobs}
        blobs = {name: sizes[name] if name in sizes else self._store.size_of(name) for name in names_of(digest, manifest)}
        try:
            status = self._path_of(digest).stat()
            used_ms, is_pinned = status.st_mtime_ns // NS_PER_MS, status.st_size > 0
        except OSError:
            used_ms, is_pinned = 0, False
        self.held[digest] = manifest
        self.marks[digest] = ImageMarker(blobs=blobs, used_ms=used_ms, is_pinned=is_pinned)
        self._served.update(blobs)

    def forget(self, digest: Digest) -> None:
        """Stop listing and serving an image that is being removed or has a corrupt blob."""
        if self.held.pop(digest, None) is not None:
            del self.marks[digest]
            self._served = {name for mark in self.marks.values() for name in mark.blobs}

    def _path_of(self, digest: Digest) -> Path:
        return self._directory / digest.removeprefix("sha256:")

    def find_blob(self, digest: Digest) -> Path | None:
        """Return a blob's path if it may be served to peers."""
        return self._store.path_of(digest) if digest in self._served else None

    def list_all_chunks(self, manifest: ImageManifest) -> ImageManifest:
        """Return a new image's manifest with chunk lists, which peers need to pull it. Blocks; raises HostError on failure."""
        return msgspec.structs.replace(
            manifest,
            kernel=self.list_chunks(manifest.kernel),
            initramfs=tuple(map(self.list_chunks, manifest.initramfs)),
            layers=tuple(layer if layer.chunks else self.list_chunks(layer) for layer in manifest.layers),
        )

    def list_chunks(self, blob: BlobRef) -> BlobRef:
        """Return `blob` with its chunk list, reusing another image's if possible. Blocks; raises HostError on failure."""
        if blob.size_bytes <= CHUNK_SIZE_MAX_BYTES:
            return msgspec.structs.replace(blob, chunks="")
        for manifest in tuple(self.held.values()):
            for known in manifest.blobs:
                if known.digest == blob.digest and known.chunks and self._store.has_blob(Digest(known.chunks)):
                    return msgspec.structs.replace(blob, chunks=known.chunks)
        path = self._store.path_of(Digest(blob.digest))
        with disk_errors(path):
            return msgspec.structs.replace(blob, chunks=self._store.add_bytes(chunk_list_bytes(chunk_file(path))))

    def find_chunks(self, wanted: Collection[Hash]) -> dict[Hash, tuple[Path, int]]:
        """Find the file and offset of these chunks in local images, without verifying them. Blocks."""
        places: dict[Hash, tuple[Path, int]] = {}
        for blob in {blob.digest: blob for manifest in tuple(self.held.values()) for blob in manifest.blobs}.values():
            data = self._store.read_small(Digest(blob.chunks)) if blob.chunks else None
            if data is None:
                continue
            try:
                chunks = parse_chunk_list(data, size_bytes=blob.size_bytes)
            except DecodeError:
                continue
            path = self._store.path_of(Digest(blob.digest))
            places |= {
                name: (path, offset) for name, offset in zip(chunks.hashes, chunks.offsets, strict=False) if name in wanted
            }
        return places

    def read_manifest(self, digest: Digest) -> ImageManifest | None:
        """Read a manifest from the store, or return None if it is missing, unreadable or invalid. Blocks."""
        path = self._store.path_of(digest)
        try:
            if path.stat().st_size > MANIFEST_SIZE_MAX_BYTES or digest_of_file(path) != digest:
                return None
            return parse_manifest(path.read_bytes())
        except (OSError, DecodeError):
            return None


def names_of(digest: Digest, manifest: ImageManifest) -> tuple[Digest, ...]:
    """Return the digests of all files of an image: its manifest, blobs and chunk lists."""
    lists = (blob.chunks for blob in manifest.blobs if blob.chunks)
    return tuple(dict.fromkeys((digest, *(Digest(name) for name in (*(blob.digest for blob in manifest.blobs), *lists)))))
