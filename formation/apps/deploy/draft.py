"""Drafts the deployment of an app's files: its host folders, networks, images, steps and placement.

Rules:
1. No phase changes anything, and no phase calls an earlier one.
2. A phase may learn that the files must be mapped in another way. That ends the attempt, and the next one has the finding.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from formation.apps.deploy.data.common_paths import common_path_notes
from formation.apps.deploy.data.history import as_deployed
from formation.apps.deploy.data.outside_paths import open_path_notes, plan_outside_paths
from formation.apps.deploy.data.request import Request, Wanted, wanted_by
from formation.apps.deploy.data.shared_databases import lone_database_notes, shared_database_notes
from formation.apps.deploy.docker_api import proxy_notes
from formation.apps.deploy.folders.kinds import plan_kinds
from formation.apps.deploy.folders.plan import FolderPlan, plan_folders, replaceable_folders
from formation.apps.deploy.network.networks import NetworkPlan, plan_networks
from formation.apps.deploy.sources import Sources
from formation.apps.engine.placement import Placement, plan_with_placement
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Plan
from formation.apps.planning.targets import with_orphans_untouched
from formation.client.images.session import ImageSession
from formation.compose.definition import AppDefinition

# Each further attempt settles at least one more folder or service, and usually all of them, so only a bug reaches this limit.
ATTEMPT_COUNT_MAX = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Inputs:
    """What is the same in all attempts."""

    session: AppSession
    images: ImageSession
    loaded: AppDefinition
    """The app as the caller has given it."""
    observed: Observed
    origin: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One way to map the files to services and mounts."""

    request: Request
    app: AppDefinition
    """The app as its earlier releases and the request imply."""
    earlier: Sources | None
    """Has the images that the same command has pulled or built already."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Storage:
    """Where the app keeps the files of its bind mounts."""

    app: AppDefinition
    request: Request
    """The attempt's request, with the decision about a mirror."""
    folders: FolderPlan
    optional_folders: frozenset[Path]
    """The empty host folders that become volumes unless the user confirms them."""
    outside_paths: tuple[Path, ...]
    notes: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Networking:
    """The networks that the app joins."""

    networks: NetworkPlan
    observed: Observed
    """The account as if those networks existed."""
    notes: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Draft:
    """The result of an attempt that has passed all phases. Its `plan` may have problems."""

    app: AppDefinition
    request: Request
    observed: Observed
    storage: Storage
    networking: Networking
    sources: Sources
    wanted: Wanted
    plan: Plan
    placement: Placement


def new_attempt(inputs: Inputs, request: Request, earlier: Sources | None = None) -> Attempt:
    """Map the files as a request says."""
    common = request.common | request.in_place
    app = as_deployed(inputs.loaded, inputs.observed, unoffered=request.unoffered, common=common, obstacles=request.obstacles)
    return Attempt(request=request, app=app, earlier=earlier)


def make_draft(inputs: Inputs, attempt: Attempt) -> Draft:
    """Run the phases until an attempt passes all of them."""
    for _ in range(ATTEMPT_COUNT_MAX):
        outcome = _run_phases(inputs, attempt)
        if isinstance(outcome, Draft):
            return outcome
        attempt = outcome
    raise AssertionError(f"planning {inputs.loaded.name} has not ended after {ATTEMPT_COUNT_MAX} attempts")


def _run_phases(inputs: Inputs, attempt: Attempt) -> Draft | Attempt:
    """Return the draft, or the next attempt if a folder must become a volume or a service needs its own VM."""
    folders = _plan_host_folders(inputs, attempt)
    if refused := _folders_to_replace(inputs, attempt, folders):
        return new_attempt(inputs, attempt.request.with_volumes_for(refused))

    storage = _plan_storage(inputs, attempt, folders)
    networking = _plan_networking(inputs, storage.app)
    app = _select_services(storage, networking)
    request, observed = storage.request, networking.observed

    sources = _find_images(inputs, attempt, app, observed)
    if obstacles := sources.obstacles():
        return new_attempt(inputs, request.with_own_vms(obstacles), sources)

    wanted = wanted_by(inputs.session, app, sources, observed, request)
    plan, placement = plan_with_placement(inputs.session, wanted.target, observed, pending=storage.folders.pending)
    return Draft(
        app=app,
        request=request,
        observed=observed,
        storage=storage,
        networking=networking,
        sources=sources,
        wanted=wanted,
        plan=plan,
        placement=placement,
    )


