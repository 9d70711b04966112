"""The routes that measure and restore host folders."""

from __future__ import annotations

import os

import msgspec

from formation.api.apps import DEFER_FOLDER_TASK, RUN_DEFERRED_FOLDER_TASK, RUN_FOLDER_TASK, FolderTaskLine
from formation.api.backups import BackupProgress
from formation.backup.folders.messages import FOLDER_VERB, DeferredRequest, DeferredTask, FolderRequest, FolderResult
from formation.core.errors import DeniedError, UsageError
from formation.node.features.backups.access import check_permit
from formation.node.features.backups.folder_tasks import FolderTasks
from formation.node.features.backups.folders.peers import REQUEST_SIZE_MAX_BYTES, check_task_permit
from formation.node.features.backups.targets.jobs import target_job
from formation.node.http.route import ApiRoute, Job, RouteRequest, check_admin, job_route, parse_body
from formation.node.queries.local import LocalNode


class FolderTaskApi:
    """Handlers for these routes."""

    def __init__(self, local: LocalNode, tasks: FolderTasks) -> None:
        self._local = local
        self._tasks = tasks

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            job_route(RUN_FOLDER_TASK, self.post_folder_task, body=FolderRequest, body_size_max_bytes=REQUEST_SIZE_MAX_BYTES),
            job_route(DEFER_FOLDER_TASK, self.post_deferral, body=DeferredRequest, body_size_max_bytes=REQUEST_SIZE_MAX_BYTES),
            job_route(RUN_DEFERRED_FOLDER_TASK, self.post_deferred_run, body=DeferredTask),
        )

    async def post_folder_task(self, request: RouteRequest) -> Job[FolderTaskLine]:
        """Measure a host folder on any node, compare it with a backup, or restore files into it.

        Raises:
          DeniedError: the `backup.folder` permit for this task is missing, or the caller restores and is not an admin.
          UsageError: the body is invalid.
        """
        body, status = parse_body(request.body, FolderRequest), BackupProgress()
        self._check(request, body)

        async def work(_: object) -> FolderTaskLine:
            result = await self._tasks.run(body, status, permit=request.permit, operator=_operator(request))
            return {"result": msgspec.to_builtins(result)}

        return target_job(work, lambda: status)

    async def post_deferral(self, request: RouteRequest) -> Job[FolderTaskLine]:
        """Leave the last task of a folder's restore with this node, which later does it once, with the caller's rights.

        Raises:
          DeniedError: the `backup.folder` permit is missing, or the caller may not restore or offer the folders.
          UsageError: the body is invalid.
        """
        body = parse_body(request.body, DeferredRequest)
        self._check(request, body.request)
        if body.request.task.action != "place":
            raise UsageError("only the placing of restored files can be deferred", hint="use formation app restore")
        if body.offers and request.uid is None:
            raise DeniedError("only the node's operator may offer folders", hint="run the command on the node's own machine")

        async def work(_: object) -> FolderTaskLine:
            await self._tasks.defer(body, operator=_operator(request))
            return {"result": msgspec.to_builtins(FolderResult())}

        return target_job(work)

    async def post_deferred_run(self, request: RouteRequest) -> Job[FolderTaskLine]:
        """Do a task that was left with any node, or get its result again.

        Raises:
          DeniedError: the `backup.folder` permit for this task is missing.
          UsageError: the body is invalid.
        """
        task, status = parse_body(request.body, DeferredTask), BackupProgress()
        check_permit(self._local, request.permit, verb=FOLDER_VERB, object_id=task.digest, caller=request.account_id)

        async def work(_: object) -> FolderTaskLine:
            return {"result": msgspec.to_builtins(await self._tasks.run_deferred(task, status, permit=request.permit))}

        return target_job(work, lambda: status)

    def _check(self, request: RouteRequest, body: FolderRequest) -> None:
        task = body.task
        check_task_permit(self._local, task, request.permit, caller=request.account_id)
        if task.action != "measure":
            check_admin(request, "restore from a backup target")
            has_source = body.source and body.repository if task.snapshots else task.has_mirror
            if task.action in ("save", "sample") or not has_source:
                raise UsageError("the task names no backup to restore", hint="use formation app backup or app restore")


def _operator(request: RouteRequest) -> int | None:
    """Root can act as the user of a rootless node."""
    return None if request.uid is None else request.uid or os.geteuid()
