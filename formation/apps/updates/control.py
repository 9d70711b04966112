"""The owner's side of unattended updates: turns them on and off, runs them now, and applies the policy of a Compose file.

The last command or `up` that states a policy counts. A file that states none leaves a command's policy alone, and ends one that
came from a file.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Literal

import msgspec
from msgspec.structs import replace

from formation.api.apps import LIST_WORKFLOWS
from formation.api.host import LIST_DESTINATIONS, SET_LOGINS
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_workflow
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import await_update, cancel, follow, restriction_of, schedule
from formation.apps.updates.outdated import tagged_services
from formation.apps.updates.rejections import keep_rejections
from formation.apps.updates.request import KIND, Asked, UpdateRequest
from formation.client.backups.folders import state_folders
from formation.client.images.login import find_login
from formation.client.intents import claim_node, now_ms
from formation.client.vm_request import level_error
from formation.compose.mapping.time_zone import local_zone
from formation.core.app import AppRelease, Outcome, ServiceRelease, is_auxiliary, is_clone, release_in_use
from formation.core.crypto.registry_login import ANONYMOUS, AppLogins, Credentials
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError, UsageError, error_from_code
from formation.core.model.recovery import Part, part_of
from formation.core.model.workload.clone import rehearsal_name
from formation.core.model.workload.update_policy import UpdatePolicy, check_policy
from formation.core.model.workload.workflow import Scope, Workflow, change_name, update_name
from formation.core.spec.mirrors import writes_outside
from formation.core.workflows.journal import unpack
from formation.releases import Capability

if TYPE_CHECKING:
    from formation.compose.definition import AppDefinition

# By then, the release that follows has begun, and the update waits for its end.
_RELEASE_LEAD_MS = 60_000
_DEVICE = "a rehearsal gets no serial device, so an app that cannot start without one is updated only with `unrehearsed`"
OTHER_DATA = "undoing an update cannot put back what it has written to the app's libraries or shares"


@dataclass(frozen=True, slots=True)
class PolicyPlan:
    """What `up` does about an app's unattended updates."""

    action: Literal["create", "change", "keep", "remove"]
    request: UpdateRequest
    remarks: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "; ".join((str(self.request.policy), *self.remarks))


def find_workflow(session: AppSession) -> Workflow | None:
    """Return the app's update workflow, which may have ended."""
    return get_workflow(session.api, session.owner, update_name(session.name))


def request_of(workflow: Workflow | None) -> UpdateRequest | None:
    """Return what the owner has set; None if updates are off."""
    return None if workflow is None or workflow.is_ended else replace(unpack(workflow.request, UpdateRequest), asked="")


def plan_policy(session: AppSession, app: AppDefinition, states: Collection[str] = ()) -> PolicyPlan | None:
    """Compare the files' policy with the app's. None: updates stay off. Raises ConflictError if the cluster is too old."""
    present = request_of(find_workflow(session))
    if not isinstance(app.updates, UpdatePolicy):
        if present is None:
            return None
        return PolicyPlan("remove" if app.updates == "off" or present.is_from_file else "keep", present)
    wanted = UpdateRequest(policy=_with_zone(app.updates, present), is_from_file=True)
    has_device = any(each.container and each.container.serial_devices for each in app.services)
    remarks = _cautions(wanted.policy, has_other_data=_writes_other_data(app, states), has_device=has_device)
    if present is None:
        _check_version(session)
        return PolicyPlan("create", wanted, remarks)
    if present.policy == wanted.policy:
        return PolicyPlan("keep", wanted)
    return PolicyPlan("change", wanted, (*remarks, f"until now: {present.policy}"))


@contextmanager
def prepared_policy(
    session: AppSession, report: Reporter, plan: PolicyPlan | None, services: Sequence[ServiceRelease]
) -> Iterator[None]:
    """Apply a changed policy before the release of these services, which the nodes finish even if this command is killed.

    If the release in the block fails, the earlier policy comes back.
    """
    if plan is None or plan.action == "keep":
        yield
        return
    earlier, number = request_of(find_workflow(session)), session.observe().number
    if plan.action == "remove":
        turn_off(session, report)
    else:
        # This is no reason to withhold the release, and `apply_policy` reports it.
        with suppress(FormationError):
            _start(session, report, plan.request, coming=services)
    try:
        yield
    except (FormationError, KeyboardInterrupt):
        try:
            _take_back(session, plan, earlier, after=number)
        except FormationError as exc:
            report("warning", "", f"its unattended updates may already follow its files: {exc.message}")
        raise


