"""Applies or rehearses a plan."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from formation.apps.access.plan import apply_access
from formation.apps.deploy.data.orphans import orphan_questions
from formation.apps.deploy.data.request import wanted_by
from formation.apps.deploy.folders.plan import offer_folders
from formation.apps.deploy.network.networks import prepare_networks
from formation.apps.deploy.proposal import AppPlan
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
from formation.apps.planning.planner import plan_release
from formation.apps.planning.reachability import unreachable_services
from formation.apps.planning.steps import Plan, Target
from formation.apps.updates.rehearsal import Rehearsal
from formation.client.trees.sealed_paths import seal_command
from formation.client.vms.private import send_secrets
from formation.core.app import Outcome
from formation.core.errors import ConflictError, UsageError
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
    report, confirmed = Reporter(on_progress), shown
    waves = Waves(session, shown, report, prepare=lambda now: _prepare(session, confirmed, now, report)[0], timeout_s=timeout_s)
    with waves.until_rollout():
        shown, observed = made_ready(session, shown, report, yes=yes, waves=waves if waves.is_possible else None)
        target = dataclasses.replace(_final_target(session, shown, observed, yes=yes), started=waves.started)
        is_prepared = waves.started and shown is confirmed
        observed, has_new_access = (observed, False) if is_prepared else _prepare(session, shown, observed, report)
        if number := join_release(session, report, target, timeout_s=timeout_s, needs_backups=needs_backups):
            return number, True
        plan, _ = plan_with_placement(session, target, observed)
        dataclasses.replace(shown, plan=plan).check(can_confirm=yes)
        if unseen := set(plan.losses) - set(shown.plan.losses):
            raise ConflictError(
                f"the plan would now also delete {min(unseen)}; nothing was changed", hint="run the command again"
            )
        for service, message in unreachable_services(shown.definition, target.services) if shown.definition else ():
            report("warning", service, message)
        is_release = targets.needs_release(target, plan, observed)
        if shown.sources is not None and (is_release or plan.steps):
            for source in shown.sources.by_service.values():
                send_secrets(session.api, source.secrets, source.only_on)
    if is_release or plan.steps:
        key = session.signer.key
        request = release_request(
            target,
            observed,
            targets.event_of(target, observed, key, origin=shown.origin, rollback_of=shown.rollback_of) if is_release else None,
            confirmed_losses=shown.plan.losses,
            timeout_s=timeout_s,
            needs_backups=needs_backups,
            command=seal_command(shown.command, key),
        )
        files = LocalFiles(target, shown.definition.directory if shown.definition else None)
        start_release(session, report, request, observed, files)
    if is_release:
        return request.number, True
    assert observed.applied is not None
    return observed.applied.number, has_new_access or bool(plan.steps)


def _final_target(session: AppSession, shown: AppPlan, observed: Observed, *, yes: bool) -> Target:
    """Return a plan's target with its images. Raises if those bring a further problem or question."""
    if shown.definition is None or shown.sources is None:
        return shown.target
    # Like an optional permission, a mirror that needs a confirmation is no change until then.
    is_confirmed = shown.folders is not None and bool(shown.folders.kinds.question)
    request = dataclasses.replace(shown.request, has_mirror=shown.request.has_mirror or is_confirmed)
    wanted = wanted_by(session, shown.definition, shown.sources, observed, request, yes=yes)
    dataclasses.replace(shown, plan=Plan(problems=tuple(wanted.transfers.problems))).check(can_confirm=yes)
    if not yes:
        _refuse([each for each in wanted.questions if each not in shown.data_questions])
        _refuse(list(orphan_questions(session, wanted.target, observed, shown=shown.target)))
    wanted.transfers.record()
    return wanted.target


