"""The API routes that list workflows and follow their progress, and the protocol that gets it from another node."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import msgspec
import trio

from formation.api.apps import GET_WORKFLOW_PROGRESS, LIST_WORKFLOWS, ShownWorkflows, WorkflowFailure, WorkflowProgress
from formation.apps.engine.turn import Conclusion, obstacle_of
from formation.apps.engine.workflows import FOLLOW_VERB
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.workload.workflow import Workflow
from formation.core.own_names import own_name
from formation.core.workflows.journal import unpack
from formation.node.features.workflows.reports import REPORT_COUNT_MAX, TEXT_LENGTH_MAX, ReportLog
from formation.node.features.workflows.runner import WorkflowRunner
from formation.node.features.workflows.takeover import PRESENT_PATIENCE_S
from formation.node.http.route import CLIENT_VERSION_HINT, ApiRoute, RouteRequest, json_route
from formation.node.proxy.permit import PERMIT_SIZE_MAX_BYTES, verify_permit
from formation.node.queries.local import LocalNode
from formation.releases import Capability

PROTOCOL = "/formation/workflow-progress/1"
REQUEST_SIZE_MAX_BYTES = 2 * PERMIT_SIZE_MAX_BYTES
RESPONSE_SIZE_MAX_BYTES = 2 * REPORT_COUNT_MAX * TEXT_LENGTH_MAX
# How long a request waits for news, and for a runner where there is none.
NEWS_WAIT_S, RUNNER_WAIT_S = 2.0, 0.25
FORWARD_TIMEOUT_S = NEWS_WAIT_S + 5.0
# By then, any node that can take a workflow over has done so.
ORPHAN_S_MAX = PRESENT_PATIENCE_S + 30.0


class ProgressRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The request; array of two. The response is a `WorkflowProgress` as JSON."""

    permit: bytes
    cursor: Annotated[str, msgspec.Meta(max_length=64)]


