"""The cache of converted container images. There is one for each architecture, which the nodes of a host may share.

| `oci/` | content |
|---|---|
| `images/HEX-VERSION/` | a converted image: `N.erofs`, lowest first, `runtime.erofs`, their records, and `run.json` |
| `images/HEX-VERSION/source-HEX` | empty; keeps a downloaded layer of the image, which its next version is likely to share |
| `images/HEX-VERSION/alias-HEX` | for each link to the image: the digest that it stood for, and that index's architectures |
| `images/HEX-VERSION`, as a link | the converted image for an index's digest, or for a tag when it was last resolved |
| `blobs/`, `partial/` | downloaded layers, for other images that share them |
| `layers/` | see `layer_cache` |
| `lock` | shared by conversions; eviction and older nodes take it exclusively |
| `keys.lock` | the `key_lock` of each image, layer and download that is being made |
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NoReturn

import msgspec

from formation.core.errors import HostError
from formation.core.files.atomic_write import publish_directory
from formation.core.ids import Digest, digest_of
from formation.core.linux.architecture import ARCHITECTURES, Architecture
from formation.pack.manifest import MEDIA_LAYER, BlobRef
from formation.pack.oci.layer_cache import LayerRecord, read_record
from formation.pack.oci.layers import RUNTIME_LAYER, VERSION
from formation.pack.oci.runtime_config import RunDefaults
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore
from formation.pack.store.caches import GONE, MONTH_S, TEMPORARY, WEEK_S, Cache, cache_of, mark_used

# That of 0.3.0. Its images are still used, so an unchanged tag keeps its layers and needs no registry.
_OLDER_VERSION = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class OciBase:
    """A converted container image."""

    digest: Digest
    """The digest of the image's manifest."""
    layers: tuple[Path, ...]
    """EROFS files in the cache, lowest first. Copy or link them to keep them."""
    runtime_layers: tuple[Path, ...]
    """What an import puts on top of `layers`."""
    needs_build: bool
    """Whether 0.3.0 converted it, which left the runtime files and the hashing of layers to a build."""
    run: RunDefaults
    """The image's run settings."""
    source: Digest = field(compare=False)
    """The digest that the reference named: an index's, or the manifest's."""
    offered: tuple[Architecture, ...] = field(compare=False)
    """The architectures that `source` has; all, if an older version cached the image."""


def oci_caches(cache_dir: Path) -> Iterator[Cache]:
    """Describe what `oci_base` leaves in the cache directory."""
    for architecture in ARCHITECTURES:
        directory = ConvertedImages(cache_dir, architecture).directory
        cache = partial(Cache, directory=directory, lock_file=directory / "lock")
        yield cache(
            name="downloaded layers", pattern="blobs/*/*", idle_max_s=WEEK_S, is_reusable=partial(_is_source, directory)
        )
        yield cache(name="downloaded layers", pattern="partial/*", idle_max_s=WEEK_S)
        yield cache(name="converted images", pattern="images/*", idle_max_s=MONTH_S)
        yield cache(name="converted images", pattern="layers/*", idle_max_s=MONTH_S)
        yield cache(name=TEMPORARY, pattern="work", idle_max_s=0.0)


def tag_keys(reference: BaseReference) -> tuple[Digest, ...]:
    """Return the cache key of a reference to a registry's tag, and nothing for any other reference."""
    if reference.kind != "registry" or reference.digest:
        return ()
    return (digest_of(f"tag {reference.host}/{reference.name}:{reference.tag or 'latest'}".encode()),)


