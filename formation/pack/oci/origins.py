"""Tells whether a registry's tag still means an imported image, with one HEAD request, which registries do not count as a pull.

An image's manifest does not name the registry's digests, and the cache of converted images forgets them after a month. So each
import leaves a small file with them, named after the image.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from formation.core.crypto.registry_login import RegistryLogin
from formation.core.errors import NotFoundError
from formation.core.files.atomic_write import replace_durably
from formation.core.ids import Digest, check_digest, digest_of
from formation.core.linux.architecture import NATIVE, Architecture
from formation.pack.oci.convert import registry_digests
from formation.pack.oci.mirrors import Mirror
from formation.pack.oci.platforms import pick_platform
from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.oci.schema import Manifest, parse_document
from formation.pack.reference import BaseReference

# Years of daily pulls, in 16 MiB. The oldest go first.
RECORD_COUNT_MAX = 4096
# An index gets a new digest whenever the image of another platform changes.
_DIGEST_COUNT_MAX = 32


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolvedTag:
    """What a tag means now, for one architecture."""

    digest: Digest
    """That of the tag's index, or of its manifest if it has none."""
    manifest: Digest
    has_moved: bool | None
    """None: this node has not imported the image that the tag was compared with."""


class ImageOrigins:
    """The digests that this node's imported images have in their registries."""

    def __init__(self, directory: Path, *, cache_dir: Path, mirrors: Sequence[Mirror]) -> None:
        self._directory, self._cache_dir, self._mirrors = directory, cache_dir, mirrors

    async def remember(
        self, reference: BaseReference, image: str, architecture: Architecture = NATIVE, known_as: Sequence[str] = ()
    ) -> None:
        """Record what an image has just been converted from. A failure only makes `has_moved` fail, so it is ignored."""
        with suppress(OSError):
            if digests := known_as or await registry_digests(reference, cache_dir=self._cache_dir, architecture=architecture):
                await trio.to_thread.run_sync(self._write, image, digests)

    async def digests_of(self, image: str) -> list[str]:
        """Return the digests that an image has in registries; none if this node has not imported it."""
        return await trio.to_thread.run_sync(self._read, image)

    async def has_moved(self, reference: BaseReference, image: str, *, login: RegistryLogin | None = None) -> bool:
        """Return whether a tag now means something other than this image.

        Raises:
          NotFoundError: this node has not imported the image, or the registry gives no digest for the tag.
          UnavailableError: the registry is unreachable or busy.
        """
        if not (known := await self.digests_of(image)):
            raise NotFoundError("this node has no record of what the tag meant", hint="formation compose pull makes one")
        async with RegistryWorker(reference, self._mirrors, login=login) as registry:
            digest = await registry.resolve_tag(reference.tag or "latest")
        if digest is None:
            raise NotFoundError("the registry has no such tag, or needs a login", hint="formation compose pull shows the cause")
        return digest not in known

    async def resolve(
        self, reference: BaseReference, image: str, architecture: Architecture, *, login: RegistryLogin | None = None
    ) -> ResolvedTag:
        """Like `has_moved`, but other platforms do not count. To tell that, each new index is downloaded once.

        Raises:
          FormationError: the registry does not serve the tag for this architecture.
        """

        def record_of(index: Digest) -> Digest:
            return digest_of(f"{index} {architecture.name}".encode())

        async with RegistryWorker(reference, self._mirrors, login=login) as registry:
            tag = reference.tag or "latest"
            # Older registries omit the digest, and only the response to a GET says why a request is denied.
            digest = await registry.resolve_tag(tag) or digest_of(await registry.fetch_document(tag))
            if not (manifests := await trio.to_thread.run_sync(self._read, record_of(digest))):
                document = parse_document(await registry.fetch_document(digest), what=str(reference))
                entry = None if isinstance(document, Manifest) else pick_platform(document, [architecture], what=str(reference))
                manifests = [check_digest(entry.digest) if entry else digest]
                with suppress(OSError):
                    await trio.to_thread.run_sync(self._write, record_of(digest), manifests)
        known = await self.digests_of(image)
        has_moved = {digest, *manifests}.isdisjoint(known) if known else None
        return ResolvedTag(digest=digest, manifest=Digest(manifests[0]), has_moved=has_moved)

    def _path(self, image: str) -> Path:
        return self._directory / check_digest(image).removeprefix("sha256:")

    def _read(self, image: str) -> list[str]:
        try:
            return self._path(image).read_text("ascii", "replace").split()
        except OSError:
            return []

    def _write(self, image: str, digests: Sequence[str]) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        newest = list(dict.fromkeys((*digests, *self._read(image))))[:_DIGEST_COUNT_MAX]
        replace_durably(self._path(image), "\n".join(newest).encode())
        for path in sorted(self._directory.iterdir(), key=lambda path: -path.stat().st_mtime)[RECORD_COUNT_MAX:]:
            path.unlink()
