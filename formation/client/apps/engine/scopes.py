"""Works out what an owner must permit for a workflow. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from formation.client.apps.planning.observed import Observed
from formation.client.apps.planning.steps import Target
from formation.core.event import Event
from formation.core.event.volumes import VolumesRestored
from formation.core.model.workload.workflow import NeededPoint, Scope


def change_scope(
    observed: Observed,
    target: Target | None,
    *,
    events: Sequence[Event] = (),
    deleted_volumes: Collection[str] = (),
    permits: Collection[tuple[str, str]] = (),
) -> Scope:
    """Return the scope in which a runner can bring an app to a target, or go back."""
    del observed, target, deleted_volumes, permits
    restored = (volume for event in events if isinstance(event, VolumesRestored) for volume in event.volumes)
    return Scope(points=tuple(dict.fromkeys(NeededPoint(each.point, each.node_id) for each in restored if each.point)))
