"""API routes that build, import and export images."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TypeVar, cast

import trio

from formation.api import image_jobs as jobs
from formation.api.image_jobs import BuildLine, ImageJob
from formation.api.images import ImageOrigin
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.registry_login import LOGIN_SIZE_MAX_BYTES, RegistryLogin, parse_login
from formation.core.errors import UsageError
from formation.core.ids import NodeId, check_digest, check_label
from formation.core.linux.architecture import NATIVE
from formation.core.model.images.builds import source_of
from formation.core.model.images.origin import is_own, origin_of, origin_text
from formation.core.units import format_duration, format_size
from formation.node.features.images.context_store import ContextStore
from formation.node.features.images.operations import account_of, platform_of, with_progress
from formation.node.features.images.rebase import rebase
from formation.node.features.images.upload import inside, receive_context
from formation.node.http.route import ApiRoute, Download, Job, RouteRequest, RouteResponse, SendLine, check_admin, job_route
from formation.node.owner.logins import stored_login
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.images import ImageQueries
from formation.node.queries.local import LocalNode
from formation.node.scratch import scratch_directory
from formation.node.submit import IntentSubmitter
from formation.node.writes import announce_image
from formation.pack.builder.image import BuildProgress
from formation.pack.oci.origins import ImageOrigins
from formation.pack.oci.platforms import PlatformError
from formation.pack.oci.registry import BusyError
from formation.pack.reference import BaseReference, parse_base
from formation.pack.service import FORMFILE_NAME, PackService

T = TypeVar("T")
OnStep = Callable[[BuildProgress], None]

# Missing files per response line, about 40 KB.
MISSING_COUNT_MAX = 500
# Compressing a layer of several GiB prints nothing for minutes, and clients give up on a silent node after ten.
HEARTBEAT_S = 30.0


class ImageBuildApi:
    """Handlers for the build, import and export routes."""

    def __init__(
        self,
        local: LocalNode,
        pack: PackService,
        submitter: IntentSubmitter,
        key: KeyPair,
        owners: OwnerSettings,
        origins: ImageOrigins,
    ) -> None:
        self._owners = owners
        self._local = local
        self._pack = pack
        self._submitter = submitter
        self._key = key
        self._images = ImageQueries(local)
        self._contexts = ContextStore(local.settings.data_dir, pack.caches)
        self._builds = trio.CapacityLimiter(1)
        self._origins = origins
        # Each comparison starts a process.
        self._comparisons = trio.CapacityLimiter(2)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes. A client calls `context`, then `files`, then `build`."""
        build_query = ("context", "formfile", "name", "account", "platform")
        import_query = ("reference", "context", "name", "platform", "digest", "app", "known_as")
        return (
            job_route(jobs.OFFER_CONTEXT, self.offer_context, takes_stream=True),
            job_route(jobs.UPLOAD_FILES, self.receive_files, takes_stream=True, query=("context",)),
            job_route(jobs.BUILD_IMAGE, self.build_image, takes_stream=True, query=build_query),
            job_route(jobs.IMPORT_IMAGE, self.import_image, takes_stream=True, query=import_query),
            job_route(jobs.COMPARE_TAG, self.compare, takes_stream=True, query=("reference", "image", "platform", "app")),
            job_route(jobs.REBASE_IMAGE, self.rebase_image, query=("image", "base")),
            ApiRoute(
                "GET", "/v1/exports/{ref:path}", self.export_image, query=("account", "platform"), answer="application/x-tar"
            ),
            ApiRoute("GET", "/v1/ssh-server", self.get_ssh_server, query=("platform",), answer="application/gzip"),
        )

    async def offer_context(self, request: RouteRequest) -> Job[ImageJob[jobs.OfferedContext]]:
        """Send a build context's file list, and get the files that this node lacks."""

        async def job(send: SendLine[ImageJob[jobs.OfferedContext]]) -> None:
            context_id, missing = await self._contexts.offer(request.chunks)
            for first in range(0, len(missing), MISSING_COUNT_MAX):
                await send({"missing": [(m.content, m.offset) for m in missing[first : first + MISSING_COUNT_MAX]]})
            await send({"result": {"context": context_id, "missing_bytes": sum(m.size_bytes - m.offset for m in missing)}})

        return Job(job)

    async def receive_files(self, request: RouteRequest) -> Job[ImageJob[jobs.ReceivedFiles]]:
        """Upload the missing files of a build context."""

        async def job(send: SendLine[ImageJob[jobs.ReceivedFiles]]) -> None:
            received_bytes = await self._contexts.receive(request.query.get("context", ""), request.chunks)
            await send({"result": {"received_bytes": received_bytes}})

        return Job(job)

    async def build_image(self, request: RouteRequest) -> Job[BuildLine]:
        """Build an image from an uploaded `context`, with any registry login in the body, or from a tar archive in the body."""
        name = _name(request)
        formfile = request.query.get("formfile", "")
        account = account_of(request)
        architecture = platform_of(request) or self._local.settings.architecture
        bases: list[ImageOrigin] = []
        inputs = [request.query.get("context", ""), formfile]

        def find_base(on_progress: OnStep, reference: BaseReference) -> tuple[str, Sequence[NodeId]]:
            match = self._images.match_base(reference, account=account, architecture=architecture)
            shown = self._images.shown_match(match, account=account)
            bases.append(origin_of(shown))
            if not is_own(shown):
                on_progress(BuildProgress(step="warning", text=f"the base {origin_text(shown)}"))
            if match.variant.is_outdated:
                text = f"the base {reference} for {architecture.platform} is older than its build for another architecture"
                on_progress(BuildProgress(step="warning", text=text))
            inputs.append(match.variant.source or match.record.digest)
            return match.record.digest, tuple(map(NodeId, match.record.holders))

        async def job(send: SendLine[BuildLine]) -> None:
            login = await read_login(request) if request.query.get("context") else None
            async with self._context(request, formfile=formfile or FORMFILE_NAME) as context:
                path = inside(context, formfile) if formfile else None
                async with self._builds:
                    built = await self._with_steps(
                        send,
                        lambda on_progress: self._pack.build_image(
                            context,
                            formfile_path=path,
                            name=name or None,
                            find_image=partial(find_base, on_progress),
                            login=login,
                            architecture=architecture,
                            progress=on_progress,
                        ),
                    )
                image = await announce_image(self._local, self._submitter, built.digest, built.manifest)
            text = f"{image['name']} {built.digest[:19]} {format_size(built.size_bytes)}"
            await send({"step": "done", "text": text + (" (cached)" if built.cached else "")})
            image["source"] = source_of(*inputs, built.source) if inputs[0] else ""
            if bases:
                image["base_image"] = bases[-1]
            await send({"image": image, "cached": built.cached})

        return Job(job)

    async def import_image(self, request: RouteRequest) -> Job[BuildLine]:
        """Import an image from a registry, with any login in the body, or from an OCI layout in an uploaded `context`.

        A tag is taken to mean `digest`, if that is given. `app` selects a login that the request's signer has stored.
        """
        name = _name(request)
        pinned = check_digest(request.query["digest"]) if "digest" in request.query else None
        if pinned:
            # While a registry is unreachable, every account's pull gets what the tag last meant.
            check_admin(request, "choose the digest of a tag")
        # A false claim would hide updates from every account that runs the same image.
        claimed = request.query.get("known_as", "") if request.is_admin else ""
        known_as = [check_digest(each) for each in claimed.split(",") if each]
        reference = parse_base(request.query.get("reference", ""))
        architecture = platform_of(request)
        if reference.kind not in ("registry", "layout"):
            raise UsageError(
                f"cannot import {reference}: it refers to an image that is already in the cluster",
                hint="use formation image tag to give it another name",
            )

        async def job(send: SendLine[BuildLine]) -> None:
            login = await self._login(request, reference)
            async with self._context(request) as context:
                found = await self._with_steps(
                    send,
                    lambda on_progress: self._pack.import_image(
                        reference,
                        context_dir=context,
                        name=name,
                        login=login,
                        pinned=pinned,
                        architecture=architecture,
                        progress=on_progress,
                    ),
                )
                if found.was_container:
                    await self._origins.remember(reference, found.digest, found.manifest.architecture, known_as)
            image = await announce_image(self._local, self._submitter, found.digest, found.manifest)
            signed: list[jobs.ImageProvenance] = [{"built_by": p.built_by, "signed_by": p.signed_by} for p in found.provenance]
            image["source"] = source_of(found.source or found.digest)
            await send({"image": image, "provenance": signed, "was_container": found.was_container})

        return Job(job)

    async def compare(self, request: RouteRequest) -> Job[ImageJob[jobs.TagComparison]]:
        """Ask a registry, with any login in the body, whether a tag still means an image that this node has imported.

        With `platform`, other platforms' images do not count. `app` selects a login that the request's signer has stored.
        """
        architecture = platform_of(request)
        reference, image = parse_base(request.query.get("reference", "")), check_digest(request.query.get("image", ""))
        if reference.kind != "registry" or reference.digest:
            raise UsageError(f"{reference} is not a registry's tag", hint="write oci:HOST/PATH:TAG")

        async def job(send: SendLine[ImageJob[jobs.TagComparison]]) -> None:
            async def work(_: object) -> jobs.TagComparison:
                async with self._comparisons:
                    if architecture is None:
                        return {"has_moved": await self._origins.has_moved(reference, image, login=login)}
                    tag = await self._origins.resolve(reference, image, architecture, login=login)
                return {
                    "has_moved": tag.has_moved is not False,
                    "is_known": tag.has_moved is not None,
                    "digest": tag.digest,
                    "manifest": tag.manifest,
                }

            login = await self._login(request, reference)
            await send({"result": await self._with_steps(cast("SendLine[BuildLine]", send), work)})

        return Job(job)

    async def rebase_image(self, request: RouteRequest) -> Job[BuildLine]:
        """Build an image that adds to `base` the files which a release has copied into `image`. Both are digests."""
        old, base = (self._images.find(check_digest(request.query.get(key, ""))) for key in ("image", "base"))

        async def job(send: SendLine[BuildLine]) -> None:
            async with scratch_directory(self._local.settings.data_dir) as context, self._builds:
                built = await self._with_steps(send, partial(rebase, self._pack, context, old=old, base=base))
            await send({"image": await announce_image(self._local, self._submitter, built.digest, built.manifest)})

        return Job(job)

    async def export_image(self, request: RouteRequest) -> RouteResponse:
        """Export an image stored on this node as a tar archive of an OCI layout."""
        record = self._images.find(request.path["ref"], account=account_of(request), architecture=platform_of(request))
        bundle = await self._pack.export_image(record.digest, key=self._key, built_by=record.built_by)
        return Download("application/x-tar", bundle.tar())

    async def get_ssh_server(self, request: RouteRequest) -> RouteResponse:
        """Download the guests' SSH and SFTP servers, to run them in a guest whose image lacks them."""
        archive = await self._pack.ssh_server(platform_of(request) or NATIVE)

        async def chunks() -> AsyncIterator[bytes]:
            yield archive

        return Download("application/gzip", chunks())

    async def _login(self, request: RouteRequest, reference: BaseReference) -> RegistryLogin | None:
        app, repository = request.query.get("app", ""), f"{reference.host}/{reference.name}"
        return await read_login(request) or stored_login(self._owners, request.account_id, app=app, repository=repository)

    @asynccontextmanager
    async def _context(self, request: RouteRequest, *, formfile: str = "") -> AsyncIterator[Path]:
        """Yield a temporary directory with the uploaded context, or with the archive in the request body."""
        if context_id := request.query.get("context", ""):
            async with self._contexts.opened(context_id, formfile=formfile) as context:
                yield context
            return
        async with scratch_directory(self._local.settings.data_dir) as context:
            if formfile:
                await receive_context(request.chunks, context)
            yield context

    async def _with_steps(self, send: SendLine[BuildLine], work: Callable[[OnStep], Awaitable[T]]) -> T:
        async def run(on_progress: Callable[[BuildLine], None]) -> T | PlatformError | BusyError:
            async def attempt(report: OnStep) -> T | PlatformError | BusyError:
                try:
                    return await work(report)
                except (PlatformError, BusyError) as exc:
                    return exc

            return await with_heartbeat(on_progress, attempt)

        if isinstance(result := await with_progress(send, run), PlatformError):
            # The client may try another architecture, and knows why it wanted this one.
            await send({"platforms": list(result.platforms)})
            raise result
        if isinstance(result, BusyError):
            await send({"retry_after_s": result.wait_s})
            raise result
        return result


