"""Applies or rehearses a plan."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from formation.apps.access.host_start import await_host_start
from formation.apps.access.plan import apply_access
from formation.apps.deploy.data.orphans import orphan_questions
from formation.apps.deploy.data.request import wanted_by
from formation.apps.deploy.draft import ATTEMPT_COUNT_MAX
from formation.apps.deploy.folders.plan import offer_folders
from formation.apps.deploy.network.networks import prepare_networks
from formation.apps.deploy.proposal import AppPlan, make_images, plan_again
from formation.apps.deploy.rejected_images import RejectedImage, find_rejected_images
from formation.apps.deploy.waves import Waves
from formation.apps.engine.deployer import SupersededError
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.engine.releases import join_release, start_release
from formation.apps.engine.request import release_request
from formation.apps.engine.rollout import LocalFiles
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import await_update
from formation.apps.planning import targets
from formation.apps.planning.observed import Observed
from formation.apps.planning.origins import describe_loss
from formation.apps.planning.planner import plan_release
from formation.apps.planning.reachability import unreachable_services
from formation.apps.planning.steps import Plan, Target
from formation.apps.project.collection import collect_project
from formation.apps.project.storage import store_project
from formation.apps.updates.control import prepared_policy
from formation.apps.updates.rehearsal import Rehearsal
from formation.client.trees.sealed_paths import seal_command
from formation.client.vms.private import send_secrets
from formation.core.app import Outcome
from formation.core.errors import ConflictError, FormationError, UsageError
from formation.core.event.apps import AppProjectKept
from formation.core.model.workload.host.access import HOST_KERNEL
from formation.core.model.workload.update_policy import UpdatePolicy


def apply_plan(
    session: AppSession,
    shown: AppPlan,
    *,
    yes: bool,
    needs_backups: bool,
    timeout_s: float | None,
    on_progress: OnProgress | None,
) -> tuple[int, bool]:
    """Apply a plan, and return the number of the release that runs and whether anything was done."""
    report = Reporter(on_progress)
    waves = Waves(session, shown, report, prepare=lambda now: _prepare(session, shown, now, report)[0], timeout_s=timeout_s)
    with waves.until_rollout():
        ready, observed = made_ready(session, shown, report, yes=yes, waves=waves if waves.is_possible else None)
        target = dataclasses.replace(_final_target(session, ready, observed, yes=yes), started=waves.started)
        has_new_access = False
        # The first wave has prepared the plan that was shown, but not a revised one.
        if not waves.started or ready is not shown:
            observed, has_new_access = _prepare(session, ready, observed, report)
        if number := join_release(session, report, target, timeout_s=timeout_s, needs_backups=needs_backups):
            return number, True
        plan = _final_steps(session, ready, target, observed, yes=yes)
        _warn_of_unreachable_services(ready, target, report)
        is_release = targets.needs_release(target, plan, observed)
        has_rollout = is_release or bool(plan.steps)
        if has_rollout:
            _send_all_secrets(session, ready)
        project = _keep_project(session, ready, target, observed, report, is_release=is_release)
    if has_rollout:
        key = session.signer.key
        event = None
        if is_release:
            event = targets.event_of(target, observed, key, origin=ready.release.origin, rollback_of=ready.rollback_of)
        request = release_request(
            target,
            observed,
            event,
            confirmed_losses=ready.plan.losses,
            timeout_s=timeout_s,
            needs_backups=needs_backups,
            command=seal_command(ready.command, key),
            project=project,
        )
        files = LocalFiles(target, ready.definition.directory if ready.definition else None)
        with prepared_policy(session, report, ready.updates, target.services):
            start_release(session, report, request, observed, files)
    if is_release:
        return request.number, True
    assert observed.applied is not None
    return observed.applied.number, has_new_access or has_rollout


def _keep_project(
    session: AppSession, shown: AppPlan, target: Target, observed: Observed, report: Reporter, *, is_release: bool
) -> str:
    """Upload a plan's files, and return the digest that a new release names. Without one, the present release gets them."""
    applied = observed.applied
    if shown.files is None or shown.files.request.is_files_only:
        return "" if shown.rollback_of or applied is None else applied.project or ""
    if shown.files.definition.is_selection and not is_release and applied is not None and applied.project:
        # The files may have a draft of another service.
        return ""
    try:
        project = store_project(session, collect_project(shown.files.definition, target.services))
        if not is_release and applied is not None and project not in ("", applied.project):
            session.submit(AppProjectKept(name=session.name, number=applied.number, project=project), session.owner)
    except FormationError as exc:
        report("warning", "", f"its Compose files are not kept for a recovery: {exc.message}")
        return ""
    return project


