"""Bundles: Formation images packaged as OCI layouts, as `image export` writes them.

Container tools reject a manifest without a container config. A bundle is therefore a wrapper manifest with such a config, whose
`subject` is the image and whose layers are the image's manifest, provenance statements and blobs. Any tool can copy it, also to
a registry, and `image import` recovers the image with its original digest.

Output is reproducible. Imported blobs are verified against their digests, and statements against their signatures and the
image. Source: OCI image specification 1.1, manifest.md ("subject") and image-layout.md.
"""

from __future__ import annotations

import tarfile
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import trio

from formation.core.errors import DecodeError, HostError, UsageError
from formation.core.ids import Digest, digest_of
from formation.core.units import MIB
from formation.pack.manifest import MANIFEST_SIZE_MAX_BYTES, BlobRef, ImageConfig, ImageManifest, manifest_bytes
from formation.pack.oci.schema import CONFIG_TYPES, MEDIA_INDEX, MEDIA_MANIFEST, TAG_ANNOTATION, Descriptor, Manifest
from formation.pack.provenance import MEDIA_STATEMENT, STATEMENT_SIZE_MAX_BYTES, Provenance, read_provenance
from formation.pack.service_options import options_of, signal_name, split_command

MEDIA_CARRIED = "application/vnd.formation.manifest.v1+json"
"""The media type of an image's manifest as a layer of its bundle."""
MEDIA_CHUNKS = "application/vnd.formation.chunks.v1"
"""The media type of a chunk list."""
IMAGE_LABEL = "network.formation.image"
"""A label with the image's digest, for users who inspect a bundle."""
# Each node that exports the image adds one.
STATEMENT_COUNT_MAX = 16
_PIECE_SIZE_BYTES = 1 * MIB
_NO_TIME = "1970-01-01T00:00:00Z"


@dataclass(frozen=True, slots=True, kw_only=True)
class BundleFile:
    """A file in the layout."""

    name: str
    size_bytes: int
    data: bytes = b""
    path: Path | None = None
    """The content's location on disk, if it is not in `data`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageBundle:
    """The files of an image's OCI layout."""

    digest: Digest
    """The image's digest."""
    files: tuple[BundleFile, ...]

    @property
    def tar_size_bytes(self) -> int:
        """The length of `tar`."""
        return sum(tarfile.BLOCKSIZE + _padded(file.size_bytes) for file in self.files) + 2 * tarfile.BLOCKSIZE

    async def tar(self) -> AsyncIterator[bytes]:
        """Stream the layout as a tar archive. Raises HostError if a blob is missing, truncated or unreadable."""
        for file in self.files:
            info = tarfile.TarInfo(file.name)
            info.size = file.size_bytes
            yield info.tobuf(tarfile.USTAR_FORMAT)
            pieces = _pieces(file)
            while piece := await trio.to_thread.run_sync(next, pieces, b""):
                yield piece
            yield bytes(_padded(file.size_bytes) - file.size_bytes)
        yield bytes(2 * tarfile.BLOCKSIZE)


def make_bundle(
    manifest: ImageManifest, *, statements: Sequence[bytes], lists: Sequence[BlobRef], path_of: Callable[[Digest], Path]
) -> ImageBundle:
    """Create an image's bundle.

    Args:
      statements: signed provenance statements, in output order.
      lists: the chunk lists of its blobs.
      path_of: returns the path of a blob or chunk list.
    """
    data = manifest_bytes(manifest)
    small = [BlobRef(MEDIA_CARRIED, digest_of(data), len(data))]
    small += [BlobRef(MEDIA_STATEMENT, digest_of(statement), len(statement)) for statement in statements]
    layers = [*small, *lists, *manifest.blobs]
    config = _to_json(_container_config(manifest, layers))
    bundle = _to_json(
        {
            "schemaVersion": 2,
            "mediaType": MEDIA_MANIFEST,
            "config": _descriptor(BlobRef(CONFIG_TYPES[0], digest_of(config), len(config))),
            "layers": [_descriptor(layer) for layer in layers],
            "subject": _descriptor(BlobRef(MEDIA_MANIFEST, digest_of(data), len(data))),
        }
    )
    entry = _descriptor(BlobRef(MEDIA_MANIFEST, digest_of(bundle), len(bundle)))
    index = {
        "schemaVersion": 2,
        "mediaType": MEDIA_INDEX,
        "manifests": [entry | {"annotations": {TAG_ANNOTATION: manifest.config.name}}],
    }
    files = {
        "oci-layout": _file("oci-layout", b'{"imageLayoutVersion":"1.0.0"}'),
        "index.json": _file("index.json", _to_json(index)),
        **{
            _blob_name(digest_of(blob)): _file(_blob_name(digest_of(blob)), blob)
            for blob in (bundle, config, data, *statements)
        },
    }
    for blob in (*lists, *manifest.blobs):
        name = _blob_name(blob.digest)
        files[name] = BundleFile(name=name, size_bytes=blob.size_bytes, path=path_of(Digest(blob.digest)))
    return ImageBundle(digest=digest_of(data), files=tuple(files.values()))