class WorkflowApi:
    """Handlers for these routes."""

    def __init__(self, local: LocalNode, runner: WorkflowRunner) -> None:
        self._local, self._runner = local, runner
        local.p2p.serve_requests(PROTOCOL, self._respond, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_WORKFLOWS, self.get_workflows, query=("owner",)),
            json_route(GET_WORKFLOW_PROGRESS, self.get_progress, query=("after",), into_guest=True),
        )

    async def get_workflows(self, request: RouteRequest) -> ShownWorkflows:
        """List the releases, restores, updates and drills that nodes carry out for an account, or for all."""
        local, view = self._local, self._local.state.view
        wanted = [each for each in view.workflows() if request.query.get("owner", "") in ("", each.owner)]
        return {
            "node_id": local.node_id,
            "is_available": view.has_level(Capability.WORKFLOWS.since),
            "may_run": local.is_member(local.node_id),
            "workflows": msgspec.to_builtins(wanted),
        }

    async def get_progress(self, request: RouteRequest) -> WorkflowProgress:
        """Wait briefly for a workflow's next reports. The request needs its owner's permit `workflow.follow`.

        Raises:
          UsageError, DeniedError: the permit is missing or invalid.
        """
        owner, workflow_id = self._permitted(request.permit)
        if workflow_id != request.path["ref"]:
            raise DeniedError("the permit was signed for another workflow", hint=CLIENT_VERSION_HINT)
        cursor, workflow = request.query.get("after", ""), self._find(owner, workflow_id)
        # Until the next claim, the last runner would only know of an earlier result.
        is_unclaimed = workflow is None or (self._runner.is_due(workflow) and not workflow.key)
        runner = "" if workflow is None or is_unclaimed else workflow.runner
        if runner not in ("", self._local.node_id) and self._local.is_live_member(runner):
            with suppress(FormationError, msgspec.DecodeError), trio.move_on_after(FORWARD_TIMEOUT_S):
                payload = encode(ProgressRequest(request.permit, cursor))
                raw = await self._local.p2p.request(
                    NodeId(runner), PROTOCOL, payload, response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES
                )
                return msgspec.json.decode(raw, type=WorkflowProgress)
        return await self._next(owner, workflow_id, cursor)

    async def _respond(self, _caller: NodeId, payload: bytes) -> bytes:
        request = decode(payload, ProgressRequest)
        return msgspec.json.encode(await self._next(*self._permitted(request.permit), request.cursor))

    def _permitted(self, raw: bytes) -> tuple[str, str]:
        """Return the owner and the id of the workflow that a permit names."""
        permit = verify_permit(self._local, raw)
        if permit.intent.verb != FOLLOW_VERB:
            raise DeniedError("the permit was signed for a different operation", hint=CLIENT_VERSION_HINT)
        return permit.account_id, permit.intent.object_id

    def _find(self, owner: str, workflow_id: str) -> Workflow | None:
        workflows = self._local.state.view.workflows()
        return next((each for each in workflows if (each.owner, each.workflow_id) == (owner, workflow_id)), None)

    async def _next(self, owner: str, workflow_id: str, cursor: str) -> WorkflowProgress:
        if reports := self._runner.logs.get((owner, workflow_id)):
            reports.asked.set()
        progress = self._progress(owner, workflow_id, cursor)
        if progress["reports"] or progress["state"] not in ("running", "stalled"):
            return progress
        if reports is not None and self._runner.is_running(owner, workflow_id):
            with trio.move_on_after(NEWS_WAIT_S):
                await reports.changed.wait()
        else:
            self._runner.wake()
            await trio.sleep(RUNNER_WAIT_S)
        return self._progress(owner, workflow_id, cursor)

    def _progress(self, owner: str, workflow_id: str, cursor: str) -> WorkflowProgress:
        workflow, reports = self._find(owner, workflow_id), self._runner.logs.get((owner, workflow_id))
        is_due = workflow is not None and self._runner.is_due(workflow)
        if workflow and reports and self._is_outdated(reports, workflow):
            reports = None
        progress = WorkflowProgress(
            state="running", cursor=reports.cursor if reports else cursor, reports=reports.after(cursor) if reports else []
        )
        if reports is not None and (verdict := reports.verdict) is not None:
            # A later command follows what is left.
            reports.verdict, reports.is_verdict_seen = None, True
            return progress | {"state": "failed", "error": self._failure(workflow, verdict)}
        if workflow is not None and is_due:
            error = (reports.stall if reports else None) or self._orphan_error(workflow) or obstacle_of(workflow)
            return progress | {"state": "stalled", "error": self._failure(workflow, error)} if error else progress
        has_concluded = workflow is not None and bool(workflow.result or workflow.is_active)
        if reports is not None and (has_concluded or reports.has_ended):
            if reports.error is not None:
                return progress | {"state": "failed", "error": self._failure(workflow, reports.error)}
            return {**progress, "state": "done", "result": msgspec.to_builtins(reports.result)}
        if workflow is None or not has_concluded:
            return progress | {"state": "cancelled"}
        conclusion = unpack(workflow.result, Conclusion) if workflow.result else Conclusion()
        if conclusion.error_code:
            return progress | {"state": "failed", "error": recorded_failure(self._local, workflow, conclusion.error_code)}
        return {**progress, "state": "done", "result": conclusion.value}

    def _failure(self, workflow: Workflow | None, error: FormationError) -> WorkflowFailure:
        """An error may quote another node, which knows only the stored names."""
        message = self._local.text_about_app(workflow.owner, workflow.app, error.message) if workflow else error.message
        return {"code": error.code, "message": message, "hint": error.hint}

    def _is_outdated(self, reports: ReportLog, workflow: Workflow) -> bool:
        """Whether another node has taken over since, or a standing workflow is due again."""
        is_elsewhere = reports.turn < workflow.turn and workflow.runner != self._local.node_id
        return is_elsewhere or (self._runner.is_due(workflow) and reports.has_ended)

    def _orphan_error(self, workflow: Workflow) -> FormationError | None:
        if self._runner.unchanged_s(workflow) < ORPHAN_S_MAX or self._runner.is_queued(workflow):
            return None
        message = (
            f"the {workflow.kind} of {own_name(workflow.app) or 'a backup'} is unfinished, and no node can carry it out now"
        )
        return UnavailableError(message, hint="it goes on once one of your nodes has a quorum: formation status")


def recorded_failure(local: LocalNode, workflow: Workflow, code: str) -> WorkflowFailure:
    """Describe a failed change as well as a node can that was not its runner."""
    app, message = local.state.view.app(workflow.owner, workflow.app), f"the {workflow.kind} of {own_name(workflow.app)} failed"
    if app is not None and (newest := app.releases[-1]).reason:
        reason = local.text_about_app(app.owner, app.name, newest.reason)
        message += f"; release {newest.number} is recorded as {newest.outcome}: {reason}"
    return {"code": code, "message": message, "hint": f"see formation app show {workflow.app}, and run the command again"}
