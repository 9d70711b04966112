"""A plan as its user sees it: what would be pulled, built, created, changed and removed, where, and how large it is."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from formation.apps.deploy.data.request import Request
from formation.apps.deploy.plan_details import PlanDetails
from formation.apps.deploy.plan_parts import Fallback, PlannedFiles, PlannedRelease
from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.planning.architectures import offers
from formation.apps.planning.observed import Observed
from formation.apps.planning.origins import origins_of_services
from formation.apps.planning.steps import Plan, Problem, Target
from formation.core.errors import ConflictError
from formation.core.own_names import Origins

if TYPE_CHECKING:
    from formation.apps.access.plan import AccessPlan
    from formation.apps.deploy.folders.plan import FolderPlan
    from formation.apps.deploy.network.networks import NetworkPlan
    from formation.apps.deploy.rejected_images import RejectedImage
    from formation.apps.deploy.sources import Sources, WhilePulling
    from formation.apps.updates.control import PolicyPlan
    from formation.compose.definition import AppDefinition


# A plan refers to objects with its connection and its inputs. They are protocols, because their modules import this one.
class FilePlanner(Protocol):
    """The connection and the loaded files from which a plan was made."""

    def plan(self, request: Request, earlier: Sources | None = None) -> AppPlan:
        """Plan the files for the app as it is now. `earlier` has the images that a first plan has made."""


class RegroupPlanner(Protocol):
    """The regrouping from which a plan was made."""

    def plan_with_images(self, report: Reporter) -> AppPlan:
        """Make the images that the other layout needs, and return the plan that has them."""


class DockerMove(Protocol):
    """The project in Docker that a plan takes over."""

    def apply(self, shown: AppPlan, *, yes: bool, timeout_s: float | None, on_progress: OnProgress | None) -> tuple[int, bool]:
        """Apply the plan as a move. It takes and returns what `apply_plan` does."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InPlaceOffer:
    """An alternative to a plan, in which data directories become host folders."""

    reason: str
    plan: Callable[[], AppPlan]


@dataclass(frozen=True, slots=True, kw_only=True)
class HostOffer:
    """An alternative to a plan, in which the app runs on the host's kernel."""

    find_reason: Callable[[], str]
    """Asks the node. The result is empty if the host is no better, or cannot be had."""
    plan: Callable[[], AppPlan]


