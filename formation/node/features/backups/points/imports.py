"""Receives an exported file, and holds its point as a new backup set.

The node has no keys, so it checks that the tree of objects is whole; the client decrypts each object as it sends it. The node
then returns its receipt, with which the owner signs `backup.imported`. Until that is final, this request pins the objects.
"""

from __future__ import annotations

import contextlib
from base64 import b64encode
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import trio

from formation.api.backups import BackupTransferLine
from formation.backup.archive import ArchiveReader, Header, Kind, Record
from formation.backup.store import ObjectStore
from formation.core.codec import encode
from formation.core.errors import ConflictError, UnavailableError, UsageError
from formation.core.event.copies import import_set_id, sign_receipt
from formation.core.files.atomic_write import disk_errors
from formation.core.model.build_context import CONTEXT_SIZE_MAX_BYTES
from formation.core.units import format_size
from formation.node.features.backups.access import IMPORT_VERB, check_permit
from formation.node.features.backups.peer_jobs import with_heartbeat
from formation.node.http.route import Job, RouteRequest, SendLine
from formation.node.queries.local import LocalNode
from formation.node.scratch import scratch_directory
from formation.node.submit import IntentSubmitter
from formation.node.writes import announce_image
from formation.pack.reference import parse_base
from formation.pack.service import PackService
from formation.vmm.copies.service import Copies

IMPORT_COUNT_MAX = 4
# The upload may come from an export that is still fetching, through a pipe.
STALL_S_MAX = 600.0
# How long the objects wait for the owner's intent, which the client submits as soon as it has the receipt.
RECORD_WAIT_S = 30.0
RETRY_WAIT_S = 60.0
POLL_S = 0.1
_IMAGE_FILE = "image.tar"


class PointImports:
    """The handler for the import route."""

    def __init__(self, local: LocalNode, copies: Copies, pack: PackService, submitter: IntentSubmitter) -> None:
        self._local = local
        self._copies = copies
        self._pack = pack
        self._submitter = submitter
        self._running: set[str] = set()

    async def post_import(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Upload an exported file as the set with this id, which is derived from its owner and root.

        Requires a `backup.import` permit.

        A line has the `receipt` for the intent `backup.imported`. The response ends when that intent is final.

        Raises:
          DeniedError: the permit is missing, or the account may not store data on this node.
          ConflictError: the point exceeds a limit.
          UsageError: the file is damaged or truncated.
        """
        set_id = request.path["id"]
        owner = check_permit(self._local, request.permit, verb=IMPORT_VERB, object_id=set_id, caller=request.account_id)

        async def job(send: SendLine[BackupTransferLine]) -> None:
            # A retry can arrive while the node still removes the remains of the failed attempt.
            with trio.move_on_after(RETRY_WAIT_S):
                while set_id in self._running:  # noqa: ASYNC110 - short and rare
                    await trio.sleep(POLL_S)
            self._check_free(set_id)
            self._running.add(set_id)
            try:
                await self._import(set_id, owner.account_id, request.chunks, send)
            finally:
                self._running.discard(set_id)

        return Job(job)

    def _check_free(self, set_id: str) -> None:
        if set_id in self._running:
            raise ConflictError("this node is already importing this point", hint="wait for that import to end")
        if not self._local.state.view.may_write(self._local.node_id):
            raise ConflictError("this node is not a member, so it cannot hold backups", hint="import through another node")
        if len(self._running) >= IMPORT_COUNT_MAX:
            raise UnavailableError(f"this node is already importing {IMPORT_COUNT_MAX} backups", hint="try again later")

    async def _import(self, set_id: str, owner: str, chunks: AsyncIterator[bytes], send: SendLine[BackupTransferLine]) -> None:
        reader, records = ArchiveReader(what="the uploaded file"), list[Record]()
        while not records:
            records = reader.feed(await _next_chunk(chunks, reader))
        header = reader.header
        if set_id != import_set_id(owner, header.root):
            raise UsageError(f"{set_id[:40]!r} is not the id for this file", hint="derive it from the account and the root")
        if header.image_size_bytes > CONTEXT_SIZE_MAX_BYTES:
            raise UsageError(
                f"the file's image is larger than {format_size(CONTEXT_SIZE_MAX_BYTES)}",
                hint="export the backup with --no-image, and import the image from its registry",
            )
        is_signed = False
        try:
            async with self._copies.holder.importing(set_id, owner, header.size_bytes):
                async with scratch_directory(self._local.settings.data_dir) as scratch:
                    store = self._copies.stores.open(set_id)
                    keep = partial(_store_records, store, scratch / _IMAGE_FILE)
                    await trio.to_thread.run_sync(keep, records)
                    while chunk := await _next_chunk(chunks, reader):
                        await trio.to_thread.run_sync(lambda data: keep(reader.feed(data)), chunk)
                    await with_heartbeat(partial(self._finish, store, header, scratch), lambda: send({"activity": "storing"}))
                is_signed = True
                await self.await_record(set_id, header.root, send)
        finally:
            if not is_signed:
                with trio.CancelScope(shield=True):
                    await self._copies.stores.discard(set_id)

    async def await_record(self, set_id: str, root: bytes, send: SendLine[BackupTransferLine]) -> None:
        """Send the receipt for a stored point, and wait for its owner to record it."""

        def is_recorded() -> bool:
            backups = self._local.state.view.backup_set(set_id)
            return backups is not None and any(self._local.node_id in point.holders for point in backups.points)

        receipt = sign_receipt(self._copies.context.key, set_id, root, is_verified=False)
        # The client may submit the intent even if it has disconnected.
        with trio.CancelScope(shield=True, deadline=trio.current_time() + RECORD_WAIT_S):
            await send({"receipt": b64encode(encode(receipt)).decode()})
            while not is_recorded():  # noqa: ASYNC110 - short and rare
                await trio.sleep(POLL_S)

    async def _finish(self, store: ObjectStore, header: Header, scratch: Path) -> None:
        await trio.to_thread.run_sync(store.sync)
        if header.image_size_bytes:
            await self.add_image(header.image, scratch / _IMAGE_FILE)

    async def add_image(self, digest: str, layout: Path) -> None:
        """Import a backup's image unless this node has it, and register it in the cluster."""
        if not self._pack.has_image(digest):
            reference = parse_base(f"oci:./{layout.name}")
            image = await self._pack.import_image(reference, context_dir=layout.parent, progress=lambda _: None)
            if image.digest != digest:
                with contextlib.suppress(ConflictError):
                    if self._local.state.view.image(image.digest) is None:
                        await self._pack.remove_image(image.digest, is_forced=True)
                raise UsageError("the file is damaged: its image is not that of the point", hint="export it again")
        await announce_image(self._local, self._submitter, digest, self._pack.manifest(digest))


def _store_records(store: ObjectStore, image_path: Path, records: list[Record]) -> None:
    for kind, data in records:
        if kind is Kind.OBJECT:
            store.put(data)
        elif kind is Kind.IMAGE:
            with disk_errors(image_path), image_path.open("ab") as file:
                file.write(data)


async def _next_chunk(chunks: AsyncIterator[bytes], reader: ArchiveReader) -> bytes:
    """Return the next bytes of the upload; none at the end of a complete file."""
    with trio.move_on_after(STALL_S_MAX):
        if not (chunk := await anext(chunks, b"")):
            reader.finish()
        return chunk
    raise UnavailableError("the upload stalled", hint="try again")
