"""Parses the untrusted JSON of OCI and Docker images: indexes, manifests and configs.

Counts and sizes are limited, and unknown fields are ignored as the specification requires. Callers verify digests.
Source: OCI image specification 1.1 (descriptor.md, image-index.md, manifest.md, config.md); Docker's image manifest version 2,
schema 2, which differs only in its media types.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, TypeVar

import msgspec

from formation.core.errors import UsageError
from formation.core.ids import check_digest
from formation.core.units import GIB, MIB

MEDIA_INDEX = "application/vnd.oci.image.index.v1+json"
MEDIA_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
_DOCKER = "application/vnd.docker.distribution.manifest"
INDEX_TYPES = (MEDIA_INDEX, f"{_DOCKER}.list.v2+json")
MANIFEST_TYPES = (MEDIA_MANIFEST, f"{_DOCKER}.v2+json")
CONFIG_TYPES = ("application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json")
# Media types of tar layers. Compression is detected from the content.
_LAYER_PREFIXES = ("application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs.")
TAG_ANNOTATION = "org.opencontainers.image.ref.name"

# The size that registries must accept (distribution specification 1.1, "Pushing Manifests").
DOCUMENT_SIZE_MAX_BYTES = 4 * MIB
# The limit of overlayfs, and so of containerd and podman.
LAYER_COUNT_MAX = 500
# Machine learning images have layers of 6 GB.
BLOB_SIZE_MAX_BYTES = 16 * GIB
# Real images have one index for platforms and at most one more for variants.
INDEX_DEPTH_MAX = 3

T = TypeVar("T")


class Platform(msgspec.Struct, frozen=True):
    """The platform of a manifest in an index."""

    architecture: str = ""
    os: str = ""
    variant: str | None = None


class Descriptor(msgspec.Struct, frozen=True, rename="camel"):
    """A reference to a blob by digest."""

    digest: str
    size: Annotated[int, msgspec.Meta(ge=0, le=BLOB_SIZE_MAX_BYTES)]
    media_type: str = ""
    platform: Platform | None = None
    annotations: dict[str, str] | None = None
    artifact_type: str = ""

    @property
    def tag(self) -> str:
        """The tag in a layout's index; may be empty."""
        return (self.annotations or {}).get(TAG_ANNOTATION, "")


class Document(msgspec.Struct, frozen=True):
    """An index or a manifest. Only its fields reliably show which."""

    manifests: list[Descriptor] | None = None
    config: Descriptor | None = None
    layers: list[Descriptor] | None = None


class Manifest(msgspec.Struct, frozen=True):
    """An image: its config, and its layers, lowest first."""

    config: Descriptor
    layers: list[Descriptor]


class Health(msgspec.Struct, frozen=True, rename="pascal"):
    """Docker's HEALTHCHECK; times in nanoseconds, 0: Docker's default."""

    test: list[str] | None = None
    interval: int | None = None
    timeout: int | None = None
    start_period: int | None = None
    retries: int | None = None


class RunConfig(msgspec.Struct, frozen=True, rename="pascal"):
    """A container's run settings. Any of them may be null, and Docker takes a string for a command of one word."""

    user: str | None = None
    exposed_ports: dict[str, object] | None = None
    env: list[str] | None = None
    entrypoint: list[str] | str | None = None
    cmd: list[str] | str | None = None
    shell: list[str] | str | None = None
    working_dir: str | None = None
    stop_signal: str | None = None
    healthcheck: Health | None = None
    volumes: dict[str, object] | None = None
    labels: dict[str, object] | None = None


class RootFs(msgspec.Struct, frozen=True):
    """The digests of the uncompressed layers."""

    diff_ids: list[str]


class Config(msgspec.Struct, frozen=True):
    """An image's config."""

    architecture: str | None = None
    os: str | None = None
    config: RunConfig | None = None
    rootfs: RootFs = RootFs(diff_ids=[])