async def with_heartbeat(on_progress: Callable[[BuildLine], None], work: Callable[[OnStep], Awaitable[T]]) -> T:
    """Run a build and report its steps, adding a heartbeat line after each HEARTBEAT_S without output."""
    last_report_s = started_s = trio.current_time()
    stage = ""

    def report(step: BuildProgress) -> None:
        nonlocal last_report_s, stage
        last_report_s = trio.current_time()
        if step.step not in ("log", "warning"):
            stage = f"; the last step: {step.text}"
        on_progress({"step": step.step, "text": step.text})

    async def beat() -> None:
        while True:
            await trio.sleep_until(last_report_s + HEARTBEAT_S)
            if trio.current_time() >= last_report_s + HEARTBEAT_S:
                elapsed = format_duration(trio.current_time() - started_s)
                report(BuildProgress(step="log", text=f"(still working after {elapsed}{stage})"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(beat)
        result = await work(report)
        nursery.cancel_scope.cancel()
    return result


async def read_login(request: RouteRequest) -> RegistryLogin | None:
    """Return the registry login in a request's body, if there is one. It must not outlive the request."""
    data = b""
    async for chunk in request.chunks:
        if len(data := data + chunk) > LOGIN_SIZE_MAX_BYTES:
            break
    return parse_login(data) if data else None


def _name(request: RouteRequest) -> str:
    """Return the validated `name` parameter, or "" if it is absent."""
    name = request.query.get("name", "")
    return check_label(name, what="image name") if name else ""
