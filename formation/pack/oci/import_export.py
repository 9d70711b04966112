"""Exports and imports Formation images as bundles, with their provenance statements.

Imported statements are stored as `statements/HEX/SIGNER` and included in later exports. Blobs are verified before export. An
import is all or nothing, keeps the image's digest, and rejects forged or unrelated statements. An image without statements is
accepted and reported as such.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, DeniedError, HostError, RemoteFault, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.ids import Digest
from formation.core.linux.architecture import Architecture
from formation.core.units import MIB, format_size
from formation.pack.manifest import BlobRef, ImageManifest, manifest_bytes, manifest_digest, parse_manifest
from formation.pack.oci.blob import BlobFile
from formation.pack.oci.layout import (
    MEDIA_CHUNKS,
    STATEMENT_COUNT_MAX,
    ImageBundle,
    bundle_contents,
    check_statement,
    chunk_lists,
    make_bundle,
)
from formation.pack.oci.schema import Descriptor, Manifest
from formation.pack.oci.source import ImageSource, Report
from formation.pack.provenance import Provenance, sign_provenance
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore

_READ_SIZE_BYTES = 1 * MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class BundledImage:
    """A Formation image found in a bundle."""

    digest: Digest
    manifest: ImageManifest
    provenance: tuple[Provenance, ...]
    """The verified provenance statements."""
    statements: tuple[bytes, ...]
    """The same statements as signed bytes."""
    lists: tuple[BlobRef, ...]
    """The chunk lists of its blobs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportedImage:
    """The result of an import."""

    digest: Digest
    manifest: ImageManifest
    provenance: tuple[Provenance, ...]
    """The verified provenance statements, if any."""
    was_container: bool
    """Whether the source was a container image, which this node converted."""
    source: str = ""
    """For a container image: the digest that the reference named, which is the same for all platforms of one index."""
    offered: tuple[Architecture, ...] = ()
    """The architectures that the reference may have."""


