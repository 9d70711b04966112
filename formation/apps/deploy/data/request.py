"""Turns an app's files and the options of `up` into a target, with the questions about its data."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from formation.apps.deploy.data.common_paths import PathUse
from formation.apps.deploy.data.files_only import with_files_only
from formation.apps.deploy.data.full_roots import full_roots
from formation.apps.deploy.data.kept_roots import kept_roots
from formation.apps.deploy.data.losses import data_questions
from formation.apps.deploy.data.sharing import sharing_questions
from formation.apps.deploy.data.transfers import Transfers, plan_transfers
from formation.apps.deploy.sources import LocalImage, Pull, Sources
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.apps.planning.release import release_service
from formation.apps.planning.steps import Target
from formation.apps.planning.targets import target_of_files
from formation.client.trees.guest import Prefer
from formation.compose.definition import AppDefinition
from formation.core.errors import UsageError


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """The options of `Apps.plan` that decide the target and its images."""

    build: bool = False
    pull: Pull | None = None
    may_remove_all: bool = False
    recreated: frozenset[str] = frozenset()
    stopped: frozenset[str] = frozenset()
    files_only: frozenset[str] | None = None
    prefer: Prefer | None = None
    unoffered: frozenset[Path] = frozenset()
    """The empty directories that become volumes, because no node will offer them."""
    other_uses: tuple[PathUse, ...] | None = None
    """The mounts of other projects; None: they have not been read yet."""
    common: frozenset[Path] = frozenset()
    """The paths that become host folders, because those projects mount them too."""
    in_place: frozenset[Path] = frozenset()
    """The paths that become host folders, because the user has chosen that."""
    declines_access: bool = False
    """Nobody has confirmed the optional permissions, so the app goes without them."""
    declines_mirror: bool = False
    """The same for the mirror of an app that was deployed without one."""
    has_mirror: bool = False
    obstacles: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Why services have turned out to need their own VMs."""
    kept_images: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The services that keep the images that they run, each with a description of the rejected one that it would get."""
    is_rehearsal: bool = False
    """The plan is deployed only after a rehearsal, which takes the place of the questions about rejected images."""
    is_move: bool = False
    """The app is being moved from Docker."""
    local_images: Mapping[str, LocalImage] = dataclasses.field(default_factory=dict)
    """By service."""
    freed_ports: frozenset[str] = frozenset()
    """The ports, such as `80/tcp`, that another program gives up before the app starts."""

    @property
    def is_files_only(self) -> bool:
        """Whether it only delivers the edits of mounted files."""
        return self.files_only is not None

    def with_volumes_for(self, paths: frozenset[Path]) -> Request:
        """Return the request in which these empty directories become volumes."""
        return dataclasses.replace(self, unoffered=self.unoffered | paths)

    def with_own_vms(self, obstacles: Mapping[str, str]) -> Request:
        """Return the request in which these services get their own VMs. Raises `UsageError` if that was tried in vain."""
        if repeated := obstacles.keys() & self.obstacles.keys():
            name = min(repeated)
            message = f"service {name} cannot run in the app VM, because {obstacles[name]}"
            raise UsageError(message, hint="give it a VM of its own with `x-formation: {vm: own}`")
        return dataclasses.replace(self, obstacles={**self.obstacles, **obstacles})


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """A target, and what it does to data."""

    target: Target
    transfers: Transfers
    questions: tuple[str, ...]


def wanted_by(
    session: AppSession, app: AppDefinition, sources: Sources, observed: Observed, request: Request, *, yes: bool = False
) -> Wanted:
    """Return what a request means now. Nothing is changed.

    Args:
      yes: local deletions also apply where they show only once a stopped VM has booted.
    """
    services = [release_service(source.service, source.resolved()) for source in sources.by_service.values()]
    target = target_of_files(app, services, observed, recreated=request.recreated, has_mirror=request.has_mirror)
    if request.files_only is not None:
        target = with_files_only(target, observed, request.files_only)
    target = dataclasses.replace(target, kept_roots=kept_roots(target, sources.by_service, observed))
    target = dataclasses.replace(target, full_roots=full_roots(session, target, observed))
    transfers = plan_transfers(session, app, target, observed, prefer=request.prefer)
    target = dataclasses.replace(transfers.added_to(target, may_delete=yes), stopped=request.stopped)
    questions = (
        *data_questions(target, observed, moved=transfers.moved),
        *transfers.questions,
        *sharing_questions(session, app, target, observed, transfers.local),
    )
    return Wanted(target=target, transfers=transfers, questions=questions)