def bundle_contents(manifest: Manifest) -> tuple[Descriptor, tuple[Descriptor, ...]] | None:
    """Return the descriptors of a bundle's image manifest and statements, or None if `manifest` is not a bundle.

    Raises:
      UsageError: the bundle is malformed.
    """
    images = [layer for layer in manifest.layers if layer.media_type == MEDIA_CARRIED]
    if not images:
        return None
    statements = tuple(layer for layer in manifest.layers if layer.media_type == MEDIA_STATEMENT)
    if (
        len(images) > 1
        or images[0].size > MANIFEST_SIZE_MAX_BYTES
        or len(statements) > STATEMENT_COUNT_MAX
        or any(statement.size > STATEMENT_SIZE_MAX_BYTES for statement in statements)
    ):
        raise UsageError("this bundle has several images, or too many statements", hint="export the image again")
    return images[0], statements


def chunk_lists(bundle: Manifest, manifest: ImageManifest) -> tuple[BlobRef, ...]:
    """Return the chunk lists that `manifest` references, with their sizes from the bundle.

    Raises:
      UsageError: a list is missing, or is not smaller than its blob.
    """
    sizes = {layer.digest: layer.size for layer in bundle.layers if layer.media_type == MEDIA_CHUNKS}
    lists = {}
    for blob in manifest.blobs:
        if blob.chunks:
            size_bytes = sizes.get(blob.chunks, blob.size_bytes)
            if size_bytes >= blob.size_bytes:
                raise UsageError(
                    f"the bundle has no valid chunk list for blob {blob.digest[:19]}", hint="export the image again"
                )
            lists[blob.chunks] = BlobRef(MEDIA_CHUNKS, blob.chunks, size_bytes)
    return tuple(lists.values())


def check_statement(data: bytes, *, digest: Digest, config: ImageConfig) -> Provenance:
    """Verify that a statement is about this image, and return its content.

    Raises:
      DeniedError: the signature is invalid.
      UsageError: the statement is malformed or about another image.
    """
    try:
        provenance = read_provenance(data)
    except DecodeError as exc:
        raise UsageError(exc.message, hint="export the image again") from exc
    if (provenance.image, provenance.built_from) != (digest, config.built_from):
        raise UsageError(f"a statement by {provenance.signed_by} is about another image", hint="export the image again")
    return provenance


def container_run_config(manifest: ImageManifest) -> dict[str, Any]:
    """Return an image's command, variables and other defaults, as a container config has them."""
    config = manifest.config
    options = options_of(config)
    entrypoint, cmd = split_command(config.entrypoint, options.cmd_count)
    run: dict[str, Any] = {
        "Entrypoint": list(entrypoint),
        "Env": [f"{variable.key}={variable.value}" for variable in config.env if variable.scope == "system"],
        "ExposedPorts": {f"{port}/{transport}": {} for port, transport in config.expose},
        "Labels": {IMAGE_LABEL: digest_of(manifest_bytes(manifest))},
        "WorkingDir": config.workdir,
    }
    optional = {
        "Cmd": list(cmd),
        "StopSignal": signal_name(options.stop_signal) if options.stop_signal else "",
        "User": config.user,
        "Volumes": {path: {} for path in options.volumes},
    }
    return run | {key: value for key, value in optional.items() if value}


def _container_config(manifest: ImageManifest, layers: Sequence[BlobRef]) -> dict[str, Any]:
    """Return the container config that other tools display for the image."""
    config = manifest.config
    first = len(layers) - len(manifest.layers)
    made_by = [[step.text for step in config.history if step.layer == index - first] for index in range(len(layers))]
    # umoci rejects the history, or crashes, unless every layer has an entry with a time.
    history: list[dict[str, Any]] = [
        {"created": _NO_TIME, "created_by": "; ".join(texts) or layer.media_type}
        for layer, texts in zip(layers, made_by, strict=True)
    ]
    history += [{"created": _NO_TIME, "created_by": s.text, "empty_layer": True} for s in config.history if s.layer is None]
    diff_ids = [layer.digest for layer in layers]
    return {
        "architecture": manifest.architecture.name,
        "os": "linux",
        "config": container_run_config(manifest),
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
        "history": history,
    }


def _to_json(value: Any) -> bytes:
    return msgspec.json.encode(value, order="sorted")


def _descriptor(blob: BlobRef) -> dict[str, Any]:
    return {"mediaType": blob.media_type, "digest": blob.digest, "size": blob.size_bytes}


def _blob_name(digest: str) -> str:
    return f"blobs/sha256/{digest.removeprefix('sha256:')}"


def _file(name: str, data: bytes) -> BundleFile:
    return BundleFile(name=name, size_bytes=len(data), data=data)


def _padded(size_bytes: int) -> int:
    return size_bytes + -size_bytes % tarfile.BLOCKSIZE


def _pieces(file: BundleFile) -> Iterator[bytes]:
    """Stream exactly `size_bytes` of a file's content."""
    if file.path is None:
        yield file.data
        return
    left_bytes = file.size_bytes
    try:
        with file.path.open("rb") as source:
            while left_bytes and (piece := source.read(min(left_bytes, _PIECE_SIZE_BYTES))):
                left_bytes -= len(piece)
                yield piece
    except OSError as exc:
        raise HostError(
            f"cannot read blob {file.name[-64:][:12]}: {exc.strerror}",
            hint="check whether the image was removed during the export",
        ) from exc
    if left_bytes:
        raise HostError(f"blob {file.name[-64:][:12]} is truncated", hint="run formation image verify to find corrupt blobs")