def _take_back(session: AppSession, plan: PolicyPlan, earlier: UpdateRequest | None, *, after: int) -> None:
    """Restore the earlier policy, unless a later release is under way or applied, or a command has set another."""
    change = get_workflow(session.api, session.owner, change_name(session.name))
    applied = session.observe().applied
    if (change is not None and change.is_active) or (applied is not None and applied.number > after):
        return
    if request_of(find_workflow(session)) != (None if plan.action == "remove" else plan.request):
        return
    if earlier is None:
        turn_off(session, Reporter(None))
    else:
        _start(session, Reporter(None), earlier)


def apply_policy(session: AppSession, report: Reporter, plan: PolicyPlan) -> None:
    """Apply a plan after its release. That may have brought other registries or nodes, even if the policy stays."""
    if plan.action == "remove":
        turn_off(session, report)
        return
    present = request_of(find_workflow(session))
    if plan.action == "keep" and (present is None or present.policy != plan.request.policy):
        return  # A command has changed it meanwhile.
    is_prepared = plan.action != "keep" and present == plan.request
    try:
        _start(session, Reporter(None) if is_prepared else report, plan.request)
    except FormationError as exc:
        if plan.action != "keep":
            raise error_from_code(exc.code, f"{session.name} is deployed, but: {exc.message}", exc.hint) from exc
        report("warning", "", f"its unattended updates keep their logins and nodes: {exc.message}")


def turn_on(session: AppSession, report: Reporter, policy: UpdatePolicy) -> None:
    """Set an app's policy, and wait until its tags have been checked."""
    _check_version(session)
    if (app := session.observe().app) is None:
        raise NotFoundError(f"there is no app named {session.name[:64]!r}", hint="formation app list")
    if is_clone(app):
        raise UsageError(f"{app.name} is a clone, and gets no updates", hint="turn them on for its original")
    present = request_of(find_workflow(session))
    services = {each.name: each.spec for each in release_in_use(app.releases).services if not is_auxiliary(each.spec)}
    known = {"", *services, *(present.policy.excluded if present else ())}
    if unknown := {*check_policy(policy).excluded, policy.check_service} - known:
        hint = f"its services: {', '.join(sorted(services))}"
        raise NotFoundError(f"app {app.name} has no service {min(unknown)[:64]!r}", hint=hint)
    specs = [each.spec for each in release_in_use(app.releases).services]
    has_other_data = writes_outside(specs, state_folders(session.api, session.owner, specs))
    has_device = any(spec.serial_devices for spec in services.values())
    for text in _cautions(policy, has_other_data=has_other_data, has_device=has_device):
        report("warning", "", text)
    request = UpdateRequest(policy=_with_zone(policy, present), asked="check")
    follow(session, report, _start(session, report, request))


def turn_off(session: AppSession, report: Reporter) -> None:
    """End an app's updates. One that is changing the live app is finished first, and a rehearsal is removed."""
    from formation.apps.clones.removal import remove_clone

    await_update(session, report)
    if (workflow := find_workflow(session)) is not None and not workflow.is_ended:
        keep_rejections(session)
        cancel(session, workflow)
        remove_clone(AppSession(session.api, lambda: session.signer, rehearsal_name(session.name)), report)
    forget_logins(session)


def run_now(session: AppSession, report: Reporter, asked: Asked) -> None:
    """Check or update an app whatever the time, and wait for that."""
    if (present := request_of(find_workflow(session))) is None:
        hint = f"turn them on first: formation app updates {session.name} --mode notify"
        raise ConflictError(f"the unattended updates of {session.name} are off", hint=hint)
    follow(session, report, _start(session, report, replace(present, asked=asked)))


def forget_logins(session: AppSession) -> None:
    """Remove an app's logins from the owner's nodes. Someone else's node, or an older one, has none."""
    with suppress(DeniedError, NotFoundError):
        _send_logins(session, {})