def _prepare(session: AppSession, shown: AppPlan, observed: Observed, report: Reporter) -> tuple[Observed, bool]:
    """Set up a plan's networks, folders and permissions. Return the account then, and whether the permissions changed."""
    if shown.definition is not None and shown.networks is not None:
        observed = prepare_networks(session, shown.networks, shown.definition, observed)
    if shown.folders is not None and (
        shown.folders.offers or shown.folders.backed_up or shown.folders.kinds.kinds or shown.folders.kinds.included
    ):
        offer_folders(session, shown.folders)
        observed = dataclasses.replace(observed, node_labels=session.observe().node_labels)
    return observed, shown.access is not None and apply_access(session, shown.access, report)


def rehearse_plan(
    session: AppSession, shown: AppPlan, *, yes: bool, is_dry_run: bool, timeout_s: float | None, on_progress: OnProgress | None
) -> AppPlan:
    """Try a plan on a sealed clone. If it passes, return the plan that deploys exactly these images."""
    if shown.move is not None:
        raise UsageError("a move from Docker cannot be rehearsed", hint="omit --rehearse; a move that fails is undone")
    report = Reporter(on_progress)
    shown, observed = made_ready(session, shown, report, yes=yes or is_dry_run)
    target = shown.target
    if shown.definition is not None and shown.sources is not None:
        target = wanted_by(session, shown.definition, shown.sources, observed, shown.request, yes=yes or is_dry_run).target
        for source in shown.sources.by_service.values():
            send_secrets(session.api, source.secrets, source.only_on)
    if shown.folders is not None and shown.folders.offers:
        if is_dry_run:
            message = f"{shown.name} was not rehearsed: it has no access to {shown.folders.offers[0].source} yet"
            raise ConflictError(message, hint="omit --dry-run, or first run formation folder offer")
        offer_folders(session, shown.folders)
    if is_dry_run or plan_release(target, observed).steps:
        policy = shown.updates.request.policy if shown.updates and shown.updates.action != "remove" else UpdatePolicy()
        Rehearsal(session, report, policy, timeout_s).run(target)
    return dataclasses.replace(shown, make_images=None, plan_again=None)


def made_ready(
    session: AppSession, shown: AppPlan, report: Reporter, *, yes: bool, waves: Waves | None = None
) -> tuple[AppPlan, Observed]:
    """Make a plan's images, and wait for an unattended update. Return the plan that then applies, and the app."""
    shown.check(can_confirm=yes)
    if not yes:
        _refuse(shown.questions)
    if shown.make_images is not None and (revised := shown.make_images(report, waves)):
        for name in sorted(revised.request.obstacles.keys() - shown.request.obstacles.keys()):
            report("note", name, f"gets a VM of its own, because {revised.request.obstacles[name]}")
        for note in (each for each in revised.plan.notes if each not in shown.plan.notes):
            report("note", "", note)
        revised = dataclasses.replace(revised, command=shown.command, observed=shown.observed)
        return made_ready(session, revised, report, yes=yes, waves=waves)
    await_update(session, report)
    # The images are known only now, and the plan may have waited for a long build or for an answer.
    observed, known = session.observe(shown.definition), {(each.number, each.outcome) for each in shown.observed.releases}
    if waves is not None and waves.started:
        waves.check(observed.app)
        return shown, observed
    news = [each for each in observed.releases if (each.number, each.outcome) not in known]
    is_updated = bool(news) and all(each.is_unattended and each.outcome is not Outcome.REMOVED for each in news)
    if is_updated and shown.plan_again is not None:
        # The plan's tags are pinned to images that may no longer suit the data.
        report("note", "", f"planning again, after the unattended update of {shown.name}")
        return made_ready(session, dataclasses.replace(shown.plan_again(), command=shown.command), report, yes=yes)
    if is_updated or observed.number != shown.observed.number:
        change = "has had an unattended update" if is_updated else "was deployed or removed by someone else"
        message = f"{shown.name} {change} since this plan was made; nothing was changed"
        raise SupersededError(message, hint=f"see formation app history {shown.name}, and run the command again")
    return shown, observed


def _refuse(questions: Collection[str]) -> None:
    if questions:
        raise UsageError(f"{'; '.join(questions)}; nothing was changed", hint="confirm it with --yes, or yes=True in Python")
