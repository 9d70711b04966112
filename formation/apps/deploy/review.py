"""Turns a draft into the plan that the user sees, with its permissions, notes, problems and questions."""

from __future__ import annotations

from dataclasses import dataclass, replace

from formation.apps.access.plan import AccessPlan, needs_of_files, plan_access
from formation.apps.deploy.data.move_record import handover_questions, unfinished_move_questions
from formation.apps.deploy.data.orphans import orphan_questions
from formation.apps.deploy.data.outside_paths import outside_file_questions
from formation.apps.deploy.data.renaming import find_renaming
from formation.apps.deploy.docker_api import updater_questions
from formation.apps.deploy.draft import Draft, Inputs
from formation.apps.deploy.network.ports import port_notes
from formation.apps.deploy.network.trusted_ranges import private_rule_notes, trusted_range_notes
from formation.apps.deploy.network.visitors import forwarding_vm_notes
from formation.apps.deploy.plan_parts import Fallback, PlannedFiles, PlannedRelease, loss_questions
from formation.apps.deploy.proposal import AppPlan, FilePlanner
from formation.apps.deploy.rejected_images import find_rejected_images
from formation.apps.engine.records import list_apps
from formation.apps.engine.session import AppSession
from formation.apps.planning import targets
from formation.apps.planning.steps import Plan
from formation.apps.updates.control import plan_policy


@dataclass(frozen=True, slots=True, kw_only=True)
class _Identity:
    """The signs that the files and the deployed app are different projects, or that the app was renamed."""

    questions: tuple[str, ...]
    cautions: tuple[str, ...]
    is_other_project: bool
    """The permissions that an app of this name has may have been meant for another project."""


def review_draft(inputs: Inputs, draft: Draft, planner: FilePlanner) -> AppPlan:
    """Complete a draft. Raises `UsageError` if its release is too large."""
    session, target = inputs.session, draft.wanted.target
    plan = _explain_steps(session, draft)
    # This checks that the release is not too large.
    targets.event_of(target, draft.observed, session.signer.key, origin=inputs.origin)
    identity = _check_identity(inputs, draft, plan)
    access = _plan_permissions(session, draft, identity)
    plan = replace(plan, problems=(*plan.problems, *access.problems))
    rejected = (
        ()
        if draft.request.is_rehearsal
        else find_rejected_images(session, draft.observed, target.services, draft.sources.by_service)
    )
    questions = (*_collect_questions(session, draft, identity, access), *(each.question for each in rejected))
    return AppPlan(
        name=draft.app.name,
        questions=questions,
        may_be_other_project=bool(identity.questions),
        cautions=identity.cautions,
        rejected_images=rejected,
        outside_paths=draft.storage.outside_paths,
        release=PlannedRelease(
            observed=draft.observed, target=target, plan=plan, placement=draft.placement, origin=inputs.origin
        ),
        files=_planned_files(session, draft, access, questions),
        file_planner=planner,
    )


def _explain_steps(session: AppSession, draft: Draft) -> Plan:
    """Return the draft's steps with the notes and problems of all phases."""
    notes = [*draft.plan.notes, *draft.storage.notes, *draft.networking.notes]
    if not draft.request.is_files_only:
        notes += trusted_range_notes(session, draft.app)
        notes += private_rule_notes(draft.app)
        notes += forwarding_vm_notes(draft.app)
    notes += port_notes(session, draft.wanted.target, draft.observed, draft.placement, draft.request.freed_ports)
    problems = (*draft.storage.folders.problems, *draft.wanted.transfers.problems, *draft.plan.problems)
    return replace(draft.plan, notes=tuple(notes), problems=problems)


def _check_identity(inputs: Inputs, draft: Draft, plan: Plan) -> _Identity:
    """Find out whether the files would take over another project's app, or deploy a second copy of their own."""
    session, observed = inputs.session, draft.observed
    # Only a name that the user did not choose can collide with another project by accident.
    origin = inputs.origin if draft.app.has_default_name else ""
    takeover = tuple(targets.takeover_questions(plan, observed, origin=origin, may_remove_all=draft.request.may_remove_all))
    has_vms = bool(observed.members())
    apps = () if has_vms else list_apps(session.api, session.owner)
    renaming = find_renaming(draft.app, draft.wanted.target, observed, apps)
    return _Identity(
        questions=(*takeover, *renaming.questions),
        cautions=renaming.cautions,
        is_other_project=bool(takeover) or (not has_vms and targets.has_other_origin(observed, inputs.origin)),
    )


def _plan_permissions(session: AppSession, draft: Draft, identity: _Identity) -> AccessPlan:
    """Plan the permissions that the files need. A delivery of edited files needs none."""
    request = draft.request
    return plan_access(
        session,
        [] if request.is_files_only else needs_of_files(draft.app.access),
        draft.observed,
        draft.placement,
        declines_optional=request.declines_access,
        is_other_project=identity.is_other_project and not request.is_files_only,
        may_grant_host=draft.app.inputs is None or draft.app.inputs.confinement is None,
    )


def _collect_questions(session: AppSession, draft: Draft, identity: _Identity, access: AccessPlan) -> tuple[str, ...]:
    """Return all that the user must confirm, in the order in which it is shown."""
    folders = draft.storage.folders
    questions = [*identity.questions, *loss_questions(draft.plan, draft.observed), *folders.questions]
    if not draft.request.is_files_only:
        questions += updater_questions(draft.app, draft.observed)
    questions += outside_file_questions(draft.app)
    questions += draft.networking.networks.questions.keys()
    questions += access.questions
    if folders.kinds.question:
        questions.append(folders.kinds.question)
    questions += draft.wanted.questions
    if not draft.request.is_move:
        questions += unfinished_move_questions(session, draft.observed)
        questions += handover_questions(session, draft.observed)
    questions += orphan_questions(session, draft.wanted.target, draft.observed)
    return tuple(questions)


def _planned_files(session: AppSession, draft: Draft, access: AccessPlan, questions: tuple[str, ...]) -> PlannedFiles:
    """Plan the unattended updates, and gather what applying or revising the plan needs."""
    folders = draft.storage.folders
    return PlannedFiles(
        definition=draft.app,
        request=draft.request,
        sources=draft.sources,
        folders=folders,
        networks=draft.networking.networks,
        access=access,
        updates=None if draft.request.is_files_only else plan_policy(session, draft.app, folders.kinds.states),
        questions=questions,
        data_questions=draft.wanted.questions,
        fallback=_find_fallback(draft, access),
    )


def _find_fallback(draft: Draft, access: AccessPlan) -> Fallback | None:
    """Return the request without the optional folders, permissions and mirror, if the draft has any of them."""
    storage = draft.storage
    if not (storage.optional_folders or access.has_optional or storage.folders.kinds.question):
        return None
    request = draft.request.with_volumes_for(storage.optional_folders)
    return Fallback(request=replace(request, declines_access=True, declines_mirror=True))
