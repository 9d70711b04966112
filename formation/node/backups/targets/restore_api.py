"""The routes that read and fetch the backups at a target. Only a node's admins may give it a location."""

from __future__ import annotations

from base64 import b64encode
from contextlib import AsyncExitStack, closing

import trio

from formation.api.backups import (
    BackupProgress,
    BackupTransferLine,
)
from formation.api.restores import FETCH_APP_BACKUP, READ_APP_BACKUP
from formation.backup.target.history import BackupName, parse_backup_name
from formation.backup.target.location import Access
from formation.backup.target.repository import list_backups, read_record
from formation.backup.target.restore_messages import FetchBackup, ReadTarget
from formation.core.errors import UsageError
from formation.core.units import KIB, MIB
from formation.node.backups.imports import PointImports
from formation.node.backups.targets.connection import Connection
from formation.node.backups.targets.download import Download
from formation.node.backups.targets.jobs import permitted_account, target_job
from formation.node.backups.targets.service import BackupTargets
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, check_admin, job_route, parse_body
from formation.node.queries.node import NodeQueries
from formation.pack.service import PackService

# The keyrings and image files of the largest app.
FETCH_SIZE_MAX_BYTES = 4 * MIB
# Well below a client's limit for one line.
PIECE_SIZE_BYTES = 512 * KIB


class RestoreApi:
    """Handlers for these routes. Each requires a `backup.targets` permit for this node."""

    def __init__(self, reads: NodeQueries, pack: PackService, imports: PointImports, targets: BackupTargets) -> None:
        self._reads, self._pack, self._imports, self._targets = reads, pack, imports, targets
        self._fetching = trio.Lock()

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            job_route(READ_APP_BACKUP, self.post_backup_read, body=ReadTarget),
            job_route(FETCH_APP_BACKUP, self.post_backup_fetch, body=FetchBackup, body_size_max_bytes=FETCH_SIZE_MAX_BYTES),
        )

    async def post_backup_read(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Read a backup's encrypted record, or else the names of all records, one per line. Each `piece` is in base64.

        Raises:
          DeniedError: the `backup.targets` permit is missing, or the caller gives a location and is not an admin.
          NotFoundError: this node has no such target.
          UsageError: the body is invalid.
        """
        account, body = permitted_account(self._reads, request), parse_body(request.body, ReadTarget)
        access = self._access(request, account, body)

        async def read(send: SendLine[BackupTransferLine]) -> BackupTransferLine:
            with closing(Connection(access)) as connection:
                if body.backup:
                    data = await connection.run(read_record, connection.storage, _backup_name(body))
                else:
                    data = "\n".join(map(str, await connection.run(list_backups, connection.storage))).encode()
            for start in range(0, len(data), PIECE_SIZE_BYTES):
                await send({"piece": b64encode(data[start : start + PIECE_SIZE_BYTES]).decode()})
            return {"result": None}

        return target_job(read)

    async def post_backup_fetch(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Fetch a backup's volumes and images. Each volume gets a line with its `disk`, or a `receipt` as for an import.

        Raises:
          DeniedError: the caller is not an admin, or the `backup.targets` permit is missing.
          NotFoundError: this node has no such target.
          UsageError: the body is invalid.
        """
        check_admin(request, "restore from a backup target")
        account, body, status = permitted_account(self._reads, request), parse_body(request.body, FetchBackup), BackupProgress()
        access, name = self._access(request, account, body), _backup_name(body)

        async def fetch(send: SendLine[BackupTransferLine]) -> BackupTransferLine:
            async with self._fetching, AsyncExitStack() as stack:
                if isinstance(body.source, str):
                    await stack.enter_async_context(self._targets.paused(account, body.source))
                download = Download(
                    reads=self._reads, pack=self._pack, imports=self._imports, owner=account, status=status, send=send
                )
                await download.run(access, name, body)
            return {"result": None}

        return target_job(fetch, lambda: status)

    def _access(self, request: RouteRequest, account: str, body: ReadTarget) -> Access:
        if isinstance(body.source, str):
            return self._targets.get(account, body.source).access
        check_admin(request, "read backups from a location")
        return body.source


def _backup_name(body: ReadTarget) -> BackupName:
    if (name := parse_backup_name(body.backup)) is None:
        raise UsageError(f"{body.backup[:160]!r} is not the name of a backup", hint="formation app restore APP --list")
    return name
