"""Plans the return to an earlier release."""

from __future__ import annotations

import dataclasses

from formation.apps.access.plan import needs_of_release, plan_access
from formation.apps.deploy.data.kept_roots import kept_roots_of_rollback
from formation.apps.deploy.data.orphans import orphan_questions
from formation.apps.deploy.network.ports import port_notes
from formation.apps.deploy.plan_parts import PlannedRelease, loss_questions
from formation.apps.deploy.proposal import AppPlan
from formation.apps.deploy.rejected_images import find_rejected_images
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.releases import running_rollback
from formation.apps.engine.session import AppSession
from formation.apps.planning import targets


def plan_rollback(session: AppSession, number: int | None) -> AppPlan:
    """Plan the return to an earlier release."""
    observed = session.observe()
    release = targets.rollback_release(observed, running_rollback(session, observed) if number is None else number)
    target = targets.target_of_release(release, observed)
    target = dataclasses.replace(target, kept_roots=kept_roots_of_rollback(target, observed))
    plan, placement = plan_with_placement(session, target, observed)
    notes = [f"job {name} has succeeded, and does not run again" for name in sorted(target.untouched | target.succeeded)]
    notes += port_notes(session, target, observed, placement)
    access = plan_access(session, needs_of_release(target.services), observed, placement, may_grant=False)
    plan = dataclasses.replace(plan, notes=(*plan.notes, *notes), problems=(*plan.problems, *access.problems))
    shown = AppPlan(
        name=session.name,
        questions=(*loss_questions(plan, observed), *orphan_questions(session, target, observed)),
        rollback_of=release.number,
        release=PlannedRelease(
            observed=observed, target=target, plan=plan, placement=placement, origin=observed.releases[-1].origin
        ),
    )
    return shown.with_rejected_images(find_rejected_images(session, observed, target.services, {}))
