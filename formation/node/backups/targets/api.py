"""The routes of backup targets. Only a node's admins may give it a location to write or connect to."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from typing import TypeVar, cast

import msgspec
import trio

from formation.api import backups
from formation.api.backups import (
    AddedTargetLine,
    BackupProgress,
    BackupTransferLine,
    CheckedBackupsLine,
    SentBackup,
    SentBackupsLine,
    ShownTarget,
    ShownTargets,
)
from formation.backup.target.entries import APP_VERB, TARGETS_VERB
from formation.backup.target.history import BackupName, parse_backup_name
from formation.backup.target.location import Access
from formation.backup.target.messages import AddTarget, CheckTarget, FetchBackup, ReadTarget
from formation.backup.target.repository import list_backups, read_record
from formation.core.errors import FormationError, NotFoundError, UsageError
from formation.core.ids import NodeId, check_label
from formation.core.units import KIB, MIB
from formation.node.backups.access import check_permit
from formation.node.backups.imports import PointImports
from formation.node.backups.peer_jobs import with_heartbeat
from formation.node.backups.targets.connection import Connection
from formation.node.backups.targets.download import Download
from formation.node.backups.targets.service import BackupTargets
from formation.node.backups.targets.settings import AppResult
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, check_admin, job_route, json_route, parse_body
from formation.node.queries.node import NodeQueries
from formation.pack.service import PackService

Line = TypeVar("Line", bound=BackupProgress)

# The keyrings and image files of the largest app.
FETCH_SIZE_MAX_BYTES = 4 * MIB
# Well below a client's limit for one line.
PIECE_SIZE_BYTES = 512 * KIB


class TargetApi:
    """Handlers for these routes. Unless stated, each requires a `backup.targets` permit for this node."""

    def __init__(self, reads: NodeQueries, pack: PackService, imports: PointImports, targets: BackupTargets) -> None:
        self._reads, self._pack, self._imports, self._targets = reads, pack, imports, targets
        self._fetching = trio.Lock()

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(backups.LIST_TARGETS, self.get_backup_targets, into_guest=True),
            job_route(backups.ADD_TARGET, self.post_backup_target, body=AddTarget),
            job_route(backups.REMOVE_TARGET, self.post_target_removal),
            job_route(backups.CHECK_TARGET, self.post_target_check, body=CheckTarget),
            job_route(backups.BACK_UP_APP, self.post_app_backup),
            job_route(backups.READ_APP_BACKUP, self.post_backup_read, body=ReadTarget),
            job_route(
                backups.FETCH_APP_BACKUP, self.post_backup_fetch, body=FetchBackup, body_size_max_bytes=FETCH_SIZE_MAX_BYTES
            ),
        )

    async def get_backup_targets(self, request: RouteRequest) -> ShownTargets:
        """List an account's targets. Those of this node come with their settings and their last backups.

        Raises:
          DeniedError: the `backup.targets` permit for this node is missing.
        """
        account, reads, rows = self._account(request), self._reads, []
        for node_id, name in self._targets.locations(account):
            is_up = node_id == reads.node_id or reads.vmm.copies.context.is_live(NodeId(node_id))
            row = ShownTarget(
                name=name,
                node_id=node_id,
                node=reads.node_name(node_id),
                is_node_up=is_up,
                location="",
                schedule=None,
                activity="",
                apps={},
            )
            if node_id == reads.node_id:
                with suppress(NotFoundError):
                    target = self._targets.get(account, name)
                    apps = {app.name: target.apps.get(app.name, AppResult()) for app in self._targets.apps_of(account)}
                    row["location"], row["schedule"] = target.access.location, msgspec.to_builtins(target.schedule)
                    row = {**row, **self._targets.status(account, name), "apps": msgspec.to_builtins(apps)}
            rows.append(row)
        return {"targets": rows}

    async def post_backup_target(self, request: RouteRequest) -> Job[AddedTargetLine]:
        """Add a target to this node, or change its credentials or schedule.

        Raises:
          DeniedError: the caller is not an admin, or the `backup.targets` permit is missing.
          UsageError: the name or the body is invalid.
        """
        check_admin(request, "add backup targets")
        account, name, settings = self._account(request), _name(request), parse_body(request.body, AddTarget)

        async def add(_: object) -> AddedTargetLine:
            await self._targets.add(account, name, settings)
            is_on_data_disk = False
            with suppress(OSError):
                is_on_data_disk = os.stat(settings.access.location).st_dev == self._reads.settings.data_dir.stat().st_dev
            return {"result": {"is_on_data_disk": is_on_data_disk}}

        return _job(add)

    async def post_target_removal(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Remove a target from this node. Its backups stay.

        Raises:
          DeniedError: the `backup.targets` permit is missing.
          UsageError: the name is invalid.
        """
        account, name = self._account(request), _name(request)

        async def remove(_: object) -> BackupTransferLine:
            await self._targets.remove(account, name)
            return {"result": None}

        return _job(remove)

    async def post_target_check(self, request: RouteRequest) -> Job[CheckedBackupsLine]:
        """Check this node's backups at a target. The `result` has a row for each app.

        Raises:
          DeniedError: the `backup.targets` permit is missing.
          UsageError: the name or the body is invalid.
        """
        account, name, options = self._account(request), _name(request), parse_body(request.body, CheckTarget)

        async def check(_: object) -> CheckedBackupsLine:
            return {"result": await self._targets.check(account, name, options)}

        return _job(check, partial(self._targets.status, account, name))

    async def post_app_backup(self, request: RouteRequest) -> Job[SentBackupsLine]:
        """Back up an app to all of its owner's targets. The `result` has a row for each, with a `failure` if it failed.

        Raises:
          DeniedError: the `backup.app` permit for the app is missing.
          NotFoundError: there is no such app.
        """
        app, reads, rows = request.path["name"], self._reads, list[SentBackup]()
        account = check_permit(reads, request.permit, verb=APP_VERB, object_id=app, caller=request.account_id).account_id
        self._targets.find_app(account, app)

        async def back_up(node_id: str, row: SentBackup) -> None:
            try:
                sent = await self._targets.back_up(node_id, row["target"], request.permit)
                row["taken_ms"], row["sent_bytes"] = sent.taken_ms, sent.sent_bytes
                row["pause_ms"], row["warnings"] = sent.pause_ms, list(sent.warnings)
            except FormationError as exc:
                row["failure"] = {"code": exc.code, "message": exc.message, "hint": exc.hint}

        async def back_up_all(_: object) -> SentBackupsLine:
            async with trio.open_nursery() as nursery:
                for node_id, name in self._targets.locations(account):
                    rows.append({"target": name, "node": reads.node_name(node_id)})
                    nursery.start_soon(back_up, node_id, rows[-1])
            return {"result": rows}

        def status() -> BackupProgress:
            return next(filter(None, (self._targets.status(account, row["target"]) for row in rows)), BackupProgress())

        return _job(back_up_all, status)

    async def post_backup_read(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Read a backup's encrypted record, or else the names of all records, one per line. Each `piece` is in base64.

        Raises:
          DeniedError: the `backup.targets` permit is missing, or the caller gives a location and is not an admin.
          NotFoundError: this node has no such target.
          UsageError: the body is invalid.
        """
        account, body = self._account(request), parse_body(request.body, ReadTarget)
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

        return _job(read)

    async def post_backup_fetch(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Fetch a backup's volumes and images. Each volume gets a line with its `disk`, or a `receipt` as for an import.

        Raises:
          DeniedError: the caller is not an admin, or the `backup.targets` permit is missing.
          NotFoundError: this node has no such target.
          UsageError: the body is invalid.
        """
        check_admin(request, "restore from a backup target")
        account, body, status = self._account(request), parse_body(request.body, FetchBackup), BackupProgress()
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

        return _job(fetch, lambda: status)

    def _account(self, request: RouteRequest) -> str:
        reads = self._reads
        return check_permit(
            reads, request.permit, verb=TARGETS_VERB, object_id=reads.node_id, caller=request.account_id
        ).account_id

    def _access(self, request: RouteRequest, account: str, body: ReadTarget) -> Access:
        if isinstance(body.source, str):
            return self._targets.get(account, body.source).access
        check_admin(request, "read backups from a location")
        return body.source


def _job(work: Callable[[SendLine[Line]], Awaitable[Line]], status: Callable[[], BackupProgress] = BackupProgress) -> Job[Line]:
    """Return a job that reports its `status` until `work` returns the last line."""

    async def run(send: SendLine[Line]) -> None:
        lock = trio.Lock()

        async def send_in_turn(line: BackupProgress) -> None:
            async with lock:
                await send(cast("Line", line))

        await send(await with_heartbeat(partial(work, send_in_turn), lambda: send_in_turn({"activity": "waiting", **status()})))

    return Job(run)


def _name(request: RouteRequest) -> str:
    return check_label(request.path["name"], what="target name")


def _backup_name(body: ReadTarget) -> BackupName:
    if (name := parse_backup_name(body.backup)) is None:
        raise UsageError(f"{body.backup[:160]!r} is not the name of a backup", hint="formation app restore APP --list")
    return name
