"""The state of an app's unattended updates, as `formation app updates` shows it."""

from __future__ import annotations

from typing import Literal

import msgspec

from formation.apps.engine.session import AppSession
from formation.apps.updates.control import find_workflow, request_of
from formation.apps.updates.messages import Message, last_result
from formation.apps.updates.outdated import tagged_services
from formation.apps.updates.tag_records import TagRecord, read_tags
from formation.core.app import AppRecord, Outcome, ServiceRelease, is_auxiliary, release_in_use
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.model.workload.workflow import Workflow
from formation.core.workflows.update_history import read_history

State = Literal["off", "waiting", "running", "paused", "revoked"]


class WatchedService(msgspec.Struct, frozen=True, kw_only=True):
    """What the last check has found for a service."""

    service: str
    image: str
    status: Literal["current", "moved", "unknown", "unchecked", "excluded", "fixed"]
    """`fixed`: its image is built, or named by its digest."""
    checked_ms: int = 0
    seen_ms: int = 0
    """Since when the tag has meant its newest image."""
    failure: str = ""
    """Why the last request to its registry has failed."""


class UpdateStatus(msgspec.Struct, frozen=True, kw_only=True):
    """An app's policy, its tags and its last update."""

    app: str
    state: State
    """`paused`: the app is down. `revoked`: the account's key has changed since updates were turned on."""
    policy: UpdatePolicy | None = None
    is_from_file: bool = False
    due_ms: int = 0
    """The time of the next check."""
    stage: str = ""
    """How far an unfinished update is. In `watch`, it is live, and is observed for a few minutes before it has a result."""
    services: tuple[WatchedService, ...] = ()
    last: Message | None = None


def update_status(session: AppSession, app: AppRecord) -> UpdateStatus:
    """Read the state. No registry is asked."""
    workflow = find_workflow(session)
    if workflow is None or (request := request_of(workflow)) is None:
        return UpdateStatus(app=app.name, state="off", last=last_result(workflow, app) if workflow else None)
    release = release_in_use(app.releases)
    tagged = {service.name for service, _ in tagged_services(session.api, release)}
    records = {(each.tag, each.running): each for each in read_tags(workflow).tags}
    is_down = release.outcome is Outcome.REMOVED

    def watched(service: ServiceRelease) -> WatchedService:
        name, image = service.name, service.spec.image_name
        if name not in tagged or name in request.policy.excluded:
            return WatchedService(service=name, image=image, status="excluded" if name in tagged else "fixed")
        record = records.get((image, service.base_image or service.spec.image))
        return _of_record(name, record) if record else WatchedService(service=name, image=image, status="unchecked")

    return UpdateStatus(
        app=app.name,
        state=_state_of(workflow, is_down=is_down),
        policy=request.policy,
        is_from_file=request.is_from_file,
        due_ms=workflow.due_ms,
        stage=attempt.stage.value if (attempt := read_history(workflow).attempt) else "",
        services=tuple(watched(each) for each in release.services if not (is_down or is_auxiliary(each.spec))),
        last=last_result(workflow, app),
    )


def _state_of(workflow: Workflow, *, is_down: bool) -> State:
    if workflow.is_revoked:
        return "revoked"
    return "running" if workflow.key else "paused" if is_down else "waiting"


def _of_record(service: str, record: TagRecord) -> WatchedService:
    failure = record.failure
    return WatchedService(
        service=service,
        image=record.tag,
        status="moved" if record.has_moved else "unknown" if failure else "current",
        checked_ms=record.checked_ms,
        seen_ms=record.seen_ms,
        failure=f"{failure.message}; {failure.hint}".removesuffix("; ") if failure else "",
    )
