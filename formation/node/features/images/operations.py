"""API routes that list, pull, verify, pin and remove images.

An operation takes only query parameters and responds with JSON lines, the last of which has the `result`. `ImageRelay` can
therefore forward the same request to another node.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

import msgspec
import trio

from formation.api import image_jobs as jobs
from formation.api.image_jobs import ImageJob
from formation.api.images import GET_IMAGE, LIST_IMAGES, FoundImage, ImageContents, ShownImage
from formation.core.errors import UsageError
from formation.core.ids import NodeId, is_digest, public_key_of_node
from formation.core.linux.architecture import Architecture
from formation.core.model.images.platform import parse_platform
from formation.core.spec import ImageRecord
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, job_route, json_route
from formation.node.queries.images import ImageQueries, declared_by
from formation.node.queries.local import LocalNode
from formation.pack.oci.origins import ImageOrigins
from formation.pack.pull.resolver import LocalImage, PullProgress
from formation.pack.service import PackService
from formation.pack.store.gc import RemovalResult
from formation.pack.store.gc_policy import ImageUse

T = TypeVar("T")
Line = TypeVar("Line")

# Progress lines buffered for a slow client. When the buffer is full, lines are dropped so that the work never waits.
PROGRESS_BUFFER_COUNT = 256
# Throttles progress lines, because a pull reports each of thousands of chunks.
PULL_LINE_EVERY_S = 0.2
_IMAGE_QUERY = ("image", "account", "platform")


async def with_progress(send: SendLine[Line], work: Callable[[Callable[[Line], None]], Awaitable[T]]) -> T:
    """Run `work` while sending the client its progress lines, which it reports without blocking."""
    lines_in, lines_out = trio.open_memory_channel[Line](PROGRESS_BUFFER_COUNT)

    def on_progress(line: Line) -> None:
        with suppress(trio.WouldBlock):
            lines_in.send_nowait(line)

    async def forward() -> None:
        async for line in lines_out:
            await send(line)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(forward)
        with lines_in:
            return await work(on_progress)


class ImageApi:
    """Handlers for the image routes."""

    def __init__(self, local: LocalNode, pack: PackService, origins: ImageOrigins) -> None:
        self._local = local
        self._origins = origins
        self._pack = pack
        self._images = ImageQueries(local)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes. Operations use POST, so an image named like one does not clash with it."""
        return (
            json_route(LIST_IMAGES, self.get_images, listed_by="digest"),
            json_route(GET_IMAGE, self.get_image, query=("account", "platform")),
            job_route(jobs.DESCRIBE_IMAGE, self.describe, query=_IMAGE_QUERY),
            job_route(jobs.PULL_IMAGE, self.pull, query=(*_IMAGE_QUERY, "holders")),
            job_route(jobs.VERIFY_IMAGE, self.verify, query=(*_IMAGE_QUERY, "repair"), for_operators=True),
            job_route(jobs.PIN_IMAGE, self.pin, query=(*_IMAGE_QUERY, "unpin"), for_operators=True),
            job_route(jobs.REMOVE_IMAGE, self.remove, query=(*_IMAGE_QUERY, "force"), for_operators=True),
            job_route(jobs.PRUNE_IMAGES, self.prune, query=("all", "dry_run"), for_operators=True),
            job_route(jobs.MEASURE_IMAGES, self.usage, for_operators=True),
        )

    async def get_images(self, _: RouteRequest) -> list[ShownImage]:
        """List the cluster's images."""
        return self._images.images()

    async def get_image(self, request: RouteRequest) -> FoundImage:
        """Get an image by name, tag or digest. A name means the account's own build first.

        Includes the manifest if the image is stored on this node. `variants` has the digest for each architecture. Without
        `platform`, the image is the amd64 one if there is one.
        """
        account = account_of(request)
        match = self._images.match(request.path["ref"], account=account, architecture=platform_of(request))
        components = self._components(match.record) if self._pack.has_image(match.record.digest) else {}
        return {**self._images.shown_match(match, account=account), **components}

    async def describe(self, request: RouteRequest) -> Job[ImageJob[jobs.DescribedImage]]:
        """Get the configuration, kernel and layers of an image stored on this node."""
        record = self._wanted(request)

        async def job(send: SendLine[ImageJob[jobs.DescribedImage]]) -> None:
            digests = await self._origins.digests_of(record.digest)
            await send({"result": {**self._about(record), **self._components(record), "registry_digests": digests}})

        return Job(job)

    def _components(self, record: ImageRecord) -> ImageContents:
        manifest = self._pack.manifest(record.digest)
        parts = {key: getattr(manifest, key) for key in ("config", "kernel", "initramfs", "layers")}
        shown: ImageContents = msgspec.to_builtins(parts)
        return shown | declared_by(manifest)

    async def pull(self, request: RouteRequest) -> Job[ImageJob[jobs.PulledImage]]:
        """Pull an image to this node.

        This node may not know the image yet if the caller's state is newer. A full digest with `holders` works in that case
        too.
        """
        reference = request.query.get("image", "")
        record = self._local.state.view.image(reference) if is_digest(reference) else self._wanted(request)
        digest = reference if record is None else record.digest
        named = tuple(NodeId(text) for text in request.query.get("holders", "").split(",") if text)
        for holder in named:
            public_key_of_node(holder)

        async def job(send: SendLine[ImageJob[jobs.PulledImage]]) -> None:
            last_s = -PULL_LINE_EVERY_S

            async def work(on_progress: Callable[[ImageJob[jobs.PulledImage]], None]) -> LocalImage:
                def progress(how_far: PullProgress) -> None:
                    nonlocal last_s
                    if trio.current_time() - last_s >= PULL_LINE_EVERY_S:
                        last_s = trio.current_time()
                        on_progress({"done_bytes": how_far.done_bytes, "total_bytes": how_far.total_bytes})

                holders = named if record is None else _holders(record)
                return await self._pack.resolve_image(digest, holders=holders, progress=progress)

            image = await with_progress(send, work)
            result: jobs.PulledImage = {
                "node": self._local.settings.name,
                "digest": image.digest,
                "name": image.manifest.config.name,
                "size_bytes": image.manifest.size_bytes,
                "pulled_bytes": image.pulled_bytes,
                "pulled_from": self._local.node_name(NodeId(image.pulled_from)) if image.pulled_from else "",
                "cached": image.cached,
            }
            await send({"result": result})

        return Job(job)

    async def verify(self, request: RouteRequest) -> Job[ImageJob[jobs.VerifiedImage]]:
        """Verify the digests of an image stored on this node. `repair=1` fetches damaged parts again."""
        record = self._wanted(request)
        holders = _holders(record) if request.has_flag("repair") else None

        async def job(send: SendLine[ImageJob[jobs.VerifiedImage]]) -> None:
            found = await self._pack.verify_image(record.digest, holders=holders)
            await send({"result": self._about(record) | msgspec.to_builtins(found)})

        return Job(job)

    async def pin(self, request: RouteRequest) -> Job[ImageJob[jobs.PinnedImage]]:
        """Pin an image to protect it from removal on this node. `unpin=1` removes the pin."""
        record = self._wanted(request)

        async def job(send: SendLine[ImageJob[jobs.PinnedImage]]) -> None:
            is_pinned = not request.has_flag("unpin")
            await self._pack.pin_image(record.digest, is_pinned=is_pinned)
            await send({"result": {**self._about(record), "is_pinned": is_pinned}})

        return Job(job)

    async def remove(self, request: RouteRequest) -> Job[ImageJob[jobs.RemovedImage]]:
        """Remove an image from this node."""
        record = self._wanted(request)

        async def job(send: SendLine[ImageJob[jobs.RemovedImage]]) -> None:
            removed = await self._pack.remove_image(record.digest, is_forced=request.has_flag("force"))
            others = [self._local.node_name(holder) for holder in record.holders if holder != self._local.node_id]
            await send({"result": {**self._about(record), **self._removed(removed), "still_on": others}})

        return Job(job)

    async def prune(self, request: RouteRequest) -> Job[ImageJob[jobs.PrunedImages]]:
        """Remove unused images from this node."""

        async def job(send: SendLine[ImageJob[jobs.PrunedImages]]) -> None:
            removed = await self._pack.prune_images(is_all=request.has_flag("all"), is_dry=request.has_flag("dry_run"))
            await send({"result": {"node": self._local.settings.name, **self._removed(removed)}})

        return Job(job)

    async def usage(self, _: RouteRequest) -> Job[ImageJob[jobs.ImageDiskUsage]]:
        """Get the disk usage of this node's images, and why each is kept."""

        async def job(send: SendLine[ImageJob[jobs.ImageDiskUsage]]) -> None:
            usage = await self._pack.usage()
            result: jobs.ImageDiskUsage = {
                "node": self._local.settings.name,
                "size_bytes": usage.size_bytes,
                "loose_bytes": usage.loose_bytes,
                "quota_bytes": usage.quota_bytes,
                "free_bytes": usage.free_bytes,
                "images": [_used(image) for image in usage.images],
                "caches": msgspec.to_builtins(usage.caches),
                "total_bytes": usage.size_bytes + sum(cache.size_bytes for cache in usage.caches),
            }
            await send({"result": result})

        return Job(job)

    def _wanted(self, request: RouteRequest) -> ImageRecord:
        reference = request.query.get("image", "")
        if not reference:
            raise UsageError("the image parameter is required", hint="add image=NAME to the query")
        return self._images.find(reference, account=account_of(request), architecture=platform_of(request))

    def _about(self, record: ImageRecord) -> jobs.ImageOnNode:
        return {
            "node": self._local.settings.name,
            "digest": record.digest,
            "name": record.name,
            "size_bytes": record.size_bytes,
            "builders": self._images.image(record)["builders"],
        }

    def _removed(self, removed: RemovalResult) -> jobs.ImageRemoval:
        images = [_used(image) for image in removed.images]
        return {"freed_bytes": removed.freed_bytes, "images": images, "busy_caches": list(removed.busy_caches)}


def account_of(request: RouteRequest) -> str:
    """Return the account whose builds and tags a request's references mean; empty if it is unknown."""
    return request.query.get("account", "") or request.account_id


def platform_of(request: RouteRequest) -> Architecture | None:
    """Return the architecture that a request names, if any."""
    return parse_platform(request.query.get("platform") or "linux")


def _holders(record: ImageRecord) -> tuple[NodeId, ...]:
    return tuple(NodeId(holder) for holder in record.holders)


def _used(image: ImageUse) -> jobs.StoredImage:
    return {
        "digest": image.digest,
        "name": image.name,
        "size_bytes": image.size_bytes,
        "used_ms": image.used_ms,
        "kept_by": [need.reason for need in image.needs],
    }
