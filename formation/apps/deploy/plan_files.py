"""Plans the deployment of an app's files. Nothing is changed.

`draft` has the phases of one attempt, and `review` completes its result. This file chooses among whole plans, in two steps:
1. Paths that other projects mount too become host folders. If that fails, the app gets its own copies.
2. If the app has a problem with its placement, its new services get their own VMs. If that fails too, the first draft stays.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from formation.apps.deploy.data.common_paths import common_paths, find_other_uses
from formation.apps.deploy.data.renaming import release_origin
from formation.apps.deploy.data.request import Request
from formation.apps.deploy.draft import ATTEMPT_COUNT_MAX, Attempt, Draft, Inputs, make_draft, new_attempt
from formation.apps.deploy.plan_parts import Fallback
from formation.apps.deploy.proposal import AppPlan
from formation.apps.deploy.review import review_draft
from formation.apps.deploy.sources import Sources
from formation.apps.engine.session import AppSession
from formation.apps.planning.obstacles import unbound_services
from formation.client.images.session import ImageSession
from formation.client.vm_request import require_level
from formation.compose.definition import AppDefinition
from formation.core.app import refuse_clone
from formation.core.errors import ConflictError, UsageError
from formation.core.event import VmRedefined
from formation.releases import Capability


@dataclass(frozen=True, slots=True)
class _Project:
    """The connection and the loaded files, which a plan keeps as its `FilePlanner`."""

    session: AppSession
    images: ImageSession
    app: AppDefinition

    def plan(self, request: Request, earlier: Sources | None = None) -> AppPlan:
        """Plan the files for the app as it is now."""
        return plan_files(self.session, self.images, self.app, request, earlier)


def plan_files(
    session: AppSession, images: ImageSession, app: AppDefinition, request: Request, earlier: Sources | None = None
) -> AppPlan:
    """Plan the deployment of an app's files. `earlier` has the images that a first plan has made."""
    _check_is_deployable(session, app)
    inputs = _read_cluster(session, images, app)
    attempt = new_attempt(inputs, request, earlier)
    attempt, common = _compare_with_other_projects(inputs, attempt)
    if common:
        return _plan_with_common_paths(inputs, attempt.request, common)
    return _plan_attempt(inputs, attempt)


def _check_is_deployable(session: AppSession, app: AppDefinition) -> None:
    """Raise if the app has no services, or a node is too old for apps."""
    if not (app.services or app.inactive_services or app.services_without_replicas):
        raise UsageError(f"{app.name} has only an updater, so there is nothing to deploy", hint="formation app updates --help")
    require_level("an app", VmRedefined.since, session.nodes())
    if app.wants_host:
        require_level("an app on the host", Capability.HOST_KERNEL.since, session.nodes())


def _read_cluster(session: AppSession, images: ImageSession, app: AppDefinition) -> Inputs:
    """Read the state from which all attempts start. Raises if the deployed app is a clone."""
    observed = session.observe(app)
    origin = release_origin(app)
    refuse_clone(observed.app, "deployed from files")
    return Inputs(session=session, images=images, loaded=app, observed=observed, origin=origin)


def _compare_with_other_projects(inputs: Inputs, attempt: Attempt) -> tuple[Attempt, frozenset[Path]]:
    """Return the attempt with the mounts of other projects, and the paths that should be host folders because of them.

    A command compares only in its first plan. The request of a later plan has the result.
    """
    if attempt.request.other_uses is not None or attempt.request.is_files_only:
        return attempt, frozenset()
    other_uses = tuple(find_other_uses(inputs.session, attempt.app, inputs.observed))
    attempt = replace(attempt, request=replace(attempt.request, other_uses=other_uses))
    # Over SSH, the node's paths are not those that were compared.
    if inputs.session.api.ssh:
        return attempt, frozenset()
    return attempt, common_paths(attempt.app, inputs.observed, other_uses)


def _plan_with_common_paths(inputs: Inputs, request: Request, common: frozenset[Path]) -> AppPlan:
    """Plan with these paths as host folders. If that is impossible, or nobody confirms it, the app gets its own copies."""
    try:
        shared = _plan_attempt(inputs, new_attempt(inputs, replace(request, common=common)))
        shared.check(can_confirm=True)
    except (ConflictError, UsageError) as exc:
        return _plan_with_own_copies(inputs, request, cause=exc.message.splitlines()[0])
    if shared.folders and shared.folders.offers:
        return shared.with_fallback(Fallback(request=request, may_ask_again=True))
    return shared


def _plan_with_own_copies(inputs: Inputs, request: Request, *, cause: str) -> AppPlan:
    """Plan without the common host folders, and say why in a note."""
    apart = _plan_attempt(inputs, new_attempt(inputs, request))
    if apart.plan.problems:
        return apart
    note = f"the paths that other projects mount too cannot be host folders ({cause})"
    return apart.with_plan(replace(apart.plan, notes=(*apart.plan.notes, note)))


def _plan_attempt(inputs: Inputs, attempt: Attempt) -> AppPlan:
    """Draft a plan and review it. If only spreading the services over nodes avoids its problems, return that plan."""
    project = _Project(inputs.session, inputs.images, inputs.loaded)
    draft = make_draft(inputs, attempt)
    with suppress(UsageError):
        if (spread := _spread_over_nodes(inputs, draft)) is not None:
            spread_plan = review_draft(inputs, spread, project)
            if not spread_plan.plan.problems:
                return spread_plan
    return review_draft(inputs, draft, project)


def _spread_over_nodes(inputs: Inputs, draft: Draft) -> Draft | None:
    """Give ever more new services their own VMs, until the draft has no problems. None: that is needless, or does not help."""
    if not draft.plan.problems or len(draft.observed.node_labels) <= 1:
        return None
    for _ in range(ATTEMPT_COUNT_MAX):
        unbound = unbound_services(draft.app, draft.observed)
        if not unbound:
            break
        draft = make_draft(inputs, new_attempt(inputs, draft.request.with_own_vms(unbound), draft.sources))
        if not draft.plan.problems:
            return draft
    return None
