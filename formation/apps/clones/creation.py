"""Creates a clone: gives it its volumes, and rolls out its only release. Any turn can do what remains of that."""

from __future__ import annotations

import dataclasses
from functools import partial

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.backups.releases import volume_holders
from formation.apps.clones.data import CloneData
from formation.apps.clones.record import clone_origin
from formation.apps.clones.target import clone_target
from formation.apps.engine.deployer import SupersededError
from formation.apps.engine.progress import Reporter
from formation.apps.engine.request import ReleaseRequest, release_request
from formation.apps.engine.rollout import LocalFiles, Rollout
from formation.apps.engine.scopes import change_scope
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import TRANSIENT_ERRORS, Turn
from formation.apps.engine.workflows import carry_out, restriction_of
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.core.app import Outcome, ServiceRelease
from formation.core.errors import FormationError
from formation.core.event.apps import AppConcluded, release_event
from formation.core.event.volumes import RestoredVolume, VolumesRestored
from formation.core.model.activity import release_key
from formation.core.model.workload.clone import clone_volume_name
from formation.core.workflows.journal import Journal

KIND = "clone"


class CloneRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a clone's runner needs."""

    volumes: VolumesRestored
    release: ReleaseRequest


class ClonePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The choices that make a clone of a target. They are small enough for a journal."""

    name: str
    data: CloneData
    homes: dict[str, str]
    """The id of the node for each service that is a VM."""
    is_sealed: bool = True
    timeout_s: float | None = None

    def target(self, original: Target) -> Target:
        """Return the clone's target."""
        succeeded = (original.succeeded | set(self.data.succeeded)) - original.recreated
        wanted = dataclasses.replace(original, succeeded=succeeded)
        return clone_target(self.name, wanted, homes=self.homes, is_sealed=self.is_sealed)

    def request(self, original: Target) -> CloneRequest:
        """Return the request that creates the clone. Raises `UsageError` if its release is too large."""
        target = self.target(original)
        event = release_event(
            name=self.name,
            after=0,
            services=target.services,
            volumes=sorted(target.volumes),
            origin=clone_origin(self.data.taken_ms),
            networks=target.networks,
        )
        command = f"formation app clone {target.services[0].spec.clone_of} {self.name}"
        return CloneRequest(
            volumes=VolumesRestored(volumes=self._volumes(original)),
            release=release_request(
                target, Observed(name=self.name), event, timeout_s=self.timeout_s, command=command, reverts=False
            ),
        )

    def _volumes(self, original: Target) -> tuple[RestoredVolume, ...]:
        holders = volume_holders(original.services)
        return tuple(self._volume(each, holders[each.name]) for each in self.data.volumes if each.name in holders)

    def _volume(self, volume: RestoredVolume, holder: ServiceRelease) -> RestoredVolume:
        return replace(
            volume,
            name=clone_volume_name(self.name, volume.name),
            source_name=volume.name if volume.point else UNSET,
            node_id=self.homes[holder.name],
            only_on=holder.spec.only_on or volume.only_on,
        )


def start_clone(session: AppSession, report: Reporter, plan: ClonePlan, original: Target) -> None:
    """As the owner, have a node create a clone, and follow that. `session` is the clone's."""
    target, request = plan.target(original), plan.request(original)
    assert request.release.event is not None
    carry_out(
        session,
        report,
        partial(run_clone, files=LocalFiles(target, None)),
        kind=KIND,
        request=request,
        scope=change_scope(session.observe(), target, events=[request.volumes, request.release.event]),
        after=0,
        only_on=restriction_of([each.spec for each in target.services]),
        needs_client=bool(request.release.transfers),
    )


def run_clone(turn: Turn, files: LocalFiles | None = None) -> None:
    """Handle the workflow that creates a clone."""
    create_clone(turn, turn.session, turn.request(CloneRequest), journal=turn.journal, files=files)


def create_clone(
    turn: Turn, session: AppSession, request: CloneRequest, *, journal: Journal, files: LocalFiles | None = None
) -> None:
    """Carry out what remains of a request, and wait until the services are healthy. It raises as `Rollout.run` does."""
    existing = {row["name"] for row in session.volumes()}
    if any(each.name not in existing for each in request.volumes.volumes):
        session.submit(request.volumes, session.owner)
    try:
        Rollout(turn, request.release, session=session, journal=journal, files=files).run()
    except (SupersededError, *TRANSIENT_ERRORS):
        raise
    except FormationError:
        if any(each.outcome is Outcome.APPLYING for each in session.observe().releases):
            failure = AppConcluded(name=session.name, number=1, outcome=Outcome.FAILED, reason="it did not start")
            session.submit(failure, session.owner)
        session.put(release_key(session.name), None)
        raise
