"""Image manifests: OCI image manifests with one canonical encoding.

1. An image is identified by the digest of its manifest, so a rebuild never changes an existing VM.
2. A manifest lists every blob by digest and size, so the image's digest is enough to verify all of it.
3. Manifests from peers are untrusted. `parse_manifest` checks every limit.
4. The JSON has sorted keys, no whitespace and every field. Any other encoding is rejected, so an image has one digest and
carries no hidden data.
5. A manifest records neither builder nor time, so the same input gives the same digest on every node.

Format (`schemas/image.cddl`): `config` embeds the `ImageConfig` as its `data`, so one fetch is enough. `layers` lists the
kernel, the initramfs archives and the root layers, lowest first. The kernel's media type gives the architecture.
Source: OCI image specification 1.1, manifest.md and descriptor.md ("Embedded Content").
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from formation.core.errors import DecodeError, UsageError
from formation.core.health import HealthCheck, check_health
from formation.core.ids import Digest, check_digest, check_label, digest_of
from formation.core.linux.architecture import AMD64, ARCHITECTURES, Architecture
from formation.core.model.gpu import check_gpus
from formation.core.spec import DISK_GIB_MAX, MEMORY_MIB_MAX, MEMORY_MIB_MIN, VCPUS_MAX, Resources, Transport
from formation.core.units import GIB, MIB

MEDIA_MANIFEST: Literal["application/vnd.oci.image.manifest.v1+json"] = "application/vnd.oci.image.manifest.v1+json"
MEDIA_CONFIG: Literal["application/vnd.formation.config.v1+json"] = "application/vnd.formation.config.v1+json"
MEDIA_KERNEL = AMD64.kernel_media_type
_ARCHITECTURE_OF_KERNEL = {each.kernel_media_type: each for each in ARCHITECTURES}
MEDIA_INITRAMFS = "application/vnd.formation.initramfs.v1.cpio"
MEDIA_LAYER = "application/vnd.formation.layer.v1.erofs"
CHUNKS_ANNOTATION = "network.formation.chunks"
"""A blob annotation that holds the digest of its chunk list."""

# Enough for 1 MiB of arguments and variables. Version 0.2.0 reads only 96 KiB, 128 variables and 256 arguments.
CONFIG_SIZE_MAX_BYTES = 2 * MIB
# Base64 enlarges the config by a third, and each of up to about 24 blobs takes 300 bytes. Registries accept 4 MiB.
MANIFEST_SIZE_MAX_BYTES = 3 * MIB
# A vmlinux is 53 MB, and Debian with a web server 100 MB.
BLOB_SIZE_MAX_BYTES = 4 * GIB
# Images currently have up to five: the base, the SSH server, crun, and two of kernel modules.
INITRAMFS_COUNT_MAX = 8
# Each layer is a separate disk, which adds 0.1 s to an emulated boot. Builds merge any further layers.
LAYER_COUNT_MAX = 6
# Half of STRING_COUNT_MAX in guest/begin.c, which leaves room for a VM's own.
ENTRYPOINT_COUNT_MAX = 4096
ENV_COUNT_MAX = 4096
USER_COUNT_MAX = 64
# As many as a VM can publish. Further ports of a container image are left out.
EXPOSE_COUNT_MAX = 64
# Enough for a Formfile of a few screens. The builder truncates longer step texts.
HISTORY_COUNT_MAX = 256
STEP_LENGTH_MAX = 256
BASE_LENGTH_MAX = 256

BUSYBOX = "busybox"
"""The base that every initramfs includes."""


class BlobRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A reference to a blob by digest."""

    media_type: str
    digest: str
    """`sha256:` and 64 hex digits."""
    size_bytes: int
    chunks: str = ""
    """The digest of the blob's chunk list; empty: none."""


