"""Plans the deployment of an app's files."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from formation.apps.access.plan import needs_of_files, plan_access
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
from formation.apps.deploy.folders.plan import FolderPlan, plan_folders, replaceable_folders
from formation.apps.deploy.network.networks import plan_networks
from formation.apps.deploy.network.ports import port_notes
from formation.apps.deploy.network.trusted_ranges import private_rule_notes, trusted_range_notes
from formation.apps.deploy.network.visitors import forwarding_vm_notes
from formation.apps.deploy.proposal import AppPlan, loss_questions
from formation.apps.deploy.sources import Sources, WhilePulling
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import list_apps
from formation.apps.engine.session import AppSession
from formation.apps.planning import targets
from formation.apps.planning.obstacles import unbound_services
from formation.apps.updates.control import plan_policy
from formation.client.images.session import ImageSession
from formation.client.vms.updates import nodes_without_trials
from formation.compose.definition import AppDefinition
from formation.core.app import refuse_clone
from formation.core.errors import ConflictError, UsageError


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
