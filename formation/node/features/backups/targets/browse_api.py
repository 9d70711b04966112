"""The routes with which a client reads single encrypted objects at a target, without having the target's credentials."""

from __future__ import annotations

import secrets
from base64 import b64encode
from contextlib import closing

import trio

from formation.api.restores import OPEN_APP_BACKUP, READ_BACKUP_OBJECTS, BackupObjectsLine
from formation.backup.target.packs import Packs
from formation.backup.target.restore_messages import OpenBackup, ReadObjects, backup_name
from formation.core.errors import UnavailableError
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.jobs import permitted_account, pieces, target_job
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, job_route, parse_body
from formation.node.queries.local import LocalNode
from formation.node.scratch import scratch_directory

# Each has an index on disk, and may have an rclone process. Further requests wait.
OPEN_COUNT_MAX = 8


class BrowseApi:
    """Handlers for these routes. Each requires a `backup.targets` permit for this node."""

    def __init__(self, local: LocalNode, targets: BackupTargets) -> None:
        self._local = local
        self._targets = targets
        self._slots = trio.Semaphore(OPEN_COUNT_MAX)
        self._open: dict[tuple[str, str], tuple[Connection, Packs]] = {}

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            job_route(OPEN_APP_BACKUP, self.post_backup_open, body=OpenBackup),
            job_route(READ_BACKUP_OBJECTS, self.post_backup_objects, body=ReadObjects),
        )

    async def post_backup_open(self, request: RouteRequest) -> Job[BackupObjectsLine]:
        """Send a `handle` for the objects of a backup at one of this node's targets. It is valid until the client disconnects.

        Raises:
          DeniedError: the `backup.targets` permit is missing.
          NotFoundError: this node has no such target.
          UsageError: the body is invalid.
        """
        account, body = permitted_account(self._local, request), parse_body(request.body, OpenBackup)
        access, name, handle = self._targets.get(account, body.target).access, backup_name(body.backup), secrets.token_hex(16)

        async def hold(send: SendLine[BackupObjectsLine]) -> BackupObjectsLine:
            async with self._slots, scratch_directory(self._local.settings.data_dir) as cache:
                with closing(Connection(access)) as connection:
                    async with connection.packs(name.app, name.writer, cache) as packs:
                        self._open[account, handle] = connection, packs
                        try:
                            await send({"handle": handle})
                            await trio.sleep_forever()
                        finally:
                            del self._open[account, handle]

        return target_job(hold)

    async def post_backup_objects(self, request: RouteRequest) -> Job[BackupObjectsLine]:
        """Send those of the objects that are intact.

        Raises:
          DeniedError: the `backup.targets` permit is missing.
          UnavailableError: the handle is no longer valid.
          UsageError: the body is invalid.
        """
        account, body = permitted_account(self._local, request), parse_body(request.body, ReadObjects)
        if (account, body.handle) not in self._open:
            raise UnavailableError("the node has closed the backup", hint="try again")
        connection, packs = self._open[account, body.handle]

        async def read(send: SendLine[BackupObjectsLine]) -> BackupObjectsLine:
            for object_id, data in (await connection.run(packs.read, body.ids)).items():
                for piece in pieces(data):
                    await send({"id": b64encode(object_id).decode(), "piece": piece})
            return {"result": None}

        return target_job(read)
