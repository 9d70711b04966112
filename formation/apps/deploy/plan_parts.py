"""The plain data of which an `AppPlan` consists."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from formation.apps.access.plan import AccessPlan
from formation.apps.deploy.data.request import Request
from formation.apps.deploy.folders.plan import FolderPlan
from formation.apps.deploy.network.networks import NetworkPlan
from formation.apps.deploy.sources import Sources
from formation.apps.planning.observed import Observed
from formation.apps.planning.origins import describe_loss
from formation.apps.planning.steps import Plan, Target
from formation.apps.updates.control import PolicyPlan
from formation.compose.definition import AppDefinition


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedRelease:
    """What every plan has: the state that it starts from, the release that it wants, and the steps between them."""

    observed: Observed
    target: Target
    plan: Plan
    placement: Mapping[str, tuple[str, ...]]
    """The nodes that could run each VM."""
    origin: str
    """Identifies the project's directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fallback:
    """What to plan in place of a plan whose questions nobody can answer."""

    request: Request
    may_ask_again: bool = False
    """The plan of this request may have optional questions too, and then its own fallback applies."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedFiles:
    """What only a plan of an app's files has. A rollback and a regrouping need no files."""

    definition: AppDefinition
    """The app as it would be deployed."""
    request: Request
    """The user's options, and what planning has learned."""
    sources: Sources
    folders: FolderPlan
    networks: NetworkPlan
    access: AccessPlan
    updates: PolicyPlan | None
    questions: tuple[str, ...]
    """All questions that planning has raised, also those that were answered since. A revised plan does not repeat them."""
    data_questions: tuple[str, ...]
    """Those of `questions` that are asked again once the images are known."""
    fallback: Fallback | None
    """None: nothing in the plan is optional."""

    def with_options(self, change: Callable[[Request], Request]) -> PlannedFiles:
        """Change the request, and that of the fallback."""
        fallback = self.fallback and replace(self.fallback, request=change(self.fallback.request))
        return replace(self, request=change(self.request), fallback=fallback)


def loss_questions(plan: Plan, observed: Observed) -> tuple[str, ...]:
    """Return a question for each thing that a plan would delete."""
    return tuple(f"this would delete {describe_loss(loss, observed)}" for loss in plan.losses)