@dataclass(frozen=True, slots=True, kw_only=True)
class AppPlan:
    """What `Apps.apply` would do. `as_dict` gives the details."""

    name: str
    questions: tuple[str, ...] = ()
    """What would be lost or replaced. Such a plan is applied only with `yes`."""
    may_be_other_project: bool = False
    """One of the questions is whether the app belongs to another project of the same name."""
    cautions: tuple[str, ...] = ()
    """What may be a mistake, but is usual in scripts. The CLI asks about it only on a terminal."""
    outside_paths: tuple[Path, ...] = ()
    """What the app would first get from outside its project. That too is asked about only on a terminal."""
    rejected_images: tuple[RejectedImage, ...] = field(default=(), repr=False)
    """The images that the app's updates have rejected. Each has one of the `questions`, until that is answered."""
    rollback_of: int = 0
    command: str = ""
    """The command that makes this plan again, which is shown if the release is interrupted. Only its paths are private."""
    release: PlannedRelease = field(repr=False)
    files: PlannedFiles | None = field(default=None, repr=False)
    file_planner: FilePlanner | None = field(default=None, repr=False, compare=False)
    regroup_planner: RegroupPlanner | None = field(default=None, repr=False, compare=False)
    docker_move: DockerMove | None = field(default=None, repr=False, compare=False)
    in_place: InPlaceOffer | None = field(default=None, repr=False, compare=False)
    """The CLI offers it only on a terminal, and `yes` does not choose it."""
    on_host: HostOffer | None = field(default=None, repr=False, compare=False)
    """The same applies to this one."""
    is_rehearsed: bool = field(default=False, repr=False, compare=False)
    """It has passed a rehearsal, so it deploys exactly these images and is not revised."""

    @property
    def target(self) -> Target:
        """The release that the plan wants."""
        return self.release.target

    @property
    def observed(self) -> Observed:
        """The state from which the plan starts."""
        return self.release.observed

    @property
    def plan(self) -> Plan:
        """The steps, with their notes and problems."""
        return self.release.plan

    @property
    def definition(self) -> AppDefinition | None:
        """The app as it would be deployed. Like the next four, it is None in a rollback or a regrouping."""
        return self.files.definition if self.files else None

    @property
    def sources(self) -> Sources | None:
        """Where the images come from."""
        return self.files.sources if self.files else None

    @property
    def folders(self) -> FolderPlan | None:
        """What the host folders need."""
        return self.files.folders if self.files else None

    @property
    def access(self) -> AccessPlan | None:
        """The permissions that the app needs."""
        return self.files.access if self.files else None

    @property
    def updates(self) -> PolicyPlan | None:
        """What happens to the unattended updates; None also if they stay off."""
        return self.files.updates if self.files else None

    def without_questions(self, answered: Collection[str]) -> AppPlan:
        """Return the plan with only its other questions."""
        return replace(self, questions=tuple(each for each in self.questions if each not in answered))

    def with_plan(self, plan: Plan) -> AppPlan:
        """Return the plan with other steps, notes or problems."""
        return replace(self, release=replace(self.release, plan=plan))

    def with_fallback(self, fallback: Fallback | None) -> AppPlan:
        """Return a plan of files with another fallback for `unconfirmed`."""
        assert self.files is not None
        return replace(self, files=replace(self.files, fallback=fallback))

    def in_place_of(self, shown: AppPlan) -> AppPlan:
        """Return the plan as the revision of one that was shown."""
        # `observed` stays, so that a release which someone else has made meanwhile is still noticed.
        return replace(self, command=shown.command, release=replace(self.release, observed=shown.observed))

    def with_rejected_images(self, found: Collection[RejectedImage]) -> AppPlan:
        """Return the plan with a question about each of these images."""
        questions = (*self.questions, *(each.question for each in found))
        return replace(self, questions=questions, rejected_images=(*self.rejected_images, *found))

    def with_present_images(self) -> AppPlan:
        """Return the plan in which the services of `avoidable_images` keep what they run."""
        if not self.avoidable_images:
            return self
        assert self.files is not None
        assert self.file_planner is not None
        kept = {**self.files.request.kept_images, **{each.service: each.description for each in self.avoidable_images}}
        files = self.files.with_options(lambda request: replace(request, kept_images=kept))
        revised = self.file_planner.plan(files.request, files.sources).with_fallback(files.fallback)
        return revised.without_questions(set(files.questions) - set(self.questions)).in_place_of(self)

    def for_rehearsal(self) -> AppPlan:
        """Return the plan to rehearse, which has no questions about rejected images."""
        files = self.files and self.files.with_options(lambda request: replace(request, is_rehearsal=True))
        return replace(self, files=files).without_questions([each.question for each in self.rejected_images])

    def unconfirmed(self) -> AppPlan:
        """Return the plan that applies if nobody can answer this one's questions. It may still have some."""
        plan = self.with_present_images()
        if not (plan.has_fallback and plan.questions):
            return plan
        return plan_fallback(plan).in_place_of(plan)

    @property
    def avoidable_images(self) -> tuple[RejectedImage, ...]:
        """The rejected images that are not confirmed yet, and without which the app can be deployed too."""
        if self.files is None or not self.can_plan_again or self.files.request.is_move:
            return ()
        unconfirmed = (each for each in self.rejected_images if each.question in self.questions)
        return tuple(each for each in unconfirmed if each.is_avoidable and each.service not in self.files.request.kept_images)

    @property
    def has_fallback(self) -> bool:
        """Whether it has optional permissions, host folders or a mirror, without which the app can be deployed too."""
        return self.files is not None and self.files.fallback is not None

    @property
    def can_plan_again(self) -> bool:
        """Whether `plan_again` can revise it."""
        return self.file_planner is not None and not self.is_rehearsed

    @property
    def can_make_images(self) -> bool:
        """Whether it may have images that `make_images` must pull or build."""
        return (self.file_planner is not None or self.regroup_planner is not None) and not self.is_rehearsed

    @property
    def asks_only_for_optional_access(self) -> bool:
        """Whether `unconfirmed` differs only in its permissions and its mirror, and has no questions."""
        return bool(self.questions) and self.questions == self._optional_questions

    @property
    def has_changes(self) -> bool:
        """Whether applying it would do anything. An optional permission is no change, because `up` may never add it."""
        files = self.files
        if files is None:
            return bool(self.plan.steps)
        if files.updates and files.updates.action != "keep":
            return True
        if files.access.has_required or self.plan.steps or files.folders.offers:
            return True
        return any(source.work for source in files.sources.by_service.values())

    @property
    def origins(self) -> Origins:
        """What the owner calls the volumes and host folders that the app has and would have."""
        names = self.definition.project_names if self.definition else None
        return {**self.observed.origins, **origins_of_services(self.name, self.target.services, names)}

    def check(self, *, can_confirm: bool = False) -> None:
        """Raise `ConflictError` if the plan cannot be applied. `can_confirm`: there is a terminal, or `yes`."""
        if problems := self._problems(can_confirm=can_confirm):
            lines = [problems[0].message, *(f"{each.message} ({each.hint})" for each in problems[1:])]
            raise ConflictError(f"cannot deploy {self.name}: " + "\n".join(lines), hint=problems[0].hint)

    def as_dict(self, *, can_confirm: bool = False) -> dict[str, Any]:
        """Return the plan as `formation plan -o json` prints it. It contains no value of a variable or a secret."""
        details = PlanDetails(self.name, self.release, self.files)
        notes = [*self.plan.notes, *details.image_notes(), *self.cautions]
        unasked: tuple[str, ...] = ()
        if not can_confirm:
            optional = (*self._optional_questions, *(each.question for each in self.avoidable_images))
            notes += [f"{each}, but only if you confirm it" for each in optional]
            unasked = (*optional, *self._missing_networks)
        problems = [{"message": each.message, "hint": each.hint} for each in self._problems(can_confirm=can_confirm)]
        # The keys are also the columns of `-o csv`, so new ones go last.
        return {
            "name": self.name,
            "release": self.observed.number,
            "rollback_of": self.rollback_of,
            "has_changes": self.has_changes,
            "services": details.services(),
            "volumes": details.volumes(),
            "networks": details.networks(),
            "routes": details.routes(),
            "total": details.total(),
            "notes": notes,
            "questions": [each for each in self.questions if each not in unasked],
            "problems": problems,
            "has_mixed_nodes": len(offers(self.observed)) > 1,
            "app_vm": details.app_vm(),
            "access": self.access.rows() if self.access else [],
            "updates": {"action": self.updates.action, "policy": str(self.updates)} if self.updates else None,
        }

    def _problems(self, *, can_confirm: bool) -> tuple[Problem, ...]:
        return self.plan.problems if can_confirm else (*self.plan.problems, *self._missing_networks.values())

    @property
    def _missing_networks(self) -> dict[str, Problem]:
        """The open questions about external networks, each with the problem that it is if nobody can confirm it."""
        if self.files is None or self.docker_move is not None:
            return {}
        missing = self.files.networks.questions
        return {question: problem for question, problem in missing.items() if question in self.questions}

    @property
    def _optional_questions(self) -> tuple[str, ...]:
        """The questions about the permissions and the mirror that the fallback goes without."""
        files = self.files
        if files is None or files.fallback is None:
            return ()
        questions = [] if files.access.has_required else list(files.access.questions)
        if files.folders.kinds.question:
            questions.append(files.folders.kinds.question)
        return tuple(questions)

    # Only for compatibility: the members below were fields in released versions. Formation itself does not use them.

    @property
    def placement(self) -> Mapping[str, tuple[str, ...]]:
        """The same as `release.placement`."""
        return self.release.placement

    @property
    def origin(self) -> str:
        """The same as `release.origin`."""
        return self.release.origin

    @property
    def networks(self) -> NetworkPlan | None:
        """The same as `files.networks`."""
        return self.files.networks if self.files else None

    @property
    def request(self) -> Request:
        """The same as `files.request`."""
        return self.files.request if self.files else Request()

    @property
    def data_questions(self) -> tuple[str, ...]:
        """The same as `files.data_questions`."""
        return self.files.data_questions if self.files else ()

    @property
    def plan_unconfirmed(self) -> Callable[[], AppPlan] | None:
        """The function `plan_fallback` for this plan."""
        return partial(plan_fallback, self) if self.has_fallback else None

    @property
    def plan_again(self) -> Callable[[], AppPlan] | None:
        """The function `plan_again` for this plan."""
        return partial(plan_again, self) if self.can_plan_again else None

    @property
    def make_images(self) -> Callable[[Reporter, WhilePulling | None], AppPlan | None] | None:
        """The function `make_images` for this plan."""
        return partial(make_images, self) if self.can_make_images else None

    @property
    def move(self) -> Callable[..., tuple[int, bool]] | None:
        """The same as `docker_move.apply`."""
        return self.docker_move.apply if self.docker_move else None


def plan_fallback(shown: AppPlan) -> AppPlan:
    """Plan again without optional permissions, and with volumes in place of the directories that a plan would offer."""
    assert shown.file_planner is not None
    assert shown.files is not None
    fallback = shown.files.fallback
    assert fallback is not None
    revised = shown.file_planner.plan(fallback.request)
    return revised.unconfirmed() if fallback.may_ask_again else revised


def plan_again(shown: AppPlan) -> AppPlan:
    """Plan the same files for the app as it is now, without the questions that were asked already."""
    assert shown.file_planner is not None
    assert shown.files is not None
    return shown.file_planner.plan(shown.files.request).without_questions(shown.files.questions)


def make_images(shown: AppPlan, report: Reporter, waves: WhilePulling | None) -> AppPlan | None:
    """Pull and build what a plan lacks. If the images call for another plan, return that."""
    if shown.regroup_planner is not None:
        return shown.regroup_planner.plan_with_images(report)
    files = shown.files
    assert files is not None
    assert shown.file_planner is not None
    files.sources.fetch(report, waves)
    obstacles = files.sources.obstacles()
    if not obstacles:
        return None
    revised = shown.file_planner.plan(files.request.with_own_vms(obstacles), files.sources)
    return revised.without_questions(files.questions)
