"""Makes the plans of `up` and `rollback`, and applies them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from formation.apps.access.plan import apply_access, needs_of_files, needs_of_release, plan_access
from formation.apps.deploy.data.common_paths import common_path_notes, common_paths, find_other_uses
from formation.apps.deploy.data.history import as_deployed
from formation.apps.deploy.data.move_record import unfinished_move_questions
from formation.apps.deploy.data.orphans import orphan_questions
from formation.apps.deploy.data.outside_paths import outside_file_questions, plan_outside_paths
from formation.apps.deploy.data.renaming import find_renaming, release_origin
from formation.apps.deploy.data.request import Request, wanted_by
from formation.apps.deploy.data.shared_databases import lone_database_notes, shared_database_notes
from formation.apps.deploy.docker_api import proxy_notes, updater_questions
from formation.apps.deploy.folders.kinds import plan_kinds
from formation.apps.deploy.folders.plan import FolderPlan, offer_folders, plan_folders, replaceable_folders
from formation.apps.deploy.network.networks import plan_networks, prepare_networks
from formation.apps.deploy.network.ports import port_notes
from formation.apps.deploy.network.trusted_ranges import private_rule_notes, trusted_range_notes
from formation.apps.deploy.network.visitors import forwarding_vm_notes
from formation.apps.deploy.proposal import AppPlan
from formation.apps.deploy.sources import Sources, WhilePulling
from formation.apps.deploy.waves import Waves
from formation.apps.engine.deployer import SupersededError
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.engine.records import list_apps
from formation.apps.engine.releases import join_release, running_rollback, start_release
from formation.apps.engine.request import release_request
from formation.apps.engine.rollout import LocalFiles
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import await_update
from formation.apps.planning import targets
from formation.apps.planning.observed import Observed
from formation.apps.planning.obstacles import unbound_services
from formation.apps.planning.planner import plan_release
from formation.apps.planning.reachability import unreachable_services
from formation.apps.planning.steps import Plan, Target
from formation.apps.updates.control import plan_policy
from formation.apps.updates.rehearsal import Rehearsal
from formation.client.images.session import ImageSession
from formation.client.trees.sealed_paths import seal_command
from formation.client.vms.private import send_secrets
from formation.client.vms.updates import nodes_without_trials
from formation.compose.definition import AppDefinition
from formation.core.app import Outcome, refuse_clone
from formation.core.errors import ConflictError, UsageError
from formation.core.model.workload.update_policy import UpdatePolicy


def plan_files(
    session: AppSession, images: ImageSession, app: AppDefinition, request: Request, earlier: Sources | None = None
) -> AppPlan:
    """Plan the deployment of an app's files. `earlier` has the images that a first plan has made."""
    if not (app.services or app.inactive_services):
        raise UsageError(f"{app.name} has only an updater, so there is nothing to deploy", hint="formation app updates --help")
    if old := nodes_without_trials(session.nodes()):
        raise ConflictError(f"apps need version 0.2.0 on every node, but {', '.join(old)} has an older one", hint="upgrade it")
    observed, origin = session.observe(app), release_origin(app)
    refuse_clone(observed.app, "deployed from files")
    loaded, app = (
        app,
        as_deployed(app, observed, unoffered=request.unoffered, common=request.common, obstacles=request.obstacles),
    )
    if request.other_uses is None and request.files_only is None:
        others = tuple(find_other_uses(session, app, observed))
        request = dataclasses.replace(request, other_uses=others)
        # Over SSH, the node's paths are not those that were compared.
        if not session.api.ssh and (common := common_paths(app, observed, others)):
            return _plan_with_common(partial(plan_files, session, images, loaded), request, common)

    def with_volumes_for(paths: frozenset[Path]) -> AppPlan:
        return plan_files(session, images, loaded, dataclasses.replace(request, unoffered=request.unoffered | paths))

    folders = plan_folders(session, app, observed)
    if is_files_only := request.files_only is not None:
        folders = FolderPlan(app=folders.app)
    if refused := replaceable_folders(session, loaded, observed, folders.refused - request.unoffered):
        return with_volumes_for(refused)
    kinds = plan_kinds(
        session, folders.app, observed, request.other_uses or (), may_ask=not (request.declines_mirror or is_files_only)
    )
    folders, request = dataclasses.replace(folders, kinds=kinds), dataclasses.replace(request, has_mirror=kinds.has_mirror)
    optional = replaceable_folders(session, loaded, observed, (each.source for each in folders.offers))
    app, notes = (
        folders.app,
        [
            *folders.notes,
            *(() if is_files_only else kinds.notes),
            *(each.message for each in app.warnings if each not in loaded.warnings),
        ],
    )
    notes += [f"{path} is empty, so without a terminal or --yes it becomes a volume instead" for path in sorted(optional)]
    notes += [f"{path} is empty and not offered as a host folder, so it becomes a volume" for path in sorted(request.unoffered)]
    notes += common_path_notes(app, request.other_uses or (), request.common)
    notes += shared_database_notes(app, observed, request.other_uses or (), is_local=not session.api.ssh)
    notes += lone_database_notes(app)
    app, outside_paths = plan_outside_paths(app, observed, session.signer.key)
    notes += [f"this gives the app the content of {path}, which is outside its project" for path in outside_paths]
    networks = plan_networks(app, observed)
    observed, notes = networks.applied_to(observed), [*notes, *networks.notes]
    notes += proxy_notes(app, observed)
    if app.is_selection and not request.may_remove_all:
        app = targets.with_orphans_untouched(app, observed)
    sources = Sources(
        session,
        images,
        app,
        observed,
        build=request.build,
        pull=request.pull,
        keeps_images=is_files_only,
        earlier=earlier,
        local_images=request.local_images,
    )
    if is_files_only:
        sources.by_service = {name: each for name, each in sources.by_service.items() if not each.work}

    def with_own_vms(found: Mapping[str, str]) -> AppPlan | None:
        if not found:
            return None
        if repeated := found.keys() & request.obstacles.keys():
            message = f"service {min(repeated)} cannot run in the app VM, because {found[min(repeated)]}"
            raise UsageError(message, hint="give it a VM of its own with `x-formation: {vm: own}`")
        return plan_files(
            session, images, loaded, dataclasses.replace(request, obstacles={**request.obstacles, **found}), sources
        )

    def make_images(report: Reporter, waves: WhilePulling | None) -> AppPlan | None:
        sources.fetch(report, waves)
        return revised.without_questions(questions) if (revised := with_own_vms(sources.obstacles())) else None

    if revised := with_own_vms(sources.obstacles()):
        return revised
    wanted = wanted_by(session, app, sources, observed, request)
    target = wanted.target
    plan, placement = plan_with_placement(session, target, observed, pending=folders.pending)
    if plan.problems and len(observed.node_labels) > 1:
        with suppress(UsageError):
            if (spread := with_own_vms(unbound_services(app, observed))) and not spread.plan.problems:
                return spread
    notes += () if is_files_only else (*trusted_range_notes(session, app), *private_rule_notes(app), *forwarding_vm_notes(app))
    problems = (*folders.problems, *wanted.transfers.problems, *plan.problems)
    notes += port_notes(session, target, observed, placement, request.freed_ports)
    plan = dataclasses.replace(plan, problems=problems, notes=(*plan.notes, *notes))
    # This checks that the release is not too large.
    targets.event_of(target, observed, session.signer.key, origin=origin)
    # Only a name that the user did not choose can collide with another project by accident.
    origin_to_check = origin if app.has_default_name else ""
    signs = list(targets.takeover_questions(plan, observed, origin=origin_to_check, may_remove_all=request.may_remove_all))
    renaming = find_renaming(app, target, observed, () if observed.members() else list_apps(session.api, session.owner))
    is_other_project = bool(signs) or (not observed.members() and targets.has_other_origin(observed, origin))
    access = plan_access(
        session,
        [] if is_files_only else needs_of_files(app.access),
        observed,
        placement,
        declines_optional=request.declines_access,
        is_other_project=is_other_project and not is_files_only,
    )
    plan = dataclasses.replace(plan, problems=(*plan.problems, *access.problems))
    unconfirmed = dataclasses.replace(
        request, unoffered=request.unoffered | optional, declines_access=True, declines_mirror=True
    )
    is_optional = bool(optional or access.has_optional or kinds.question)
    signs += renaming.questions
    questions = (
        *signs,
        *loss_questions(plan),
        *folders.questions,
        *(() if is_files_only else updater_questions(app, observed)),
        *outside_file_questions(app),
        *networks.questions,
        *access.questions,
        *filter(None, [kinds.question]),
        *wanted.questions,
        *(() if request.is_move else unfinished_move_questions(session, observed)),
        *orphan_questions(session, target, observed),
    )
    return AppPlan(
        name=app.name,
        questions=questions,
        make_images=make_images,
        plan_again=lambda: plan_files(session, images, loaded, request).without_questions(questions),
        may_be_other_project=bool(signs),
        cautions=renaming.cautions,
        outside_paths=outside_paths,
        target=target,
        observed=observed,
        plan=plan,
        placement=placement,
        origin=origin,
        definition=app,
        sources=sources,
        folders=folders,
        access=access,
        networks=networks,
        updates=None if is_files_only else plan_policy(session, app, kinds.states),
        request=request,
        data_questions=wanted.questions,
        plan_unconfirmed=partial(plan_files, session, images, loaded, unconfirmed) if is_optional else None,
    )


