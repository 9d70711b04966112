"""What the owner asks of a release's runner. It has all that a later runner could no longer observe. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.apps.planning.planner import plan_release
from formation.apps.planning.steps import FetchData, SendData, StartVm, Target
from formation.apps.planning.targets import working_release
from formation.core.app import BindMount, Outcome, ServiceRelease
from formation.core.event import Event
from formation.core.event.apps import AppProjectKept, AppReleased

KIND = "release"


class _Options(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a `Target` that its release does not record."""

    volumes: dict[str, int]
    external_volumes: tuple[str, ...]
    adopted: frozenset[str]
    networks: tuple[str, ...]
    untouched: frozenset[str]
    succeeded: frozenset[str]
    recreated: frozenset[str]
    kept_roots: frozenset[str] = frozenset()
    full_roots: frozenset[str] = frozenset()
    restarts_with: dict[str, tuple[str, ...]]
    stopped: frozenset[str]
    started: frozenset[str] = frozenset()
    watched: frozenset[str] = frozenset()


class ReleaseRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A release, or without `event` a repair of the current one."""

    number: int
    event: AppReleased | None
    services: tuple[ServiceRelease, ...]
    """Empty if `event` has them."""
    options: _Options
    confirmed_losses: tuple[str, ...]
    """No other data is deleted."""
    timeout_s: float | None
    needs_backups: bool
    command: str
    """What resumes the release after Ctrl-C, with its paths sealed."""
    reverts: bool
    """Otherwise the caller has made a backup, and deals with a failure."""
    working: int
    """The release to which a failure goes back; 0: none."""
    stays_stopped: frozenset[str]
    """The services that do not start on the way back."""
    takes_over: bool
    """Whether the release before it is unfinished."""
    transfers: tuple[BindMount, ...]
    """The files that only the client can send or receive."""
    roots: dict[str, int]
    """For each VM that is to be recreated, by id, the revision of the root disk that it had."""
    restarts: dict[str, int]
    """For each VM that is only to restart, by id, the generation that it had."""
    project: str = ""
    """The digest of the project files that the release keeps; empty: none, or those that it inherits."""

    @property
    def project_event(self) -> AppProjectKept | None:
        """The event that follows `event`."""
        if self.event is None or not self.project:
            return None
        return AppProjectKept(name=self.event.name, number=self.number, project=self.project)

    @property
    def events(self) -> list[Event]:
        """The events that its workflow's scope must permit."""
        return [each for each in (self.event, self.project_event) if each is not None]

    def target(self) -> Target:
        """Return the target, without its transfers."""
        services = self.event.content.services if self.event else self.services
        return Target(services=services, **msgspec.structs.asdict(self.options))

    def remaining(self, observed: Observed) -> Target:
        """Like `target`, but without recreating a service a second time."""
        pending = (vm for vm in observed.members() if self.roots.get(vm.record.vm_id) == vm.spec.root_revision)
        return dataclasses.replace(self.target(), recreated=frozenset(service_of(vm.spec) for vm in pending))

    def missed_restarts(self, observed: Observed) -> list[ObservedVm]:
        """Return the VMs that have yet to restart. A later plan cannot see that their dependency was updated."""
        return [vm for vm in observed.members() if self.restarts.get(vm.record.vm_id) == vm.spec.generation]

    def covers(self, target: Target) -> bool:
        """Whether it does all that a target asks for."""
        own = self.target()
        return (
            not (target.sends or target.fetches)
            and _by_name(own.services) == _by_name(target.services)
            and own.stopped == target.stopped
            and own.untouched <= target.untouched
            and own.recreated >= target.recreated
        )


def release_request(
    target: Target,
    observed: Observed,
    event: AppReleased | None,
    *,
    confirmed_losses: Collection[str] = (),
    timeout_s: float | None = None,
    needs_backups: bool = False,
    command: str = "",
    reverts: bool = True,
    project: str = "",
) -> ReleaseRequest:
    """Describe how to get from what was observed to a target, which `event` records."""
    steps = plan_release(target, observed).steps
    members = observed.members()
    restarted = {step.name for step in steps if isinstance(step, StartVm) and step.is_restart}
    working = working_release(observed)
    options = _Options(**{name: getattr(target, name) for name in _Options.__struct_fields__})
    running = {service_of(vm.spec) for vm in members if not vm.needs_start}
    transfers = dict.fromkeys(step.mount for step in steps if isinstance(step, SendData | FetchData))
    return ReleaseRequest(
        number=event.number if event else observed.number,
        event=event,
        services=() if event else tuple(_by_name(target.services).values()),
        options=options,
        confirmed_losses=tuple(confirmed_losses),
        timeout_s=timeout_s,
        needs_backups=needs_backups,
        command=command,
        reverts=reverts,
        working=working.number if working else 0,
        stays_stopped=target.stopped - running,
        takes_over=bool(observed.releases) and observed.releases[-1].outcome is Outcome.APPLYING and not target.started,
        transfers=tuple(transfers),
        roots={vm.record.vm_id: vm.spec.root_revision for vm in members if service_of(vm.spec) in target.recreated},
        restarts={vm.record.vm_id: vm.spec.generation for vm in members if vm.spec.name in restarted},
        project=project,
    )


def _by_name(services: Sequence[ServiceRelease]) -> dict[str, ServiceRelease]:
    """No plan depends on the records of bind mounts, which name the owner's paths."""
    return {each.name: replace(each, bind_mounts=UNSET) for each in services}
