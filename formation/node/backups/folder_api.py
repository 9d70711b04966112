"""The route that measures and restores host folders."""

from __future__ import annotations

import os
from contextlib import AsyncExitStack, closing

import msgspec

from formation.api.apps import RUN_FOLDER_TASK, FolderTaskLine
from formation.api.backups import BackupProgress
from formation.backup.folders.files import recorded_files
from formation.backup.folders.messages import FolderRequest
from formation.core.errors import DeniedError, UsageError
from formation.node.backups.folders import wire
from formation.node.backups.folders.local import Respond
from formation.node.backups.folders.peers import REQUEST_SIZE_MAX_BYTES, check_task_permit, run_task
from formation.node.backups.folders.serving import FileService
from formation.node.backups.targets.connection import Connection
from formation.node.backups.targets.jobs import target_job
from formation.node.backups.targets.service import BackupTargets
from formation.node.http.route import ApiRoute, Job, RouteRequest, check_admin, job_route, parse_body
from formation.node.queries.local import LocalNode
from formation.vmm.devices.folders.offers import FolderOffers


class FolderTaskApi:
    """Handler for the route."""

    def __init__(self, local: LocalNode, host_folders: FolderOffers | None, targets: BackupTargets) -> None:
        self._local = local
        self._host_folders = host_folders
        self._targets = targets

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            job_route(RUN_FOLDER_TASK, self.post_folder_task, body=FolderRequest, body_size_max_bytes=REQUEST_SIZE_MAX_BYTES),
        )

    async def post_folder_task(self, request: RouteRequest) -> Job[FolderTaskLine]:
        """Measure a host folder on any node, compare it with a backup, or restore files into it.

        Raises:
          DeniedError: the `backup.folder` permit for this task is missing, or the caller restores and is not an admin.
          UsageError: the body is invalid.
        """
        body, status = parse_body(request.body, FolderRequest), BackupProgress()
        task, operator = body.task, None if request.uid is None else request.uid or os.geteuid()
        check_task_permit(self._local, task, request.permit, caller=request.account_id)
        if task.action != "measure":
            check_admin(request, "restore from a backup target")
            if task.action == "save" or not (task.snapshots and body.source and body.repository):
                raise UsageError("the task names no backup to restore", hint="use formation app backup or app restore")

        async def work(_: object) -> FolderTaskLine:
            async with AsyncExitStack() as stack:
                respond = _refuse if task.action == "measure" else await self._open(body, status, stack)
                result = await run_task(
                    self._local, self._host_folders, task, respond, permit=request.permit, operator=operator
                )
            return {"result": msgspec.to_builtins(result)}

        return target_job(work, lambda: status)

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


async def _refuse(_: wire.Request) -> bytes:
    raise DeniedError("its node has asked for a backup that the task does not need", hint="formation node logs")