def _plan_host_folders(inputs: Inputs, attempt: Attempt) -> FolderPlan:
    """Tie the services with host folders to their nodes. A delivery of edited files offers no folder."""
    folders = plan_folders(inputs.session, attempt.app, inputs.observed)
    return FolderPlan(app=folders.app) if attempt.request.is_files_only else folders


def _folders_to_replace(inputs: Inputs, attempt: Attempt, folders: FolderPlan) -> frozenset[Path]:
    """Return the host folders that no node will offer, and that can be volumes instead."""
    newly_refused = folders.refused - attempt.request.unoffered
    return replaceable_folders(inputs.session, inputs.loaded, inputs.observed, newly_refused)


def _plan_storage(inputs: Inputs, attempt: Attempt, folders: FolderPlan) -> Storage:
    """Decide about the state in host folders, and find the paths that are optional or outside the project."""
    session, observed, request = inputs.session, inputs.observed, attempt.request
    may_ask = not (request.declines_mirror or request.is_files_only)
    kinds = plan_kinds(session, folders.app, observed, request.other_uses or (), may_ask=may_ask)
    folders = replace(folders, kinds=kinds)
    optional = replaceable_folders(session, inputs.loaded, observed, [each.source for each in folders.offers])
    notes = _mount_notes(inputs, attempt, folders, optional)
    app, outside_paths = plan_outside_paths(folders.app, observed, session.signer.key)
    notes += [f"this gives the app the content of {path}, which is outside its project" for path in outside_paths]
    notes += open_path_notes(app, observed)
    return Storage(
        app=app,
        request=replace(request, has_mirror=kinds.has_mirror),
        folders=folders,
        optional_folders=optional,
        outside_paths=outside_paths,
        notes=tuple(notes),
    )


def _mount_notes(inputs: Inputs, attempt: Attempt, folders: FolderPlan, optional: frozenset[Path]) -> list[str]:
    """Explain what becomes of the app's bind mounts."""
    app, request = folders.app, attempt.request
    other_uses = request.other_uses or ()
    notes = list(folders.notes)
    if not request.is_files_only:
        notes += folders.kinds.notes
    notes += [each.message for each in attempt.app.warnings if each not in inputs.loaded.warnings]
    notes += [f"{path} is empty, so without a terminal or --yes it becomes a volume instead" for path in sorted(optional)]
    notes += [f"{path} is empty and not offered as a host folder, so it becomes a volume" for path in sorted(request.unoffered)]
    notes += common_path_notes(app, other_uses, request.common)
    notes += shared_database_notes(app, inputs.observed, other_uses, is_local=not inputs.session.api.ssh)
    notes += lone_database_notes(app)
    return notes


def _plan_networking(inputs: Inputs, app: AppDefinition) -> Networking:
    """Plan the networks that the app shares with others."""
    networks = plan_networks(app, inputs.observed)
    observed = networks.applied_to(inputs.observed)
    return Networking(networks=networks, observed=observed, notes=(*networks.notes, *proxy_notes(app, observed)))


def _select_services(storage: Storage, networking: Networking) -> AppDefinition:
    """Return the app to deploy. If the user has named some services, those that the files no longer have stay as they are."""
    if storage.app.is_selection and not storage.request.may_remove_all:
        return with_orphans_untouched(storage.app, networking.observed)
    return storage.app


def _find_images(inputs: Inputs, attempt: Attempt, app: AppDefinition, observed: Observed) -> Sources:
    """Decide where each service's image comes from. A delivery of edited files leaves out the services that have none yet."""
    request = attempt.request
    sources = Sources(
        inputs.session,
        inputs.images,
        app,
        observed,
        build=request.build,
        pull=request.pull,
        keeps_images=request.is_files_only,
        kept=request.kept_images,
        earlier=attempt.earlier,
        local_images=request.local_images,
    )
    if request.is_files_only:
        sources.by_service = {name: each for name, each in sources.by_service.items() if not each.work}
    return sources
