"""Delivers the edits of mounted files before a start or a restart, after which a container would see them too."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.applying import apply_plan
from formation.cli.compose.project import Project
from formation.core.errors import FormationError, NotFoundError, UsageError

if TYPE_CHECKING:
    from formation.apps.deploy.proposal import AppPlan
    from formation.apps.planning.observed import Observed


def deliver_edits(
    project: Project,
    services: Collection[str],
    *,
    prefer: Literal["local", "service"] | None,
    yes: bool,
    timeout_s: float | None,
) -> set[str]:
    """Deliver the edits of these services' files, and return those that have restarted for it. Stopped ones stay stopped."""
    from formation.apps.planning.steps import AwaitReplicas, AwaitVm, StartVm

    observed = project.session.observe()
    if (plan := _first_plan(project, observed, services, prefer)) is None:
        return set()
    plan.check()
    waits = AwaitVm | AwaitReplicas | StartVm
    edited = [each.name for each in plan.plan.services if not all(isinstance(step, waits) for step in each.steps)]
    if not edited:
        for note in plan.target.notes:
            project.cli.out.warn(note)
        return set()
    assert plan.definition is not None
    # The edit may be the cure for a service that is failing, so the deployment must not wait for it as it is.
    if unwell := [name for name in edited if not any(vm.is_up for vm in observed.members(name))]:
        with live_progress(project.messages, project.name) as on_progress:
            project.apps.stop(project.name, unwell, on_progress=on_progress)
    plan = project.apps.plan(plan.definition, files_only=edited, stopped=unwell, prefer=prefer)
    if apply_plan(project.messages, plan, yes=yes, ignore_backup_failure=False, timeout_s=timeout_s):
        raise FormationError("the edits were not delivered, and nothing was started", hint="confirm them, or undo them")
    return {each.name for each in plan.plan.services if each.action.is_update and each.name not in unwell}


def _first_plan(
    project: Project, observed: Observed, services: Collection[str], prefer: Literal["local", "service"] | None
) -> AppPlan | None:
    """Return None if there are no files to deliver, or none that are known to be this app's."""
    from formation.apps.deploy.data.renaming import origin_of
    from formation.apps.planning.targets import is_from_elsewhere

    deployed = (each for release in observed.releases[-2:] for each in release.services)
    if not (services and any(each.bind_mounts or (each.spec.guest and each.spec.guest.copied) for each in deployed)):
        return None
    try:
        model = project.model()
        if is_from_elsewhere(observed, origin_of(model.directory)):
            raise UsageError(f"{project.name} was deployed from another directory or machine")
        declared = {*model.section("services"), *model.inactive_services}
        app = replace(project, cli=replace(project.cli, quiet=True)).definition(sorted(declared.intersection(services)))
        return project.apps.plan(app, files_only=list(services), stopped=list(services), prefer=prefer)
    except (UsageError, NotFoundError) as exc:
        # With -p alone, there need not be any file.
        if project.source.files or not project.source.name:
            project.cli.out.warn(f"edits of mounted files are not delivered: {exc.message.splitlines()[0]}")
        return None