class ImageExchange:
    """Exports and imports images.

    Args:
      directory: the node's image directory.
      lock_digest: locks a blob, because pulls write to the same store.
    """

    def __init__(
        self, directory: Path, store: BlobStore, lock_digest: Callable[[Digest], AbstractAsyncContextManager[None]]
    ) -> None:
        self._directory, self._store, self._lock_digest = directory / "statements", store, lock_digest

    async def export(self, digest: Digest, manifest: ImageManifest, *, key: KeyPair, built_by: str) -> ImageBundle:
        """Bundle a local image with its stored statements and a new one signed with this node's `key`.

        Raises:
          HostError: a blob is corrupt or unreadable.
        """
        for blob in manifest.blobs:
            if not await trio.to_thread.run_sync(
                partial(self._store.check_blob, Digest(blob.digest), size_bytes=blob.size_bytes)
            ):
                raise HostError(f"blob {blob.digest[:19]} of image {digest[:19]} is corrupt", hint="pull or build it again")
        own = Provenance(
            image=digest,
            name=manifest.config.name,
            built_from=manifest.config.built_from,
            built_by=built_by,
            signed_by=key.node_id,
        )
        by_signer = {
            provenance.signed_by: data for provenance, data in await trio.to_thread.run_sync(self._read, digest, manifest)
        }
        by_signer[key.node_id] = sign_provenance(own, key.sign)
        # Always keep this node's own statement.
        kept = sorted(by_signer, key=lambda signer: (signer != key.node_id, signer))[:STATEMENT_COUNT_MAX]
        return make_bundle(
            manifest,
            statements=[by_signer[signer] for signer in sorted(kept)],
            lists=self._lists_of(manifest),
            path_of=self._store.path_of,
        )

    def _lists_of(self, manifest: ImageManifest) -> list[BlobRef]:
        names = dict.fromkeys(blob.chunks for blob in manifest.blobs if blob.chunks)
        with host_errors("cannot read a chunk list", hint="pull or build the image again"):
            return [BlobRef(MEDIA_CHUNKS, name, self._store.path_of(Digest(name)).stat().st_size) for name in names]

    async def find(self, source: ImageSource, bundle: Manifest) -> BundledImage | None:
        """Read a bundle's image manifest and statements without fetching blobs. Return None if it is not a bundle.

        Raises:
          DeniedError: a statement's signature is invalid.
          UsageError: the manifest is invalid, or a statement is about another image.
        """
        found = bundle_contents(bundle)
        if found is None:
            return None
        try:
            manifest = parse_manifest(await source.read(found[0]))
        except DecodeError as exc:
            raise UsageError(exc.message, hint="export the image again with this version of Formation") from exc
        digest = manifest_digest(manifest)
        statements = tuple([await source.read(statement) for statement in found[1]])
        provenance = tuple(check_statement(each, digest=digest, config=manifest.config) for each in statements)
        return BundledImage(
            digest=digest,
            manifest=manifest,
            provenance=provenance,
            statements=statements,
            lists=chunk_lists(bundle, manifest),
        )

    async def fetch(self, source: ImageSource, image: BundledImage, *, report: Report) -> None:
        """Store an image's blobs, manifest and statements.

        Raises:
          UsageError: a blob is missing or corrupt.
          HostError: a disk error.
        """
        blobs = (*image.lists, *image.manifest.blobs)
        for number, blob in enumerate(blobs, start=1):
            report(f"blob {number} of {len(blobs)}, {format_size(blob.size_bytes)}")
            async with self._lock_digest(Digest(blob.digest)):
                file = await source.fetch(Descriptor(digest=blob.digest, size=blob.size_bytes, media_type=blob.media_type))
                await trio.to_thread.run_sync(self._keep, blob, file)
        await trio.to_thread.run_sync(self._store.add_bytes, manifest_bytes(image.manifest))
        await trio.to_thread.run_sync(self._write, image)

    def provenance(self, digest: Digest, manifest: ImageManifest) -> tuple[Provenance, ...]:
        """Return an image's verified provenance statements. Blocks."""
        return tuple(each for each, _ in self._read(digest, manifest))

    def _keep(self, blob: BlobRef, file: BlobFile) -> None:
        """Verify a blob and add it to the store."""
        digest = Digest(blob.digest)
        if self._store.check_blob(digest, size_bytes=blob.size_bytes):
            return
        with self._store.open_partial(digest, size_bytes=blob.size_bytes) as partial_blob, file.path.open("rb") as source:
            source.seek(file.offset + partial_blob.offset)
            while (left := blob.size_bytes - partial_blob.offset) and (piece := source.read(min(left, _READ_SIZE_BYTES))):
                partial_blob.append(piece)
            try:
                if partial_blob.offset < blob.size_bytes:
                    raise RemoteFault("cut")
                partial_blob.finish()
            except RemoteFault as exc:
                partial_blob.restart()
                raise UsageError(f"blob {digest[:19]} does not match its digest", hint="export it again") from exc

    # ---- statements

    def _write(self, image: BundledImage) -> None:
        directory = self._directory / image.digest.removeprefix("sha256:")
        with host_errors(f"cannot write {directory}", hint="check that the disk is not full"):
            directory.mkdir(parents=True, exist_ok=True)
            for each, data in zip(image.provenance, image.statements, strict=True):
                # The signer's id was parsed as a key, so it contains only letters, digits and colons.
                replace_durably(directory / each.signed_by, data)

    def _read(self, digest: Digest, manifest: ImageManifest) -> list[tuple[Provenance, bytes]]:
        """Read an image's stored statements. Raises HostError, and keeps the file, if one is unreadable or invalid."""
        found = []
        directory = self._directory / digest.removeprefix("sha256:")
        for path in sorted(directory.iterdir()) if directory.is_dir() else ():
            if path.suffix == ".tmp":  # an unfinished write
                continue
            try:
                data = path.read_bytes()
                found.append((check_statement(data, digest=digest, config=manifest.config), data))
            except (OSError, DeniedError, UsageError) as exc:
                hint = "fix the file's permissions, import the image again, or remove the file"
                raise HostError(f"cannot read provenance statement {path}: {exc}", hint=hint) from exc
        return found


def name_of(reference: BaseReference) -> str:
    """A name for an image that has none of ours: of the repository, or of the layout."""
    words = re.sub(r"[^a-z0-9]+", "-", posixpath.basename(reference.name).partition(".")[0].lower())
    return words[:63].strip("-") or "image"
