"""Reads a point for its owner: its root object, or all of it as an exported file.

The serving node first fetches what it lacks. That can take long and can fail, so the response to an export starts with JSON
lines as for a job. After the line with `result`, the rest of the response is the file.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from formation.api.backups import BackupProgress, PointRoot, TakenPointLine
from formation.backup.archive import IMAGE_PIECE_SIZE_MAX_BYTES, MEDIA_TYPE, ArchiveWriter, Header, Kind, TreeOrder
from formation.backup.extract import Extract
from formation.core.errors import ConflictError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import BackupSet, Point
from formation.core.own_names import own_name
from formation.node.features.backups.access import readable_point
from formation.node.features.backups.peer_jobs import with_heartbeat
from formation.node.features.backups.points.extracts import Extracts
from formation.node.http.route import Job, RouteRequest, RouteResponse, SendBytes, SendLine, StreamedResponse, stream_job
from formation.node.queries.local import LocalNode
from formation.pack.oci.layout import ImageBundle
from formation.pack.service import PackService
from formation.vmm.copies.service import Copies

# Each export may fetch a whole point onto this node's disk.
EXPORT_COUNT_MAX = 4
# A client that stops reading must not keep its slot for ever.
STALL_S_MAX = 600.0
# Objects are read in batches, because a switch to a thread costs more than reading a small one.
BATCH_SIZE_BYTES = 1024 * 1024
# Damaged objects are found and fetched again one at a time.
REFETCH_COUNT_MAX = 64


class PointExports:
    """Handlers for the routes that read a point."""

    def __init__(self, local: LocalNode, copies: Copies, pack: PackService, extracts: Extracts) -> None:
        self._extracts = extracts
        self._local = local
        self._copies = copies
        self._pack = pack
        self._exports = trio.CapacityLimiter(EXPORT_COUNT_MAX)

    async def get_point_root(self, request: RouteRequest) -> PointRoot:
        """Get a point's encrypted root object, which has the VM's configuration. Requires a `backup.read` permit.

        Raises:
          NotFoundError: there is no such set or point.
          DeniedError: the permit is missing, or is not the owner's.
          UnavailableError: no holder of the point is reachable.
        """
        backups, point = readable_point(self._local, request)
        if request.needs_older_form and (extract := await self._extracts.find(request.path["id"], point, request.permit)):
            return {"root": b64encode(extract.root_data).decode()}
        async with self._copies.stores.pin(backups.set_id, point.root):
            read = partial(trio.to_thread.run_sync, self._copies.stores.open(backups.set_id).get, point.root)
            try:
                root = await read()
            except NotFoundError:
                await self._fetch(backups, point, request.permit, {}, index_only=True)
                root = await read()
        return {"root": b64encode(root).decode()}

    async def get_point_export(self, request: RouteRequest) -> RouteResponse:
        """Export a point: JSON lines with progress, then a line with `result`, then the file. Requires a `backup.read` permit.

        With `no_image=1` the file omits the image. For a container's id, it has that service's name and image. If a node
        has the keys, it also has only that service's volumes and secrets, unless `whole=1`.

        Raises:
          NotFoundError: there is no such set or point.
          DeniedError: the permit is missing, or is not the owner's.
        """
        backups, point = readable_point(self._local, request)
        fetch = partial(self._fetch, backups, point, request.permit)
        service = self._local.state.view.service_backups(request.path["id"])
        saved = None if service is None else service.in_point(point.number)
        extract = None if request.has_flag("whole") else await self._extracts.find(request.path["id"], point, request.permit)
        name, image = (backups.name, point.image) if saved is None else (saved.name, saved.image)

        async def run(send: SendBytes) -> None:
            async def send_in_time(data: bytes) -> None:
                with trio.move_on_after(STALL_S_MAX):
                    return await send(data)
                raise UnavailableError("the client stopped reading the export")

            async def send_line(line: object) -> None:
                await send_in_time(json.dumps(line).encode() + b"\n")

            prepared: list[ImageBundle | None] = []

            async def prepare(report: SendLine[TakenPointLine]) -> None:
                status: TakenPointLine = {"activity": "fetching"}
                beat = partial(report, status)
                bundle = None if request.has_flag("no_image") else await with_heartbeat(partial(self._bundle, image), beat)
                await with_heartbeat(partial(fetch, status), beat)
                prepared.append(bundle)
                await report({"result": {"set_id": request.path["id"], "number": point.number}})

            async with self._exports, self._copies.stores.pin(backups.set_id, point.root):
                await stream_job(Job(prepare), send_line)
                if prepared:
                    await self._send_file(
                        backups, point, prepared[0], send_in_time, name=name, extract=extract, refetch=partial(fetch, {})
                    )

        if not self._exports.available_tokens:
            raise UnavailableError(f"this node is already exporting {EXPORT_COUNT_MAX} backups", hint="try again later")
        return StreamedResponse(MEDIA_TYPE, run)

    async def _bundle(self, digest: str) -> ImageBundle:
        hint = "start a node that has the image, or export only the disks with --no-image"
        return await bundle_image(self._local, self._copies, self._pack, digest, hint=hint)

    async def _fetch(
        self, backups: BackupSet, point: Point, permit: bytes, status: BackupProgress, *, index_only: bool = False
    ) -> None:
        def progress(done_bytes: int) -> None:
            status.update({"done_bytes": done_bytes, "total_bytes": point.size_bytes})

        if not point.holders:
            raise ConflictError(
                f"point {point.number} of {own_name(backups.name)} is lost: no node holds it any more",
                hint=f"choose another point: formation backup list {backups.set_id}",
            )
        sources = [NodeId(holder) for holder in point.holders if holder != self._local.node_id]
        await self._copies.transfer.fetch(
            backups.set_id, point.root, sources, index_only=index_only, progress=progress, proof=permit
        )

    async def _send_file(
        self,
        backups: BackupSet,
        point: Point,
        bundle: ImageBundle | None,
        send: SendBytes,
        *,
        name: str,
        extract: Extract | None,
        refetch: Callable[[], Awaitable[None]],
    ) -> None:
        header = Header(
            name=name,
            sealed_keys=backups.sealed_keys,
            root=point.root,
            taken_ms=point.taken_ms,
            size_bytes=point.size_bytes,
            image=point.image,
            image_size_bytes=0 if bundle is None else bundle.tar_size_bytes,
        )
        header = header if extract is None else extract.header_from(header)
        writer, order, store = ArchiveWriter(), TreeOrder(header.root), self._copies.stores.open(backups.set_id)
        batch = bytearray(writer.begin(header))

        def read_batch() -> None:
            while (next_id := order.next_id) is not None and len(batch) < BATCH_SIZE_BYTES:
                data = extract.root_data if extract and next_id == header.root else store.get(next_id)
                order.advance(data)
                batch.extend(writer.record(Kind.OBJECT, data))

        refetch_count = 0
        while order.next_id is not None:
            try:
                await trio.to_thread.run_sync(read_batch)
            except NotFoundError:
                if (refetch_count := refetch_count + 1) > REFETCH_COUNT_MAX:
                    raise
                await refetch()
                continue
            await send(bytes(batch))
            batch.clear()
        if bundle is not None:
            async for piece in bundle.tar():
                for start in range(0, len(piece), IMAGE_PIECE_SIZE_MAX_BYTES):
                    await send(writer.record(Kind.IMAGE, piece[start : start + IMAGE_PIECE_SIZE_MAX_BYTES]))
        await send(writer.end())


async def bundle_image(local: LocalNode, copies: Copies, pack: PackService, digest: str, *, hint: str) -> ImageBundle:
    """Fetch an image if needed, and return its OCI layout."""
    record = local.state.view.image(digest)
    try:
        if record is None:
            raise NotFoundError("the cluster has no record of it")
        await pack.resolve_image(digest, holders=tuple(map(NodeId, record.holders)), progress=lambda _: None)
    except (NotFoundError, UnavailableError) as exc:
        raise UnavailableError(f"cannot get the point's image {digest[:19]}: {exc.message}", hint=hint) from exc
    return await pack.export_image(digest, key=copies.context.key, built_by=record.built_by)