def _plan_with_common(plan: Callable[[Request], AppPlan], request: Request, common: frozenset[Path]) -> AppPlan:
    """Plan with these paths as host folders. If that is impossible, or nobody confirms it, the app gets its own copies."""
    try:
        shared = plan(dataclasses.replace(request, common=common))
        shared.check(can_confirm=True)
    except (ConflictError, UsageError) as exc:
        apart = plan(request)
        note = f"the paths that other projects mount too cannot be host folders ({exc.message.splitlines()[0]})"
        notes = apart.plan.notes if apart.plan.problems else (*apart.plan.notes, note)
        return dataclasses.replace(apart, plan=dataclasses.replace(apart.plan, notes=notes))
    if shared.folders and shared.folders.offers:
        return dataclasses.replace(shared, plan_unconfirmed=lambda: plan(request).unconfirmed())
    return shared


def plan_rollback(session: AppSession, number: int | None) -> AppPlan:
    """Plan the return to an earlier release."""
    observed = session.observe()
    release = targets.rollback_release(observed, running_rollback(session, observed) if number is None else number)
    target = targets.target_of_release(release, observed)
    plan, placement = plan_with_placement(session, target, observed)
    notes = [f"job {name} has succeeded, and does not run again" for name in sorted(target.untouched | target.succeeded)]
    notes += port_notes(session, target, observed, placement)
    access = plan_access(session, needs_of_release(target.services), observed, placement, may_grant=False)
    plan = dataclasses.replace(plan, problems=(*plan.problems, *access.problems))
    return AppPlan(
        name=session.name,
        questions=(*loss_questions(plan), *orphan_questions(session, target, observed)),
        rollback_of=release.number,
        target=target,
        observed=observed,
        plan=dataclasses.replace(plan, notes=(*plan.notes, *notes)),
        placement=placement,
        origin=observed.releases[-1].origin,
    )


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


def loss_questions(plan: Plan) -> tuple[str, ...]:
    """Return a question for each thing that a plan would delete."""
    return tuple(f"this would delete {loss}" for loss in plan.losses)