def _final_target(session: AppSession, shown: AppPlan, observed: Observed, *, yes: bool) -> Target:
    """Return a plan's target with its images. Raises if those bring a further problem or question."""
    files = shown.files
    if files is None:
        return shown.target
    # Like an optional permission, a mirror that needs a confirmation is no change until then.
    has_mirror = files.request.has_mirror or bool(files.folders.kinds.question)
    request = dataclasses.replace(files.request, has_mirror=has_mirror)
    wanted = wanted_by(session, files.definition, files.sources, observed, request, yes=yes)
    shown.with_plan(Plan(problems=tuple(wanted.transfers.problems))).check(can_confirm=yes)
    if not yes:
        _refuse([each for each in wanted.questions if each not in files.data_questions])
        _refuse(list(orphan_questions(session, wanted.target, observed, shown=shown.target)))
    wanted.transfers.record()
    return wanted.target


def _final_steps(session: AppSession, shown: AppPlan, target: Target, observed: Observed, *, yes: bool) -> Plan:
    """Return the steps to the final target. Raises if they have a problem, or delete more than the plan has shown."""
    plan, _ = plan_with_placement(session, target, observed)
    shown.with_plan(plan).check(can_confirm=yes)
    if unseen := set(plan.losses) - set(shown.plan.losses):
        loss = describe_loss(min(unseen), shown.observed)
        raise ConflictError(f"the plan would now also delete {loss}; nothing was changed", hint="run the command again")
    return plan


def _prepare(session: AppSession, shown: AppPlan, observed: Observed, report: Reporter) -> tuple[Observed, bool]:
    """Set up a plan's networks, folders and permissions. Return the account then, and whether the permissions changed."""
    files = shown.files
    if files is None:
        return observed, False
    observed = prepare_networks(session, files.networks, files.definition, observed)
    folders = files.folders
    if folders.offers or folders.backed_up or folders.kinds.kinds or folders.kinds.included:
        offer_folders(session, folders)
        observed = dataclasses.replace(observed, node_labels=session.observe().node_labels)
    has_new_access = apply_access(session, files.access, report)
    if any(need.permission == HOST_KERNEL for need in files.access.granted):
        await_host_start(session, observed)
    return observed, has_new_access


def _warn_of_unreachable_services(shown: AppPlan, target: Target, report: Reporter) -> None:
    if shown.files is not None:
        for service, message in unreachable_services(shown.files.definition, target.services):
            report("warning", service, message)


def _send_all_secrets(session: AppSession, shown: AppPlan) -> None:
    if shown.files is not None:
        for source in shown.files.sources.by_service.values():
            send_secrets(session.api, source.secrets, source.only_on)


def rehearse_plan(
    session: AppSession, shown: AppPlan, *, yes: bool, is_dry_run: bool, timeout_s: float | None, on_progress: OnProgress | None
) -> AppPlan:
    """Try a plan on a sealed clone. If it passes, return the plan that deploys exactly these images."""
    if shown.docker_move is not None:
        raise UsageError("a move from Docker cannot be rehearsed", hint="omit --rehearse; a move that fails is undone")
    report = Reporter(on_progress)
    shown, observed = made_ready(session, shown, report, yes=yes or is_dry_run)
    target, files = shown.target, shown.files
    if files is not None:
        target = wanted_by(session, files.definition, files.sources, observed, files.request, yes=yes or is_dry_run).target
    _send_all_secrets(session, shown)
    if files is not None and files.folders.offers:
        if is_dry_run:
            message = f"{shown.name} was not rehearsed: it has no access to {files.folders.offers[0].source} yet"
            raise ConflictError(message, hint="omit --dry-run, or first run formation folder offer")
        offer_folders(session, files.folders)
    if is_dry_run or plan_release(target, observed).steps:
        policy = shown.updates.request.policy if shown.updates and shown.updates.action != "remove" else UpdatePolicy()
        Rehearsal(session, report, policy, timeout_s).run(target)
    return dataclasses.replace(shown, is_rehearsed=True)


