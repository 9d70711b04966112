"""Downloads an image's blobs from its providers.

Manifests and chunk lists come whole from one provider at a time. Other blobs come in chunks from several at once, except for
chunks that are already local.

A provider that sends invalid data is reported and dropped from this pull. If the known providers fail, Kademlia is queried once
for more. A round without progress ends the pull, and partial data is kept for the next one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import InitVar, dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

import structlog
import trio

from formation.core.codec import Hash
from formation.core.errors import DecodeError, FormationError, RemoteFault, UnavailableError
from formation.core.ids import Digest, NodeId, digest_of
from formation.p2p.service import Offence, P2pService
from formation.pack.manifest import MANIFEST_SIZE_MAX_BYTES, BlobRef, ImageManifest, parse_manifest
from formation.pack.pull.blob import BlobPull
from formation.pack.pull.protocol import BandwidthLimit, open_blobs
from formation.pack.pull.scheduler import RUN_SIZE_MAX_BYTES
from formation.pack.store.blobs import BlobStore
from formation.pack.store.chunks import CHUNK_SIZE_MAX_BYTES, ChunkList, chunk_list_size_max, parse_chunk_list, whole_blob

# Otherwise a flapping provider could keep a pull alive forever with a little progress in each round.
ROUND_COUNT_MAX = 20

log = structlog.get_logger(__name__)
T = TypeVar("T")

FindChunks = Callable[[set[Hash]], Mapping[Hash, tuple[Path, int]]]
"""Returns the local file and offset of each of these chunks that is present. Blocks."""


@dataclass(eq=False, repr=False)
class Pull:
    """The download of one image."""

    p2p: P2pService
    store: BlobStore
    bandwidth: BandwidthLimit
    """The limit on download bandwidth."""
    holders: InitVar[Sequence[NodeId]]
    """The known providers, best first."""
    on_bytes: Callable[[int], None]
    """Called with the number of newly available bytes."""
    find_providers: Callable[[], Awaitable[Sequence[NodeId]]]
    """Looks up more providers. It is called at most once."""
    find_chunks: FindChunks
    """Finds chunks in local blobs."""

    def __post_init__(self, holders: Sequence[NodeId]) -> None:
        self._has_searched = False
        self._holders = [holder for holder in dict.fromkeys(holders) if holder != self.p2p.node_id]
        self._last_error = "no node is known to have it"
        self.received_bytes = 0
        """Bytes received, before decompression."""
        self.used: list[NodeId] = []
        """The providers that sent data, in order."""

    # ---- small blobs

    async def fetch_manifest(self, digest: Digest) -> ImageManifest:
        """Download, verify and store an image's manifest. Raises UnavailableError if no provider supplies it."""
        return await self._fetch_whole(digest, MANIFEST_SIZE_MAX_BYTES, parse_manifest)

    async def fetch_chunk_list(self, blob: BlobRef) -> ChunkList:
        """Return a blob's chunk list, downloading and storing it if necessary.

        Raises:
          UnavailableError: no provider supplies it, or the image has no valid list.
        """
        if not blob.chunks:
            if blob.size_bytes > CHUNK_SIZE_MAX_BYTES:
                raise UnavailableError(
                    f"blob {blob.digest[:19]} has no chunk list", hint="build the image again and use the new build"
                )
            return whole_blob(Digest(blob.digest), size_bytes=blob.size_bytes)
        digest = Digest(blob.chunks)
        parse = partial(parse_chunk_list, size_bytes=blob.size_bytes)
        data = await trio.to_thread.run_sync(self.store.read_small, digest)
        if data is not None:
            try:
                return parse(data)
            except DecodeError as exc:
                raise UnavailableError(f"the image is invalid: {exc.message}", hint="build it again") from exc
        return await self._fetch_whole(digest, chunk_list_size_max(blob.size_bytes), parse)

    async def _fetch_whole(self, digest: Digest, size_max_bytes: int, parse: Callable[[bytes], T]) -> T:
        tried: set[NodeId] = set()
        while (holder := await self._next_holder(tried)) is not None:
            tried.add(holder)
            try:
                data = await self._download_whole(holder, digest, size_max_bytes)
            except (UnavailableError, RemoteFault) as exc:
                self._failed(holder, exc)
                continue
            try:
                value = parse(data)
            except DecodeError as exc:
                # The data matches the requested digest, so the provider is not at fault.
                raise UnavailableError(f"the image is invalid: {exc.message}", hint="build it again") from exc
            await trio.to_thread.run_sync(self.store.add_bytes, data)
            return value
        raise self._unavailable(digest)

    async def _download_whole(self, holder: NodeId, digest: Digest, size_max_bytes: int) -> bytes:
        data = b""
        size_bytes = 1
        async with open_blobs(self.p2p, holder) as stream:
            while len(data) < size_bytes:
                await stream.request(digest, offset=len(data), size_bytes=RUN_SIZE_MAX_BYTES)
                part = await stream.response()
                size_bytes = part.answer.size_bytes
                if not 0 < size_bytes <= size_max_bytes:
                    raise RemoteFault(
                        f"invalid size of {size_bytes} bytes for blob {digest[:19]}; the limit is {size_max_bytes}"
                    )
                expected_bytes = min(RUN_SIZE_MAX_BYTES, size_bytes - len(data))
                data += await trio.to_thread.run_sync(part.content, expected_bytes)
                self._count(holder, len(part.sent), 0)
        if digest_of(data) != digest:
            raise RemoteFault(f"downloaded blob {digest[:19]} does not match its digest")
        return data

    async def _next_holder(self, tried: set[NodeId]) -> NodeId | None:
        """Return an untried provider, looking up more if necessary."""
        while True:
            if (left := next((holder for holder in self._holders if holder not in tried), None)) is not None:
                return left
            if not await self._find_more():
                return None

    # ---- large blobs

    async def fetch(self, blob: BlobRef) -> None:
        """Download one blob into the store.

        Raises:
          UnavailableError: the providers did not supply all of it. Partial data is kept.
          HostError: a disk error.
        """
        digest = Digest(blob.digest)
        chunks = await self.fetch_chunk_list(blob)
        with await trio.to_thread.run_sync(self.store.open_chunked, digest, chunks) as here:
            wanted = (chunks.hashes[index] for index in here.missing)
            copied_bytes = await trio.to_thread.run_sync(lambda: here.copy_from(self.find_chunks(set(wanted))))
            pull = BlobPull(self.p2p, self.bandwidth, digest, chunks, here, self._count, self._failed)
            self.on_bytes(chunks.size_bytes - pull.missing_bytes)
            log.info("blob.begun", digest=digest, missing_bytes=pull.missing_bytes, copied_bytes=copied_bytes)
            for _ in range(ROUND_COUNT_MAX):
                before_bytes = pull.missing_bytes
                if before_bytes:
                    await pull.run(tuple(self._holders), None if self._has_searched else self._find_more)
                if not pull.missing_bytes:
                    await self._finish(here.finish)
                    return
                if pull.missing_bytes == before_bytes and not await self._find_more():
                    break
        raise self._unavailable(digest)

    async def _finish(self, finish: Callable[[], None]) -> None:
        try:
            await trio.to_thread.run_sync(finish)
        except RemoteFault as exc:
            # Every chunk matched the image's list, so no provider is at fault.
            raise UnavailableError(f"cannot pull the image from any node: {exc.message}", hint="build it again") from exc

    # ---- providers

    async def _find_more(self) -> tuple[NodeId, ...]:
        """Look up more providers, at most once, and return the new ones."""
        if self._has_searched:
            return ()
        self._has_searched = True
        found = tuple(
            holder for holder in await self.find_providers() if holder not in self._holders and holder != self.p2p.node_id
        )
        self._holders += found
        log.info("image.providers_found", count=len(found))
        return found

    def _count(self, holder: NodeId, sent_bytes: int, new_bytes: int) -> None:
        if holder not in self.used:
            self.used.append(holder)
        self.received_bytes += sent_bytes
        self.on_bytes(new_bytes)

    def _failed(self, holder: NodeId, exc: FormationError) -> None:
        self._last_error = exc.message
        is_faulty = isinstance(exc, RemoteFault)
        # Try a failed provider last from now on. Otherwise each of the image's blobs would wait for it.
        self._holders = [other for other in self._holders if other != holder] + ([] if is_faulty else [holder])
        if is_faulty:
            self.p2p.report(holder, Offence.REJECTED)
        log.info("blob.holder_failed", holder=holder, error=exc.message, dropped=is_faulty)

    def _unavailable(self, digest: Digest) -> UnavailableError:
        return UnavailableError(
            f"no node provided blob {digest[:19]}: {self._last_error}",
            hint="formation image show lists the nodes that have the image; check that one of them is reachable",
        )
