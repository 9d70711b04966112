"""The routes of backup targets. Only a node's admins may give it a location to write or connect to."""

from __future__ import annotations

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
    LastAppBackup,
    PrunedBackupsLine,
    SentBackup,
    SentBackupsLine,
    ShownTarget,
    ShownTargets,
)
from formation.apps.drills.results import read_drills, shown_drills
from formation.backup.target.drills import workflow_name
from formation.backup.target.entries import APP_VERB
from formation.backup.target.messages import AddTarget, CheckTarget
from formation.core.errors import FormationError, NotFoundError
from formation.core.ids import NodeId, check_label
from formation.node.features.backups.access import check_permit
from formation.node.features.backups.targets.jobs import permitted_account, target_job
from formation.node.features.backups.targets.remote import AwayError
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.features.backups.targets.settings import AppResult, StoredTarget
from formation.node.features.backups.targets.upkeep.findings import target_notes
from formation.node.http.route import ApiRoute, Job, RouteRequest, check_admin, job_route, json_route, parse_body
from formation.node.queries.local import LocalNode


class TargetApi:
    """Handlers for these routes. Unless stated, each requires a `backup.targets` permit for this node."""

    def __init__(self, local: LocalNode, targets: BackupTargets) -> None:
        self._local = local
        self._targets = targets

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(backups.LIST_TARGETS, self.get_backup_targets, into_guest=True),
            job_route(backups.ADD_TARGET, self.post_backup_target, body=AddTarget),
            job_route(backups.REMOVE_TARGET, self.post_target_removal),
            job_route(backups.CHECK_TARGET, self.post_target_check, body=CheckTarget),
            job_route(backups.PRUNE_TARGET, self.post_target_pruning),
            job_route(backups.BACK_UP_APP, self.post_app_backup),
        )

    async def get_backup_targets(self, request: RouteRequest) -> ShownTargets:
        """List an account's targets. Those of this node come with their settings and their last backups.

        Raises:
          DeniedError: the `backup.targets` permit for this node is missing.
        """
        account, local, rows = permitted_account(self._local, request), self._local, []
        for node_id, name in self._targets.locations(account):
            is_up = node_id == local.node_id or local.is_live_member(NodeId(node_id))
            row = ShownTarget(
                name=name,
                node_id=node_id,
                node=local.node_name(node_id),
                is_node_up=is_up,
                location="",
                schedule=None,
                activity="",
                apps={},
            )
            if node_id == local.node_id:
                with suppress(NotFoundError):
                    row = self._with_details(row, self._targets.get(account, name))
            rows.append(self._with_drills(row, account))
        return {"targets": rows}

    def _with_drills(self, row: ShownTarget, account: str) -> ShownTarget:
        view = self._local.state.view
        workflow = view.workflow(account, workflow_name(row["node_id"], row["name"]))
        if workflow is None or workflow.is_ended:
            return {**row, "drill_every_s": 0, "drills": []}
        drills = shown_drills(workflow, view.apps(), self._local.now_ms())
        return {**row, "drill_every_s": read_drills(workflow)[0].every_s, "drills": drills}

    def _with_details(self, row: ShownTarget, target: StoredTarget) -> ShownTarget:
        now_ms, apps = self._local.now_ms(), [app.name for app in self._targets.apps_of(target.account)]
        results = msgspec.to_builtins({app: target.apps.get(app, AppResult()) for app in apps})
        damaged_ms = {app: list(health.damaged_ms) for app, health in target.health.items() if health.damaged_ms}
        verified_ms = min((health.verified_ms for health in target.health.values() if health.size_bytes), default=0)
        is_away = bool(apps) and all(target.is_away(app, now_ms) for app in apps)
        return {
            **row,
            **self._targets.status(target.account, target.name),
            "location": target.access.location,
            "schedule": msgspec.to_builtins(target.schedule),
            "apps": msgspec.convert(results, dict[str, LastAppBackup]),
            "damaged_ms": damaged_ms,
            "verified_ms": verified_ms,
            "inspected_ms": {app: health.inspected_ms for app, health in target.health.items()},
            "verify_limit_bytes": target.limit_bytes,
            "folders_size_bytes": target.folders_size_bytes,
            "away_s": target.away_s or 0,
            "is_away": is_away,
            "notes": target_notes(target, now_ms),
        }

    async def post_backup_target(self, request: RouteRequest) -> Job[AddedTargetLine]:
        """Add a target to this node, or change its credentials or schedule.

        Raises:
          DeniedError: the caller is not an admin, or the `backup.targets` permit is missing.
          UsageError: the name or the body is invalid.
        """
        check_admin(request, "add backup targets")
        account, name, settings = permitted_account(self._local, request), _name(request), parse_body(request.body, AddTarget)

        async def add(_: object) -> AddedTargetLine:
            return {"result": await self._targets.add(account, name, settings)}

        return target_job(add)

    async def post_target_removal(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Remove a target from this node. Its backups stay.

        Raises:
          DeniedError: the `backup.targets` permit is missing.
          UsageError: the name is invalid.
        """
        account, name = permitted_account(self._local, request), _name(request)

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
        account, name, options = permitted_account(self._local, request), _name(request), parse_body(request.body, CheckTarget)

        async def check(_: object) -> CheckedBackupsLine:
            return {"result": await self._targets.check(account, name, options)}

        return target_job(check, partial(self._targets.status, account, name))

    async def post_target_pruning(self, request: RouteRequest) -> Job[PrunedBackupsLine]:
        """Apply a target's retention to this node's backups now. The `result` has a row for each app.

        Raises:
          DeniedError: the `backup.targets` permit is missing.
          UsageError: the name is invalid.
        """
        account, name = permitted_account(self._local, request), _name(request)

        async def prune(_: object) -> PrunedBackupsLine:
            return {"result": await self._targets.prune(account, name)}

        return target_job(prune, partial(self._targets.status, account, name))

    async def post_app_backup(self, request: RouteRequest) -> Job[SentBackupsLine]:
        """Back up an app to all of its owner's targets. The `result` has a row for each, with a `failure` if it failed.

        A target whose disk is away, as its settings allow, has no row if another one has the backup.

        Raises:
          DeniedError: the `backup.app` permit for the app is missing.
          NotFoundError: there is no such app.
        """
        app, local, rows = request.path["name"], self._local, list[SentBackup]()
        account = check_permit(local, request.permit, verb=APP_VERB, object_id=app, caller=request.account_id).account_id
        self._targets.find_app(account, app)
        away: list[SentBackup] = []

        async def back_up(node_id: str, row: SentBackup) -> None:
            try:
                sent = await self._targets.back_up(node_id, row["target"], request.permit)
                row["taken_ms"], row["sent_bytes"] = sent.taken_ms, sent.sent_bytes
                row["pause_ms"], row["warnings"] = sent.pause_ms, list(sent.warnings)
            except FormationError as exc:
                row["failure"] = {"code": exc.code, "message": exc.message, "hint": exc.hint}
                if isinstance(exc, AwayError):
                    away.append(row)

        async def back_up_all(_: object) -> SentBackupsLine:
            async with trio.open_nursery() as nursery:
                for node_id, name in self._targets.locations(account):
                    rows.append({"target": name, "node": local.node_name(node_id)})
                    nursery.start_soon(back_up, node_id, rows[-1])
            is_stored = any("failure" not in row for row in rows)
            return {"result": [row for row in rows if not (is_stored and row in away)]}

        def status() -> BackupProgress:
            return next(filter(None, (self._targets.status(account, row["target"]) for row in rows)), BackupProgress())

        return target_job(back_up_all, status)


def _name(request: RouteRequest) -> str:
    return check_label(request.path["name"], what="target name")