def made_ready(
    session: AppSession, shown: AppPlan, report: Reporter, *, yes: bool, waves: Waves | None = None
) -> tuple[AppPlan, Observed]:
    """Make a plan's images, and wait for an unattended update. Return the plan that then applies, and the app.

    Both can call for a revised plan or bring a rejected image. The plan then goes through the same steps again.
    """
    for _ in range(ATTEMPT_COUNT_MAX):
        shown = shown if yes else shown.with_present_images()
        shown.check(can_confirm=yes)
        if not yes:
            _refuse(shown.questions)
        revised = make_images(shown, report, waves) if shown.can_make_images else None
        if revised is not None:
            _report_revision(report, shown=shown, revised=revised)
            shown = revised.in_place_of(shown)
            continue
        await_update(session, report)
        # The images are known only now, and the plan may have waited for a long build or for an answer.
        observed = session.observe(shown.definition)
        if waves is not None and waves.started:
            waves.check(observed.app)
            return shown, observed
        is_updated = _was_updated_unattended(shown, observed)
        if not is_updated and observed.number == shown.observed.number:
            unasked = _unasked_rejections(session, shown, observed)
            if yes or not unasked:
                _warn_of_rejected_images(shown, unasked, report)
                return shown, observed
            shown = shown.with_rejected_images(unasked)
            continue
        if not (is_updated and shown.can_plan_again):
            raise _superseded_error(shown.name, is_updated=is_updated)
        # The plan's tags are pinned to images that may no longer suit the data.
        report("note", "", f"planning again, after the unattended update of {shown.name}")
        shown = dataclasses.replace(plan_again(shown), command=shown.command)
        waves = None
    raise AssertionError(f"the plan of {shown.name} was revised {ATTEMPT_COUNT_MAX} times")


def _unasked_rejections(session: AppSession, shown: AppPlan, observed: Observed) -> list[RejectedImage]:
    """Return the rejected images of which a plan did not know, because it was made before their pull or their rejection."""
    if shown.files is not None and shown.files.request.is_rehearsal:
        return []
    asked = {(each.service, each.version.digest) for each in shown.rejected_images}
    found = find_rejected_images(session, observed, shown.target.services, shown.sources.by_service if shown.sources else {})
    return [each for each in found if (each.service, each.version.digest) not in asked]


def _warn_of_rejected_images(shown: AppPlan, unasked: Collection[RejectedImage], report: Reporter) -> None:
    for each in unasked:
        report("warning", each.service, f"it gets {each.description}")
    for service, description in shown.files.request.kept_images.items() if shown.files else ():
        report("warning", service, f"it keeps its image, because the new one is {description}")


def _report_revision(report: Reporter, *, shown: AppPlan, revised: AppPlan) -> None:
    """Report what the images have changed in a plan."""
    if shown.files is not None and revised.files is not None:
        obstacles = revised.files.request.obstacles
        for name in sorted(obstacles.keys() - shown.files.request.obstacles.keys()):
            report("note", name, f"gets a VM of its own, because {obstacles[name]}")
    for note in revised.plan.notes:
        if note not in shown.plan.notes:
            report("note", "", note)


def _was_updated_unattended(shown: AppPlan, observed: Observed) -> bool:
    """Whether the app's releases have changed since a plan was made, and only by unattended updates."""
    known = {(each.number, each.outcome) for each in shown.observed.releases}
    changed = [each for each in observed.releases if (each.number, each.outcome) not in known]
    return bool(changed) and all(each.is_unattended and each.outcome is not Outcome.REMOVED for each in changed)


def _superseded_error(name: str, *, is_updated: bool) -> SupersededError:
    change = "has had an unattended update" if is_updated else "was deployed or removed by someone else"
    message = f"{name} {change} since this plan was made; nothing was changed"
    return SupersededError(message, hint=f"see formation app history {name}, and run the command again")


def _refuse(questions: Collection[str]) -> None:
    if questions:
        raise UsageError(f"{'; '.join(questions)}; nothing was changed", hint="confirm it with --yes, or yes=True in Python")