class EnvVar(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One environment variable."""

    scope: str
    """`system` (logins and the service), `user:NAME` (that user's logins) or `service:NAME` (the service only)."""
    key: str
    value: str


class UserAccount(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A user account in the guest. Only the password's sha512-crypt hash is stored."""

    name: str
    password_hash: str
    """`$6$salt$hash`, or empty: no password."""
    ssh_authorized_keys: tuple[str, ...] = ()
    lock_password: bool = True
    sudo: bool = False
    shell: str = "/bin/sh"
    groups: tuple[str, ...] = ()
    ssh_password_auth: bool = False
    password_expired: bool = False


ExposedPort = tuple[Annotated[int, msgspec.Meta(ge=1, le=65535)], Transport]
"""A port that the service listens on."""


class HistoryStep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A build step, for display."""

    text: Annotated[str, msgspec.Meta(max_length=STEP_LENGTH_MAX)]
    """The step as the Formfile writes it, such as `RUN make`."""
    layer: Annotated[int, msgspec.Meta(ge=0, lt=LAYER_COUNT_MAX)] | None = None
    """The index of the layer with the step's output; None: it changed no files."""


class ImageConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An image's run settings and origin."""

    name: str
    description: str
    vcpus: Annotated[int, msgspec.Meta(ge=1, le=VCPUS_MAX)]
    memory_mib: Annotated[int, msgspec.Meta(ge=MEMORY_MIB_MIN, le=MEMORY_MIB_MAX)]
    disk_gib: Annotated[int, msgspec.Meta(ge=1, le=DISK_GIB_MAX)]
    gpus: dict[str, int]
    """The number of GPUs of each model."""
    entrypoint: tuple[str, ...]
    """The command and its arguments, run without a shell. Empty: the guest runs no service."""
    workdir: str
    env: tuple[EnvVar, ...]
    users: tuple[UserAccount, ...]
    expose: tuple[ExposedPort, ...]
    disable_root: bool
    health: HealthCheck | None
    user: str = ""
    """The service's user: `NAME` or `ID` from the image's /etc/passwd, with an optional `:GROUP`. Empty: root."""
    base: Annotated[str, msgspec.Meta(min_length=1, max_length=BASE_LENGTH_MAX)] = BUSYBOX
    """`busybox` puts the initramfs userland below the layers. Other values, such as `debian:bookworm`, record the origin."""
    built_from: str = ""
    """The digest of all build inputs, for comparing builds. Always set in a finished image."""
    history: tuple[HistoryStep, ...] = ()

    @property
    def resources(self) -> Resources:
        """The default resources of a VM that runs this image."""
        return Resources(vcpus=self.vcpus, memory_mib=self.memory_mib, disk_gib=self.disk_gib, gpus=self.gpus)


class ImageManifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An image. `manifest_bytes` gives its canonical encoding."""

    config: ImageConfig
    kernel: BlobRef
    initramfs: tuple[BlobRef, ...]
    """Base first; the guest's initramfs is their concatenation."""
    layers: tuple[BlobRef, ...]
    """The root filesystem layers, lowest first."""

    @property
    def architecture(self) -> Architecture:
        """The architecture of the image's kernel and programs."""
        return _ARCHITECTURE_OF_KERNEL[self.kernel.media_type]

    @property
    def blobs(self) -> tuple[BlobRef, ...]:
        """All blobs needed to run the image."""
        return (self.kernel, *self.initramfs, *self.layers)

    @property
    def size_bytes(self) -> int:
        """The total size of the blobs."""
        return sum(blob.size_bytes for blob in self.blobs)


def manifest_bytes(manifest: ImageManifest) -> bytes:
    """Encode a manifest as canonical JSON."""
    config = config_bytes(manifest.config)
    return _to_json(
        _Manifest(
            config=_Config(digest=digest_of(config), size=len(config), data=config),
            layers=tuple(_descriptor(blob) for blob in manifest.blobs),
        )
    )


def manifest_digest(manifest: ImageManifest) -> Digest:
    """Return the digest that identifies an image."""
    return digest_of(manifest_bytes(manifest))


def config_bytes(config: ImageConfig) -> bytes:
    """Encode a config as the JSON that the manifest embeds."""
    return _to_json(config)


def parse_manifest(data: bytes) -> ImageManifest:
    """Decode an untrusted manifest. Raises DecodeError if it is invalid or exceeds a limit."""
    _check_size("", len(data), MANIFEST_SIZE_MAX_BYTES)
    try:
        raw = msgspec.json.decode(data, type=_Manifest)
        _check_size("config: ", len(raw.config.data), CONFIG_SIZE_MAX_BYTES)
        config = msgspec.json.decode(raw.config.data, type=ImageConfig)
        manifest = _sorted_out(config, [_blob(descriptor) for descriptor in raw.layers])
        _check_config(config)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError(f"image manifest: {exc}") from exc
    except UsageError as exc:
        raise DecodeError(f"image manifest: {exc.message}") from exc
    if manifest_bytes(manifest) != data:
        raise DecodeError("image manifest: the JSON is not canonical (sorted keys, no spaces, each field once)")
    return manifest


# ---- the OCI representation


class _Descriptor(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    media_type: str = msgspec.field(name="mediaType")
    digest: str
    size: Annotated[int, msgspec.Meta(ge=0, le=BLOB_SIZE_MAX_BYTES)]
    annotations: dict[str, str] = {}


class _Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    media_type: Literal["application/vnd.formation.config.v1+json"] = msgspec.field(default=MEDIA_CONFIG, name="mediaType")
    digest: str
    size: int
    data: bytes
    """Base64 in JSON."""


class _Manifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    schema_version: Literal[2] = msgspec.field(default=2, name="schemaVersion")
    media_type: Literal["application/vnd.oci.image.manifest.v1+json"] = msgspec.field(default=MEDIA_MANIFEST, name="mediaType")
    config: _Config
    layers: tuple[_Descriptor, ...]


def _to_json(value: msgspec.Struct) -> bytes:
    return msgspec.json.encode(value, order="sorted")


def _descriptor(blob: BlobRef) -> _Descriptor:
    annotations = {CHUNKS_ANNOTATION: blob.chunks} if blob.chunks else {}
    return _Descriptor(media_type=blob.media_type, digest=blob.digest, size=blob.size_bytes, annotations=annotations)


def _blob(descriptor: _Descriptor) -> BlobRef:
    check_digest(descriptor.digest)
    chunks = descriptor.annotations.get(CHUNKS_ANNOTATION, "")
    if chunks:
        check_digest(chunks)
    return BlobRef(descriptor.media_type, descriptor.digest, descriptor.size, chunks)


def _sorted_out(config: ImageConfig, blobs: list[BlobRef]) -> ImageManifest:
    """Group blobs by media type. The caller's comparison with the canonical encoding checks their order."""
    kinds: dict[str, list[BlobRef]] = {MEDIA_KERNEL: [], MEDIA_INITRAMFS: [], MEDIA_LAYER: []}
    for blob in blobs:
        kind = MEDIA_KERNEL if blob.media_type in _ARCHITECTURE_OF_KERNEL else blob.media_type
        if kind not in kinds:
            raise DecodeError(f"image manifest: unknown kind of blob {blob.media_type[:80]!r}")
        kinds[kind].append(blob)
    kernels, initramfs, layers = kinds.values()
    if len(kernels) != 1 or not initramfs:
        raise DecodeError("image manifest: it must have one kernel and an initramfs")
    _check_count("initramfs archives", len(initramfs), INITRAMFS_COUNT_MAX)
    _check_count("layers", len(layers), LAYER_COUNT_MAX)
    return ImageManifest(config=config, kernel=kernels[0], initramfs=tuple(initramfs), layers=tuple(layers))


def _check_config(config: ImageConfig) -> None:
    check_label(config.name, what="name")
    check_digest(config.built_from)
    check_gpus(config.gpus, what="gpus")
    if config.health is not None:
        check_health(config.health, what="health")
    _check_count("entrypoint", len(config.entrypoint), ENTRYPOINT_COUNT_MAX)
    _check_count("env", len(config.env), ENV_COUNT_MAX)
    _check_count("users", len(config.users), USER_COUNT_MAX)
    _check_count("expose", len(config.expose), EXPOSE_COUNT_MAX)
    _check_count("history", len(config.history), HISTORY_COUNT_MAX)
    texts = [
        *config.entrypoint,
        config.workdir,
        config.user,
        *(text for var in config.env for text in (var.scope, var.key, var.value)),
    ]
    if any("\0" in text for text in texts):
        raise DecodeError("image manifest: entrypoint, workdir, user or env contains a NUL character")


def _check_size(what: str, size_bytes: int, size_max_bytes: int) -> None:
    if size_bytes > size_max_bytes:
        raise DecodeError(f"image manifest: {what}{size_bytes} bytes, the limit is {size_max_bytes}")


def _check_count(what: str, count: int, count_max: int) -> None:
    if count > count_max:
        raise DecodeError(f"image manifest: {count} {what}, the limit is {count_max}")
