"""The routes of backup targets. Only a node's admins may give it a location to write or connect to."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial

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
from formation.backup.target.entries import APP_VERB
from formation.backup.target.messages import AddTarget, CheckTarget
from formation.core.errors import FormationError, NotFoundError
from formation.core.ids import NodeId, check_label
from formation.node.backups.access import check_permit
from formation.node.backups.targets.jobs import permitted_account, target_job
from formation.node.backups.targets.service import BackupTargets
from formation.node.backups.targets.settings import AppResult
from formation.node.http.route import ApiRoute, Job, RouteRequest, check_admin, job_route, json_route, parse_body
from formation.node.queries.node import NodeQueries


class TargetApi:
    """Handlers for these routes. Unless stated, each requires a `backup.targets` permit for this node."""

    def __init__(self, reads: NodeQueries, targets: BackupTargets) -> None:
        self._reads, self._targets = reads, targets

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(backups.LIST_TARGETS, self.get_backup_targets, into_guest=True),
            job_route(backups.ADD_TARGET, self.post_backup_target, body=AddTarget),
            job_route(backups.REMOVE_TARGET, self.post_target_removal),
            job_route(backups.CHECK_TARGET, self.post_target_check, body=CheckTarget),
            job_route(backups.BACK_UP_APP, self.post_app_backup),
        )

    async def get_backup_targets(self, request: RouteRequest) -> ShownTargets:
        """List an account's targets. Those of this node come with their settings and their last backups.

        Raises:
          DeniedError: the `backup.targets` permit for this node is missing.
        """
        account, reads, rows = permitted_account(self._reads, request), self._reads, []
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
        account, name, settings = permitted_account(self._reads, request), _name(request), parse_body(request.body, AddTarget)

        async def add(_: object) -> AddedTargetLine:
            await self._targets.add(account, name, settings)
            is_on_data_disk = False
            with suppress(OSError):
                is_on_data_disk = os.stat(settings.access.location).st_dev == self._reads.settings.data_dir.stat().st_dev
            return {"result": {"is_on_data_disk": is_on_data_disk}}

        return target_job(add)

    async def post_target_removal(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Remove a target from this node. Its backups stay.

        Raises:
          DeniedError: the `backup.targets` permit is missing.
          UsageError: the name is invalid.
        """
        account, name = permitted_account(self._reads, request), _name(request)

        async def remove(_: object) -> BackupTransferLine:
            await self._targets.remove(account, name)
            return {"result": None}

        return target_job(remove)

    async def post_target_check(self, request: RouteRequest) -> Job[CheckedBackupsLine]:
        """Check this node's backups at a target. The `result` has a row for each app.

        Raises:
          DeniedError: the `backup.targets` permit is missing.
          UsageError: the name or the body is invalid.
        """
        account, name, options = permitted_account(self._reads, request), _name(request), parse_body(request.body, CheckTarget)

        async def check(_: object) -> CheckedBackupsLine:
            return {"result": await self._targets.check(account, name, options)}

        return target_job(check, partial(self._targets.status, account, name))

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

        return target_job(back_up_all, status)


def _name(request: RouteRequest) -> str:
    return check_label(request.path["name"], what="target name")