def _writes_other_data(app: AppDefinition, states: Collection[str]) -> bool:
    """Whether a service can write to a NAS, or to a share that is not among these state folders."""
    for service in app.services:
        shares = [share for share in service.fields.get("shares", ()) if share.name not in states]
        nas_mounts = service.container.nas_mounts if service.container else ()
        if not all(mount.is_read_only for mount in (*shares, *nas_mounts)):
            return True
    return False


def _has_destination(session: AppSession) -> bool:
    """One that a recovery is about to bring back counts."""
    if session.api.fetch(LIST_DESTINATIONS, session.owner)["destinations"]:
        return True
    return Part.DESTINATION in map(part_of, session.value_keys())


def _start(session: AppSession, report: Reporter, request: UpdateRequest, *, coming: Sequence[ServiceRelease] = ()) -> Workflow:
    """Start the workflow with the journal of its predecessor, unless that is the same.

    Args:
      coming: the services of a release that is about to begin. It may be reverted, so the present ones count too.
    """
    try:
        owned = claim_node(session.api, session.signer)
    except DeniedError as exc:
        message = "unattended updates run only on your own nodes, and the connected node is not one"
        raise DeniedError(message, hint="run the command on one of your machines") from exc
    await_update(session, report)
    observed = session.observe()
    present = release_in_use(observed.releases).services if observed.releases else ()
    release = AppRelease(number=observed.number, created_ms=0, services=(*present, *coming))
    _store_logins(session, report, release, request)
    only_on = restriction_of([each.spec for each in release.services])
    permitted = [node for node in only_on if node in owned]
    holders = {vm.node_id for vm in observed.members()}
    nodes = sorted(permitted or owned, key=lambda node: (node not in holders, node))
    earlier = find_workflow(session)
    if request_of(earlier) is None and not _has_destination(session):
        report("warning", "", "you get no message about updates until you add a destination: formation notify add URL")
    has_same_runners = earlier and (list(earlier.nodes), earlier.admits_own_nodes) == (nodes, not permitted)
    if earlier and earlier.is_active and has_same_runners and request_of(earlier) == request:
        return earlier
    return schedule(
        session,
        name=update_name(session.name),
        kind=KIND,
        request=request,
        scope=Scope(excluded=tuple(request.policy.excluded), updates_kernel=request.policy.updates_kernel),
        nodes=nodes,
        admits_own_nodes=not permitted,
        due_ms=now_ms() + _RELEASE_LEAD_MS if coming else 0,
        journal=earlier.journal if earlier else b"",
    )


def _store_logins(session: AppSession, report: Reporter, release: AppRelease, request: UpdateRequest) -> None:
    # An app that is down needs its logins again when it is back.
    tagged = tagged_services(session.api, replace(release, outcome=Outcome.APPLIED))
    tags = {f"{tag.host}/{tag.repository}": tag for service, tag in tagged if service.name not in request.policy.excluded}
    logins = {name: find_login(tag, partial(report, "warning", "")) for name, tag in tags.items()}
    _send_logins(session, logins)
    if hosts := sorted({tags[name].host for name, each in logins.items() if each != ANONYMOUS}):
        report("note", "", f"your own nodes keep your login for {' and '.join(hosts)}, to pull updates")


def _send_logins(session: AppSession, logins: dict[str, Credentials]) -> None:
    session.api.post(SET_LOGINS, session.owner, body=msgspec.to_builtins(AppLogins(session.name, logins)))


def _cautions(policy: UpdatePolicy, *, has_other_data: bool, has_device: bool) -> tuple[str, ...]:
    cautions = {OTHER_DATA: has_other_data, _DEVICE: has_device and not policy.allows_unrehearsed}
    return tuple(text for text, applies in cautions.items() if applies and policy.mode == "apply")


def _with_zone(policy: UpdatePolicy, present: UpdateRequest | None) -> UpdatePolicy:
    """A deployment from a machine in another zone does not move the window."""
    return replace(policy, time_zone=policy.time_zone or (present.policy.time_zone if present else local_zone(os.environ)))


def _check_version(session: AppSession) -> None:
    with suppress(NotFoundError):
        if session.api.fetch(LIST_WORKFLOWS, query={"owner": session.owner})["is_available"]:
            return
    raise level_error("an unattended update", Capability.WORKFLOWS.since, session.nodes())
