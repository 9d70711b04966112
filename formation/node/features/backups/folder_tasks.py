"""Does a client's tasks in host folders, at once or when the runner of a restore asks.

A runner has neither the rights of this node's operator, nor the path, password and credentials of a task. So the client leaves
the task here, and the workflow names only its digest. Once the task is done, only its result is kept, so it cannot run twice.

A request on `/formation/folder-deferred/1` is the CBOR array [digest, permit], and the response is `FolderResult` as JSON.
"""

from __future__ import annotations

from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from formation.api.backups import BackupProgress
from formation.backup.folders.files import recorded_files
from formation.backup.folders.messages import (
    FOLDER_VERB,
    DeferredRequest,
    DeferredTask,
    FolderRequest,
    FolderResult,
    TaskDigest,
    restore_error,
)
from formation.backup.store import storage_errors
from formation.core.codec import decode, encode
from formation.core.errors import ConflictError, DecodeError, DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.files.atomic_write import replace_durably, sync_directory
from formation.core.files.formats import encode_file, read_file
from formation.core.ids import NodeId
from formation.core.model.workload.workflow import change_name
from formation.node.advertise import Advertiser
from formation.node.features.backups.access import check_permit
from formation.node.features.backups.folders import wire
from formation.node.features.backups.folders.local import Respond
from formation.node.features.backups.folders.peers import REQUEST_SIZE_MAX_BYTES, run_task
from formation.node.features.backups.folders.serving import FileService
from formation.node.features.backups.peer_jobs import request_job, serve_jobs
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.queries.local import LocalNode
from formation.vmm.devices.folders.offers import FolderOffers, Offer

PROTOCOL = "/formation/folder-deferred/1"
DEFERRED_FOLDER = "folder-restores"
# Several restores of apps with the most folders.
DEFERRED_COUNT_MAX = 1024
# A client starts its workflow, and later reads the result, within seconds.
SWEEP_S = 3600.0
_AGAIN = "run formation app restore again"


class _Deferred(msgspec.Struct, frozen=True, kw_only=True):
    account: str
    app: str
    operator: int | None
    pending: DeferredRequest | None
    result: FolderResult = FolderResult()