def parse_document(data: bytes, *, what: str) -> tuple[Descriptor, ...] | Manifest:
    """Return an index's descriptors, or a manifest. Raises UsageError if the document is neither or is ambiguous."""
    document = _parse(data, Document, what=what)
    if document.manifests is not None and document.config is None and document.layers is None:
        return tuple(document.manifests)
    if document.manifests is None and document.config is not None and document.layers is not None:
        return Manifest(config=document.config, layers=document.layers)
    raise UsageError(f"{what} is neither an index nor a manifest", hint=_HINT)


def check_container(manifest: Manifest, *, what: str) -> None:
    """Raise UsageError unless this is a container image within our limits."""
    if manifest.config.media_type not in CONFIG_TYPES:
        kind = manifest.config.media_type[:80]
        raise UsageError(
            f"{what} is not a container image: its config has the type {kind!r}",
            hint="name an image that Docker or Podman would run",
        )
    if len(manifest.layers) > LAYER_COUNT_MAX:
        raise UsageError(f"{what} has {len(manifest.layers)} layers, the limit is {LAYER_COUNT_MAX}", hint="squash it")
    for layer in manifest.layers:
        if not layer.media_type.startswith(_LAYER_PREFIXES):
            raise UsageError(
                f"{what} has a layer that is not a tar archive: {layer.media_type[:80]!r}",
                hint="rebuild the image without that layer",
            )
    for descriptor in (manifest.config, *manifest.layers):
        check_digest(descriptor.digest)


def pick_tagged(manifests: Sequence[Descriptor], *, tag: str, digest: str, what: str) -> list[Descriptor]:
    """Choose an image by tag or digest, or the only one, and return its entry for each platform. Raises UsageError."""
    images = [m for m in manifests if not m.artifact_type]
    if digest:
        found = [m for m in images if m.digest == digest]
    else:
        # Docker writes `name:tag` here, others the tag alone.
        found = [m for m in images if not tag or m.tag == tag or m.tag.rpartition(":")[2] == tag]
    if len({m.digest for m in found}) == 1:
        return found[:1]
    platforms = [m.platform for m in found if m.platform is None or m.platform.os != "unknown"]
    if len({m.tag for m in found}) == 1 and None not in platforms and len(set(platforms)) == len(platforms):
        return found
    tags = ", ".join(sorted({m.tag for m in images if m.tag}))[:200]
    wanted = digest[:19] or tag
    raise UsageError(
        f"{what} has no image {wanted!r}" if not found else f"{what} has {len(found)} images",
        hint=f"name one by its tag: {tags}" if tags else "name one by its digest",
    )


def parse_config(data: bytes, manifest: Manifest, *, what: str) -> Config:
    """Parse an image's config. Raises UsageError unless it matches the manifest."""
    config = _parse(data, Config, what=f"the config of {what}")
    if len(config.rootfs.diff_ids) != len(manifest.layers):
        raise UsageError(
            f"{what} has {len(manifest.layers)} layers, its config names {len(config.rootfs.diff_ids)}", hint="push it again"
        )
    for digest in config.rootfs.diff_ids:
        check_digest(digest)
    return config


_HINT = "the image is corrupt or incomplete; fetch or export it again"


def _parse(data: bytes, as_type: type[T], *, what: str) -> T:
    try:
        return msgspec.json.decode(data, type=as_type)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise UsageError(f"{what} is not a valid OCI document: {str(exc)[:200]}", hint=_HINT) from exc


class _SavedImage(msgspec.Struct, rename="pascal"):
    config: str
    layers: list[str]
    repo_tags: list[str] | None = None


def parse_saved(data: bytes, *, tag: str, what: str) -> tuple[str, list[str]]:
    """Return the config and layer file names of the `docker save` image with `tag`. Raises UsageError unless one matches."""
    images = _parse(data, list[_SavedImage], what=what)
    found = [i for i in images if not tag or any(t == tag or t.rpartition(":")[2] == tag for t in i.repo_tags or ())]
    if len(found) != 1:
        tags = ", ".join(sorted({t for i in images for t in i.repo_tags or ()}))[:200]
        raise UsageError(f"{what} has {len(found)} images {tag!r}".replace(" ''", ""), hint=f"name one by its tag: {tags}")
    return found[0].config, found[0].layers