class ConvertedImages:
    """The converted images of one architecture. All methods block."""

    def __init__(self, cache_dir: Path, architecture: Architecture) -> None:
        self.directory, self.architecture = cache_of(cache_dir, architecture) / "oci", architecture

    def find(self, key: Digest) -> OciBase | None:
        """Find an image by its manifest's digest or by an alias."""
        made = self._existing_path(key).resolve()
        try:
            run = msgspec.json.decode((made / "run.json").read_bytes(), type=RunDefaults)
        except (OSError, msgspec.MsgspecError):
            return None
        mark_used(made)
        own = _digest_in(made)
        source = key
        offered: tuple[Architecture, ...] = (self.architecture,) if key == own else ARCHITECTURES
        with suppress(OSError, msgspec.MsgspecError):
            text, names = msgspec.json.decode((made / _record_name(key)).read_bytes(), type=tuple[str, list[str]])
            source, offered = Digest(text), tuple(each for each in ARCHITECTURES if each.name in names)
        return OciBase(
            digest=own,
            layers=tuple(sorted(made.glob("[0-9]*.erofs"))),
            runtime_layers=tuple(made.glob(RUNTIME_LAYER)),
            needs_build=made.name == self._path(own, _OLDER_VERSION).name,
            run=run,
            source=source,
            offered=offered,
        )

    def find_last(self, reference: BaseReference) -> OciBase | None:
        """Find the image that a registry's tag named when it was last resolved."""
        keys = tag_keys(reference)
        return self.find(keys[0]) if keys else None

    def aliases(self, digest: Digest) -> list[Digest]:
        """Return the aliases of an image, newest first."""
        target = self._existing_path(digest)
        links = (path for path in target.parent.iterdir() if path.is_symlink() and path.readlink().name == target.name)
        return [_digest_in(path) for path in sorted(links, key=lambda path: -path.lstat().st_mtime)]

    def link(self, aliases: Iterable[Digest], image: OciBase) -> None:
        """Make each alias name an image. A failure only costs a later request, so it is ignored."""
        target = self._existing_path(image.digest)
        data = msgspec.json.encode((image.source, [each.name for each in image.offered]))
        for alias in set(aliases) - {image.digest}:
            with suppress(OSError):
                link, record = self._existing_path(alias), target / _record_name(alias)
                if link.resolve() != target.resolve():
                    link.unlink(missing_ok=True)
                    self._path(alias).symlink_to(target.name)
                if not record.exists() or record.read_bytes() != data:
                    record.write_bytes(data)

    def publish(self, made: Path, run: RunDefaults, digest: Digest, layer_digests: Iterable[str]) -> OciBase:
        """Move a converted image into the cache, and remove the aliases of evicted ones. The caller locks its key."""
        (made / "run.json").write_bytes(msgspec.json.encode(run))
        for layer in layer_digests:
            (made / f"source-{layer.removeprefix('sha256:')}").touch()
        target = self._path(digest)
        target.parent.mkdir(exist_ok=True)
        # Remove an unreadable earlier entry.
        shutil.rmtree(target, ignore_errors=True)
        publish_directory(made, target)
        for link in target.parent.iterdir():
            if not link.exists():
                link.unlink(missing_ok=True)
        found = self.find(digest)
        assert found is not None
        return found

    def records(self, image: OciBase) -> dict[Path, LayerRecord]:
        """Return the layers of an import, lowest first. Raises HostError if a record is corrupt."""
        return {path: read_record(path) or self._reject(path) for path in (*image.layers, *image.runtime_layers)}

    def store_layers(self, records: Mapping[Path, LayerRecord], store: BlobStore) -> tuple[BlobRef, ...]:
        """Add layers and their chunk lists to the image store. Raises HostError."""
        layers: dict[Digest, BlobRef] = {}
        for path, record in records.items():
            # Evict a corrupt copy first, so that this one replaces it.
            store.check_blob(record.digest, size_bytes=record.size_bytes)
            if not store.add_file(path, digest=record.digest, hashed_ns=record.modified_ns):
                self._reject(path)
            # overlayfs rejects a repeated layer, of which only the highest has an effect.
            layers.pop(record.digest, None)
            chunks = store.add_bytes(record.chunks) if record.chunks else ""
            layers[record.digest] = BlobRef(MEDIA_LAYER, record.digest, record.size_bytes, chunks)
        return tuple(layers.values())

    def _reject(self, layer: Path) -> NoReturn:
        """Remove all entries that have this corrupt layer."""
        with suppress(OSError):
            status = layer.stat()
            for path in (*self.directory.glob("images/*/*.erofs"), *self.directory.glob("layers/*/*.erofs")):
                with suppress(OSError):
                    if os.path.samestat(status, path.stat()) and not path.parent.is_symlink():
                        shutil.rmtree(path.parent.rename(path.parent.with_suffix(GONE)))
        raise HostError(f"cached layer {layer} was corrupt, and has been removed", hint="run the command again to recreate it")

    def _path(self, key: Digest, version: int = VERSION) -> Path:
        return self.directory / "images" / f"{key.removeprefix('sha256:')}-{version}"

    def _existing_path(self, key: Digest) -> Path:
        """Return this version's entry or link if there is one, and otherwise the path of the older version's."""
        return path if os.path.lexists(path := self._path(key)) else self._path(key, _OLDER_VERSION)


def _is_source(directory: Path, blob: Path) -> bool:
    """Return whether a converted image was made from a downloaded layer."""
    marker = f"source-{blob.parent.name}{blob.name}"
    return any(os.path.exists(image / marker) for image in directory.glob("images/*"))


def _digest_in(path: Path) -> Digest:
    return Digest(f"sha256:{path.name.partition('-')[0]}")


def _record_name(alias: Digest) -> str:
    return f"alias-{alias.removeprefix('sha256:')}"
