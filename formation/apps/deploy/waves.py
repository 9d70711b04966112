"""Starts the services of a new app in waves, while the images of the others are still being pulled.

The first wave records release 1 with the services that it starts, and names the others as pending. Each later wave amends that
release, and so does the ordinary rollout, which alone concludes it. If the command ends earlier, the release is interrupted.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from itertools import chain

from formation.apps.deploy.proposal import AppPlan
from formation.apps.deploy.sources import Sources
from formation.apps.engine.deployer import Deployer, SupersededError
from formation.apps.engine.heartbeat import Heartbeat, abandon
from formation.apps.engine.placement import Placement, plan_with_placement
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_app
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import ServiceError
from formation.apps.planning.observed import Observed
from formation.apps.planning.planner import missing_networks
from formation.apps.planning.release import release_service
from formation.apps.planning.steps import Plan, Target
from formation.apps.planning.targets import event_of, target_of_files
from formation.apps.planning.waves import part_of, startable, without_waits
from formation.client.trees.sealed_paths import seal_command
from formation.client.vms.private import send_secrets
from formation.client.volumes import Volumes
from formation.core.app import AppRecord, Outcome, is_auxiliary
from formation.core.errors import FormationError, error_from_code
from formation.core.spec import VmSpec
from formation.core.spec.access import required_access
from formation.core.units import format_names

_NAMED_COUNT_MAX = 5


class Waves:
    """The waves of one confirmed plan. `prepare` makes its changes outside the release, and returns the account then."""

    def __init__(
        self,
        session: AppSession,
        shown: AppPlan,
        report: Reporter,
        *,
        prepare: Callable[[Observed], Observed],
        timeout_s: float | None,
    ) -> None:
        self._session, self._shown, self._report, self._prepare = session, shown, report, prepare
        self._heartbeat = Heartbeat(session, seal_command(shown.command, session.signer.key), stopped=shown.target.stopped)
        self._deployer = Deployer(session, report, number=1, timeout_s=timeout_s, beat=self._heartbeat.beat)
        self._lacking: Collection[str] = ()
        self._created_ms = 0
        """Tells its release from that of another command, after the app was deleted."""
        is_new = not (shown.observed.app or shown.observed.members())
        is_move = shown.files is not None and shown.files.request.is_move
        self.is_possible = is_new and not shown.plan.losses and not is_move
        """Whether there may be a further wave."""
        self.started: frozenset[str] = frozenset()
        """The services that the release has so far."""

    def beat(self) -> None:
        """Show that the release is in progress, if there is one. Raises `SupersededError`."""
        if self.started and self._heartbeat.is_due:
            self.check(get_app(self._session.api, self._session.owner, self._session.name))
            self._heartbeat.beat()

    def advance(self, sources: Sources, lacking: Collection[str]) -> None:
        """Start what can run without the images of these services. A wave that meets an obstacle leaves it to the rollout."""
        if not self.is_possible or sources is not self._shown.sources or lacking == self._lacking:
            return
        self._lacking = lacking
        session, shown = self._session, self._shown
        assert shown.files is not None
        whole = self._whole(sources)
        names = startable(whole, lacking=lacking, new_networks=missing_networks(shown.target, shown.observed))
        if not names > self.started or sources.obstacles():
            return
        part = part_of(whole, names)
        observed = session.observe(shown.definition)
        self.check(observed.app)
        planned = shown.files.networks.applied_to(observed)
        plan, placement = plan_with_placement(session, part, planned, pending=shown.files.folders.pending)
        # A further image may declare the volume of a forgotten disk, which raises a question.
        has_orphans = Volumes(session.api, lambda: session.signer).orphans()
        if plan.problems or plan.losses or has_orphans or not self._suits_all(placement, whole):
            return
        own = [each.name for each in part.services if not is_auxiliary(each.spec)]
        new = [name for name in own if name not in self.started]
        self._report("note", "", f"starting {_listed(new)} while pulling for {_listed(lacking)}")
        for name in sorted(names - self.started):
            send_secrets(session.api, sources.by_service[name].secrets, sources.by_service[name].only_on)
        self._start(part, without_waits(plan, part), observed if self.started else self._prepare(observed))

    def check(self, app: AppRecord | None) -> None:
        """Raise `SupersededError` unless the app is as the waves have left it."""
        found = [(each.created_ms, each.outcome) for each in app.releases] if app else []
        expected = [(self._created_ms, Outcome.APPLYING)] if self.started else []
        if found != expected:
            name = self._session.name
            message = f"{name} was deployed or taken down by another command meanwhile, so this command stopped"
            raise SupersededError(message, hint=f"formation app history {name}")

    @contextmanager
    def until_rollout(self) -> Iterator[None]:
        """If the block fails after a wave, show the release as interrupted at once, and say so in the error."""
        try:
            yield
        except BaseException as exc:
            if not self.started or isinstance(exc, SupersededError):
                raise
            abandon(self._session)
            if not isinstance(exc, FormationError):
                raise
            cause = exc.message.removesuffix("; nothing was changed")
            name = self._session.name
            state = f"Only a part of {name} was started. Run the command again to complete it, or formation down -p {name}."
            raise error_from_code(exc.code, f"{cause}\n{state}", exc.hint) from exc

    def _whole(self, sources: Sources) -> Target:
        """Return the plan's target with the images that are known by now."""
        shown = self._shown
        assert shown.definition is not None
        services = [release_service(each.service, each.resolved()) for each in sources.by_service.values()]
        target = target_of_files(shown.definition, services, shown.observed, recreated=shown.target.recreated)
        return dataclasses.replace(target, sends=shown.target.sends, stopped=shown.target.stopped, started=self.started)

    def _suits_all(self, placement: Placement, whole: Target) -> bool:
        """Whether the rest can follow a wave to any of its nodes. They place it without knowing the pending services."""
        nodes = set(chain.from_iterable(placement.values()))
        if len(nodes) > 1 and any(_needs_permissions(each.spec) for each in whole.services):
            return False
        return all(nodes.issubset(each) for each in self._shown.release.placement.values())

    def _start(self, part: Target, plan: Plan, observed: Observed) -> None:
        session = self._session
        self._heartbeat.beat()
        session.submit(event_of(part, observed, session.signer.key, origin=self._shown.release.origin), session.owner)
        self.started = frozenset(each.name for each in part.services)
        if not self._created_ms:
            app = get_app(session.api, session.owner, session.name)
            self._created_ms = app.releases[0].created_ms if app else 0
        try:
            self._deployer.apply(plan)
        except ServiceError:
            # The deployer has reported it. The rollout tries again, and records the outcome.
            self.is_possible = False


def _needs_permissions(spec: VmSpec) -> bool:
    return any(required_access(spec))


def _listed(names: Collection[str]) -> str:
    return format_names(sorted(names), count_max=_NAMED_COUNT_MAX)