class FolderTasks:
    """The callers of `run` and `defer` have checked the client's rights."""

    def __init__(
        self, local: LocalNode, host_folders: FolderOffers | None, targets: BackupTargets, advertiser: Advertiser
    ) -> None:
        self._local = local
        self._host_folders = host_folders
        self._targets = targets
        self._advertiser = advertiser
        self._folder = local.settings.data_dir / DEFERRED_FOLDER
        self._lock = trio.Lock()
        self._unused: set[Path] = set()
        """The files that no workflow needed at the last sweep."""
        serve_jobs(local, PROTOCOL, self._serve)

    async def run(self, request: FolderRequest, status: BackupProgress, *, permit: bytes, operator: int | None) -> FolderResult:
        """Do a task on any node. `status` receives the progress."""
        async with AsyncExitStack() as stack:
            respond = (
                _refuse
                if request.task.action == "measure" or request.repository is None
                else await self._open(request, status, stack)
            )
            return await run_task(self._local, self._host_folders, request.task, respond, permit=permit, operator=operator)

    async def defer(self, deferred: DeferredRequest, *, operator: int | None) -> None:
        """Store a task, for as long as its app has a workflow that changes it."""
        task = deferred.request.task
        async with self._lock:
            if len(await trio.to_thread.run_sync(self._files)) >= DEFERRED_COUNT_MAX:
                raise ConflictError("this node has too many unfinished restores of folders", hint="try again in two hours")
            await self._store(
                task.digest, _Deferred(account=task.account, app=deferred.app, operator=operator, pending=deferred)
            )

    async def run_deferred(self, task: DeferredTask, status: BackupProgress, *, permit: bytes) -> FolderResult:
        """Do a task that any node has stored, unless it is done, and return its result."""
        local, node_id = self._local, NodeId(task.node_id)
        if node_id == local.node_id:
            return await self._run_stored(task.digest, status, permit)
        unreachable = UnavailableError(f"node {local.node_name(node_id)} is unreachable", hint="formation node list")
        if not local.is_live_member(node_id):
            raise unreachable
        request = encode([task.digest, permit])
        raw = await request_job(
            local, node_id, PROTOCOL, request, size_max_bytes=REQUEST_SIZE_MAX_BYTES, unreachable=unreachable
        )
        try:
            return msgspec.json.decode(raw, type=FolderResult)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
            raise DecodeError(f"node {local.node_name(node_id)} sent an invalid response") from exc

    async def expire(self) -> None:
        """Delete the tasks that two sweeps in a row have found unused, until cancelled."""
        while True:
            await trio.sleep(SWEEP_S)
            async with self._lock:
                unused = {path for path in await trio.to_thread.run_sync(self._files) if not await self._is_used(path)}
                for path in unused & self._unused:
                    with suppress(OSError):
                        await trio.to_thread.run_sync(path.unlink)
                self._unused = unused

    async def _serve(self, _caller: NodeId, raw: bytes) -> bytes:
        digest, permit = decode(raw, tuple[TaskDigest, bytes])
        return msgspec.json.encode(await self._run_stored(digest, BackupProgress(), permit))

    async def _run_stored(self, digest: str, status: BackupProgress, permit: bytes) -> FolderResult:
        async with self._lock:
            signed = await self._local.state.checked(
                partial(check_permit, self._local, permit, verb=FOLDER_VERB, object_id=digest)
            )
            stored = await _read(self._folder / f"{digest}.json")
            if stored is None or stored.account != signed.account_id:
                raise NotFoundError(f"node {self._local.settings.name} no longer knows this restore", hint=_AGAIN)
            if stored.pending is None:
                return stored.result
            try:
                result = await self.run(stored.pending.request, status, permit=permit, operator=stored.operator)
            except FormationError as exc:
                raise restore_error(stored.pending.request.task.path, exc) from exc
            await self._offer(stored, stored.pending)
            await self._store(digest, replace(stored, pending=None, result=result))
            return result

    async def _offer(self, stored: _Deferred, request: DeferredRequest) -> None:
        if not request.offers or self._host_folders is None or stored.operator is None:
            return
        for path, is_read_only in request.offers.items():
            offer = Offer(path=path, account=stored.account, is_read_only=is_read_only, user=stored.operator)
            # Another app that shares the folder may have got write access since this one's plan.
            if not (is_read_only and self._host_folders.offer_of(offer.account, offer.name)):
                await self._host_folders.add(offer)
        await self._advertiser.publish_change(what="the folder is offered")

    async def _open(self, body: FolderRequest, status: BackupProgress, stack: AsyncExitStack) -> Respond:
        assert body.source is not None
        assert body.repository is not None
        access, account = body.source, body.task.account
        if isinstance(access, str):
            await stack.enter_async_context(self._targets.paused(account, access))
            access = self._targets.get(account, access).access
        connection = stack.enter_context(closing(Connection(access)))

        def report(done_bytes: int, total_bytes: int) -> None:
            status.update({"activity": "fetching", "done_bytes": done_bytes, "total_bytes": total_bytes})

        files = await connection.run(recorded_files, connection.storage, body.repository)
        return FileService(connection=connection, files=files, may_write=False, report=report).respond

    async def _is_used(self, path: Path) -> bool:
        try:
            stored = await _read(path)
        except FormationError:
            return False
        workflow = None if stored is None else self._local.state.view.workflow(stored.account, change_name(stored.app))
        return workflow is not None and not workflow.is_ended

    async def _store(self, digest: str, deferred: _Deferred) -> None:
        path = self._folder / f"{digest}.json"

        def write() -> None:
            with storage_errors("write to", self._folder):
                self._folder.mkdir(mode=0o700, exist_ok=True)
                sync_directory(self._folder.parent)
                replace_durably(path, encode_file(deferred), mode=0o600)

        await trio.to_thread.run_sync(write)
        self._unused.discard(path)

    def _files(self) -> list[Path]:
        return list(self._folder.glob("*.json"))


async def _read(path: Path) -> _Deferred | None:
    return await trio.to_thread.run_sync(partial(read_file, path, _Deferred, fix=_AGAIN))


async def _refuse(_: wire.Request) -> bytes:
    raise DeniedError("its node has asked for a backup that the task does not need", hint="formation node logs")
